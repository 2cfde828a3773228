"""A drawer is the float's size minus the balance, and each hand-in restores the float once."""

import asyncio
from contextlib import nullcontext
from uuid import uuid4

import pytest

from interbank.v1 import payment_pb2
from interbank.v1 import proposal_pb2 as pb
from nodes.common.tasks import cancel_all
from nodes.core.funding.write_offs import is_write_off
from nodes.core.history.step_back import take_user_back
from nodes.core.models import Kind, Transaction
from nodes.core.roles import Role
from nodes.core.users.registry import NO_LIMITS, Merchant, User
from nodes.gateway.services.cash.drawers import signed_minor
from nodes.gateway.services.cash.floats import load_float_minor
from nodes.gateway.services.cash.service import CashService
from nodes.rpc.context import set_caller
from nodes.rpc.errors import FailedPrecondition, InvalidArgument, NotFound, Unavailable
from tests.support.gateway.desk import AS_DAVE
from tests.support.gateway.desk import desk as desk
from tests.support.gateway.engine import OPERATOR, settle
from tests.support.gateway.funding import ReportingBank

CASHIER = {"name": "Cash Desk", "is_cashier": True}
WHY = {"account": "carla@HDFC", "reason": "why", "actor": "root"}
DONE, REFUSED, CANCELLED = pb.PROPOSAL_STATE_DONE, pb.PROPOSAL_STATE_REFUSED, pb.PROPOSAL_STATE_CANCELLED


class Office:
    """Looks after the cashier carla."""

    def __init__(self, desk, bank):
        self.desk, self.bank = desk, bank

    async def add(self, opening_minor=0):
        accounts = [{"bank": "HDFC", "opening_minor": opening_minor}]
        await self.desk.gateway.add("carla", accounts=accounts, merchant=CASHIER)
        while not self.bank.account("carla"):
            await settle(self.desk.gateway.engine)

    async def drawers(self, caller=OPERATOR, **fields):
        await settle(self.desk.gateway.engine)
        return (await self.desk.call(caller, "ListDrawers", **fields)).drawers

    async def figures(self):
        """Return the size of the float, the cash in the drawer and the last hand-in."""
        [drawer] = await self.drawers()
        return drawer.float_minor, drawer.cash_minor, drawer.last_hand_in.amount_minor

    def change(self, kind, amount_minor=0):
        order = {"payment_id": str(uuid4()), "account": "carla@HDFC", "currency": "INR", "memo": "why"}
        return order | {"kind": kind.value, "amount_minor": amount_minor, "actor": "root"}

    async def order(self, *change):
        assert not (await self.desk.call(OPERATOR, "ChangeAccount", **self.change(*change))).payment.reason

    async def top_up(self, amount_minor):
        """Pay bob, or with a negative amount let bob pay the cashier for cash."""
        payer, payee = ("carla", "bob") if amount_minor > 0 else ("bob", "carla")
        payment = Transaction(uuid4().bytes, payer, "HDFC", payee, "HDFC", abs(amount_minor), "INR", "")
        set_caller(await self.desk.log_in(payer))
        assert (await self.desk.gateway.submitter.submit(payment)).decision.is_committed

    async def count(self, amount_minor):
        [drawer] = await self.drawers()
        return WHY | {"amount_minor": amount_minor, "previous_id": drawer.last_hand_in.transaction_id}

    async def count_and_write_off(self, amount_minor):
        [drawer] = await self.drawers()
        return await self.count(amount_minor) | {"write_off_minor": drawer.cash_minor - amount_minor}

    async def hand_in(self, count):
        return await self.desk.call(OPERATOR, "HandInCash", **count)

    async def write_offs(self):
        committed = [it for it in await self.desk.transactions() if is_write_off(it.payment_id)]
        return [signed_minor(transaction) for transaction in committed]

    async def accept(self, proposal):
        return (await self.desk.call(self.desk.olga, "AcceptProposal", id=proposal.id)).proposal.state

    async def resize(self, previous_minor, float_minor, key=None):
        sizes = {"previous_minor": previous_minor, "float_minor": float_minor}
        return await self.desk.call(OPERATOR, "ResizeFloat", payment_id=key or str(uuid4()), **sizes, **WHY)


@pytest.fixture
async def office(desk, tmp_path):
    await (bank := ReportingBank("HDFC", tmp_path)).connect(desk.gateway)
    await ReportingBank("ICICI", tmp_path).connect(desk.gateway)
    opener = asyncio.create_task(desk.gateway.access.opener.run())
    yield Office(desk, bank)
    await cancel_all(opener)


