"""A resolution moves a payout's money at most once, against a real engine and real ledgers."""

import asyncio
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from interbank.v1.bank_statement_pb2 import BankStatement, PreviewStatementRequest
from interbank.v1.payment_pb2 import ACCOUNT_STATUS_FROZEN
from interbank.v1.payout_pb2 import ResolvePayoutsRequest
from nodes.bank_statements.transfers import request_import
from nodes.core.closed_loop.bank_transfers import BankTransfer, State
from nodes.core.closed_loop.payouts import (
    DestinationSource,
    Payout,
    PayoutDestination,
    PayoutResolution,
    PayoutRun,
    PayoutState,
    state_of,
)
from nodes.core.funding.payout_ids import first_payment_id, new_payout_id
from nodes.core.models import Kind
from nodes.gateway.services.bank_statements.service import BankStatementService
from nodes.gateway.services.bulk_funding.funder import Funder
from nodes.gateway.services.payouts.freezes import status_change
from nodes.gateway.services.payouts.resolution_action import RESOLVE_PAYOUTS
from nodes.gateway.services.payouts.resolutions import Resolver
from nodes.gateway.services.proposals.action import Scope, WarningDetail
from nodes.rpc.context import set_caller
from nodes.rpc.errors import Aborted, FailedPrecondition, InvalidArgument
from nodes.storage.gateway_tables import save_bank_transfers, save_payouts
from tests.support.every_kind import new_id
from tests.support.gateway.bank_statements import give_iban, statement_of, transfer
from tests.support.gateway.engine import OPERATOR
from tests.support.gateway.funding import OPENING_MINOR, start_with_banks
from tests.support.timing import until

PUT_BACK, BY_HAND = PayoutResolution.PUT_BACK, PayoutResolution.PAID_BY_HAND
PAID, NOT_PAID = PayoutResolution.BANK_PAID, PayoutResolution.BANK_DID_NOT_PAY
RUN = PayoutRun("run", "HDFC", 0, "INR", 1, "eve", started_at_us=2, sealed_at_us=3, pain_version="09")
DOWNLOADED = replace(RUN, downloads="4 eve\n")


class Office:
    def __init__(self, gateway, hdfc):
        self.gateway, self.engine, self.hdfc = gateway, gateway.engine, hdfc
        funder = Funder(gateway.engine, gateway.submitter, "INR")
        self.statements = BankStatementService(gateway.engine, gateway.audit, funder)
        self.resolver = Resolver(gateway.engine, gateway.audit, gateway.submitter, "INR", self.statements)

    async def upload(self, *entries):
        await self.engine.query(give_iban)
        statement = BankStatement(**statement_of(*entries))
        preview = await self.statements.PreviewStatement(PreviewStatementRequest(statement=statement), None)
        request = request_import(statement, preview.transfers)
        request.actor = "eve"
        await self.statements.ImportStatement(request, None)

    async def save(self, *payouts, runs=(), destinations=()):
        await self.engine.query(lambda state: state.store.commit(save_payouts(payouts, runs, destinations)))

    async def load(self, payout):
        return await self.engine.query(lambda state: state.store.tables.payouts.load(payout.id))

    async def state(self, payout):
        return state_of(await self.load(payout))

    async def withdraw(self, user="alice", amount_minor=100, **fields):
        payout = Payout(new_payout_id(new_id()), "run", user, "HDFC", amount_minor, 1)
        await self.resolver.funder.order_payouts(Kind.WITHDRAWAL, [payout], "Payout", "eve")
        await self.save(payout := replace(payout, withdrawal_id="some", **fields))
        return payout

    async def doubt(self, amount_minor=100, **fields):
        """Return a payout of alice as a step back leaves it."""
        payout = Payout(new_payout_id(new_id()), "run", "alice", "HDFC", amount_minor, 1, is_in_doubt=True)
        await self.save(payout := replace(payout, **fields))
        await self.set_status(payout, Kind.FREEZE, first_payment_id(payout.id, Kind.FREEZE))
        return payout

    async def set_status(self, payout, kind, payment_id=None):
        order = status_change(payout, kind, payment_id or new_id(), "INR", "eve")
        assert (await self.gateway.submitter.submit(order)).decision.is_committed

    async def is_frozen(self):
        return (await self.hdfc.get_balances("alice")).balances[0].status == ACCOUNT_STATUS_FROZEN

    async def resolve(self, resolution, *payouts, **fields):
        return await self.resolver.resolve(request_for(resolution, *payouts, **fields))

    async def warnings(self, request):
        scope = Scope(self.engine, SimpleNamespace(currency="INR"), None)
        return [it for it in (await RESOLVE_PAYOUTS.describe(request, scope)).details if type(it) is WarningDetail]


