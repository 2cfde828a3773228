"""ICICI recalls payments to HDFC, and SBI looks on. tests/e2e/test_pages.py adds the console and real nodes."""

import asyncio
import csv
import io
import json
from contextlib import nullcontext
from datetime import UTC, datetime
from unittest.mock import AsyncMock, Mock
from uuid import uuid4

import pytest
from click.testing import CliRunner

import interbank
from interbank.names import format_transaction_id, parse_transaction_id
from interbank.v1 import member_bank_pb2 as pb
from interbank.v1 import payment_recall_pb2
from interbank.v1.admin_pb2 import RetireBankRequest
from nodes.common.clock import clock
from nodes.core.follow_ons import refund_of
from nodes.core.models import BY_OPERATOR, THE_BANK, Consent, Kind, Reason, Transaction
from nodes.core.payment_recalls import ANSWER_US, PER_PAYMENT_MAX, RecallReason, recall_id_of, recallable_until_us
from nodes.core.payment_recalls import RecallState as State
from nodes.core.users.banks import Bank
from nodes.gateway.services.payment_recalls.service import PaymentRecallService
from nodes.rpc.context import set_caller
from nodes.rpc.errors import FailedPrecondition, InvalidArgument, NotFound, PermissionDenied, Unavailable
from nodes.storage.gateway_changes import GatewayChanges, RowChange
from nodes.storage.recall_tables import PAYMENT_RECALL
from orchestrator.cli.bank.group import bank as bank_group
from tests.support.fake_admin import FakeAdmin
from tests.support.gateway.engine import OPERATOR
from tests.support.gateway.funding import LedgerConnection
from tests.support.gateway.recalls import call_as_bank
from tests.support.timing import until

BANKS = {name: Bank(name) for name in ("HDFC", "ICICI", "SBI")}
FORMULA = "=cmd|' /C calc'!A0 \u2066{bank}"


class Scheme:
    """alice and bob each have 1,000 at each bank."""

    def __init__(self, gateway, banks, monkeypatch):
        self.gateway, self.banks, self._monkeypatch = gateway, banks, monkeypatch

    async def connect(self):
        for bank in self.banks.values():
            await bank.connect(self.gateway)

    async def fail_over(self):
        await self.gateway.start()
        await self.connect()

    def wait(self, duration_us):
        now_us = clock.now_us
        self._monkeypatch.setattr(clock, "now_us", lambda: now_us() + duration_us)

    async def submit(self, transaction):
        answer = await self.gateway.engine.pay(transaction, Consent("", b"", clock.now_us()))
        assert answer.decision.is_committed
        return transaction

    async def pay(self, payer="alice@ICICI", payee="bob@HDFC", amount_minor=100):
        accounts = *payer.split("@"), *payee.split("@")
        return await self.submit(Transaction(uuid4().bytes, *accounts, amount_minor, "INR", ""))

    async def refund(self, paid, amount_minor):
        await self.submit(refund_of(paid, uuid4().bytes, amount_minor))

    async def recall(self, paid=None, bank="ICICI", **fields):
        paid = paid or await self.pay()
        usual = {"transaction_id": format_transaction_id(*paid.key), "reason": RecallReason.DUPLICATE}
        return (await call_as_bank(self.gateway, bank, pb.RecallPaymentRequest(**usual | fields))).recall

    async def accept(self, recall, amount_minor=None, bank="HDFC"):
        request = pb.AcceptRecallRequest(recall_id=recall.id, amount_minor=amount_minor)
        return (await call_as_bank(self.gateway, bank, request)).recall

    async def refuse(self, recall, reason="delivered", bank="HDFC"):
        request = pb.RefuseRecallRequest(recall_id=recall.id, reason=reason)
        return (await call_as_bank(self.gateway, bank, request)).recall

    async def operate(self, verb, recall, **fields):
        service = PaymentRecallService(self.gateway.engine, self.gateway.audit, self.gateway.submitter)
        request = getattr(payment_recall_pb2, f"{verb}PaymentRecallRequest")
        set_caller(OPERATOR)
        call = getattr(service, f"{verb}PaymentRecall")
        return (await call(request(recall_id=recall.id, actor="eve", reason="why", **fields), None)).recall

    async def confirm(self, recall):
        return await self.operate("Confirm", recall, amount_minor=recall.amount_minor)

    async def listed(self, bank="ICICI", **filters):
        return list((await call_as_bank(self.gateway, bank, pb.ListBankRecallsRequest(**filters))).recalls)

    async def reminders(self, bank):
        status = await call_as_bank(self.gateway, bank, pb.GetBankStatusRequest())
        assert status.position.recalls_to_answer == len(status.warnings)
        return [warning.subject for warning in status.warnings]

    async def reminder(self, bank):
        [warning] = (await call_as_bank(self.gateway, bank, pb.GetBankStatusRequest())).warnings
        return warning.text

    def kept(self):
        """Return what bob has gained at HDFC."""
        return self.banks["HDFC"].gains()[1]

    async def run(self, bank, *arguments, exit_code=0):
        loop, client = asyncio.get_running_loop(), FakeAdmin()
        client.call = lambda request, _=None: asyncio.run_coroutine_threadsafe(
            call_as_bank(self.gateway, bank, request), loop
        ).result()
        self._monkeypatch.setattr("orchestrator.cli.bank.recalls.connect", lambda **_: nullcontext(client))
        result = await asyncio.to_thread(
            CliRunner().invoke, bank_group, ["recall", *arguments], catch_exceptions=False
        )
        assert result.exit_code == exit_code, result.output
        return result.stdout


