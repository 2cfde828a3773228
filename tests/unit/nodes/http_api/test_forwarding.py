"""The API's stream of payments."""

import asyncio
from contextlib import aclosing
from unittest.mock import Mock

import grpc

from interbank.v1 import payment_pb2 as pb
from interbank.v1 import payment_pb2_grpc, replica_pb2_grpc
from nodes.http_api.forwarding import PaymentForwarder
from nodes.http_server.gateway import Gateway


class GatewayWithoutStream(payment_pb2_grpc.PaymentServiceServicer, replica_pb2_grpc.ReplicaServiceServicer):
    denials = 0

    async def Pay(self, request, context):
        return pb.PayResponse(outcome=pb.OUTCOME_COMMITTED)

    async def Forward(self, request_iterator, context):
        self.denials += 1
        await context.abort(grpc.StatusCode.PERMISSION_DENIED, "the certificate of api may not call Forward")


async def test_a_gateway_that_denies_the_stream_gets_single_calls_and_is_not_asked_again_at_once(monkeypatch):
    servicer, server = GatewayWithoutStream(), grpc.aio.server()
    payment_pb2_grpc.add_PaymentServiceServicer_to_server(servicer, server)
    replica_pb2_grpc.add_ReplicaServiceServicer_to_server(servicer, server)
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    monkeypatch.setattr("nodes.http_server.gateway.dial", lambda *_: grpc.aio.insecure_channel(address))
    monkeypatch.setattr("nodes.http_api.forwarding._REOPEN_INTERVAL_S", 600)
    tls, caller = Mock(), Mock(certificate=None, metadata=())
    await server.start()
    async with (
        aclosing(Gateway(address, lambda: tls)) as gateway,
        aclosing(PaymentForwarder(gateway, Mock())) as forwarder,
    ):
        for _ in range(5):
            assert (await forwarder.pay(pb.PayRequest(), caller)).outcome == pb.OUTCOME_COMMITTED
            await asyncio.gather(*forwarder._tasks)
    await server.stop(None)
    assert servicer.denials == 1
