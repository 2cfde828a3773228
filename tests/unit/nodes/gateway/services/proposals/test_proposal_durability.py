"""A proposal survives a crash, as does whatever has ended it, and an interrupted one can be finished."""

import asyncio
from unittest.mock import AsyncMock
from uuid import uuid4

import pytest
from msgspec.structs import replace

from interbank.v1 import proposal_pb2 as pb
from interbank.v1.operator_pb2 import GetStatusResponse
from nodes.common.tasks import cancel_all
from nodes.core.models import Kind
from nodes.gateway.auth.passkeys import PasskeyRequired
from nodes.gateway.services.accounts.actions import CHANGE_ACCOUNT
from nodes.gateway.services.proposals.gate import may_need_approval
from nodes.gateway.services.proposals.store import LIFETIME_S
from nodes.recovery.access import end_sessions
from nodes.rpc.errors import PermissionDenied, Unavailable
from nodes.storage.gateway_changes import GatewayChanges, RowChange
from nodes.storage.gateway_tables import PROPOSAL
from tests.support.gateway.calling import Passkeys
from tests.support.gateway.desk import AS_DAVE, DEPOSIT, KNOWN_HASH, METHODS, path_of
from tests.support.gateway.desk import desk as desk
from tests.support.gateway.engine import OPERATOR, settle

pytestmark = pytest.mark.slow

UNFREEZE = DEPOSIT | {"kind": Kind.UNFREEZE, "amount_minor": 0}
FREEZE = UNFREEZE | {"kind": Kind.FREEZE, "payment_id": str(uuid4())}
SECURE = {"name": "bob", "reason": "theft", "idempotency_key": "form"}


async def get(desk, proposal):
    return (await desk.call(desk.olga, "GetProposal", id=proposal.id)).proposal


async def read_rows(desk):
    return await desk.gateway.engine.query(lambda state: state.store.tables.proposals())


async def write_rows(desk, rows):
    changes = GatewayChanges(rows=[RowChange(PROPOSAL, rows, ("sealed",))])
    await desk.gateway.engine.query(lambda state: state.store.commit(changes))


async def interrupt(desk, proposal):
    """Crash while the bank has not voted on the accepted request."""
    await cancel_all(await desk.begin(desk.call(desk.olga, "AcceptProposal", id=proposal.id)))
    await desk.restart()


async def test_a_proposal_is_accepted_next_morning_after_a_restart_under_both_names(desk):
    proposal = await desk.propose("ChangeAccount", **DEPOSIT)
    await desk.gateway.access.sessions.log_out(desk.dave.principal)
    desk.clock.now_s += 18 * 3600
    await desk.restart()
    assert await get(desk, proposal) == proposal
    assert (await desk.accept(proposal)).state == pb.PROPOSAL_STATE_DONE
    [deposit], [recorded] = await desk.transactions(), desk.gateway.audit.record_request.call_args_list
    assert (deposit.amount_minor, deposit.actor) == (50_000, "dave")
    assert {"user": "dave", "approver": "olga"}.items() <= recorded.args[0].audit_fields.items()


CANCELLATIONS = {
    "rejection": lambda desk, proposal: desk.call(desk.olga, "RejectProposal", id=proposal.id),
    "unanswered freeze": lambda desk, _: desk.call(desk.olga, "ChangeAccount", **FREEZE),
    "unanswered closure": lambda desk, _: desk.call(
        OPERATOR, "ChangeAccount", **FREEZE | {"kind": Kind.CLOSE}, actor="root"
    ),
    "owner's change": lambda desk, _: desk.gateway.change("bob", password_hash=KNOWN_HASH),
    "proposer's change": lambda desk, _: desk.gateway.change("dave", limits={"per_day_minor": 1}),
}