def request_for(resolution, *payouts, **fields):
    ids = [payout.id for payout in payouts]
    return ResolvePayoutsRequest(payout_ids=ids, resolution=resolution, actor="eve", reason="why", **fields)


@pytest.fixture
async def office(administered, tmp_path):
    banks = await start_with_banks(administered, tmp_path)
    set_caller(OPERATOR)
    office = Office(administered, banks["HDFC"])
    await office.save(runs=[RUN])
    yield office
    for bank in banks.values():
        await bank.state.store.close()


async def test_a_payout_is_put_back_once_however_many_requests_compete(office):
    payout = await office.withdraw(sent_date="2027-01-04", returned_date="2027-01-05")
    requests = [office.resolve(resolution, payout) for resolution in (PUT_BACK, PUT_BACK, BY_HAND)]
    first, second, third = await asyncio.gather(*requests, return_exceptions=True)
    assert (first, type(third), office.hdfc.gains()) == (second, FailedPrecondition, [0, 0])
    assert await office.state(payout) is PayoutState.PUT_BACK


async def test_a_request_for_a_run_resolves_only_its_open_payouts(office):
    payouts = (
        await office.withdraw(),
        await office.withdraw(),
        await office.withdraw("bob", sent_date="2027-01-04"),
    )
    await office.resolve(PUT_BACK, run_id="run")
    assert [await office.state(it) for it in payouts] == [*[PayoutState.PUT_BACK] * 2, PayoutState.SENT]
    assert office.hdfc.gains() == [0, -100]


@pytest.mark.parametrize(
    ("resolution", "fields"),
    [
        (PUT_BACK, {"sent_date": "2027-01-04"}),
        (BY_HAND, {"sent_date": "2027-01-04"}),
        (BY_HAND, {"replaced_by": "another"}),
        (BY_HAND, {"pending_resolution": PUT_BACK}),
        (PUT_BACK, {"is_in_doubt": True}),
        (PUT_BACK, {"run_id": "unsealed"}),
    ],
)
async def test_one_payout_that_cannot_be_resolved_refuses_the_whole_request(office, resolution, fields):
    await office.save(runs=[replace(RUN, id="unsealed", sealed_at_us=0)])
    payouts = await office.withdraw(), await office.withdraw("bob", **fields)
    with pytest.raises(FailedPrecondition):
        await office.resolve(resolution, *payouts)
    assert (await office.state(payouts[0]), office.hdfc.gains()) == (PayoutState.OPEN, [-100] * 2)


@pytest.mark.parametrize("fields", [{"run_id": "run"}, {"is_cash": True}])
async def test_a_contradictory_request_is_invalid(office, fields):
    with pytest.raises(InvalidArgument):
        await office.resolve(PUT_BACK, await office.withdraw(), **fields)


async def test_an_interrupted_deposit_excludes_other_resolutions_and_is_not_repeated(office):
    payout = await office.withdraw()
    office.hdfc.is_silent = True
    task = asyncio.create_task(office.resolve(PUT_BACK, payout))
    await until(lambda: office.engine.coordinator.in_flight)
    task.cancel()
    with pytest.raises(FailedPrecondition):
        await office.resolve(BY_HAND, payout)
    office.hdfc.respond()
    await office.resolve(PUT_BACK, payout)
    assert (await office.state(payout), office.hdfc.gains()) == (PayoutState.PUT_BACK, [0, 0])


