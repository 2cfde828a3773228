"""An in-memory stand-in for the gRPC channels to a bank."""

import asyncio

import grpc

from interbank.v1 import bank_pb2 as pb
from nodes.rpc.clock_service import describe_time


class FakeChannel:
    """One channel, which is also its Transact call. The test supplies the bank's messages."""

    def __init__(self, address="localhost:1"):
        self.address = address
        self.requests = []
        self.calls = []
        self.responses = {
            "CompareHeads": pb.CompareHeadsResponse(time=describe_time()),
            "GetBalances": pb.GetBalancesResponse(),
            "GetTransactions": pb.GetTransactionsResponse(),
        }
        self.is_streaming = self.is_closed = self.is_done_writing = False
        self.close_grace_s = None
        self.write_error = None
        self._incoming = asyncio.Queue()

    def respond(self, message):
        """Deliver a message on the stream."""
        self._incoming.put_nowait(message)

    def acknowledge(self):
        """Acknowledge every request so far."""
        number = max(request.snapshot_number for request in self.requests)
        snapshot = pb.BankSnapshot(number=number) if number else None
        self.respond(pb.TransactResponse(acked_number=self.requests[-1].number, snapshot=snapshot))

    def hang_up(self):
        self.respond(grpc.aio.EOF)

    def unary_unary(self, method, **_):
        name = method.rpartition("/")[2]

        async def call(*_, **__):
            self.calls.append(name)
            response = ConnectionError("the channel is closed") if self.is_closed else self.responses[name]
            if isinstance(response, Exception):
                raise response
            return await response if isinstance(response, asyncio.Future) else response

        return call

    def stream_stream(self, *_, **__):
        return lambda *_, **__: self

    async def close(self, grace=None):
        self.is_closed, self.close_grace_s = True, grace

    async def read(self):
        self.is_streaming = True
        return await self._incoming.get()

    async def write(self, request):
        if self.write_error:
            raise self.write_error
        self.requests.append(request)

    async def done_writing(self):
        self.is_done_writing = True

    def cancel(self):
        pass
