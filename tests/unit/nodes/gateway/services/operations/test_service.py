"""The operators' service: traces are consistent, and heuristic decisions respect every participant's records."""

import asyncio
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from interbank.names import format_transaction_id
from interbank.v1 import bank_pb2, payment_pb2
from interbank.v1 import operator_pb2 as pb
from nodes.core.coordinator import Request
from nodes.core.heuristic import RESOLVE_HINT, AttemptState
from nodes.core.models import LOST_MEMO, UNKNOWN_USER, AttemptKey, Reason, Transaction, Vote, VoteKind
from nodes.core.validation import format_payment_id
from nodes.gateway.services.operations.service import OperatorService
from nodes.rpc.context import set_caller
from nodes.rpc.errors import FailedPrecondition, InvalidArgument, NotFound, Unavailable
from nodes.wire.codec import key_to_proto, votes_to_proto
from tests.support.gateway.engine import ALICE, OPERATOR, settle
from tests.support.timing import run_ready_tasks

PAYMENT = Transaction(bytes(range(16)), "alice", "HDFC", "bob", "SBI", 5, "INR", "")
ACCOUNTS = {"HDFC": ("alice", "@SBI/INR"), "SBI": ("@HDFC/INR", "bob")}
PREPARED, COMMITTED, ABORTED = AttemptState.PREPARED, AttemptState.COMMITTED, AttemptState.ABORTED
FUTURE_EPOCH = 9


@pytest.fixture
def service(gateway):
    set_caller(OPERATOR)
    return OperatorService(gateway.engine, gateway.audit)


def record(bank, state=PREPARED, epoch=FUTURE_EPOCH, amount_minor=5):
    debit, credit = ACCOUNTS[bank]
    transfer = {"debit_account": debit, "credit_account": credit, "amount_minor": amount_minor, "currency": "INR"}
    key = key_to_proto(AttemptKey(*PAYMENT.key, epoch))
    return bank_pb2.BankTransaction(
        key=key, state=state, kind=payment_pb2.TRANSACTION_KIND_PAYMENT, **({} if state is ABORTED else transfer)
    )


async def resolve(service, bank, caller=OPERATOR, **changes):
    set_caller(caller)
    fields = {"bank": bank, "commit": True, "actor": "eve", "reason": "lost"} | changes
    await service.ResolveInDoubt(pb.ResolveInDoubtRequest(transaction=record("HDFC").key, **fields), None)


async def test_a_payment_that_is_decided_during_a_trace_is_not_shown_as_pending(service, gateway):
    gateway.engine.begin([Request(PAYMENT, lambda _: None)])
    await settle(gateway.engine)
    gateway.banks["HDFC"].may_respond.clear()
    gateway.banks["SBI"].error = ConnectionError("SBI is unavailable")
    request = pb.TracePaymentRequest(payment_id=format_payment_id(PAYMENT.payment_id))
    tracing = asyncio.create_task(service.TracePayment(request, None))
    await run_ready_tasks()
    votes = votes_to_proto([Vote(*PAYMENT.key, 2, VoteKind.YES, Reason.NONE)])
    for bank in ACCOUNTS:
        gateway.engine.bank_responded(bank, bank_pb2.TransactResponse(votes=votes))
    await settle(gateway.engine)
    gateway.banks["HDFC"].may_respond.set()
    [trace] = (await tracing).traces
    assert trace.payment.outcome == payment_pb2.OUTCOME_COMMITTED
    assert list(trace.banks) == [pb.BankTrace(bank="SBI", error="SBI is unavailable")]


async def test_a_trace_asks_and_believes_only_the_banks_of_each_transaction(service, gateway):
    request = pb.TracePaymentRequest(payment_id=format_payment_id(PAYMENT.payment_id))
    await gateway.record(PAYMENT)
    gateway.banks["HDFC"].transactions = gateway.banks["ICICI"].transactions = [record("HDFC")]
    await service.TracePayment(request, None)
    assert not gateway.banks["ICICI"].asked
    await gateway.record(replace(PAYMENT, payer="mallory", payer_bank="ICICI", payee_bank="ICICI"))
    traces = (await service.TracePayment(request, None)).traces
    assert {trace.initiator: [bank.bank for bank in trace.banks] for trace in traces} == {
        "alice": ["HDFC"],
        "mallory": [],
    }


