"""A lost phone, a new cashier and a departure each take one proposal, which a repeat completes."""

import asyncio
from uuid import uuid4

import pytest
from google.protobuf.message_factory import GetMessageClass

from interbank.deadlines import deadlines
from interbank.v1 import admin_pb2, payment_pb2
from interbank.v1 import proposal_pb2 as pb
from nodes.common.clock import clock
from nodes.common.tasks import cancel_all
from nodes.core.models import Kind
from nodes.core.roles import Role
from nodes.gateway.services.credentials.revocations import Revoker
from nodes.gateway.services.proposals.action import after_first_commit, collect_rows
from nodes.gateway.services.users.offboarding import Offboarder
from nodes.gateway.services.users.tasks import UserTasks
from nodes.rpc.errors import (
    Aborted,
    FailedPrecondition,
    InvalidArgument,
    PermissionDenied,
    Unauthenticated,
    Unavailable,
)
from tests.support.gateway.desk import AS_DAVE, METHODS
from tests.support.gateway.desk import desk as desk
from tests.support.gateway.engine import OPERATOR, settle
from tests.support.gateway.funding import OPENING_MINOR, ReportingBank

REPLACE = {"name": "bob", "invite": True, "idempotency_key": "form", **AS_DAVE}
CASHIER = REPLACE | {
    "name": "desk",
    "role": Role.CUSTOMER,
    "accounts": [{"bank": "HDFC"}],
    "merchant": {"name": "Cash Desk", "is_cashier": True},
    "limits": {"per_payment_minor": 100},
    "float_minor": 500,
}
LEAVE = {
    "name": "bob",
    "balances": [{"bank": "HDFC", "amount_minor": OPENING_MINOR}],
    "reason": "why",
    "idempotency_key": "form",
}
DONE, LEFT, DECLINED = pb.STEP_STATE_DONE, pb.STEP_STATE_LEFT, pb.STEP_STATE_DECLINED


@pytest.fixture
async def bank(desk, tmp_path):
    await desk.gateway.change("bob", display_name="Bob Quill")
    bank = ReportingBank("HDFC", tmp_path)
    await bank.connect(desk.gateway)
    await ReportingBank("ICICI", tmp_path).connect(desk.gateway)
    opener = asyncio.create_task(desk.gateway.access.opener.run())
    yield bank
    await cancel_all(opener)


async def approve(desk, method, fields):
    proposal = await desk.propose(method, **fields)
    return (await desk.call(desk.olga, "AcceptProposal", id=proposal.id)).proposal


async def load(desk, name):
    return (await desk.gateway.engine.query(lambda state: state.store.registry.load_users([name])))[name]


async def can_activate(desk, accepted):
    """Return whether the proposer's token and the approver's code work together, and neither has both."""
    [own] = (found for found in (await desk.call(desk.dave, "ListProposals")).proposals if found.id == accepted.id)
    assert (own.link.code, accepted.link.token) == ("", "")
    user = await load(desk, accepted.invited_user)
    return user.is_enabled and user.activation.accepts(own.link.token, accepted.link.code, clock.now_us())


async def progress(desk, method, fields):
    """Return the states of a request's steps, which the user's page and the proposal must agree on."""
    request = GetMessageClass(METHODS[method].input_type)(**fields)
    steps = await collect_rows(desk.services)[type(request)].action.list_steps(request, desk.gateway.engine, 0)
    shown = (await desk.gateway.users())[fields["name"]].task.steps
    assert [(step.action, step.state) for step in shown] == [(step.action, step.state) for step in steps]
    return [step.state for step in steps]


async def moved(desk, kind):
    return [transaction.amount_minor for transaction in await desk.transactions() if transaction.kind is kind]


async def change_account(desk, kind, amount_minor=0):
    order = {"payment_id": str(uuid4()), "account": "bob@HDFC", "currency": "INR", "memo": "why", "actor": "root"}
    await desk.call(OPERATOR, "ChangeAccount", kind=kind, amount_minor=amount_minor, **order)