@pytest.fixture
async def scheme(administered, tmp_path, monkeypatch):
    await administered.start()
    await administered.apply([], BANKS)
    for name in ("alice", "bob"):
        await administered.add(name, accounts=[{"bank": bank} for bank in BANKS])
    scheme = Scheme(administered, {name: LedgerConnection(name, tmp_path) for name in BANKS}, monkeypatch)
    await scheme.connect()
    return scheme


@pytest.fixture
def own(scheme):
    """Return the same scheme, in which HDFC keeps its own ledger."""
    scheme.banks["HDFC"].has_own_ledger = True
    return scheme


# -- money ----------------------------------------------------------------------


async def test_on_the_built_in_ledger_only_an_operator_makes_an_acceptance_move_money(scheme):
    recall = await scheme.recall()
    with pytest.raises(FailedPrecondition):
        await scheme.operate("Confirm", recall, amount_minor=100)
    accepted = await scheme.accept(recall, 60)
    assert await scheme.accept(recall, 60) == accepted
    assert (accepted.state, scheme.kept()) == (State.ACCEPTED, 100)
    with pytest.raises(FailedPrecondition):
        await scheme.operate("Confirm", recall, amount_minor=100)
    returned, *repeats = await asyncio.gather(*(scheme.confirm(accepted) for _ in range(3)))
    assert (returned.state, returned.operator, scheme.kept()) == (State.RETURNED, "eve", 40)
    assert [*repeats, await scheme.accept(recall, 60), *await scheme.listed()] == [returned] * 4
    key = parse_transaction_id(returned.reversal_transaction_id)
    reversal = (await scheme.gateway.engine.query(lambda state: state.store.load_decisions([key])))[
        key
    ].transaction
    assert (reversal.kind, reversal.initiator, reversal.actor) == (Kind.REFUND, BY_OPERATOR, "HDFC")


async def test_with_its_own_ledger_a_bank_returns_the_money_at_once_and_only_once(own):
    recall = await own.recall()
    answers = await asyncio.gather(*(own.accept(recall, 30) for _ in range(3)))
    await own.fail_over()
    assert {answer.state for answer in [*answers, await own.accept(recall, 30)]} == {State.RETURNED}
    for other_answer in own.accept(recall, 31), own.accept(recall), own.refuse(recall):
        with pytest.raises(FailedPrecondition):
            await other_answer
    assert own.kept() == 70


