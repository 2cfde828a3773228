"""A proposal lapses when its subject changes, and both operators learn of its duplicates."""

from uuid import uuid4

import pytest

from interbank.v1 import proposal_pb2 as pb
from nodes.common.clock import clock
from nodes.core.models import Kind, Reason, VoteKind
from nodes.gateway.services.proposals.store import LIFETIME_S
from tests.support.gateway.desk import AS_DAVE, DEPOSIT
from tests.support.gateway.desk import desk as desk
from tests.support.gateway.engine import OPERATOR


def form(kind=Kind.DEPOSIT, **fields):
    """Return the fields of a new form for a change to an account."""
    amount_minor = 700 if kind in (Kind.DEPOSIT, Kind.WITHDRAWAL) else 0
    return DEPOSIT | {"payment_id": str(uuid4()), "kind": kind, "amount_minor": amount_minor} | fields


async def test_a_change_of_another_limit_is_no_duplicate(desk):
    await desk.propose("ChangeUser", name="bob", limits={"per_day_minor": 500}, **AS_DAVE)
    other = await desk.propose("ChangeUser", name="bob", limits={"per_payment_minor": 100}, **AS_DAVE)
    assert not other.duplicate_proposal_ids


async def run(desk, fields, *vote):
    task = await desk.begin(desk.call(OPERATOR, "ChangeAccount", **fields, actor="root"))
    return (await desk.finish(task, *vote)).payment


async def newest(desk):
    return (await desk.call(desk.olga, "ListProposals")).proposals[0]


@pytest.mark.parametrize("by_certificate", [False, True])
async def test_a_second_freeze_cancels_the_accounts_proposals_before_the_bank_answers(desk, by_certificate):
    await run(desk, form(Kind.FREEZE))
    unfreeze = await desk.propose("ChangeAccount", **form(Kind.UNFREEZE))
    await desk.propose("ChangeAccount", **form(Kind.UNFREEZE, account="bob@ICICI"))
    again = form(Kind.FREEZE, account="BOB@hdfc", actor="root")
    freezing = await desk.begin(desk.call(OPERATOR if by_certificate else desk.olga, "ChangeAccount", **again))
    assert await desk.states() == [pb.PROPOSAL_STATE_WAITING, pb.PROPOSAL_STATE_CANCELLED]
    meanwhile = await desk.propose("ChangeAccount", **form(Kind.UNFREEZE))
    await desk.finish(freezing)
    for proposal in (unfreeze, meanwhile):
        assert (await desk.accept(proposal)).state == pb.PROPOSAL_STATE_CANCELLED
    assert [transaction.kind for transaction in await desk.transactions()] == [Kind.FREEZE] * 2


async def test_disabling_a_disabled_user_cancels_the_proposal_to_enable_them(desk):
    await desk.gateway.change("bob", is_disabled=True)
    proposal = await desk.propose("ChangeUser", name="bob", is_disabled=False, **AS_DAVE)
    await desk.call(desk.olga, "ChangeUser", name="BOB", is_disabled=True, reason="fraud")
    assert (await desk.accept(proposal)).state == pb.PROPOSAL_STATE_CANCELLED


async def test_securing_the_owner_cancels_an_unfreeze(desk):
    proposal = await desk.propose("ChangeAccount", **form(Kind.UNFREEZE))
    await desk.call(OPERATOR, "SecureUser", name="bob", actor="root", reason="fraud")
    assert (await desk.accept(proposal)).state == pb.PROPOSAL_STATE_CANCELLED


async def test_settling_a_window_cancels_the_other_proposal_to_settle_it(desk):
    await desk.call(OPERATOR, "CloseWindow", number=1, actor="root")
    first, second = [await desk.propose("SettleWindow", number=1, reference=text) for text in "AB"]
    assert second.duplicate_proposal_ids == [first.id]
    await desk.accept(first)
    assert await desk.states() == [pb.PROPOSAL_STATE_CANCELLED, pb.PROPOSAL_STATE_DONE]