def interrupt(monkeypatch, owner, step):
    """Make the next call of one step fail before it has any effect."""
    original = getattr(owner, step)

    async def fail(*_):
        monkeypatch.setattr(owner, step, original)
        raise Unavailable("the gateway has crashed")

    monkeypatch.setattr(owner, step, fail)


# -- a lost phone ---------------------------------------------------------------


async def test_a_lost_phone_locks_at_once_and_one_acceptance_replaces_the_login(desk):
    proposal = await desk.propose("SecureUser", **REPLACE)
    with pytest.raises(Unauthenticated):
        await desk.log_in("bob")
    assert await progress(desk, "SecureUser", REPLACE) == [DONE, LEFT, LEFT, LEFT]
    assert await can_activate(desk, await desk.accept(proposal))
    with pytest.raises(Unauthenticated):
        await desk.log_in("bob")
    assert await progress(desk, "SecureUser", REPLACE) == [DONE] * 4


async def test_sending_a_finished_replacement_again_reveals_no_link_and_changes_nothing(desk):
    await approve(desk, "SecureUser", REPLACE)
    before = await load(desk, "bob")
    assert not (await desk.call(desk.dave, "SecureUser", **REPLACE)).HasField("link")
    assert await load(desk, "bob") == before


@pytest.mark.parametrize("second_approver", [True, False])
@pytest.mark.parametrize("name", ["olga", "eve"])
async def test_no_replacement_gives_a_login_to_staff(desk, name, second_approver):
    await desk.require(second_approver=second_approver)
    with pytest.raises(FailedPrecondition, match="only for customers"):
        await desk.call(desk.dave, "SecureUser", **REPLACE | {"name": name})
    user = await load(desk, name)
    assert (user.activation, bool(user.password_digest)) == (None, True)


@pytest.mark.parametrize("second_approver", [True, False])
@pytest.mark.parametrize("password", ["", "wrong"])
async def test_a_stolen_session_cannot_ask_for_a_replacement(desk, password, second_approver):
    await desk.require(second_approver=second_approver)
    with pytest.raises(PermissionDenied):
        await desk.call(desk.dave, "SecureUser", **REPLACE | {"operator_password": password})


async def test_a_member_stays_locked_out_until_a_repeat_has_revoked_her_mandates(desk, monkeypatch):
    await desk.require(second_approver=False)
    interrupt(monkeypatch, Revoker, "revoke_granted_mandates")
    with pytest.raises(Unavailable):
        await desk.call(desk.dave, "SecureUser", **REPLACE)
    assert not (await load(desk, "bob")).is_enabled
    assert await progress(desk, "SecureUser", REPLACE) == [DONE, DONE, LEFT, LEFT]
    link = (await desk.call(desk.dave, "SecureUser", **REPLACE)).link
    assert (await load(desk, "bob")).activation.accepts(link.token, "", clock.now_us())


async def test_the_approver_finishes_an_interrupted_replacement_after_a_restart(desk, monkeypatch):
    interrupt(monkeypatch, Revoker, "revoke_granted_mandates")
    interrupted = await approve(desk, "SecureUser", REPLACE)
    await desk.restart()
    assert await can_activate(desk, await desk.accept(interrupted))


async def test_an_interrupted_replacement_does_not_undo_a_later_change(desk, monkeypatch):
    await desk.require(second_approver=False)
    interrupt(monkeypatch, Revoker, "revoke_granted_mandates")
    with pytest.raises(Unavailable):
        await desk.call(desk.dave, "SecureUser", **REPLACE)
    await desk.gateway.change("bob", is_disabled=True, idempotency_key="fraud")
    with pytest.raises(FailedPrecondition, match="has been changed"):
        await desk.call(desk.dave, "SecureUser", **REPLACE)
    assert not (await load(desk, "bob")).is_enabled


# -- a new cashier --------------------------------------------------------------


async def test_one_proposal_adds_a_cashier_with_her_limits_and_her_float(desk, bank):
    accepted = await approve(desk, "AddUser", CASHIER)
    assert "₹5.00" in accepted.title
    assert await can_activate(desk, accepted)
    user = await load(desk, "desk")
    assert (user.merchant.is_cashier, user.limits.per_payment_minor) == (True, 100)
    assert (bank.account("desk").posted, await moved(desk, Kind.DEPOSIT)) == (500, [500])
    assert await progress(desk, "AddUser", CASHIER) == [DONE] * 4


