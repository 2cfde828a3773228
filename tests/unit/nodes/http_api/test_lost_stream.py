"""What the API reports about a payment whose stream to the gateway breaks."""

from contextlib import aclosing, nullcontext
from unittest.mock import AsyncMock, Mock

import grpc
import pytest

from interbank import ClientError
from interbank.v1 import payment_pb2 as pb
from nodes.http_api.forwarding import PaymentForwarder
from nodes.rpc.call_batcher import StreamLost


@pytest.mark.parametrize(("batched", "may_have_moved"), [(None, False), (StreamLost, True), (TimeoutError, True)])
async def test_a_payment_is_reported_as_refused_only_if_no_earlier_attempt_was_sent(batched, may_have_moved):
    pooled, empty = AsyncMock(), grpc.aio.Metadata()
    pooled.start.side_effect = grpc.aio.AioRpcError(grpc.StatusCode.UNAUTHENTICATED, empty, empty, "ended")
    async with aclosing(PaymentForwarder(Mock(borrow=lambda: nullcontext(pooled)), Mock())) as forwarder:
        forwarder._current_batcher = lambda: Mock(call=AsyncMock(side_effect=[batched]))
        with pytest.raises(ClientError) as raised:
            await forwarder.pay(pb.PayRequest(), Mock(certificate=None, metadata=()))
    assert raised.value.may_have_moved == may_have_moved