async def test_both_operators_are_told_of_a_duplicate_deposit_and_can_still_make_it(desk):
    rejected = await desk.propose("ChangeAccount", **form())
    await desk.call(desk.olga, "RejectProposal", id=rejected.id)
    for other in (form(amount_minor=701), form(Kind.WITHDRAWAL), form(account="bob@ICICI")):
        await desk.propose("ChangeAccount", **other)
    first = await desk.propose("ChangeAccount", **form())
    second = await desk.propose("ChangeAccount", **form(account="BOB@hdfc", memo="other words"))
    assert (first.duplicate_proposal_ids, second.duplicate_proposal_ids) == ([], [first.id])
    assert (await desk.call(desk.olga, "ListProposals")).proposals[1].duplicate_proposal_ids == [second.id]
    await desk.accept(first)
    assert await newest(desk) == second
    assert (await desk.accept(second)).state == pb.PROPOSAL_STATE_DONE


@pytest.mark.parametrize("kind", [Kind.DEPOSIT, Kind.WITHDRAWAL])
async def test_a_duplicate_from_a_forgotten_proposal_or_from_the_certificate_is_reported(desk, kind):
    first = await desk.accept(await desk.propose("ChangeAccount", **form(kind)))
    await run(desk, form(kind, amount_minor=701))
    await run(desk, form(kind), VoteKind.NO, Reason.ACCOUNT_CLOSED)
    desk.clock.now_s += LIFETIME_S
    second = await desk.propose("ChangeAccount", **form(kind))
    assert second.duplicate_transaction_ids == [first.transaction_id]
    await run(desk, form(kind))
    assert len((await newest(desk)).duplicate_transaction_ids) == 2


async def test_no_number_of_later_transactions_hides_a_duplicate(desk):
    made = await run(desk, form())
    for _ in range(101):
        await run(desk, form(amount_minor=1))
    assert (await desk.propose("ChangeAccount", **form())).duplicate_transaction_ids == [made.transaction_id]


@pytest.mark.slow
async def test_a_deposit_at_another_bank_or_a_day_later_and_a_withdrawal_are_no_duplicates(desk, monkeypatch):
    made = await run(desk, form())
    for other in form(account="bob@ICICI"), form(Kind.WITHDRAWAL):
        assert not (await desk.propose("ChangeAccount", **other)).duplicate_transaction_ids
    await desk.propose("ChangeAccount", **form())
    for hours, duplicates in (23, [made.transaction_id]), (24, []):
        monkeypatch.setattr(
            clock, "now_us", lambda hours=hours: made.decided_at.ToMicroseconds() + hours * 3600 * 10**6
        )
        assert (await newest(desk)).duplicate_transaction_ids == duplicates


def batch(key, amount_minor):
    rows = [{"account": "bob@HDFC", "amount_minor": amount_minor, "reason": "why"}]
    return {"batch": {"kind": Kind.DEPOSIT, "key": key, "rows": rows}}


@pytest.mark.parametrize(
    ("method", "first", "other", "same"),
    [
        ("ChangeAccount", form(), form(amount_minor=1), form(memo="again")),
        ("RunBatch", batch("may", 5), batch("june", 6), batch("july", 5)),
        (
            "ChangeUser",
            {"name": "bob", "limits": {"per_day_minor": 1}, **AS_DAVE},
            {"name": "bob", "invite": True, **AS_DAVE},
            {"name": "BOB", "limits": {"per_day_minor": 2}, "idempotency_key": "form", **AS_DAVE},
        ),
    ],
)
async def test_a_duplicate_is_recognized_by_its_request_even_if_an_earlier_release_worded_it(
    desk, method, first, other, same
):
    earlier = await desk.propose(method, **first)
    desk.proposals._store.held[earlier.id].proposal.title = "Other words"
    assert not (await desk.propose(method, **other)).duplicate_proposal_ids
    assert (await desk.propose(method, **same)).duplicate_proposal_ids == [earlier.id]