@pytest.mark.parametrize(("step", "deposit"), [("deposit_float", LEFT), ("finish_with_link", DONE)])
async def test_an_interrupted_addition_needs_an_approver_again_and_deposits_once(
    desk, bank, monkeypatch, step, deposit
):
    interrupt(monkeypatch, UserTasks, step)
    assert (await approve(desk, "AddUser", CASHIER)).state != pb.PROPOSAL_STATE_DONE
    while (await desk.gateway.users())["desk"].accounts[0].is_pending:
        await settle(desk.gateway.engine)
    assert await progress(desk, "AddUser", CASHIER) == [DONE, DONE, deposit, LEFT]
    assert await can_activate(desk, await approve(desk, "AddUser", CASHIER))
    assert not (await desk.call(desk.dave, "AddUser", **CASHIER)).HasField("link")
    assert bank.account("desk").posted == 500


async def test_a_float_waits_for_its_bank(desk, bank, monkeypatch):
    await desk.require(second_approver=False)
    bank.is_silent = True
    with monkeypatch.context() as patched:
        patched.setattr(deadlines, "call_s", 0.01)
        with pytest.raises(Unavailable) as raised:
            await desk.call(desk.dave, "AddUser", **CASHIER)
    assert raised.value.retry_after_s is None  # which would claim that nothing has changed
    assert await progress(desk, "AddUser", CASHIER) == [DONE, LEFT, LEFT, LEFT]
    bank.respond()
    assert (await desk.call(desk.dave, "AddUser", **CASHIER)).link.token
    assert bank.account("desk").posted == 500


async def test_a_float_above_the_ceiling_is_declined_and_cannot_be_obtained_later_alone(desk, bank):
    bank.state.participant.ceiling_minor = 2 * OPENING_MINOR + 499
    assert await can_activate(desk, await approve(desk, "AddUser", CASHIER))
    assert await progress(desk, "AddUser", CASHIER) == [DONE, DONE, DECLINED, DONE]
    bank.state.participant.ceiling_minor = None
    await desk.call(desk.dave, "AddUser", **CASHIER)
    assert bank.account("desk").posted == 0


@pytest.mark.parametrize(
    "fields", [{"float_minor": -1}, {"merchant": {"name": "Stall"}}, {"accounts": []}, {"idempotency_key": ""}]
)
async def test_a_float_needs_a_cashier_an_account_and_a_key(desk, fields):
    with pytest.raises(InvalidArgument):
        await desk.call(desk.dave, "AddUser", **CASHIER | fields)


# -- a member leaves ------------------------------------------------------------


async def owed(desk):
    users = await desk.gateway.users(only_owed=True)
    return [(user.name, user.display_name, user.contact, user.owed_minor) for user in users.values()]


async def test_a_leaver_keeps_his_name_until_two_operators_record_that_he_has_been_paid(desk, bank):
    await desk.gateway.change("bob", display_name="Bob Roy", contact="bob@example.org")
    await approve(desk, "OffboardUser", LEAVE)
    await desk.gateway.change("bob", limits={"per_day_minor": 1})
    [claim] = (await desk.call(desk.dave, "ListPayouts", user="bob")).payouts
    paid = {"payout_ids": [claim.id], "resolution": "PAYOUT_RESOLUTION_PAID_BY_HAND", "reason": "why"}
    proposal = await desk.propose("ResolvePayouts", **paid)
    assert await owed(desk) == [("bob", "Bob Roy", "bob@example.org", OPENING_MINOR)]
    await desk.call(desk.olga, "AcceptProposal", id=proposal.id)
    assert await owed(desk) == []


def with_paid_minor(request):
    """Return the request as a client of release 3.2 encodes it with ``paid_minor=1000``."""
    return type(request).FromString(request.SerializeToString() + bytes.fromhex("800ae807"))