async def test_a_statement_stops_a_resolution_that_was_interrupted_before_its_deposit(office):
    payout = await office.withdraw(pending_resolution=PUT_BACK, sent_date="2027-01-04")
    with pytest.raises(FailedPrecondition):
        await office.resolve(PUT_BACK, payout)
    assert (office.hdfc.gains(), (await office.load(payout)).pending_resolution) == ([-100, 0], 0)


async def test_a_declined_deposit_leaves_its_payout_resolvable(office):
    payouts = await office.withdraw(), await office.withdraw("bob")
    await office.set_status(payouts[0], Kind.FREEZE)
    with pytest.raises(Aborted):
        await office.resolve(PUT_BACK, *payouts)
    assert (await office.is_frozen(), office.hdfc.gains()) == (True, [-100, 0])
    await office.resolve(BY_HAND, payouts[0], is_cash=True)
    assert (await office.state(payouts[0]), (await office.load(payouts[0])).is_cash) == (
        PayoutState.PAID_BY_HAND,
        True,
    )


async def test_the_owner_of_a_closed_account_is_owed_her_payout_again(office):
    payout = await office.withdraw(amount_minor=OPENING_MINOR)
    closure = replace(status_change(payout, Kind.FREEZE, new_id(), "INR", "eve"), kind=Kind.CLOSE)
    await office.gateway.submitter.submit(closure)
    await office.resolve(PUT_BACK, payout)
    assert await office.state(payout) is PayoutState.OWED


async def test_the_approver_is_warned_of_a_download_and_a_later_one_refuses_the_request(office):
    request = request_for(PUT_BACK, payout := await office.withdraw())
    assert not await office.warnings(request)
    await office.save(runs=[DOWNLOADED])
    with pytest.raises(FailedPrecondition):
        await office.resolver.resolve(request)
    request = request_for(PUT_BACK, payout)
    assert await office.warnings(request)
    await office.resolver.resolve(request)
    assert office.hdfc.gains() == [0, 0]


async def test_what_the_bank_has_paid_is_withdrawn_again_up_to_the_balance(office):
    first, second, third = await office.doubt(700), await office.doubt(700), await office.doubt(50)
    assert not await office.warnings(request_for(PAID, first))
    await office.resolve(PAID, first)
    assert (office.hdfc.gains(), await office.is_frozen()) == ([-700, 0], True)
    assert len(await office.warnings(request_for(PAID, second, third, loss_minor=450))) == 3
    response = await office.resolve(PAID, second, third, loss_minor=450)
    assert [(it.state, it.shortfall_minor) for it in response.payouts] == [
        (PayoutState.SENT, 400),
        (PayoutState.SENT, 50),
    ]
    assert (office.hdfc.gains(), await office.is_frozen()) == ([-OPENING_MINOR, 0], False)
    await office.save(replace(await office.load(second), returned_date="2027-01-05"))
    await office.resolve(PUT_BACK, second)
    assert office.hdfc.gains() == [-700, 0]


async def test_the_transfers_that_a_doubt_has_frozen_out_are_credited_once_and_cover_its_payout(office):
    payout, entry = await office.doubt(OPENING_MINOR + 40), transfer(amount_minor=40)
    await office.upload(entry)
    assert len(await office.warnings(request_for(PAID, payout))) == 1
    assert (await office.resolve(PAID, payout)).payouts[0].shortfall_minor == 0
    await office.upload(entry)
    assert (office.hdfc.gains(), await office.is_frozen()) == ([-OPENING_MINOR, 0], False)


async def test_a_transfer_that_another_freeze_has_declined_is_not_credited_and_prevents_a_loss(office):
    await office.set_status(other := await office.withdraw(), Kind.FREEZE)
    await office.upload(transfer(amount_minor=40))
    await office.set_status(other, Kind.UNFREEZE)
    with pytest.raises(FailedPrecondition):
        await office.resolve(PAID, await office.doubt(OPENING_MINOR), loss_minor=100)
    assert (office.hdfc.gains(), await office.is_frozen()) == ([-100, 0], True)