@pytest.mark.parametrize("has_own_ledger", [False, True])
async def test_the_recall_of_a_retired_bank_can_be_refused_but_not_accepted(scheme, has_own_ledger):
    scheme.banks["HDFC"].has_own_ledger = has_own_ledger
    recall = await scheme.recall()
    scheme.gateway.engine.coordinator.retired.add("ICICI")
    with pytest.raises(FailedPrecondition):
        await scheme.accept(recall)
    assert [each.state for each in await scheme.listed("HDFC")] == [State.OPEN]
    assert ((await scheme.refuse(recall)).state, scheme.kept()) == (State.REFUSED, 100)


async def test_a_node_that_only_claims_to_have_its_own_ledger_moves_no_money(own):
    accounts = THE_BANK, "HDFC", "alice", "HDFC"
    await own.submit(Transaction(uuid4().bytes, *accounts, 1, "INR", "why", Kind.DEPOSIT, None, BY_OPERATOR))
    assert ((await own.accept(await own.recall())).state, own.kept()) == (State.ACCEPTED, 100)


async def test_refunds_and_reversals_together_never_exceed_the_payment(scheme):
    recall = await scheme.recall(paid := await scheme.pay())
    await scheme.refund(paid, 30)
    with pytest.raises(FailedPrecondition):
        await scheme.accept(recall, 71)
    accepted = await scheme.accept(recall, 70)
    await scheme.refund(paid, 20)
    with pytest.raises(FailedPrecondition):
        await scheme.confirm(accepted)
    assert await scheme.reminders("HDFC") == [recall.id]
    assert ((await scheme.confirm(await scheme.accept(recall))).amount_minor, scheme.kept()) == (50, 0)
    with pytest.raises(FailedPrecondition):
        await scheme.recall(paid)


async def test_a_recall_stops_waiting_when_the_payee_refunds_everything(scheme):
    accepted = await scheme.accept(await scheme.recall(paid := await scheme.pay()))
    await scheme.refund(paid, 100)
    assert [recall.state for recall in await scheme.listed()] == [State.REFUNDED]
    assert await scheme.listed(waiting_only=True) == []
    with pytest.raises(FailedPrecondition):
        await scheme.confirm(accepted)


async def test_a_declined_reversal_reopens_the_recall_and_tells_only_the_payees_bank_why(own):
    recall = await own.recall()
    await own.pay("bob@HDFC", "bob@SBI", 1090)
    assert json.loads(await own.run("HDFC", "accept", recall.id, "-o", "json", exit_code=3))["decline"]
    assert await own.listed() == [recall]
    assert "HDFC had accepted, but has to answer again" in await own.run("HDFC", "ls")
    assert "HDFC has not answered yet" in await own.run("ICICI", "ls")
    assert ((await own.accept(recall, 10)).state, own.kept()) == (State.RETURNED, -1000)


async def test_only_the_operator_learns_why_the_payers_bank_declined_a_reversal(own):
    recall, accounts = await own.recall(), ("alice", "ICICI", THE_BANK, "ICICI")
    await own.submit(Transaction(uuid4().bytes, *accounts, 0, "INR", "why", Kind.FREEZE, None, BY_OPERATOR))
    declined = await own.accept(recall)
    assert await own.listed("HDFC") == [declined]
    assert (bool(declined.decline), "frozen" in declined.decline) == (True, False)
    service = PaymentRecallService(own.gateway.engine, own.gateway.audit, own.gateway.submitter)
    [seen] = (await service.ListPaymentRecalls(payment_recall_pb2.ListPaymentRecallsRequest(), None)).recalls
    assert "frozen" in seen.decline


async def test_an_operator_can_confirm_again_after_a_decline(scheme):
    accepted = await scheme.accept(await scheme.recall())
    await scheme.pay("bob@HDFC", "bob@SBI", 1090)
    declined = await scheme.confirm(accepted)
    assert (declined.state, bool(declined.decline)) == (State.ACCEPTED, True)
    await scheme.pay("bob@SBI", "bob@HDFC", 1090)
    assert ((await scheme.confirm(accepted)).state, scheme.kept()) == (State.RETURNED, 0)