@pytest.mark.parametrize("is_interrupted", [False, True])
@pytest.mark.parametrize("event", CANCELLATIONS)
async def test_a_crash_revives_no_proposal(desk, event, is_interrupted):
    proposal = await desk.propose("ChangeAccount", **UNFREEZE)
    await (interrupt(desk, proposal) if is_interrupted else desk.restart())
    await cancel_all(await desk.begin(CANCELLATIONS[event](desk, proposal)))
    await desk.restart()
    found = await get(desk, proposal)
    assert (found.state == pb.PROPOSAL_STATE_WAITING, found.can_finish) == (False, False)
    assert (found.state == pb.PROPOSAL_STATE_UNCONFIRMED) == is_interrupted
    assert (await desk.accept(proposal), await desk.transactions()) == (found, [])


async def test_a_request_runs_on_when_its_approver_stops_waiting(desk, monkeypatch):
    monkeypatch.setattr("nodes.gateway.services.proposals.service.ACCEPT_WAIT_S", 0)
    first = await desk.propose("ChangeAccount", **DEPOSIT)
    second = await desk.propose("ChangeAccount", **DEPOSIT | {"payment_id": str(uuid4())})
    accepted = (await desk.call(desk.olga, "AcceptProposal", id=first.id)).proposal
    assert (accepted.state, accepted.can_finish) == (pb.PROPOSAL_STATE_RUNNING, False)
    call = asyncio.create_task(desk.call(desk.olga, "AcceptProposal", id=second.id))
    monkeypatch.setattr(desk.proposals._store, "verify", AsyncMock(side_effect=lambda *_: call.cancel()))
    await asyncio.wait([call])
    assert call.cancelled()
    async with asyncio.timeout(30):
        while await desk.states() != [pb.PROPOSAL_STATE_DONE] * 2:
            await desk.finish(settle(desk.gateway.engine))
    assert len(await desk.transactions()) == 2


async def test_an_interrupted_proposal_stays_until_another_operator_finishes_it(desk):
    proposal = await desk.propose("ChangeAccount", **DEPOSIT)
    await interrupt(desk, proposal)
    assert await desk.states() == [pb.PROPOSAL_STATE_UNCONFIRMED]
    desk.clock.now_s += LIFETIME_S - 1
    desk.proposals.describe(status := GetStatusResponse())
    assert (status.gateway.waiting_proposals, bool(status.gateway.newest_proposal_us)) == (1, True)
    assert (await desk.propose("ChangeAccount", **DEPOSIT)).id == proposal.id
    with pytest.raises(PermissionDenied):
        await desk.call(desk.dave, "AcceptProposal", id=proposal.id)
    for _ in range(2):
        assert (await desk.accept(proposal)).state == pb.PROPOSAL_STATE_DONE
    assert len(await desk.transactions()) == 1


@pytest.mark.parametrize(("key", "state"), [("form", pb.PROPOSAL_STATE_DONE), ("", pb.PROPOSAL_STATE_UNCONFIRMED)])
async def test_a_request_that_has_changed_its_user_can_be_finished_if_it_has_a_key(desk, monkeypatch, key, state):
    async def fail(*_):
        raise Unavailable("a bank is down")

    monkeypatch.setattr(desk.gateway.admin._revoker, "cancel_requests", fail)
    proposal = await desk.accept(await desk.propose("SecureUser", **SECURE | {"idempotency_key": key}))
    assert (proposal.state, proposal.can_finish) == (pb.PROPOSAL_STATE_UNCONFIRMED, bool(key))
    await desk.restart()
    assert (await desk.accept(proposal)).state == state


def test_only_a_resolution_can_never_be_finished():
    proposed = [method for name, method in METHODS.items() if may_need_approval(path_of(name))]
    assert [method.name for method in proposed if not method.GetOptions().idempotency_level] == ["ResolveInDoubt"]


async def test_the_steps_are_read_anew_each_time(desk, monkeypatch):
    async def list_steps(request, *_):
        is_done = await desk.transactions()
        return [pb.ProposalStep(account=request.account, state=pb.STEP_STATE_DONE if is_done else None)]

    monkeypatch.setitem(vars(CHANGE_ACCOUNT), "list_steps", list_steps)
    proposal = await desk.propose("ChangeAccount", **DEPOSIT)
    assert (await get(desk, proposal)).steps == [pb.ProposalStep(account="bob@HDFC")]
    await desk.accept(proposal)
    assert (await get(desk, proposal)).steps[0].state == pb.STEP_STATE_DONE


