"""Sends requests to the HTTP API, trying its replicas in turn."""

import ssl
from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing, asynccontextmanager
from typing import Any

import httpx

from interbank import Unavailable
from interbank.deadlines import deadlines
from interbank.names import Identity, PeerKind
from interbank.tls import Tls, expected_server_name

_NEXT_REPLICA_AFTER_S = 2.0
"""A frozen replica accepts the connection, and never completes the handshake."""


@asynccontextmanager
async def request_api(
    addresses: Sequence[str],
    tls: Tls,
    method: str,
    path: str,
    timeout_s: float | None = None,
    *,
    is_repeatable: bool = True,
    **options: Any,
) -> AsyncIterator[httpx.Response]:
    """Yield the first response that is not a server error, with its body still unread.

    If ``is_repeatable`` is true, the request may be sent to several replicas. Otherwise it is sent only to the
    first replica that accepts a connection, and its outcome is unknown if that replica fails. ``options`` are
    passed to httpx. Raises `Unavailable` if there is no such response.
    """
    context = ssl.create_default_context(cadata=tls.ca_pem.decode())
    context.load_cert_chain(tls.files.certificate, tls.files.key)
    # Other nodes' certificates may be valid for the same host, but only the API's has these names.
    api = Identity(tls.identity.cluster, PeerKind.API)
    options["extensions"] = {"sni_hostname": expected_server_name(api, tls.revoked)}
    timeout_s, failures = timeout_s or deadlines.call_s, []
    async with httpx.AsyncClient(verify=context, trust_env=False, headers={"host": api.tls_name}) as client:
        for address in addresses:
            timeout = httpx.Timeout(
                timeout_s, connect=timeout_s if address == addresses[-1] else _NEXT_REPLICA_AFTER_S
            )
            request = client.build_request(method, f"https://{address}{path}", timeout=timeout, **options)
            try:
                response = await client.send(request, stream=True)
            except (httpx.HTTPError, ssl.SSLError) as error:
                failures.append(f"{address}: {str(error) or 'timed out'}")
                if is_repeatable or isinstance(error, httpx.ConnectError | httpx.ConnectTimeout):
                    continue
                break
            async with aclosing(response):
                if response.is_server_error:
                    failures.append(f"{address}: HTTP {response.status_code}")
                    if is_repeatable:
                        continue
                    break
                try:
                    yield response
                except httpx.HTTPError as error:
                    raise Unavailable(f"the response from the HTTP API at {address} was interrupted") from error
                return
    raise Unavailable(f"the HTTP API is unavailable ({'; '.join(failures) or 'it is not enabled'})")
