"""A preloaded history is in the databases as if the payments had been made, and passes the audit."""

import time
from contextlib import ExitStack, closing
from itertools import pairwise

import pytest
from click.testing import CliRunner

from nodes.audit.checks import audit
from nodes.gateway.transaction_log import TransactionLog
from nodes.storage import database_at
from nodes.storage.interface import Counters
from orchestrator.chaos.preload import main
from tests.support.in_process_cluster import complete
from tests.support.recovery import open_store

pytestmark = pytest.mark.slow

PAYMENTS = 12_000
BANKS = ("HDFC", "ICICI", "SBI")
OPENING = 1_000_000


def make_options(folder, *more):
    """Return the options that preload a cluster."""
    options = [f"--gateway={folder / 'gateway.db'}", f"--transactions={folder / 'transactions.json'}"]
    for bank in BANKS:
        options += ["--bank", bank, str(folder / f"{bank}.db")]
    for payer in ("alice", "bob"):
        options += ["--payer", payer, str(OPENING)]
    return [*options, *more]


def preload(folder, *more):
    return CliRunner().invoke(main, make_options(folder, *more), catch_exceptions=False)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("history")
    done = preload(folder, "--payees", "50", "--payments", str(PAYMENTS))
    assert done.exit_code == 0, done.output
    return folder


def test_the_audit_finds_every_payment_and_nothing_wrong(folder):
    with ExitStack() as stack:
        gateway = stack.enter_context(database_at(folder / "gateway.db").read_gateway())
        report = audit(
            gateway, [stack.enter_context(database_at(folder / f"{bank}.db").read_bank(bank)) for bank in BANKS]
        )
    assert report.findings == []
    assert report.decisions == PAYMENTS
    assert report.entries == 2 * PAYMENTS + 2 * len(BANKS)  # and the openings
    assert report.money["INR"].paid_in == report.money["INR"].customers == 2 * len(BANKS) * OPENING


def test_the_nodes_open_the_files_as_their_own(folder):
    log = folder / "transactions.json"
    size = log.stat().st_size
    with open_store(folder / "gateway.db") as gateway, closing(TransactionLog(log)) as transactions:
        assert complete(gateway.counters()) == Counters(PAYMENTS, 0)
        assert complete(gateway.begin_epoch()) == 2
        decisions = complete(gateway.read_decisions(0, 2 * PAYMENTS))
        complete(transactions.open(gateway))
    assert log.stat().st_size == size < 1000  # nothing is written again
    assert decisions[-1].sequence == PAYMENTS
    assert all(early.transaction.payment_id < late.transaction.payment_id for early, late in pairwise(decisions))
    assert {decision.transaction.payment_id[6] >> 4 for decision in decisions} == {7}
    assert {decision.transaction.payment_id[8] >> 6 for decision in decisions} == {2}
    assert decisions[-1].decided_at_us < time.time_ns() // 1000
    for bank in BANKS:
        with open_store(folder / f"{bank}.db") as store:
            assert len(complete(store.load_accounts(["alice", "payee-49"]))) == 2
            assert complete(store.count_customers()) == 52


@pytest.mark.parametrize("options", ["--payments 1", "--payments -1 --payees 1", "--payees x"])
def test_an_invalid_option_writes_nothing(tmp_path, options):
    assert preload(tmp_path, *options.split()).exit_code == 2
    assert not list(tmp_path.glob("*.db"))


def test_without_payments_only_accounts_are_opened(tmp_path):
    assert preload(tmp_path, "--payees", "3").exit_code == 0
    assert not (tmp_path / "gateway.db").exists()
    with open_store(tmp_path / "SBI.db") as store:
        assert complete(store.count_customers()) == 5