@pytest.mark.parametrize("ending", ["commit", "failover"])
async def test_an_acceptance_whose_caller_has_gone_returns_the_money_once(own, ending):
    recall, own.banks["ICICI"].is_silent = await own.recall(), True
    accepting = asyncio.create_task(own.accept(recall, 30))
    await until(lambda: own.gateway.engine.coordinator.in_flight)
    accepting.cancel()
    with pytest.raises(Unavailable):
        await own.operate("Reject", recall)
    if ending == "failover":
        own.banks["ICICI"].is_silent = False
        own.banks["ICICI"]._held.clear()
        await own.fail_over()
        assert await own.reminders("HDFC") == [recall.id]
    else:
        own.banks["ICICI"].respond()
        assert await own.reminders("HDFC") == []
    assert ((await own.accept(recall, 30)).state, own.kept()) == (State.RETURNED, 70)


@pytest.mark.parametrize(("amount_minor", "kept"), [(30, 70), (None, 0)])
async def test_the_status_names_the_command_that_completes_an_interrupted_acceptance(own, amount_minor, kept):
    recall, own.banks["ICICI"].is_silent = await own.recall(), True
    accepting = asyncio.create_task(own.accept(recall, amount_minor))
    await until(lambda: own.gateway.engine.coordinator.in_flight)
    accepting.cancel()
    own.banks["ICICI"].is_silent = False
    own.banks["ICICI"]._held.clear()
    await own.fail_over()
    command = (await own.reminder("HDFC")).split("`")[1]
    await own.run("HDFC", *command.removeprefix("cluster bank recall ").split())
    assert (await own.reminders("HDFC"), own.kept()) == ([], kept)


async def test_a_bare_acceptance_returns_only_the_amount_that_the_recall_asks_for(own):
    paid = await own.pay()
    await own.run("ICICI", "request", format_transaction_id(*paid.key), "--reason=wrong-amount", "--amount=0.90")
    await own.fail_over()
    [recall] = await own.listed()
    assert recall.requested_minor == 90
    with pytest.raises(FailedPrecondition):
        await own.accept(recall, 91)
    for _ in range(2):
        await own.run("HDFC", "accept", recall.id)
    assert own.kept() == 10


async def test_a_recall_asks_for_one_amount_that_is_left_of_the_payment(scheme):
    await scheme.refund(paid := await scheme.pay(), 40)
    for amount_minor, error in (0, InvalidArgument), (-1, InvalidArgument), (61, FailedPrecondition):
        with pytest.raises(error):
            await scheme.recall(paid, amount_minor=amount_minor)
    assert (await scheme.recall(paid, amount_minor=60)).id == (await scheme.recall(paid, amount_minor=60)).id
    with pytest.raises(FailedPrecondition):
        await scheme.recall(paid)


@pytest.mark.parametrize(
    ("error", "exit_code"),
    [(interbank.OutcomeUnknown, 7), (interbank.NotStarted, 7), (interbank.FailedPrecondition, 1)],
)
def test_an_interrupted_acceptance_has_another_exit_code_than_a_refused_one(monkeypatch, error, exit_code):
    client = Mock(call=Mock(side_effect=error("no")))
    monkeypatch.setattr("orchestrator.cli.bank.recalls.connect", lambda **_: nullcontext(client))
    assert CliRunner().invoke(bank_group, ["recall", "accept", "rcl_1"]).exit_code == exit_code


async def test_the_status_asks_for_a_new_answer_when_refunds_have_left_less_than_was_accepted(scheme):
    await scheme.accept(await scheme.recall(paid := await scheme.pay()), 90)
    await scheme.refund(paid, 40)
    assert "left only 0.60 INR" in await scheme.reminder("HDFC")