async def test_a_loss_that_is_not_accepted_leaves_only_its_payout_in_doubt(office):
    payouts = await office.doubt(OPENING_MINOR + 1), await office.withdraw("bob", is_in_doubt=True)
    with pytest.raises(FailedPrecondition):
        await office.warnings(request_for(PAID, payouts[0]))
    with pytest.raises(Aborted):
        await office.resolve(PAID, *payouts)
    assert [await office.state(it) for it in payouts] == [PayoutState.IN_DOUBT, PayoutState.SENT]
    assert (office.hdfc.gains(), await office.is_frozen()) == ([0, -100], True)
    await office.resolve(NOT_PAID, payouts[0])


async def test_nothing_is_a_loss_while_another_doubt_may_refill_the_wallet(office):
    rejected, paid = await office.withdraw(is_in_doubt=True), await office.doubt(OPENING_MINOR)
    with pytest.raises(FailedPrecondition):
        await office.resolve(PAID, paid, loss_minor=100)
    await office.resolve(PAID, paid)
    assert (await office.state(paid), await office.is_frozen()) == (PayoutState.IN_DOUBT, True)
    await office.resolve(NOT_PAID, rejected)
    assert (await office.state(paid), await office.is_frozen()) == (PayoutState.SENT, False)
    assert office.hdfc.gains() == [-OPENING_MINOR, 0]


@pytest.mark.parametrize("answers", [(0, 1, 2), (1, 0, 2), (0, 2, 1)], ids=["oldest", "newest", "put back"])
@pytest.mark.parametrize("is_withdrawn", [False, True])
async def test_a_returned_payout_and_its_repayment_are_resolved_in_any_order(office, answers, is_withdrawn):
    """``is_withdrawn`` says that the step back has kept the first withdrawal, and discarded only its put-back."""
    back = {"amount_minor": OPENING_MINOR, "sent_date": "2027-01-04", "returned_date": "2027-01-05"}
    first = await (office.withdraw(is_in_doubt=True, **back) if is_withdrawn else office.doubt(**back))
    second = await office.doubt(OPENING_MINOR, sent_date="2027-01-06")
    for index in answers:
        request = request_for(*[(PAID, first), (PAID, second), (PUT_BACK, first)][index])
        await office.warnings(request)  # It can be proposed without a loss.
        await office.resolver.resolve(request)
    assert [await office.state(it) for it in (first, second)] == [PayoutState.PUT_BACK, PayoutState.SENT]
    assert [(await office.load(it)).shortfall_minor for it in (first, second)] == [0, 0]
    assert (office.hdfc.gains(), await office.is_frozen()) == ([-OPENING_MINOR, 0], False)


@pytest.mark.parametrize("fields", [{"loss_minor": 49}, {"loss_minor": 51}, {"accept_loss": True}])
async def test_a_loss_is_accepted_only_with_its_exact_amount(office, fields):
    payout = await office.doubt(OPENING_MINOR + 50)
    for attempt in office.warnings, office.resolver.resolve:
        with pytest.raises((FailedPrecondition, InvalidArgument)):
            await attempt(request_for(PAID, payout, **fields))
    assert (office.hdfc.gains(), await office.is_frozen()) == ([0, 0], True)


async def test_a_leavers_returned_payout_in_doubt_is_not_owed_again_without_a_warning(office):
    payout = await office.withdraw(amount_minor=OPENING_MINOR, is_in_doubt=True, returned_date="2027-01-05")
    closure = replace(status_change(payout, Kind.FREEZE, new_id(), "INR", "eve"), kind=Kind.CLOSE)
    await office.gateway.submitter.submit(closure)
    assert await office.warnings(request_for(NOT_PAID, payout))
    with pytest.raises(FailedPrecondition):
        await office.resolve(PAID, payout)
    await office.resolve(BY_HAND, payout)


