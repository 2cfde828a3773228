"""Requests are decoded without leaking the parser's errors."""

from tests.support.stub_gateway import BEARER, CODE, fails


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