# -- the rows -------------------------------------------------------------------


async def test_a_row_reveals_nothing_loses_the_link_and_is_deleted_with_its_proposal(desk):
    fields = {"name": "bob", "invite": True, "display_name": "Bob Quillfeather", **AS_DAVE}
    accepted = await desk.accept(await desk.propose("ChangeUser", **fields))
    [row] = await read_rows(desk)
    assert accepted.link.code
    assert b"Quillfeather" not in row.sealed
    await desk.restart()
    assert not (await get(desk, accepted)).HasField("link")
    desk.clock.now_s += LIFETIME_S
    assert (await desk.states(), await read_rows(desk)) == ([], [])


async def test_an_altered_or_a_copied_row_is_no_proposal(desk):
    await desk.propose("ChangeAccount", **DEPOSIT)
    [row] = await read_rows(desk)
    altered = replace(row, sealed=row.sealed[:-1] + bytes([row.sealed[-1] ^ 1]))
    await write_rows(desk, [altered, replace(row, id="copy"), replace(row, id="empty", sealed=b"")])
    await desk.restart()
    assert (await desk.states(), await read_rows(desk)) == ([], [])


@pytest.mark.parametrize("event", ["owner's change", "proposer's change"])
async def test_an_old_row_does_not_undo_a_change_of_a_user(desk, event):
    proposal = await desk.propose("ChangeAccount", **UNFREEZE)
    rows = await read_rows(desk)
    await CANCELLATIONS[event](desk, proposal)
    await write_rows(desk, rows)
    await desk.restart()
    assert (await desk.accept(proposal)).state == pb.PROPOSAL_STATE_CANCELLED


async def test_a_recovery_drops_every_proposal(desk):
    await desk.propose("ChangeAccount", **DEPOSIT)
    await desk.gateway.engine.query(lambda state: end_sessions(state.store, "root"))
    await desk.restart()
    assert await desk.states() == []


# -- passkeys -------------------------------------------------------------------


async def add_passkey(desk, name):
    passkeys = Passkeys(desk.enrolling)
    await passkeys.connect()
    passkeys.consents = []
    return await passkeys.add_first(name)


@pytest.mark.parametrize("second_approver", [True, False])
@pytest.mark.parametrize(
    ("method", "fields"),
    [
        ("ChangeAccount", FREEZE),
        ("ChangeUser", {"name": "bob", "reason": "why", "is_disabled": True}),
        ("ChangeUser", {"name": "bob", "reason": "why", "end_sessions": True}),
        ("SecureUser", SECURE),
    ],
)
async def test_a_protective_change_takes_effect_after_one_passkey_prompt(desk, method, fields, second_approver):
    async def observe():
        return await desk.transactions(), (await desk.gateway.users())["bob"]

    await desk.require(second_approver=second_approver)
    await desk.log_in("bob")
    session, device = await add_passkey(desk, "dave")
    before = await observe()
    with pytest.raises(PasskeyRequired) as raised:
        await desk.call(session, method, **fields)
    assert await observe() == before
    desk.dave = session._replace(passkey_credential=device.sign(raised.value.details[0].options))
    if method == "SecureUser" and second_approver:
        await desk.propose(method, **fields)
    else:
        await desk.finish(await desk.begin(desk.call(desk.dave, method, **fields)))
    assert await observe() != before


async def test_finishing_needs_the_passkey(desk):
    proposal = await desk.propose("ChangeAccount", **DEPOSIT)
    await interrupt(desk, proposal)
    desk.olga, _ = await add_passkey(desk, "olga")
    with pytest.raises(PasskeyRequired):
        await desk.accept(proposal)
    assert (await get(desk, proposal)).can_finish


async def test_an_interrupted_proposal_cannot_be_finished_after_a_day(desk):
    proposal = await desk.propose("ChangeAccount", **DEPOSIT)
    await interrupt(desk, proposal)
    assert (await get(desk, proposal)).can_finish
    desk.clock.now_s += LIFETIME_S
    assert not (await get(desk, proposal)).can_finish
