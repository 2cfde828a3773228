"""Staff can mark exactly those deposits and withdrawals as cash whose mark a recovery may have lost."""

from uuid import uuid4

import pytest

from interbank.v1 import proposal_pb2
from nodes.core.funding.payout_ids import first_payment_id, new_payout_id
from nodes.core.models import Kind
from nodes.rpc.errors import InvalidArgument, NotFound
from tests.support.gateway.desk import desk as desk
from tests.support.gateway.engine import OPERATOR
from tests.support.gateway.funding import ReportingBank, rescue_funding

WHY = {"actor": "root", "reason": "why"}


@pytest.fixture(autouse=True)
async def bank(desk, tmp_path):
    await ReportingBank("HDFC", tmp_path).connect(desk.gateway)


async def listed(desk):
    found, token = [], ""
    while True:
        page = await desk.call(OPERATOR, "ListRescued", page_token=token)
        found += [(it.amount_minor, it.is_cash) for it in page.transactions]
        if not (token := page.next_page_token):
            return found


async def test_the_list_omits_what_needs_no_mark(desk, monkeypatch):
    monkeypatch.setattr("nodes.gateway.services.cash.rescued.PAGE_TRANSACTIONS", 2)
    monkeypatch.setattr("nodes.gateway.services.cash.rescued._STEP_DECISIONS", 3)
    for amount_minor in 1, -2, 3, 4:
        await rescue_funding(desk.gateway, amount_minor)
    await rescue_funding(desk.gateway, 5, memo="never lost")
    await rescue_funding(desk.gateway, -6, first_payment_id(new_payout_id(uuid4().bytes), Kind.WITHDRAWAL))
    await desk.gateway.change("bob", merchant={"name": "Desk", "is_cashier": True})
    await rescue_funding(desk.gateway, 7)
    await desk.gateway.change("bob", remove_merchant=True)
    await rescue_funding(desk.gateway, 8)
    assert await listed(desk) == [(amount_minor, False) for amount_minor in (8, 4, 3, -2, 1)]


async def test_a_mark_needs_approval_can_be_repeated_and_can_be_removed(desk):
    cash, _ = [await rescue_funding(desk.gateway, amount_minor) for amount_minor in (40, 7)]
    request = {"transaction_ids": [cash, cash], "is_cash": True, **WHY}
    proposal = await desk.propose("MarkCash", **request)
    assert await listed(desk) == [(7, False), (40, False)]
    accepted = await desk.call(desk.olga, "AcceptProposal", id=proposal.id)
    assert accepted.proposal.state == proposal_pb2.PROPOSAL_STATE_DONE
    await desk.call(desk.dave, "MarkCash", **request)
    assert await listed(desk) == [(7, False), (40, True)]
    await desk.call(OPERATOR, "MarkCash", **request | {"is_cash": False})
    assert await listed(desk) == [(7, False), (40, False)]


async def test_a_request_with_any_other_transaction_marks_nothing(desk):
    rescued, other = await rescue_funding(desk.gateway, 40), await rescue_funding(desk.gateway, 7, memo="a gift")
    for ids, error in ([rescued, other], NotFound), ([rescued, "40"], InvalidArgument), ([], InvalidArgument):
        with pytest.raises(error):
            await desk.call(OPERATOR, "MarkCash", transaction_ids=ids, is_cash=True, **WHY)
    assert await listed(desk) == [(40, False)]
