"""Which replicas of the HTTP API a request reaches."""

from contextlib import suppress

import httpx
import pytest

from interbank import Unavailable
from interbank.names import PeerKind
from nodes.http_server.api_client import request_api
from tests.support.credentials import Authority


@pytest.mark.parametrize(
    ("failure", "is_repeatable", "hosts"),
    [
        (httpx.ConnectError(""), False, ["first", "second"]),
        (httpx.ConnectTimeout(""), False, ["first", "second"]),
        (httpx.ReadTimeout(""), False, ["first"]),
        (httpx.Response(503), False, ["first"]),
        (httpx.ReadTimeout(""), True, ["first", "second"]),
        (httpx.Response(503), True, ["first", "second"]),
    ],
)
async def test_a_request_that_may_have_arrived_goes_to_another_replica_only_if_it_is_repeatable(
    tmp_path, monkeypatch, failure, is_repeatable, hosts
):
    reached = []

    async def send(_, request, **__):
        reached.append(request.url.host)
        if isinstance(failure, Exception):
            raise failure
        return failure

    monkeypatch.setattr(httpx.AsyncClient, "send", send)
    tls = Authority(tmp_path).tls(PeerKind.CLIENT, "console")
    with suppress(Unavailable):
        async with request_api(["first:1", "second:1"], tls, "POST", "/", is_repeatable=is_repeatable):
            pass
    assert reached == hosts
