"""A stand-in for the connection through which the console and the HTTP API call the gateway."""

from contextlib import nullcontext

from nodes.rpc.calls import find_method


class FakeConnection:
    """Replaces `nodes.http_server.gateway.Gateway`. Give it a method with the name of each RPC that it serves."""

    async def call(self, request, _timeout_s=None, **options):
        return await getattr(self, find_method(type(request)).name)(request, **options)

    def stream(self, request, _timeout_s=None, **_):
        return nullcontext(getattr(self, find_method(type(request)).name)(request))