@pytest.mark.parametrize("second_approver", [False, True])
async def test_a_change_that_records_a_payment_is_refused_whole(desk, bank, second_approver):
    await desk.gateway.change("bob", display_name="Bob Roy")
    await approve(desk, "OffboardUser", LEAVE)
    await desk.require(second_approver=second_approver)
    request = with_paid_minor(admin_pb2.ChangeUserRequest(name="bob", display_name="", actor="dave", **AS_DAVE))
    for caller in desk.dave, OPERATOR:
        with pytest.raises(InvalidArgument, match="ResolvePayouts"):
            await desk.call(caller, "ChangeUser", request)
    assert await owed(desk) == [("bob", "Bob Roy", "", OPENING_MINOR)]


async def test_a_stored_proposal_that_records_a_payment_is_cancelled_and_changes_nothing(desk, bank):
    await desk.gateway.change("bob", display_name="Bob Roy")
    await approve(desk, "OffboardUser", LEAVE)
    proposal = await desk.propose("ChangeUser", name="bob", display_name="", **AS_DAVE)
    await desk.replace_request(proposal, with_paid_minor)
    await desk.restart()
    ended = (await desk.call(desk.olga, "AcceptProposal", id=proposal.id)).proposal
    assert (ended.state, "ResolvePayouts" in ended.explanation) == (pb.PROPOSAL_STATE_CANCELLED, True)
    assert await owed(desk) == [("bob", "Bob Roy", "", OPENING_MINOR)]


@pytest.mark.parametrize("is_cashier", [False, True])
async def test_a_leaver_who_is_owed_nothing_is_erased_at_once(desk, bank, is_cashier):
    await desk.gateway.change("bob", display_name="Bob Roy", merchant={"name": "Desk", "is_cashier": is_cashier})
    await desk.require(second_approver=False)
    if not is_cashier:
        await change_account(desk, payment_pb2.TRANSACTION_KIND_WITHDRAWAL, OPENING_MINOR)
    request = LEAVE if is_cashier else LEAVE | {"balances": [{"bank": "HDFC"}]}
    bob = (await desk.call(desk.dave, "OffboardUser", **request)).user
    assert (bob.display_name, await owed(desk)) == ("", [])


async def test_an_interrupted_departure_stays_owed_if_the_account_is_closed_by_hand(desk, bank, monkeypatch):
    await desk.gateway.change("bob", display_name="Bob Roy")
    await desk.require(second_approver=False)
    interrupt(monkeypatch, Offboarder, "_close")
    with pytest.raises(Unavailable):
        await desk.call(desk.dave, "OffboardUser", **LEAVE)
    await change_account(desk, payment_pb2.TRANSACTION_KIND_CLOSE, 0)
    assert await owed(desk) == [("bob", "Bob Roy", "", OPENING_MINOR)]


async def test_one_proposal_withdraws_closes_and_disables(desk, bank):
    proposal = await desk.propose("OffboardUser", **LEAVE)
    assert "₹10.00" in proposal.title
    assert (await load(desk, "bob")).is_enabled
    assert (await desk.call(desk.olga, "AcceptProposal", id=proposal.id)).proposal.state == pb.PROPOSAL_STATE_DONE
    bob = (await desk.call(desk.dave, "OffboardUser", **LEAVE)).user
    assert (bob.is_disabled, bob.task.is_finished) == (True, True)
    assert (await moved(desk, Kind.WITHDRAWAL), await moved(desk, Kind.CLOSE)) == ([OPENING_MINOR], [0])
    assert bob.owed_minor == OPENING_MINOR
    assert await progress(desk, "OffboardUser", LEAVE) == [DONE] * 4


@pytest.mark.parametrize(
    "reported",
    [
        {"posted_minor": OPENING_MINOR + 1},
        {"posted_minor": OPENING_MINOR - 1},
        {"reserved_minor": 1},
        {"held_minor": 1},
        {"status": payment_pb2.ACCOUNT_STATUS_FROZEN},
    ],
    ids=str,
)
async def test_nothing_happens_if_the_account_is_not_as_the_approver_saw_it(desk, bank, reported):
    proposal, before = await desk.propose("OffboardUser", **LEAVE), await desk.gateway.users()
    bank.reported = reported
    accepted = (await desk.call(desk.olga, "AcceptProposal", id=proposal.id)).proposal
    assert accepted.state == pb.PROPOSAL_STATE_REFUSED
    assert (await desk.gateway.users(), await moved(desk, Kind.WITHDRAWAL)) == (before, [])


