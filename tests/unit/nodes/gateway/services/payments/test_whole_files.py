"""A file does not run dry unannounced, and one that is paid all or nothing is never paid as rows too."""

import asyncio
from functools import cache

import pytest

from interbank import FailedPrecondition, InvalidFile, OutcomeUnknown, Unavailable, UnderfundedFile, file_funds
from interbank.file_payer import FileOptions, FilePayer
from interbank.file_registration import FileIds, file_payment_id
from interbank.groups import GroupResult
from interbank.models import PaymentResult
from interbank.v1 import access_pb2, file_pb2, payment_pb2
from nodes.core.models import Contradiction
from nodes.gateway.services.payments import file_leases, files
from nodes.gateway.services.payments.file_rows import row_key
from nodes.rpc.context import set_caller
from nodes.rpc.errors import InvalidArgument, RpcError
from tests.support.gateway.calling import payment, refusal
from tests.support.gateway.engine import settle
from tests.support.gateway.enrolling import CONTEXT
from tests.support.payment_files import csv_file, pain001_file

WAGES = csv_file("alice@HDFC", [("bob@HDFC", amount) for amount in ("10", "20", "30")])


def fields_of(message):
    return {field.name: value for field, value in message.ListFields()}


def bank_of(services):
    return next(each for each in services.gateway.engine.banks.sorted_connections() if each.name == "HDFC")


def fund(services, rupees):
    bank_of(services).balances = [payment_pb2.Balance(account="alice@HDFC", available_minor=round(rupees * 100))]


def total_paid(services):
    return services.paid_minor // 100


async def submit(services, source=WAGES, name="wages", *, stop_after=None, **options):
    session = await services.log_in("alice")

    async def call(method, request):
        try:
            return await services.call(session, method, **fields_of(request))
        except RpcError as error:
            raise FailedPrecondition(error.message, error.violations) from None

    async def send(batch):
        answers = []
        for order in batch[:stop_after]:
            result = await call("Pay", order.to_proto())
            answers.append(PaymentResult(order.payment_id, "committed", "", result.replayed))
            services.paid_minor += 0 if result.replayed else order.amount_minor
        return answers + [OutcomeUnknown("lost")] * (len(batch) - len(answers))

    async def send_group(order):
        result = GroupResult.from_response(await call("PayGroup", order.to_proto()))
        services.paid_minor += 0 if result.replayed else order.amount_minor
        return result

    payer = FilePayer("alice", call, send, send_group, lambda _: asyncio.sleep(0), asyncio.to_thread, 1e-9)
    return await payer.pay(source, name, FileOptions(**options))


@pytest.fixture(autouse=True)
def funded(services, monkeypatch):
    monkeypatch.setattr(files, "FileLeases", cache(file_leases.FileLeases))
    services.paid_minor = 0
    fund(services, 60)


def lose_registrations(services, monkeypatch):
    async def find_nothing(*_):
        return None

    monkeypatch.setattr(services.gateway.state.store, "find_file", find_nothing)


@pytest.mark.parametrize("options", [{}, {"dry_run": True}, {"force": True}, {"all_or_nothing": True}], ids=str)
async def test_a_file_that_exceeds_its_account_pays_nothing_and_keeps_its_name_free(services, options):
    fund(services, 59.99)
    with pytest.raises(UnderfundedFile) as refused:
        await submit(services, **options)
    [mistake] = refused.value.mistakes
    assert (mistake.line, mistake.code, total_paid(services)) == (2, "AM04", 0)
    assert all(text in mistake.message for text in ("alice@HDFC", "60.00", "59.99"))
    assert (await submit(services, WAGES.replace(b"30", b"29"))).committed == 3


async def test_a_partial_result_can_be_allowed(services):
    fund(services, 0)
    assert len((await submit(services, allow_partial=True)).outcomes) == 3


@pytest.mark.parametrize("rows_max", [1, 20_000])
async def test_only_the_unpaid_rows_of_a_resumed_file_must_be_covered(services, monkeypatch, rows_max):
    monkeypatch.setattr(file_funds, "FILE_ROWS_MAX", rows_max)
    await submit(services, stop_after=2)
    fund(services, 29.99)
    with pytest.raises(UnderfundedFile, match=r"30\.00") as refused:
        await submit(services)
    assert refused.value.has_started
    fund(services, 30)
    assert (await submit(services)).committed == 3
    fund(services, 0)
    assert (await submit(services)).replayed == 3
    assert total_paid(services) == 60


async def test_a_row_in_flight_is_not_counted_beside_the_money_that_it_holds(services):
    session, engine = await services.log_in("alice"), services.gateway.engine
    set_caller(session)
    order = payment(payment_id=file_payment_id("alice", "wages", 0), amount_minor=1000)
    waiting = asyncio.create_task(services.payments.Pay(payment_pb2.PayRequest(**order), CONTEXT))
    while not engine.coordinator.in_flight:
        await settle(engine)
    fund(services, 50)
    service = files.FileService(engine, services.gateway.audit, services.gateway.registry, "INR", None)
    request = file_pb2.CheckFundsRequest(account="alice@HDFC", unpaid_minor=6000, name="wages", rows={0: 1000})
    assert (await service.CheckFunds(request, CONTEXT)).is_covered
    services.vote()
    await waiting


async def test_without_its_bank_a_new_file_waits_but_a_paid_one_shows_its_outcomes(services):
    await submit(services)
    bank_of(services).error = ConnectionError()
    assert (await submit(services)).replayed == 3
    with pytest.raises(Unavailable):
        await submit(services, WAGES.replace(b"0", b"1"), "more")