@pytest.fixture
async def shift(office):
    """Return the office of a cashier who has a float of 500, and has taken 50 in cash."""
    await office.add(500)
    await office.top_up(50)
    return office


async def test_without_a_stored_size_the_first_deposit_is_the_float_and_not_a_hand_in(office):
    await office.add()
    with pytest.raises(FailedPrecondition):
        await office.desk.call(OPERATOR, "HandInCash", **await office.count(5))
    await office.order(Kind.DEPOSIT, 500)
    await office.top_up(50)
    assert await office.figures() == (500, 50, 0)
    await office.order(Kind.DEPOSIT, 40)
    assert await office.figures() == (500, 10, 40)


@pytest.mark.parametrize(("ceiling_minor", "stored_minor"), [(None, 500), (0, 0)])
async def test_adding_a_cashier_stores_the_size_only_if_the_float_is_deposited(
    office, ceiling_minor, stored_minor
):
    office.bank.state.participant.ceiling_minor = ceiling_minor
    fields = {"name": "carla", "role": Role.CUSTOMER, "accounts": [{"bank": "HDFC"}], "merchant": CASHIER}
    fields |= {"float_minor": 500, "invite": True, "idempotency_key": "form", **AS_DAVE}
    assert await office.accept(await office.desk.propose("AddUser", **fields)) == DONE
    assert (await office.desk.gateway.users())["carla"].merchant.float_minor == stored_minor
    assert await office.figures() == (stored_minor, 0, 0)


async def test_a_corrected_size_survives_other_changes_of_the_merchant(shift):
    await shift.desk.gateway.change("carla", merchant=CASHIER | {"float_minor": 460})
    await shift.desk.gateway.change("carla", merchant=CASHIER | {"name": "Front Desk"})
    assert await shift.figures() == (460, 10, 0)
    with pytest.raises(InvalidArgument):
        await shift.desk.gateway.change("carla", merchant={"name": "Stall", "float_minor": 5})


def test_going_back_restores_the_size_that_belongs_to_the_balance_of_that_time():
    then, now = (
        User("carla", Role.CUSTOMER, "", "", merchant=Merchant("Desk", (), True, size)) for size in (5, 9)
    )
    assert take_user_back(then, now, 1, NO_LIMITS).merchant == then.merchant
    assert take_user_back(now, then, 1, NO_LIMITS).merchant == now.merchant


async def test_a_difference_and_later_top_ups_stay_in_the_drawer(shift):
    proposal = await shift.desk.propose("HandInCash", **await shift.count(45))
    assert any(detail.is_warning for detail in proposal.details)
    await shift.top_up(20)
    assert (await shift.accept(proposal), await shift.figures()) == (DONE, (500, 25, 45))
    assert (await shift.desk.transactions())[-1].is_cash
    exact = await shift.desk.propose("HandInCash", **await shift.count(25))
    assert not any(detail.is_warning for detail in exact.details)


async def test_a_negative_drawer_is_restored_by_a_withdrawal(shift):
    await shift.top_up(-80)
    assert await shift.figures() == (500, -30, 0)
    assert await shift.accept(await shift.desk.propose("HandInCash", **await shift.count(-30))) == DONE
    assert await shift.figures() == (500, 0, -30)


async def test_a_hand_in_cancels_the_other_proposals_for_the_same_cash(shift):
    first, second = [await shift.desk.propose("HandInCash", **await shift.count(minor)) for minor in (50, 49)]
    deposit = await shift.desk.propose("ChangeAccount", **shift.change(Kind.DEPOSIT, 50))
    assert second.duplicate_proposal_ids == [first.id]
    assert [await shift.accept(proposal) for proposal in (first, second, deposit)] == [DONE, CANCELLED, CANCELLED]
    assert await shift.figures() == (500, 0, 50)


async def test_a_hand_in_is_refused_after_a_plain_deposit_of_the_same_cash(shift):
    proposal = await shift.desk.propose("HandInCash", **await shift.count(50))
    await shift.order(Kind.DEPOSIT, 50)
    assert (await shift.accept(proposal), await shift.figures()) == (REFUSED, (500, 0, 50))


