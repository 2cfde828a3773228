"""Handlers are wrapped once, and requests are decoded without leaking the parser's errors."""

from types import SimpleNamespace

import grpc

from nodes.rpc.interceptors.base import Interceptor
from tests.support.stub_gateway import BEARER, CODE, fails


class Passing(Interceptor):
    async def intercept(self, call, proceed):
        return await proceed(call)


async def test_a_known_method_is_wrapped_once_and_an_unknown_one_is_not_cached():
    interceptor, lookups = Passing(), []

    async def continuation(details):
        lookups.append(details.method)
        return grpc.unary_unary_rpc_method_handler(print) if details.method == "known" else None

    methods = ["known", "known", "unknown", "unknown"]
    handlers = [await interceptor.intercept_service(continuation, SimpleNamespace(method=m)) for m in methods]
    assert handlers[0] is handlers[1]
    assert handlers[2:] == [None, None]
    assert lookups == ["known", "unknown", "unknown"]


async def test_an_undecodable_request_fails_without_the_message_of_the_parser(gateway):
    async with gateway.channel() as channel:
        call = channel.unary_unary("/interbank.v1.PaymentService/Login")
        stream = channel.stream_stream("/interbank.v1.PaymentService/PayMany")
        for error in (
            await fails(call(b"\xff\xff", timeout=20)),
            await fails(call(b"\x0a\x02\xff\xfe", timeout=20)),
            await fails(stream(iter([b"\xff"]), timeout=20, metadata=[BEARER]).read()),
        ):
            assert (error.code(), error.details()) == (CODE.INTERNAL, "the request cannot be decoded")
    assert not gateway.payments.callers
    assert not await gateway.lines("internal_error", count=0)
