"""Health probes, which request the status of one process and validate it.

A target is a dictionary with the keys ``role``, ``node`` and ``address``. A target that also has a ``url`` and an
``instance`` is checked over HTTP, and any other target over gRPC. `Health.from_check` converts a probe's result.
"""

import asyncio
import math
import re
import ssl
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import lru_cache

import grpc
from google.protobuf import json_format
from google.protobuf.timestamp_pb2 import Timestamp

from interbank.deadlines import deadlines
from interbank.money import EXPONENTS
from interbank.names import Identity, PeerKind, split_address
from interbank.sanitize import escape_unprintable
from interbank.tls import Tls, TlsFiles, dial
from interbank.v1 import operator_pb2, operator_pb2_grpc
from nodes.common.call_failures import explain_failure
from nodes.common.tasks import cancel_all
from nodes.control.client import Message
from nodes.core.process_names import WEB
from nodes.telemetry.warning_codes import read_warnings

_HTTP_CONNECTION_AGE_MAX_S = 10.0
"""A server that can accept no connection, for example for lack of file descriptors, still serves an open one."""
_CONTENT_LENGTH = re.compile(rb"(?i)\r\ncontent-length: *([0-9]+)\r\n")
_RESPONSE_MAX_BYTES = 2 * 1024 * 1024
"""Enough for 30,000 revocations, which every node reports."""
_TEXT_MAX = 1000
_WARNINGS_MAX = 50


class HealthProbe(ABC):
    """Checks one instance of a node, over a connection that stays open between checks."""

    _TIMEOUT_MIN_S = 0.0

    def __init__(self, target: Message, get_tls: Callable[[], Tls]) -> None:
        self._target = target
        self._get_tls = get_tls
        self._tls = get_tls()
        self._request: asyncio.Task[Message] | None = None
        self._requested_s = 0.0
        self._result: Message = {}
        self._converted: tuple[operator_pb2.GetStatusResponse, Message] | None = None
        self._latencies_s = 0.0, 0.0
        """How long the last two responses took. A single slow response may have been an outage."""

    async def check(self, timeout_s: float | None = None) -> Message:
        """Check the node once. The result has the keys ``responder`` and ``health``, or the key ``error``.

        A request that times out stays in flight, and the next check continues to wait for it. Otherwise a node
        that needs longer than the timeout for every response would never pass a check, and would count as hung.
        While such a node takes at most twice as long as usual, its previous result is repeated with the key
        ``is_overdue``.
        """
        timeout_s = timeout_s or max(self._TIMEOUT_MIN_S, deadlines.health_check_s)
        if (tls := self._get_tls()) != self._tls:
            await self.aclose()  # a connection cannot reload its certificates
            self._tls = tls
        if self._request is None:
            self._request, self._requested_s = asyncio.create_task(self._request_status()), time.monotonic()
        await asyncio.wait([self._request], timeout=timeout_s)
        latency_s = time.monotonic() - self._requested_s
        if self._request.done():
            self._result, self._request = self._request.result(), None
            self._latencies_s = self._latencies_s[1], 0.0 if "error" in self._result else latency_s
            return self._result
        if latency_s < 2 * min(self._latencies_s):
            return self._result | {"is_overdue": True}
        return {"error": f"timed out after {timeout_s:g} s"}

    async def aclose(self) -> None:
        """Cancel any request, and close the connection."""
        if self._request is not None:
            await cancel_all(self._request)
            self._request = None
        await self._disconnect()

    def _convert(self, status: operator_pb2.GetStatusResponse) -> Message:
        """Like `_status_from_proto`, but cheap while the status does not change."""
        if self._converted is None or status != self._converted[0]:
            self._converted = status, _status_from_proto(status, self._target["role"])
        result = self._converted[1]
        return result | {"health": result["health"] | {"checked_at": time.time()}}

    @abstractmethod
    async def _request_status(self) -> Message:
        """Connect if necessary, and return the result for `check` within ``deadlines.slow_call_s``."""

    @abstractmethod
    async def _disconnect(self) -> None:
        """Close the connection, if there is one."""