async def test_a_trace_waits_for_the_commit_and_shows_the_kind_the_initiator_and_the_votes(service, gateway):
    await gateway.suspend_commit_of(PAYMENT)
    request = pb.TracePaymentRequest(payment_id=format_payment_id(PAYMENT.payment_id))
    [trace] = (await gateway.after_commit(service.TracePayment(request, None))).traces
    assert (trace.payment.outcome, trace.kind) == (
        payment_pb2.OUTCOME_COMMITTED,
        payment_pb2.TRANSACTION_KIND_PAYMENT,
    )
    assert trace.initiator == "alice"
    assert min(trace.payer_voted_at_us, trace.payee_voted_at_us) > 0


async def test_a_transaction_whose_commit_is_suspended_is_not_described_as_aborted(service, gateway):
    await gateway.suspend_commit_of(PAYMENT)
    request = pb.GetInDoubtStatusRequest(transactions=[record("HDFC", epoch=2).key])
    [status] = (await gateway.after_commit(service.GetInDoubtStatus(request, None))).statuses
    assert "committed" in status


@pytest.mark.parametrize(("bank", "other"), [("HDFC", "SBI"), ("SBI", "HDFC")])
@pytest.mark.parametrize(
    ("records", "state"),
    [
        ([(PREPARED, FUTURE_EPOCH)], PREPARED),
        ([(ABORTED, 1), (COMMITTED, FUTURE_EPOCH)], COMMITTED),
        ([(ABORTED, 1)], None),
        ([(ABORTED, FUTURE_EPOCH)], ABORTED),
    ],
)
async def test_the_other_participants_record_of_this_attempt_counts(service, gateway, bank, other, records, state):
    gateway.banks[bank].transactions = [record(bank)]
    gateway.banks[other].transactions = [record(other, *each) for each in records]
    gateway.engine.resolve = AsyncMock()
    await resolve(service, bank)
    [[ruling]] = gateway.engine.resolve.call_args.args
    assert ruling.banks == {bank: PREPARED, other: state}
    payee = "bob" if bank == "SBI" or state in (PREPARED, COMMITTED) else UNKNOWN_USER
    assert ruling.decision.transaction == replace(PAYMENT, payee=payee, memo=LOST_MEMO)


async def test_a_heuristic_decision_is_recorded_once(service, gateway):
    for bank in ACCOUNTS:
        gateway.banks[bank].transactions = [record(bank)]
    await asyncio.gather(resolve(service, "HDFC"), resolve(service, "HDFC"))
    for other in ({"commit": False}, {"actor": "dave"}, {"reason": "another"}):
        with pytest.raises(FailedPrecondition):
            await resolve(service, "HDFC", **other)
    assert [(each.commit, each.actor) for each in await gateway.store.resolutions()] == [(True, "eve")]


async def test_the_user_of_a_token_cannot_name_another_actor(service, gateway):
    for bank in ACCOUNTS:
        gateway.banks[bank].transactions = [record(bank)]
    await resolve(service, "HDFC", ALICE)
    assert [each.actor for each in await gateway.store.resolutions()] == ["alice"]


@pytest.mark.parametrize(
    "claim",
    [
        {"amount_minor": 500},
        {"kind": payment_pb2.TRANSACTION_KIND_CAPTURE},
        {"reference": {"payment_id": bytes(16), "payer": "bob"}},
        {"expires_at_us": 9},
        {"released_minor": 9},
        {"debit_account": "bob", "credit_account": "@HDFC/INR"},
    ],
)
async def test_a_bank_that_claims_other_terms_than_the_payers_bank_holds_does_not_get_them(
    service, gateway, claim
):
    gateway.banks["HDFC"].transactions, gateway.banks["SBI"].transactions = [record("HDFC")], [record("SBI")]
    gateway.banks["SBI"].transactions[0].MergeFrom(bank_pb2.BankTransaction(**claim))
    with pytest.raises(FailedPrecondition, match="SBI and HDFC report different amounts"):
        await resolve(service, "SBI")


async def test_nothing_is_resolved_without_every_participants_records(service, gateway):
    gateway.banks["HDFC"].transactions = [record("HDFC")]
    gateway.banks["SBI"].error = ConnectionError("SBI is unavailable")
    with pytest.raises(Unavailable, match="SBI is unavailable"):
        await resolve(service, "HDFC")
    del gateway.engine.banks.connections["SBI"]
    with pytest.raises(Unavailable, match="SBI has never registered"):
        await resolve(service, "HDFC")