async def test_a_recall_that_a_recovery_has_lost_finds_its_rescued_reversal(own):
    await own.accept(await own.recall(paid := await own.pay()), 30)
    lose = GatewayChanges(rows=[RowChange(PAYMENT_RECALL, is_cleared=True)])
    await own.gateway.engine.query(lambda state: state.store.commit(lose))
    again = await own.recall(paid)
    assert (again.state, (await own.accept(again, 30)).state, own.kept()) == (State.RETURNED, State.RETURNED, 70)


async def lose_recalls(scheme, *kept):
    lose = GatewayChanges(rows=[RowChange(PAYMENT_RECALL, list(kept), is_cleared=True)])
    await scheme.gateway.engine.query(lambda state: state.store.commit(lose))


@pytest.mark.parametrize("repeats_first", [False, True])
async def test_a_lost_recall_that_followed_a_refused_one_returns_its_money_once(own, repeats_first):
    await own.refuse(await own.recall(paid := await own.pay()))
    await own.accept(await own.recall(paid), 45)
    await lose_recalls(own)
    if repeats_first:
        with pytest.raises(FailedPrecondition):
            await own.refuse(await own.recall(paid))
    again = await own.recall(paid)
    with pytest.raises(FailedPrecondition):
        await own.recall(paid, note="the rest")
    assert ((await own.accept(again, 45)).state, own.kept()) == (State.RETURNED, 55)
    assert ((await own.accept(await own.recall(paid), 45)).state, own.kept()) == (State.RETURNED, 10)


async def test_each_of_several_lost_returns_is_found_again(own):
    await own.refuse(await own.recall(paid := await own.pay()))
    for _ in range(2):
        for amount_minor in 20, 10:
            await own.accept(await own.recall(paid), amount_minor)
        assert own.kept() == 70
        await lose_recalls(own)


@pytest.mark.parametrize("was_accepted", [False, True])
async def test_a_waiting_recall_cannot_repeat_a_later_one_that_is_lost(scheme, was_accepted):
    first = await scheme.recall(paid := await scheme.pay())
    first = await scheme.accept(first, 45) if was_accepted else first
    stored = await scheme.gateway.store.tables.recalls.load(first.id)
    await (scheme.operate("Reject", first) if was_accepted else scheme.refuse(first))
    await scheme.confirm(await scheme.accept(await scheme.recall(paid), 45))
    await lose_recalls(scheme, stored)
    with pytest.raises(FailedPrecondition):
        await (scheme.confirm(first) if was_accepted else scheme.accept(first, 45))
    await (scheme.operate("Reject", first) if was_accepted else scheme.refuse(first))
    assert ((await scheme.recall(paid)).state, scheme.kept()) == (State.RETURNED, 55)


@pytest.mark.parametrize("bank", ["HDFC", "ICICI"])
async def test_a_waiting_recall_keeps_both_of_its_banks_from_being_retired(scheme, bank):
    async def is_obstacle(name):
        request = RetireBankRequest(bank=name, actor="eve", reason="why", dry_run=True, leave_balances=True)
        return "recalls" in [it.code for it in (await scheme.gateway.call("RetireBank", request)).obstacles]

    for connection in scheme.banks.values():
        connection.flush = AsyncMock()
    recall = await scheme.recall()
    assert (await is_obstacle(bank), await is_obstacle("SBI")) == (True, False)
    accepted = await scheme.accept(recall)
    scheme.wait(ANSWER_US)
    assert await is_obstacle(bank)
    await scheme.confirm(accepted)
    assert not await is_obstacle(bank)


async def test_an_operator_takes_money_back_from_a_frozen_payee_who_cannot_refund_it_himself(scheme):
    accepted = await scheme.accept(await scheme.recall(paid := await scheme.pay()), 60)
    accounts = "bob", "HDFC", THE_BANK, "HDFC"
    await scheme.submit(Transaction(uuid4().bytes, *accounts, 0, "INR", "fraud", Kind.FREEZE, None, BY_OPERATOR))
    assert ((await scheme.confirm(accepted)).state, scheme.kept()) == (State.RETURNED, 40)
    refund = refund_of(paid, uuid4().bytes, 1)
    answer = await scheme.gateway.engine.pay(refund, Consent("", b"", clock.now_us()))
    assert answer.decision.reason is Reason.ACCOUNT_FROZEN