class _GrpcProbe(HealthProbe):
    """Calls GetStatus on the gateway or a bank."""

    _channel: grpc.aio.Channel | None = None

    async def _request_status(self) -> Message:
        if self._channel is None:
            # A channel would reconnect ten times a second for as long as the supervisor's node is starting.
            if self._target.get("instance") and not await _is_listening(self._target["address"]):
                return {"error": "the connection was refused"}
            is_bank, tls = self._target["role"] == "bank", self._tls
            kind, name = (PeerKind.BANK, self._target["node"]) if is_bank else (PeerKind.GATEWAY, "")
            self._channel = dial(
                self._target["address"], tls, Identity(tls.identity.cluster, kind, name), is_polling=True
            )
            self._stub = operator_pb2_grpc.NodeServiceStub(self._channel)
        try:
            status = await self._stub.GetStatus(operator_pb2.GetStatusRequest(), timeout=deadlines.slow_call_s)
            return self._convert(status)
        except grpc.aio.AioRpcError as error:
            return {"error": _sanitize(explain_failure(error.code().name, error.details() or ""))}
        except ValueError as error:
            return {"error": f"invalid status: {error}"}

    async def _disconnect(self) -> None:
        channel, self._channel = self._channel, None
        if channel is not None:
            await channel.close()