async def test_a_departure_must_name_every_open_account(desk, bank):
    with pytest.raises(FailedPrecondition, match="bob@HDFC"):
        await desk.call(desk.dave, "OffboardUser", **LEAVE | {"balances": []})


async def test_nobody_is_told_to_pay_if_the_member_spends_at_the_last_moment(desk, bank):
    await desk.require(second_approver=False)
    await change_account(desk, payment_pb2.TRANSACTION_KIND_WITHDRAWAL, 1)
    bank.reported = {"posted_minor": OPENING_MINOR}
    with pytest.raises(Aborted):
        await desk.call(desk.dave, "OffboardUser", **LEAVE)
    assert await progress(desk, "OffboardUser", LEAVE) == [DONE, DECLINED, LEFT, LEFT]
    assert await owed(desk) == []


@pytest.mark.parametrize(("step", "closure"), [("_close", LEFT), ("_finish", DONE)])
async def test_an_interrupted_departure_is_completed_without_a_second_withdrawal(
    desk, bank, monkeypatch, step, closure
):
    interrupt(monkeypatch, Offboarder, step)
    assert (await approve(desk, "OffboardUser", LEAVE)).state != pb.PROPOSAL_STATE_DONE
    assert await progress(desk, "OffboardUser", LEAVE) == [DONE, DONE, closure, LEFT]
    assert (await approve(desk, "OffboardUser", LEAVE)).state == pb.PROPOSAL_STATE_DONE
    assert (await moved(desk, Kind.WITHDRAWAL), await moved(desk, Kind.CLOSE)) == ([OPENING_MINOR], [0])


async def test_money_that_arrives_after_the_withdrawal_needs_a_new_request(desk, bank, monkeypatch):
    await desk.require(second_approver=False)
    interrupt(monkeypatch, Offboarder, "_close")
    with pytest.raises(Unavailable):
        await desk.call(desk.dave, "OffboardUser", **LEAVE)
    await change_account(desk, payment_pb2.TRANSACTION_KIND_DEPOSIT, OPENING_MINOR)
    with pytest.raises(Aborted):
        await desk.call(desk.dave, "OffboardUser", **LEAVE)
    assert await moved(desk, Kind.WITHDRAWAL) == [OPENING_MINOR]
    assert (await desk.call(desk.dave, "OffboardUser", **LEAVE | {"idempotency_key": "new"})).user.task.is_finished
    assert await moved(desk, Kind.WITHDRAWAL) == [OPENING_MINOR] * 2
    assert (await desk.gateway.users())["bob"].owed_minor == 2 * OPENING_MINOR


async def test_the_approver_is_warned_of_a_departure_that_was_begun_before(desk, bank, monkeypatch):
    interrupt(monkeypatch, Offboarder, "_close")
    first = await approve(desk, "OffboardUser", LEAVE)
    second = await desk.propose(
        "OffboardUser", **LEAVE | {"idempotency_key": "new", "balances": [{"bank": "HDFC"}]}
    )
    assert [sum(detail.is_warning for detail in proposal.details) for proposal in (first, second)] == [0, 1]


async def test_a_departure_does_not_begin_while_the_bank_is_down(desk, bank):
    await desk.require(second_approver=False)
    bank.error = ConnectionError()
    with pytest.raises(Unavailable):
        await desk.call(desk.dave, "OffboardUser", **LEAVE)
    assert (await load(desk, "bob")).is_enabled


def test_an_error_after_the_first_commit_keeps_its_whole_cause_and_loses_its_advice():
    with pytest.raises(Unavailable, match=r"any; cause$"), after_first_commit():
        raise Unavailable("any; cause", advice="any advice")