@pytest.mark.parametrize("verbs", [("Confirm", "Reject"), ("Reject", "Confirm")])
async def test_of_a_confirmation_and_a_rejection_only_the_first_takes_effect(scheme, verbs):
    accepted = await scheme.accept(await scheme.recall())
    calls = [scheme.confirm(accepted) if verb == "Confirm" else scheme.operate(verb, accepted) for verb in verbs]
    first, second = await asyncio.gather(*calls, return_exceptions=True)
    assert isinstance(second, FailedPrecondition)
    assert (first.state, scheme.kept()) == (
        (State.RETURNED, 0) if verbs[0] == "Confirm" else (State.REJECTED, 100)
    )


# -- who may do what ------------------------------------------------------------


async def test_a_refusal_is_final_and_the_payment_can_be_recalled_again(scheme):
    recall = await scheme.recall(paid := await scheme.pay(), idempotency_key="first")
    assert await scheme.recall(paid) == recall
    with pytest.raises(FailedPrecondition):
        await scheme.recall(paid, reason=RecallReason.FRAUD)
    assert (await scheme.reminders("HDFC"), await scheme.reminders("ICICI")) == ([recall.id], [])
    refused = await scheme.refuse(recall)
    assert await scheme.refuse(recall, "another") == await scheme.recall(paid, idempotency_key="first") == refused
    with pytest.raises(FailedPrecondition):
        await scheme.accept(recall)
    again = await scheme.recall(paid, reason=RecallReason.FRAUD)
    assert await scheme.listed() == await scheme.listed("HDFC") == [again, refused]


async def test_a_bank_cannot_answer_its_own_recall(own):
    recall = await own.recall()
    for answer in own.accept, own.refuse:
        with pytest.raises(PermissionDenied):
            await answer(recall, bank="ICICI")


async def test_a_third_bank_cannot_tell_a_payment_or_a_recall_from_one_that_does_not_exist(scheme):
    async def probe():
        errors = []
        for call in (
            scheme.recall(paid, "SBI"),
            scheme.accept(recall, bank="SBI"),
            scheme.refuse(recall, bank="SBI"),
        ):
            with pytest.raises(NotFound) as raised:
                await call
            errors.append(raised.value.to_status())
        return errors, await scheme.listed("SBI"), await scheme.listed("SBI", transaction_id=transaction_id)

    paid = Transaction(uuid4().bytes, "alice", "ICICI", "bob", "HDFC", 100, "INR", "")
    transaction_id = format_transaction_id(*paid.key)
    recall = payment_recall_pb2.PaymentRecall(id=recall_id_of(transaction_id, 0))
    before = await probe()
    assert (await scheme.recall(await scheme.submit(paid))).id == recall.id
    assert await probe() == before


async def test_only_the_payers_bank_recalls_and_only_a_payment_to_another_bank(scheme):
    paid = await scheme.pay("bob@HDFC", "alice@ICICI")
    refund = await scheme.submit(refund_of(paid, uuid4().bytes, 1))
    for transaction in paid, refund, await scheme.pay(payee="bob@ICICI"):
        with pytest.raises(FailedPrecondition):
            await scheme.recall(transaction)


async def test_bad_input_records_nothing(scheme):
    recall, paid = await scheme.recall(), await scheme.pay()
    for call in (
        *(scheme.recall(paid, **fields) for fields in ({"reason": 0}, {"note": "\x1b[2J"}, {"note": "x" * 141})),
        *(scheme.accept(recall, amount_minor) for amount_minor in (0, -1)),
        *(scheme.refuse(recall, reason) for reason in (" ", "a\nb")),
    ):
        with pytest.raises(InvalidArgument):
            await call
    assert await scheme.listed() == [recall]