@pytest.mark.parametrize("records", [[], [record("HDFC", COMMITTED)], [record("HDFC", epoch=3)]])
async def test_only_an_in_doubt_transaction_can_be_resolved(service, gateway, records):
    gateway.banks["HDFC"].transactions = records
    with pytest.raises(NotFound, match="not in doubt at HDFC"):
        await resolve(service, "HDFC")


@pytest.mark.parametrize("changes", [{"actor": ""}, {"reason": ""}, {"reason": "two\nlines"}])
async def test_a_heuristic_decision_requires_an_actor_and_a_reason(service, changes):
    with pytest.raises(InvalidArgument, match=next(iter(changes))):
        await resolve(service, "HDFC", **changes)


async def test_a_uuid_traces_only_a_customers_own_transaction_but_all_of_them_for_an_operator(service, gateway):
    async def trace(name):
        response = await service.TracePayment(pb.TracePaymentRequest(payment_id=name), None)
        return sorted(found.initiator for found in response.traces)

    await gateway.record(PAYMENT)
    await gateway.record(received := replace(PAYMENT, payer="bob", payee="alice"))
    assert await trace(format_payment_id(PAYMENT.payment_id)) == ["alice", "bob"]
    set_caller(ALICE)
    assert await trace(format_payment_id(PAYMENT.payment_id)) == ["alice"]
    assert await trace(format_transaction_id(*received.key)) == ["bob"]
    await gateway.record(of_others := replace(PAYMENT, payer="carol"))
    with pytest.raises(NotFound):
        await trace(format_transaction_id(*of_others.key))


@pytest.mark.slow
async def test_the_holds_of_all_banks_are_listed_oldest_first_and_only_stuck_ones_need_resolution(
    service, gateway
):
    in_flight, aborted, stuck = record("HDFC", epoch=2), record("HDFC", epoch=1), record("SBI")
    in_flight.at_us, aborted.at_us, stuck.at_us = 1, 2, 3
    aborted.key.payer, stuck.key.payer = "carol", "dave"
    gateway.engine.begin([Request(PAYMENT, lambda _: None)])
    for bank, holds in ("HDFC", [in_flight, aborted]), ("SBI", [stuck]):
        gateway.banks[bank].list_in_doubt = AsyncMock(return_value=bank_pb2.ListInDoubtResponse(holds=holds))
    gateway.banks["ICICI"].list_in_doubt = AsyncMock(side_effect=ConnectionError("down"))
    found = await service.CollectInDoubt(pb.CollectInDoubtRequest(), None)
    assert [(row.hold, row.needs_resolution) for row in found.transactions] == [
        (in_flight, False),
        (aborted, False),
        (stuck, True),
    ]
    assert (found.total, found.unavailable_banks) == (3, ["ICICI"])
    asked = await service.GetInDoubtStatus(pb.GetInDoubtStatusRequest(transactions=[stuck.key]), None)
    assert asked.statuses == [f"{found.transactions[2].status}; {RESOLVE_HINT}"], "only a command needs the hint"
    found = await service.CollectInDoubt(
        pb.CollectInDoubtRequest(payment_id=format_transaction_id(*PAYMENT.key)), None
    )
    assert [row.hold for row in found.transactions] == [in_flight]


@pytest.mark.slow
async def test_a_customers_trace_omits_the_operators_name_and_the_internals_of_the_banks(service, gateway):
    await gateway.record(replace(PAYMENT, actor="eve"))
    of_another = record("HDFC")
    of_another.key.payer = "carol"
    gateway.banks["HDFC"].transactions = [record("HDFC", COMMITTED), of_another]
    gateway.banks["SBI"].error = ConnectionError("10.0.0.7 is down")
    request = pb.TracePaymentRequest(payment_id=format_payment_id(PAYMENT.payment_id))
    for caller in OPERATOR, ALICE:
        set_caller(caller)
        [trace] = (await service.TracePayment(request, None)).traces
        assert [found.state for found in trace.banks[0].transactions] == [COMMITTED]
        assert {text in str(trace) for text in ('"eve"', "10.0.0.7", "@SBI/INR")} == {caller is OPERATOR}


@pytest.mark.slow
async def test_staff_see_the_state_of_a_request_but_not_its_link_or_metadata(services):
    await services.ask(amount_minor=5, metadata={"cart": "7"})
    service = OperatorService(services.gateway.engine, services.gateway.audit)
    [found] = (await service.SearchPayments(pb.SearchPaymentsRequest(), None)).payments
    assert found.payment_request.status
    assert not any([found.payment_request.url, found.payment_request.metadata, found.payment.metadata])