async def test_simultaneous_and_repeated_hand_ins_deposit_once(shift):
    counts = [await shift.count(minor) for minor in (50, 50, 49)]
    calls = (shift.desk.call(OPERATOR, "HandInCash", **count) for count in counts)
    *same, other = await asyncio.gather(*calls, return_exceptions=True)
    assert isinstance(other, FailedPrecondition)
    await shift.top_up(7)
    repeated = await shift.desk.call(shift.desk.dave, "HandInCash", **counts[0])
    assert same == [repeated, repeated]
    assert await shift.figures() == (500, 7, 50)


async def test_the_payment_ids_of_a_hand_in_never_change(shift):
    done = await shift.hand_in(await shift.count_and_write_off(45))
    assert (done.payment.payment_id, done.write_off.payment_id) == (
        "64d1de50-cf57-8b48-b5bf-89141d1d0000",
        "64d1de50-cf57-8b48-b5bf-89140d1f0000",
    )


@pytest.mark.parametrize("needs_approval", [False, True])
@pytest.mark.parametrize(("top_up_minor", "counted_minor"), [(0, 45), (0, 58), (0, 0), (-80, -25), (-80, 0)])
async def test_a_write_off_empties_the_drawer_once(shift, needs_approval, top_up_minor, counted_minor):
    if top_up_minor:
        await shift.top_up(top_up_minor)
    count = await shift.count_and_write_off(counted_minor)
    if needs_approval:
        assert await shift.accept(await shift.desk.propose("HandInCash", **count)) == DONE
    else:
        await shift.hand_in(count)
    assert await shift.figures() == (500, 0, counted_minor)
    await shift.top_up(7)
    assert await shift.desk.call(shift.desk.dave, "HandInCash", **count) == await shift.hand_in(count)
    [drawer] = await shift.drawers()
    assert (drawer.cash_minor, drawer.last_hand_in.write_off_minor) == (7, 50 + top_up_minor - counted_minor)
    await shift.hand_in(await shift.count_and_write_off(0))
    assert await shift.write_offs() == [count["write_off_minor"], 7]


async def test_a_write_off_is_refused_unless_it_is_the_present_difference(shift):
    count = await shift.count_and_write_off(45)
    await shift.top_up(1)
    with pytest.raises(FailedPrecondition):
        await shift.hand_in(count)
    with pytest.raises(InvalidArgument):
        await shift.hand_in(await shift.count(0))
    assert await shift.figures() == (500, 51, 0)


@pytest.mark.parametrize(("top_up_minor", "state", "figures"), [(9, DONE, (9, 45)), (-5, REFUSED, (45, 0))])
async def test_a_waiting_write_off_survives_top_ups_but_not_money_that_returns(
    shift, top_up_minor, state, figures
):
    proposal = await shift.desk.propose("HandInCash", **await shift.count_and_write_off(45))
    await shift.top_up(top_up_minor)
    assert (await shift.accept(proposal), await shift.figures()) == (state, (500, *figures))


async def test_correcting_the_float_cancels_a_waiting_write_off(shift):
    proposal = await shift.desk.propose("HandInCash", **await shift.count_and_write_off(60))
    await shift.desk.gateway.change("carla", merchant=CASHIER | {"float_minor": 510})
    assert (await shift.accept(proposal), await shift.write_offs()) == (CANCELLED, [])


@pytest.fixture
def interrupted(shift, monkeypatch):
    """Stop the first attempt at a write-off before it reaches the bank."""
    submitter = shift.desk.gateway.submitter
    order = submitter.order

    async def fail_once(transaction):
        if is_write_off(transaction.payment_id):
            monkeypatch.setattr(submitter, "order", order)
            raise Unavailable("the gateway has stopped")
        return await order(transaction)

    monkeypatch.setattr(submitter, "order", fail_once)
    return shift


async def test_finishing_an_interrupted_proposal_makes_only_the_write_off(interrupted):
    proposal = await interrupted.desk.propose("HandInCash", **await interrupted.count_and_write_off(45))
    assert await interrupted.accept(proposal) == pb.PROPOSAL_STATE_UNCONFIRMED
    assert await interrupted.figures() == (500, 5, 45)
    await interrupted.top_up(20)
    assert (await interrupted.accept(proposal), await interrupted.figures()) == (DONE, (500, 20, 45))


