"""A bank's command line and status."""

from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from interbank.v1.operator_pb2 import GetStatusResponse
from nodes.bank import main as main_module
from nodes.bank.batch import Received, process_batch
from nodes.common.errors import ConfigError
from nodes.core.models import DecisionMessage, Prepare
from tests.support.every_kind import opening
from tests.support.prepares import make_prepare

OPTIONS = "--name SBI --gateway pay.example:1 --database d --ca c --certificate c --key k --log l --audit a"


@pytest.mark.parametrize(
    ("addresses", "is_valid"),
    [
        ("--listen 0.0.0.0:60053", False),
        ("--listen [::]:60053", False),
        ("--listen 0.0.0.0:60053 --advertise sbi.example:60053", True),
        ("--listen localhost:60053", True),
        ("--listen [::1]:60053", True),
    ],
)
def test_a_bank_that_listens_on_a_wildcard_address_must_advertise_another(monkeypatch, addresses, is_valid):
    monkeypatch.setattr(main_module, "run_node", Mock(return_value=0))
    result = CliRunner().invoke(main_module.main, f"{OPTIONS} {addresses}".split())
    assert (result.exit_code, "--advertise is required" in result.output) == (
        (0, False) if is_valid else (2, True)
    )


@pytest.mark.parametrize("name", ["../SBI", "SBI\n"])
def test_a_bank_with_an_invalid_name_does_not_start(name):
    result = CliRunner().invoke(main_module.main, [*OPTIONS.split(), "--listen=localhost:1", f"--name={name}"])
    assert result.exit_code == 2
    assert "Invalid value for '--name'" in result.output


async def test_the_status_adds_up_the_money_in_doubt(engine):
    prepares = [Prepare(opening(user, minor, "HDFC"), 1) for user, minor in (("carol", 5), ("dave", 7))]
    await engine.query(lambda state: process_batch(state, [Received(prepares, [True] * 2, [], None)], 1, Mock()))
    status = GetStatusResponse()
    main_module.Bank._describe_ledger(
        Mock(_customers=2), engine, Mock(is_connected=lambda: True), Mock(position=None), status
    )
    assert (status.bank.in_doubt, status.bank.in_doubt_minor) == (2, 12)


async def test_the_status_counts_a_customer_once_the_open_has_committed(engine):
    carol, dave, erin = (opening(user, 0, "HDFC") for user in ("carol", "dave", "erin"))
    decisions = [DecisionMessage(*carol.key, 1, True), DecisionMessage(*dave.key, 1, False)]
    prepares = [Prepare(each, 1) for each in (carol, dave, erin)]
    events = [Received(prepares, [True] * 3, [], None), Received([], [], decisions, None)]
    await engine.query(lambda state: process_batch(state, events, 1, Mock()))
    bank, status = Mock(_customers=2, _currency="INR"), GetStatusResponse()
    main_module.Bank._describe_ledger(bank, engine, Mock(is_connected=lambda: True), Mock(position=None), status)
    assert (status.bank.customers, status.bank.in_doubt) == (3, 1)


@pytest.mark.parametrize(("percent", "codes"), [(79, []), (80, ["ceiling_nearly_reached"])])
async def test_the_status_warns_at_four_fifths_of_the_ceiling(engine, percent, codes):
    async def fill(state):
        state.participant.ceiling_minor = 100 * 10**9
        inflow = opening("carol", percent * 10**9 - state.participant.ledger.owed_minor, "HDFC")
        await process_batch(state, [Received([Prepare(inflow, 1)], [True], [], None)], 1, Mock())

    await engine.query(fill)
    status = GetStatusResponse()
    main_module.Bank._describe_ledger(
        Mock(_customers=2), engine, Mock(is_connected=lambda: True), Mock(position=None), status
    )
    assert [warning.code for warning in status.coded_warnings] == codes


@pytest.mark.slow
async def test_the_status_has_the_net_debt_to_all_banks_and_the_age_of_the_oldest_hold(engine, monkeypatch):
    paid = [make_prepare(payer_bank="HDFC", payee_bank="SBI", amount_minor=30), make_prepare(amount_minor=7)]
    decisions = [DecisionMessage(*prepare.transaction.key, 1, True) for prepare in paid]

    async def pay(state):
        await process_batch(state, [Received([*paid, make_prepare()], [True] * 3, [], None)], 1000, Mock())
        await process_batch(state, [Received([make_prepare()], [True], decisions, None)], 5000, Mock())

    await engine.query(pay)
    monkeypatch.setattr(main_module.clock, "now_us", lambda: 9000)
    status = GetStatusResponse()
    main_module.Bank._describe_ledger(
        Mock(_customers=2), engine, Mock(is_connected=lambda: True), Mock(position=None), status
    )
    assert (status.bank.net_due_minor, status.bank.currency, status.bank.oldest_in_doubt_ms) == (23, "INR", 8)


@pytest.mark.slow
async def test_a_bank_with_a_built_in_ledger_does_not_start_with_a_connector(state):
    with pytest.raises(ConfigError):
        await main_module.Bank._require_same_ledger(Mock(_ledger=object()), state.store)
