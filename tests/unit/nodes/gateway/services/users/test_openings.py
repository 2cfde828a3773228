"""Staff are warned of an opening balance above the ceiling, see the bank's refusal, and can correct the amount."""

import asyncio

import pytest

from interbank.v1 import proposal_pb2 as pb
from nodes.common.tasks import cancel_all
from nodes.core.roles import Role
from nodes.rpc.errors import FailedPrecondition
from tests.support.gateway.desk import AS_DAVE
from tests.support.gateway.desk import desk as desk
from tests.support.gateway.funding import OPENING_MINOR, LedgerConnection
from tests.support.timing import until

ROOM_MINOR = 1000
DONE, DECLINED = pb.STEP_STATE_DONE, pb.STEP_STATE_DECLINED
MEMBERS = [
    {"name": "ann", "bank": "HDFC", "opening_minor": 700},
    {"name": "ben", "bank": "HDFC", "opening_minor": 301},
]


@pytest.fixture(autouse=True)
async def bank(desk, tmp_path):
    bank = LedgerConnection("HDFC", tmp_path)
    bank.users, bank.ceiling_room_minor = {"ann", "ben"}, ROOM_MINOR
    bank.state.participant.ceiling_minor = 2 * OPENING_MINOR + ROOM_MINOR
    await bank.connect(desk.gateway)
    await LedgerConnection("ICICI", tmp_path).connect(desk.gateway)
    opener = asyncio.create_task(desk.gateway.access.opener.run())
    await until(lambda: desk.gateway.access.opener._is_running)
    yield bank
    await cancel_all(opener)


async def accept(desk, proposal):
    await desk.call(desk.olga, "AcceptProposal", id=proposal.id)
    await asyncio.gather(*desk.proposals._runs)
    return await steps_of(desk, proposal)


async def steps_of(desk, proposal):
    return [step.state for step in (await desk.call(desk.olga, "GetProposal", id=proposal.id)).proposal.steps]


async def account_of_ben(desk):
    [account] = (await desk.gateway.users())["ben"].accounts
    return account.opening_minor, account.is_pending, bool(account.refusal)


def reopening(opening_minor):
    return {"name": "ben", "accounts": [{"bank": "HDFC", "opening_minor": opening_minor}], **AS_DAVE}


def warnings_of(proposal):
    return [detail.text for detail in proposal.details if detail.is_warning]


async def test_an_import_above_the_ceiling_warns_shows_the_decline_and_can_be_corrected(desk, bank):
    preview = await desk.call(desk.dave, "PreviewUserImport", members=MEMBERS)
    assert [bool(verdict.account_refusal) for verdict in preview.verdicts] == [False, True]
    proposal = await desk.propose("ImportUsers", members=MEMBERS, **AS_DAVE)
    [warning] = warnings_of(proposal)
    assert "ben" in warning
    assert await accept(desk, proposal) == [DONE, DECLINED]
    assert await account_of_ben(desk) == (301, True, True)

    assert await accept(desk, await desk.propose("ChangeUser", **reopening(300))) == []
    assert await account_of_ben(desk) == (300, False, False)
    assert [gain + OPENING_MINOR for gain in bank.gains()] == [700, 300]
    assert await steps_of(desk, proposal) == [DONE, DECLINED]
    with pytest.raises(FailedPrecondition):
        await desk.gateway.change("ben", accounts=[{"bank": "HDFC", "opening_minor": 1}])


async def test_the_result_shows_a_refusal_that_nobody_could_predict(desk, bank):
    bank.ceiling_room_minor = 10 * ROOM_MINOR
    proposal = await desk.propose("ImportUsers", members=MEMBERS, **AS_DAVE)
    assert (warnings_of(proposal), await accept(desk, proposal)) == ([], [DONE, DECLINED])


async def test_an_import_without_an_approver_reports_the_refusal(desk):
    await desk.require(second_approver=False)
    verdicts = (await desk.call(desk.dave, "ImportUsers", members=MEMBERS, **AS_DAVE)).verdicts
    assert [bool(verdict.account_refusal) for verdict in verdicts] == [False, True]


async def test_a_single_user_is_treated_alike_and_gets_the_same_amount_once_there_is_room(desk, bank):
    proposal = await desk.propose("AddUser", role=Role.CUSTOMER, invite=True, **reopening(ROOM_MINOR + 1))
    assert (len(warnings_of(proposal)), await accept(desk, proposal)) == (1, [DECLINED])
    bank.state.participant.ceiling_minor += 1
    again = await desk.propose("ChangeUser", idempotency_key="form", **reopening(ROOM_MINOR + 1))
    assert (await steps_of(desk, again), await accept(desk, again)) == ([], [])
    assert await account_of_ben(desk) == (ROOM_MINOR + 1, False, False)


async def test_an_account_that_only_waits_for_its_bank_keeps_its_amount(desk):
    desk.gateway.engine.coordinator.connected["HDFC"] = False
    await desk.gateway.add("ben", accounts=[{"bank": "HDFC", "opening_minor": 5}])
    with pytest.raises(FailedPrecondition):
        await desk.gateway.change("ben", accounts=[{"bank": "HDFC", "opening_minor": 6}])
    assert await account_of_ben(desk) == (5, True, False)