class _HttpProbe(HealthProbe):
    """Requests /readyz from the API or the console."""

    _TIMEOUT_MIN_S = 3.0
    _connection: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None
    _reconnect_at_s = 0.0

    async def _request_status(self) -> Message:
        try:
            async with asyncio.timeout(deadlines.slow_call_s):
                status = _parse_status(await self._get())
            return self._convert(status)
        except OSError as error:
            result = {"error": _sanitize(str(error)) or f"timed out after {deadlines.slow_call_s:g} s"}
        except ValueError, json_format.ParseError, asyncio.LimitOverrunError:
            result = {"error": "invalid status"}
        await self._disconnect()
        return result

    async def _disconnect(self) -> None:
        if self._connection is not None:
            self._connection[1].transport.abort()
            self._connection = None

    async def _get(self) -> bytes:
        """Return the status, even if the server rejects the operator's certificate because of a wrong clock."""
        if self._connection is not None and time.monotonic() < self._reconnect_at_s:
            with suppress(OSError):  # a server may close an idle connection at any time
                return await self._exchange()
        if not self._target["url"].startswith("https:"):
            return await self._get_anew(None)
        try:
            return await self._get_anew(self._tls.files)
        except ConnectionResetError, BrokenPipeError, ssl.SSLError:
            body = await self._get_anew(None)
            await self._disconnect()
            if b'"clockErrorS"' not in body:
                raise
            return body

    async def _get_anew(self, credentials: TlsFiles | None) -> bytes:
        await self._disconnect()
        self._reconnect_at_s = time.monotonic() + _HTTP_CONNECTION_AGE_MAX_S
        self._connection = await asyncio.open_connection(*split_address(self._target["address"]))
        if self._target["url"].startswith("https:"):
            # Only now, because a context is expensive, and a starting server refuses many connections.
            context = ssl.create_default_context(cadata=self._tls.ca_pem.decode())
            if credentials:
                context.load_cert_chain(credentials.certificate, credentials.key)
            await self._connection[1].start_tls(context, server_hostname="localhost")
        return await self._exchange()

    async def _exchange(self) -> bytes:
        assert self._connection is not None
        reader, writer = self._connection
        try:
            if not writer.is_closing():
                path = f"/readyz?instance={self._target['instance']}"
                writer.write(f"GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
            length = _CONTENT_LENGTH.search(await reader.readuntil(b"\r\n\r\n"))
            if not length or int(length[1]) > _RESPONSE_MAX_BYTES:
                raise ValueError("its length is missing or too large")
            return await reader.readexactly(int(length[1]))
        except asyncio.IncompleteReadError:  # In TLS 1.3, a rejected certificate shows only now.
            raise ConnectionResetError("the server closed the connection") from None


def create_probe(target: Message, get_tls: Callable[[], Tls]) -> HealthProbe:
    """Return a probe that presents the certificate from ``get_tls`` to ``target``. Close it after use."""
    return (_HttpProbe if "url" in target else _GrpcProbe)(target, get_tls)


async def _is_listening(address: str) -> bool:
    try:
        _, writer = await asyncio.open_connection(*split_address(address))
    except OSError:
        return False
    writer.close()
    return True


@lru_cache(maxsize=8)  # the status of a server rarely changes
def _parse_status(body: bytes) -> operator_pb2.GetStatusResponse:
    return json_format.Parse(body, operator_pb2.GetStatusResponse())


def _status_from_proto(status: operator_pb2.GetStatusResponse | None, role: str) -> Message:
    """Validate and convert a node's status. Raises ValueError.

    Otherwise a compromised bank could crash `cluster status`, send control codes to the operator's terminal, or
    exhaust the daemon's memory.
    """
    if status is None:  # gRPC's result for bytes that it cannot parse
        raise ValueError("it is not a protobuf message")
    if status.ByteSize() > _RESPONSE_MAX_BYTES:
        raise ValueError("it is too large")
    certificate = status.certificate
    health: Message = {
        "is_ready": status.is_ready,
        "reason": "" if status.is_ready else _sanitize(status.not_ready_reason) or "not ready",
        "version": _sanitize(status.version),
        "counters": _counters_from_proto(status, role),
        "certificate": {
            "serial": certificate.serial,
            "ends_at": _format_date(certificate.not_after),
            "authority_ends_at": _format_date(certificate.authority_not_after),
            "caller_expiries": {_sanitize(name): end for name, end in certificate.caller_expiries.items()},
            "authorities": list(certificate.authorities),
            "revoked": dict(certificate.revoked),
            "token_key": certificate.token_key,
            "has_stale_streams": certificate.has_stale_streams,
        },
        "warnings": [
            {"code": warning.code, "text": _sanitize(warning.text), "subject": _sanitize(warning.subject)}
            for warning in read_warnings(status)[:_WARNINGS_MAX]
        ],
    }
    # A deployed console reports nothing but its readiness, because it does not authenticate the operator.
    if status.version or status.clock_error_s:
        health["clock_error_s"] = _finite(status.clock_error_s)
    if status.version and role in WEB:
        health["is_confined"] = status.is_confined
    if status.disk_size_bytes:
        health |= {"disk_free_bytes": status.disk_free_bytes, "disk_size_bytes": status.disk_size_bytes}
    if role == "gateway":
        health["last_backup_at"] = _format_date(status.last_backup_at)
        health["commit_log_lag_ms"] = status.commit_log_lag_ms
    if status.HasField("replica"):
        leader_address = _sanitize(status.replica.leader_address)
        health["replica"] = {"is_leader": status.replica.is_leader, "leader_address": leader_address}
        health["replica"]["leases_taken"] = status.replica.leases_taken
    return {"responder": status.instance, "health": health}


def _counters_from_proto(status: operator_pb2.GetStatusResponse, role: str) -> Message:
    """Return the scalars and lists of scalars in the status of ``role``, and a gateway's lists of messages."""
    kind = status.WhichOneof("detail")
    if kind is None:
        return {}
    if kind != role:
        raise ValueError(f"a {role} responds as a {kind}")
    if role == "bank" and status.bank.currency and status.bank.currency not in EXPONENTS:
        raise ValueError("unknown currency")
    detail = getattr(status, kind)
    values = {
        field.name: getattr(detail, field.name)
        for field in detail.DESCRIPTOR.fields
        if field.message_type is None and (not field.has_presence or detail.HasField(field.name))
    }
    if status.bank.HasField("own_ledger"):
        outside = status.bank.own_ledger
        values["own_ledger"] = {
            "outbox": outside.outbox,
            "oldest_ms": outside.oldest_ms,
            "error": _sanitize(outside.error),
            "stopped": _sanitize(outside.stopped),
            "redirected": outside.redirected,
        }
    if role == "gateway":
        values["banks"] = [
            {"name": _sanitize(bank.name), "is_connected": bank.is_connected}
            | ({"clock_error_s": _finite(bank.clock_error_s)} if bank.clock_error_s else {})
            for bank in status.gateway.banks
        ]
        for name in ("net_debit_caps", "daily_limits"):
            values[name] = [
                {"name": _sanitize(each.name), "limit_minor": each.limit_minor, "used_minor": each.used_minor}
                for each in getattr(detail, name)
            ]
        values["rejections"] = [
            {"identity": _sanitize(each.identity), "limit": _sanitize(each.limit), "count": each.count}
            for each in status.rejections
        ]
    return {
        name: list(value) if isinstance(value, Sequence) and not isinstance(value, str) else value
        for name, value in values.items()
    }


def _format_date(date: Timestamp) -> str | None:
    """Return a date in RFC 3339 format, or None if it is missing. Protobuf reads a missing date as 1970."""
    return date.ToJsonString() if date.seconds else None


def _finite(number: float) -> float:
    if not math.isfinite(number):
        raise ValueError("a number is not finite")
    return number


def _sanitize(text: str) -> str:
    return escape_unprintable(text[:_TEXT_MAX])


async def check_once(target: Message, tls: Tls) -> Message:
    """Return the result of one check of ``target``, which may take a few seconds to connect and to respond."""
    probe = create_probe(target, lambda: tls)
    try:
        return await probe.check(deadlines.call_s)
    finally:
        await probe.aclose()