@pytest.mark.parametrize("is_overtaken", [False, True])
async def test_a_repeat_finishes_a_write_off_unless_another_hand_in_has_followed(interrupted, is_overtaken):
    with pytest.raises(Unavailable):
        await interrupted.hand_in(count := await interrupted.count_and_write_off(45))
    if is_overtaken:
        await interrupted.hand_in(await interrupted.count_and_write_off(0))
    await interrupted.top_up(20)
    with pytest.raises(FailedPrecondition) if is_overtaken else nullcontext():
        await interrupted.hand_in(count)
    assert (await interrupted.write_offs(), (await interrupted.figures())[1]) == ([5], 20)


async def test_a_declined_write_off_leaves_the_difference_until_it_is_repeated(shift):
    participant, count = shift.bank.state.participant, await shift.count_and_write_off(45)
    participant.ceiling_minor = sum(it.posted for it in participant.ledger.accounts.values() if it.posted > 0) + 45
    done = await shift.hand_in(count)
    assert (bool(done.write_off.reason), await shift.figures()) == (True, (500, 5, 45))
    participant.ceiling_minor = None
    assert await shift.accept(await shift.desk.propose("HandInCash", **count)) == DONE
    assert await shift.figures() == (500, 0, 45)


async def test_of_simultaneous_counts_only_one_is_recorded(shift):
    counts = [await shift.count_and_write_off(minor) for minor in (0, 45, 50)]
    _, *others = await asyncio.gather(*map(shift.hand_in, counts), return_exceptions=True)
    assert [type(other) for other in others] == [FailedPrecondition] * 2
    assert (await shift.figures(), await shift.write_offs()) == ((500, 0, 0), [50])


async def test_resizing_keeps_the_drawer_and_a_waiting_hand_in_and_a_repeat_changes_nothing(shift):
    proposal, key = await shift.desk.propose("HandInCash", **await shift.count(50)), str(uuid4())
    await shift.resize(500, 700, key)
    assert await shift.figures() == (700, 50, 0)
    with pytest.raises(FailedPrecondition):
        await shift.resize(500, 600)
    await shift.resize(700, 500)
    await shift.resize(500, 700, key)
    assert await shift.figures() == (500, 50, 0)
    assert (await shift.accept(proposal), await shift.figures()) == (DONE, (500, 0, 50))


async def test_a_declined_resizing_keeps_the_size(shift):
    assert (await shift.resize(500, 10)).payment.outcome == payment_pb2.OUTCOME_DECLINED
    assert await shift.figures() == (500, 50, 0)


async def test_a_repeat_finishes_an_interrupted_resizing(shift, monkeypatch):
    async def fail(*_):
        raise Unavailable("the gateway has stopped")

    with monkeypatch.context() as patch:
        patch.setattr(CashService, "_store_size", fail)
        with pytest.raises(Unavailable):
            await shift.resize(500, 700, key := str(uuid4()))
    await shift.resize(500, 700, key)
    assert await shift.figures() == (700, 50, 0)


async def test_a_customer_sees_no_drawer_but_her_own(shift):
    assert not await shift.drawers(await shift.desk.log_in("bob"), user="carla")
    assert len(await shift.drawers(await shift.desk.log_in("carla"))) == 1
    with pytest.raises(NotFound):
        await shift.desk.propose("HandInCash", **WHY | {"account": "bob@HDFC", "amount_minor": 5})


async def test_a_departure_warns_of_cash_in_the_drawer_and_ends_the_float(shift):
    engine, balances = shift.desk.gateway.engine, [{"bank": "HDFC", "amount_minor": 450}]
    before = engine.coordinator.last_sequence
    proposal = await shift.desk.propose(
        "OffboardUser", name="carla", balances=balances, reason="why", idempotency_key="form"
    )
    assert any(detail.is_warning and "₹0.50" in detail.text for detail in proposal.details)
    assert (await shift.accept(proposal), await shift.drawers()) == (DONE, [])

    async def read_sizes(state):
        user = (await state.store.registry.load_users(["carla"]))["carla"]
        sequences = before, engine.coordinator.last_sequence
        return [await load_float_minor(state.store, user, "HDFC", until) for until in sequences]

    assert await engine.query(read_sizes) == [500, 0]


async def test_a_repeat_may_add_the_cash_mark_to_a_deposit_that_was_stored_without_it(shift):
    deposit = shift.change(Kind.DEPOSIT, 5)
    await shift.desk.call(OPERATOR, "ChangeAccount", **deposit)
    assert (await shift.desk.call(OPERATOR, "ChangeAccount", **deposit, is_cash=True)).replayed
