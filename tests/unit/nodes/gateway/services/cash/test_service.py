"""A drawer is the float's size minus the balance, and each hand-in restores the float once."""

import asyncio
from uuid import uuid4

import pytest

from interbank.v1 import payment_pb2
from interbank.v1 import proposal_pb2 as pb
from nodes.common.tasks import cancel_all
from nodes.core.history.step_back import take_user_back
from nodes.core.models import Kind, Transaction
from nodes.core.roles import Role
from nodes.core.users.registry import NO_LIMITS, Merchant, User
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