async def test_a_key_that_may_only_pay_is_not_told_the_balance(services):
    session = await services.log_in("alice")
    key = session._replace(principal=session.principal._replace(scopes=(access_pb2.SCOPE_PAY,)))
    asked = {"account": "alice@HDFC", "unpaid_minor": 6001}
    assert (await services.call(session, "CheckFunds", **asked)).available_minor == 6000
    assert not (await services.call(key, "CheckFunds", **asked)).HasField("available_minor")
    assert await refusal(services.call("bob", "CheckFunds", **asked))


async def test_a_group_is_paid_once_also_after_a_failover(services):
    first = await submit(services, all_or_nothing=True)
    await services.fail_over()
    fund(services, 0)
    again = await submit(services, all_or_nothing=True)
    assert (first.committed, first.replayed, again.replayed, total_paid(services)) == (3, 0, 3, 60)
    assert [each.transaction_id for each in again.outcomes] == [each.transaction_id for each in first.outcomes]


@pytest.mark.parametrize("is_lost", [False, True], ids=["registered", "the registration was lost"])
@pytest.mark.parametrize("is_group_first", [False, True])
async def test_a_name_is_refused_with_the_other_choice(services, monkeypatch, is_group_first, is_lost):
    await submit(services, all_or_nothing=is_group_first)
    if is_lost:
        lose_registrations(services, monkeypatch)
    with pytest.raises(FailedPrecondition) as refused:
        await submit(services, all_or_nothing=not is_group_first, force=True)
    assert [field for field, _ in refused.value.violations] == ["all_or_nothing"]
    assert total_paid(services) == 60


def leave_in_doubt(services, ids, positions):
    lost = (Contradiction(*row_key(ids, position), 0, "", "") for position in positions)
    services.gateway.engine.coordinator.restore_unresolved(lost)


@pytest.mark.parametrize(("legs", "positions"), [(3, range(3)), (0, [1])], ids=["the group", "one row"])
async def test_a_name_is_refused_while_its_other_choice_is_in_doubt(services, legs, positions):
    leave_in_doubt(services, FileIds("alice", "wages", legs), positions)
    with pytest.raises(FailedPrecondition) as refused:
        await submit(services, all_or_nothing=not legs)
    assert [field for field, _ in refused.value.violations] == ["all_or_nothing"]
    assert total_paid(services) == 0


@pytest.mark.parametrize("legs", [0, 3])
async def test_a_renamed_file_waits_until_the_users_payments_in_doubt_are_resolved(services, legs):
    leave_in_doubt(services, FileIds("bob", "wages", legs), range(3))
    leave_in_doubt(services, FileIds("alice", "wages", legs), range(3))
    with pytest.raises(FailedPrecondition):  # `submit` raises it for every refusal
        await submit(services, name="renamed")
    assert total_paid(services) == 0
    coordinator = services.gateway.engine.coordinator
    coordinator.resolved |= {attempt: False for attempt in coordinator.unresolved if attempt.initiator == "alice"}
    assert (await submit(services, name="renamed")).committed == 3


async def test_the_key_of_a_group_in_doubt_is_not_reported_as_unused(services):
    leave_in_doubt(services, ids := FileIds("alice", "wages", 3), range(3))
    with pytest.raises(InvalidArgument):
        await services.call("alice", "GetPayment", payment_id=ids.group_key)


async def test_of_two_runs_with_different_choices_only_one_pays(services):
    runs = (submit(services, all_or_nothing=choice, force=True) for choice in (True, False))
    results = await asyncio.gather(*runs, return_exceptions=True)
    assert sum(isinstance(each, FailedPrecondition) for each in results) == 1
    assert total_paid(services) == 60


@pytest.mark.parametrize("first", [False, True])
@pytest.mark.parametrize("second", [False, True])
async def test_repeated_rows_are_refused_whichever_way_they_were_paid(services, first, second):
    await submit(services, all_or_nothing=first)
    fund(services, 0)
    with pytest.raises(InvalidFile) as refused:
        await submit(services, WAGES.replace(b"30", b"31"), "corrected", all_or_nothing=second)
    assert {(each.line, each.code) for each in refused.value.mistakes} == {(1, "AM05"), (2, "AM05"), (3, "AM05")}


async def test_a_group_has_at_most_100_rows_from_one_account_and_may_have_one(services):
    many = csv_file("alice@HDFC", [("bob@HDFC", "0.01")] * 101)
    mixed = WAGES.rstrip() + b"\n" + WAGES.splitlines()[1].replace(b"alice@HDFC", b"alice@ICICI")
    for source, line in (many, 102), (mixed, 5):
        with pytest.raises(InvalidFile) as refused:
            await submit(services, source, all_or_nothing=True)
        assert line in [each.line for each in refused.value.mistakes]
    one = csv_file("alice@HDFC", [("bob@HDFC", "1")])
    assert (await submit(services, one, all_or_nothing=True)).committed == 1


async def test_no_report_rejects_a_file_that_has_paid_some_rows(services):
    source = pain001_file("M", "alice@HDFC", [("bob@HDFC", "10"), ("bob@HDFC", "20")])
    for paid, has_report in (0, True), (1, False):
        fund(services, 30)
        await submit(services, source, "", stop_after=paid)
        fund(services, 0)
        with pytest.raises(UnderfundedFile) as refused:
            await submit(services, source, "")
        assert bool(refused.value.report()) == has_report
