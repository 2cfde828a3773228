"""A cashier's till says to hand out cash, as the member's phone has promised, and a stall's till does not."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from interbank import ResourceExhausted
from interbank.v1 import checkout_pb2 as pb
from interbank.v1.feed_pb2 import WatchTillResponse
from nodes.web.customers.merchant import sale, till


@pytest.mark.parametrize("is_cashier", [False, True])
async def test_a_till_pays_out_if_its_owner_is_a_cashier(is_cashier):
    call = AsyncMock(return_value=pb.GetCheckoutResponse(checkout=pb.Checkout(is_cash_payout=is_cashier)))
    helper = till._Helper(None, SimpleNamespace(user="desk", call=call))
    context = await sale._describe(helper, sale._Position("id"), WatchTillResponse(banks=["UNI"]))
    assert context["is_payout"] is is_cashier
    assert call.call_args.args[1].transfer.payee_account == "desk@UNI"


async def test_a_crowd_at_the_same_address_does_not_stop_a_till():
    caller = SimpleNamespace(user="stall", call=AsyncMock(side_effect=ResourceExhausted("too many calls", 1.0)))
    assert not await till._Helper(None, caller).pays_out(WatchTillResponse(banks=["UNI"]))
