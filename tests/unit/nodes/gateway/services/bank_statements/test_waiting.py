"""The next day's statement, while an earlier one waits for a second operator."""

import pytest

from interbank.v1 import bank_statement_pb2 as pb
from interbank.v1 import proposal_pb2
from tests.support.gateway.bank_statements import give_iban, statement_of, transfer
from tests.support.gateway.calling import refusal
from tests.support.gateway.desk import desk as desk
from tests.support.gateway.engine import OPERATOR

pytestmark = pytest.mark.slow


def day(number, opening_minor, amount_minor=10):
    return statement_of(transfer("nobody", amount_minor, number), opening_minor=opening_minor)


MONDAY, TUESDAY, WEDNESDAY = day(1, 0), day(2, 10), day(3, 20)


async def refusal_of(desk, statement):
    return (await desk.call(desk.dave, "PreviewStatement", statement=statement)).refusal


async def start_account(desk):
    await desk.gateway.engine.query(give_iban)
    await desk.accept(await desk.propose("ImportStatement", statement=MONDAY))


@pytest.mark.parametrize("following", [WEDNESDAY, day(2, 20, 7)], ids=["the next day", "later on the same day"])
async def test_the_refusal_leads_to_the_waiting_proposal_and_no_correction_overrides_it(desk, following):
    await start_account(desk)
    waiting = await desk.propose("ImportStatement", statement=TUESDAY)
    refused = await refusal_of(desk, following)
    assert (refused.code, refused.proposal_id) == (pb.STATEMENT_REFUSAL_CODE_AWAITS_APPROVAL, waiting.id)
    assert not refused.is_correctable
    corrected = {"statement": following, "correction": {"difference_minor": 10, "reason": "why"}, "actor": "dave"}
    for caller in desk.dave, OPERATOR:
        assert await refusal(desk.call(caller, "ImportStatement", **corrected)) == "FAILED_PRECONDITION"
    assert len(await desk.states()) == 2

    assert (await desk.accept(waiting)).state == proposal_pb2.PROPOSAL_STATE_DONE
    assert not (await refusal_of(desk, following)).code


async def test_a_later_day_does_not_start_the_account_while_the_first_one_waits(desk):
    await desk.gateway.engine.query(give_iban)
    await desk.propose("ImportStatement", statement=TUESDAY)
    assert (await refusal_of(desk, WEDNESDAY)).code == pb.STATEMENT_REFUSAL_CODE_AWAITS_APPROVAL
    for other in MONDAY, TUESDAY:
        assert not (await refusal_of(desk, other)).code


async def test_a_withdrawn_proposal_leaves_a_real_gap(desk):
    await start_account(desk)
    waiting = await desk.propose("ImportStatement", statement=TUESDAY)
    await desk.call(desk.dave, "RejectProposal", id=waiting.id)
    refused = await refusal_of(desk, WEDNESDAY)
    assert (refused.code, refused.is_correctable) == (pb.STATEMENT_REFUSAL_CODE_DOES_NOT_CONTINUE, True)


async def test_a_statement_that_includes_the_waiting_days_is_not_refused(desk):
    await start_account(desk)
    await desk.propose("ImportStatement", statement=TUESDAY)
    both = statement_of(*TUESDAY["entries"], *WEDNESDAY["entries"], opening_minor=10)
    assert not (await refusal_of(desk, both)).code