async def test_what_the_bank_has_not_paid_stays_in_the_wallet_and_is_requested_again(office):
    await office.save(
        destinations=[PayoutDestination("alice", "DE", "A", DestinationSource.MEMBER, 5, "a", "HDFC")]
    )
    await office.resolve(NOT_PAID, await office.doubt(requested_at_us=5))
    destination = await office.engine.query(lambda state: state.store.tables.payouts.load_destination("alice"))
    assert (office.hdfc.gains(), await office.is_frozen(), destination.requested_at_us) == ([0, 0], False, 5)


async def test_an_account_that_is_frozen_for_another_reason_stays_frozen(office):
    await office.set_status(payout := await office.doubt(), Kind.FREEZE)
    with pytest.raises(FailedPrecondition):
        await office.resolve(PAID, payout)
    await office.resolve(NOT_PAID, payout)
    assert (office.hdfc.gains(), await office.is_frozen()) == ([0, 0], True)


async def test_a_payout_in_doubt_that_a_statement_shows_can_only_have_been_paid(office):
    with pytest.raises(FailedPrecondition):
        await office.resolve(NOT_PAID, await office.doubt(sent_date="2027-01-04"))


@pytest.mark.parametrize(("resolution", "gain_minor"), [(PAID, -100), (NOT_PAID, 0)])
async def test_a_payout_in_doubt_whose_withdrawal_has_survived_is_not_withdrawn_twice(
    office, resolution, gain_minor
):
    await office.resolve(resolution, await office.withdraw(is_in_doubt=True, run_id=""))
    assert office.hdfc.gains() == [gain_minor, 0]


async def test_a_payout_whose_account_does_not_exist_is_recorded_as_a_loss(office):
    await office.save(payout := Payout(new_payout_id(new_id()), "run", "zoe", "HDFC", 9, 1, is_in_doubt=True))
    assert (await office.resolve(PAID, payout, loss_minor=9)).payouts[0].shortfall_minor == 9


async def add_return(office, credit, debit=None):
    """Return a payout of 100 that has come back. The arguments are fields of its credit, and of a later debit."""
    payout = await office.withdraw(sent_date="2027-01-04", returned_date="2027-01-05", return_entry_id="in")
    plain = BankTransfer("out", "OURS", "HDFC", "2027-01-05", 100, "INR", False, True, "", "", "")
    named = {"payout_reference": payout.id, "payout_state": int(State.PAYOUT_RETURNED)}
    entries = [replace(plain, id="in", is_credit=True, **named | credit)]
    if debit is not None:
        entries.append(
            replace(plain, **debit | ({"payout_reference": payout.id} if "payout_state" in debit else {}))
        )
    await office.engine.query(lambda state: state.store.commit(save_bank_transfers(entries)))
    return payout


@pytest.mark.parametrize(
    ("credit", "debit", "count"),
    [
        ({}, None, 0),
        ({}, {"amount_minor": 99}, 0),
        ({"amount_minor": 70}, None, 1),
        ({"is_reversal": False}, None, 1),
        ({}, {"is_open": False, "is_dismissed": True}, 1),
    ],
)
async def test_the_approver_is_warned_unless_the_bank_has_returned_all_for_good(office, credit, debit, count):
    payout = await add_return(office, credit, debit)
    assert len(await office.warnings(request_for(PUT_BACK, payout))) == count


@pytest.mark.parametrize("resolution", [PUT_BACK, BY_HAND])
@pytest.mark.parametrize("debit", [{}, {"payout_state": int(State.PAYOUT_PAID_TWICE)}])
async def test_a_return_that_may_have_been_recalled_is_not_paid_again(office, resolution, debit):
    payout = await add_return(office, {"is_reversal": False}, debit)
    with pytest.raises(FailedPrecondition):
        await office.warnings(request_for(resolution, payout))
    with pytest.raises(FailedPrecondition):
        await office.resolve(resolution, payout)
    assert office.hdfc.gains() == [-100, 0]