# -- limits ---------------------------------------------------------------------


async def test_only_an_unanswered_recall_expires_after_15_days(scheme):
    unanswered = await scheme.recall(paid := await scheme.pay())
    accepted = await scheme.accept(await scheme.recall())
    scheme.wait(15 * 86_400 * 10**6 - 60 * 10**6)
    assert await scheme.reminders("HDFC") == [unanswered.id]
    scheme.wait(60 * 10**6)
    assert [recall.state for recall in await scheme.listed()] == [State.ACCEPTED, State.EXPIRED]
    assert await scheme.reminders("HDFC") == []
    with pytest.raises(FailedPrecondition):
        await scheme.accept(unanswered)
    assert (await scheme.confirm(accepted)).state == State.RETURNED
    assert (await scheme.recall(paid)).state == State.OPEN


@pytest.mark.parametrize(
    ("paid", "end"), [("2026-11-15", "2027-12-15"), ("2026-12-31", "2028-01-31"), ("2026-01-31", "2027-02-28")]
)
def test_13_months_are_calendar_months(paid, end):
    paid_us, end_us = (
        int(datetime.fromisoformat(day).replace(tzinfo=UTC).timestamp()) * 10**6 for day in (paid, end)
    )
    assert recallable_until_us(paid_us) == end_us


async def test_a_payment_that_is_13_months_old_cannot_be_recalled(scheme):
    first, second = await scheme.pay(), await scheme.pay()
    scheme.wait(392 * 86_400 * 10**6)
    await scheme.recall(first)
    scheme.wait(6 * 86_400 * 10**6)
    with pytest.raises(FailedPrecondition):
        await scheme.recall(second)


async def test_the_limit_counts_only_the_waiting_recalls_that_a_bank_has_requested(scheme, monkeypatch):
    monkeypatch.setattr("nodes.gateway.services.payment_recalls.requests.OPEN_PER_BANK_MAX", 2)
    payments = [await scheme.pay() for _ in range(5)]
    first, _ = [await scheme.recall(paid) for paid in payments[:2]]
    with pytest.raises(FailedPrecondition):
        await scheme.recall(payments[2])
    await scheme.recall(await scheme.pay("bob@HDFC", "alice@ICICI"), "HDFC")
    await scheme.refuse(first)
    await scheme.recall(payments[2])
    scheme.wait(ANSWER_US)
    assert {(await scheme.recall(paid)).state for paid in payments[3:]} == {State.OPEN}


async def test_a_payment_is_recalled_a_limited_number_of_times_and_all_are_listed_in_pages(scheme, monkeypatch):
    paid = await scheme.pay()
    refused = [(await scheme.refuse(await scheme.recall(paid))).id for _ in range(PER_PAYMENT_MAX)]
    with pytest.raises(FailedPrecondition):
        await scheme.recall(paid)
    monkeypatch.setattr("nodes.gateway.services.recall_cases.cases._PAGE_SIZE", 3)
    listed = json.loads(await scheme.run("HDFC", "ls", "-o", "json"))["recalls"]
    assert [recall["id"] for recall in listed] == refused[::-1]


async def test_a_banks_text_stays_text_in_the_other_banks_terminal_and_spreadsheet(scheme):
    paid = format_transaction_id(*(await scheme.pay()).key)
    request = "request", paid, "--reason", "wrong-payee", "--note", FORMULA, "-o", "json"
    recall_id = json.loads(await scheme.run("ICICI", *request))["id"]
    shown = await scheme.run("HDFC", "refuse", recall_id, "--reason", FORMULA) + await scheme.run("ICICI", "ls")
    assert (shown.count("calc"), "\u2066" in shown) == (3, False)
    [row] = csv.DictReader(io.StringIO((await scheme.run("ICICI", "ls", "-o", "csv")).lstrip("\ufeff")))
    assert (row["note"], row["refusal"], row["paid"]) == (f"'{FORMULA}", f"'{FORMULA}", "1.00")
