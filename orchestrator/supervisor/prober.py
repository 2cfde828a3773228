"""The program that asks the nodes for their status: ``python -m orchestrator.supervisor.prober``.

It is a child of the supervisor, which must not load gRPC itself: a process that starts others and uses gRPC
can deadlock after a fork (grpc#14258).
"""

import argparse
import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import grpc

from interbank.money import EXPONENTS
from interbank.names import PeerKind
from interbank.sanitize import escape_unprintable
from interbank.tls import DNS_OPTION, PING_OPTIONS, Tls, TlsFiles, load_tls, reload_tls
from interbank.v1 import operator_pb2, operator_pb2_grpc
from nodes.common.errors import print_error
from nodes.common.file_watch import FileWatch
from orchestrator.supervisor.probing import Unreachable, run_prober

_SILENT_AFTER_S = 1.0
"""A node that has not answered after this time is reported as silent, and again each time that it passes."""
_ASKED_AGAIN_AFTER_S = 60.0
_ANSWER_BYTES_MAX = 2 * 1024 * 1024
"""Room for 30,000 revocations, which every node reports. As JSON the answer is at most six times as long."""
_WORDS_MAX = 1000
_WARNINGS_MAX = 50


class OperatorCertificate:
    """The certificate that the prober authenticates with, always as it is on disk."""

    def __init__(self, files: TlsFiles) -> None:
        self._tls = load_tls(files, kind=PeerKind.OPERATOR)
        self._watch = FileWatch(print_error)
        self._watch.add(self._reread, *files.paths)

    def find(self) -> Tls:
        """Return the TLS settings; the same object while the files are unchanged."""
        self._watch.poll()
        return self._tls

    def _reread(self) -> None:
        tls = reload_tls(self._tls)
        if tls != self._tls:
            self._tls = tls


class GrpcAsker:
    """Asks NodeService.GetStatus with the operator's certificate, over one channel at a time."""

    def __init__(self, order: dict[str, Any], certificate: OperatorCertificate) -> None:
        self._order = order
        self._certificate = certificate
        self._asked: asyncio.Future[operator_pb2.GetStatusResponse] | None = None
        self._open(certificate.find())

    def _open(self, tls: Tls) -> None:
        options = [
            ("grpc.ssl_target_name_override", self._order["tls_name"]),
            ("grpc.initial_reconnect_backoff_ms", 100),
            # Despite its name this is the time allowed for a handshake: on a busy machine, far more than 100 ms.
            ("grpc.min_reconnect_backoff_ms", 3_000),
            ("grpc.max_reconnect_backoff_ms", 1000),
            ("grpc.use_local_subchannel_pool", 1),
            ("grpc.enable_http_proxy", 0),
            ("grpc.max_receive_message_length", _ANSWER_BYTES_MAX),
            *PING_OPTIONS,
            DNS_OPTION,
        ]
        self._tls = tls
        self._channel = grpc.aio.secure_channel(self._order["address"], tls.channel_credentials(), options)
        self._stub = operator_pb2_grpc.NodeServiceStub(self._channel)

    async def ask(self) -> dict[str, Any]:
        """Return the node's answer, or raise `Unreachable`."""
        tls = self._certificate.find()
        if tls is not self._tls:
            await self.close()
            self._open(tls)
        try:
            status = await self._hear()
        except (TimeoutError, grpc.aio.AioRpcError) as error:
            raise Unreachable(_explain(error)) from error
        if status is None:  # gRPC's result for bytes that it cannot parse
            raise Unreachable("its answer cannot be read")
        try:
            return _read_status(status, self._order["role"])
        except ValueError as error:
            raise Unreachable(f"its answer is invalid: {error}") from error

    async def _hear(self) -> operator_pb2.GetStatusResponse:
        """Return the answer to the current question; raises TimeoutError while there is none.

        A question stays asked: a node under load may take seconds to answer, and a new one would queue behind it.
        """
        if self._asked is None:
            request = operator_pb2.GetStatusRequest()
            self._asked = asyncio.ensure_future(self._stub.GetStatus(request, timeout=_ASKED_AGAIN_AFTER_S))
        if not (await asyncio.wait((self._asked,), timeout=_SILENT_AFTER_S))[0]:
            raise TimeoutError
        asked, self._asked = self._asked, None
        return asked.result()

    async def close(self) -> None:
        """Drop the current question and close the channel."""
        if self._asked is not None:
            self._asked.cancel()
            self._asked = None
        await self._channel.close()


def _explain(error: TimeoutError | grpc.aio.AioRpcError) -> str:
    if isinstance(error, TimeoutError):
        return f"it takes longer than {_SILENT_AFTER_S:g} s"
    # gRPC says "failed to connect to all addresses; last error: ...": only the last part gives the reason, unless
    # a handshake failed: then the reason is followed by "OK".
    said = (error.details() or "").removesuffix(": OK").rpartition(": ")[2]
    return f"{error.code().name}: {_make_short(said)}"


def _read_status(status: operator_pb2.GetStatusResponse, role: str) -> dict[str, Any]:
    """Return a node's status report; raises ValueError if it makes no sense.

    Without these checks a compromised bank could crash `status`, write control codes to the operator's
    terminal, or fill the supervisor's memory.
    """
    return {
        "instance": status.instance,
        "is_ready": status.is_ready,
        "not_ready_reason": _make_short(status.not_ready_reason),
        "version": _make_short(status.version),
        "detail": _read_counters(status, role),
        "certificate": _read_certificate(status.certificate),
        "warnings": list(map(_make_short, status.warnings[:_WARNINGS_MAX])),
    }


def _make_short(words: str) -> str:
    return escape_unprintable(words[:_WORDS_MAX])


def _read_counters(status: Any, role: str) -> dict[str, Any]:
    kind = status.WhichOneof("detail")
    if kind is None:
        return {}
    if kind != role:
        raise ValueError(f"a {role} answers as a {kind}")
    if role == "bank" and status.bank.currency not in EXPONENTS:
        raise ValueError("its currency is unknown")
    counters: dict[str, Any] = {}
    for field in getattr(status, kind).DESCRIPTOR.fields:
        value = getattr(getattr(status, kind), field.name)
        if not isinstance(value, Sequence) or isinstance(value, str):
            counters[field.name] = value
        elif field.type != field.TYPE_MESSAGE:
            counters[field.name] = list(value)
    return counters


def _read_certificate(found: operator_pb2.CertificateStatus) -> dict[str, Any]:
    return {
        "serial": found.serial,
        "ends_at": found.not_after.ToJsonString(),
        "authorities": list(found.authorities),
        "revoked": dict(found.revoked),
        "token_key": found.token_key,
        "has_stale_streams": found.has_stale_streams,
    }


def main() -> None:
    """Run with ``--ca --certificate --key`` (files) and ``--interval`` (seconds)."""
    parser = argparse.ArgumentParser(prog="python -m orchestrator.supervisor.prober", description=__doc__)
    parser.add_argument("--ca", type=Path, required=True)
    parser.add_argument("--certificate", type=Path, required=True)
    parser.add_argument("--key", type=Path, required=True)
    parser.add_argument("--interval", type=float, default=1.0)
    flags = parser.parse_args()
    certificate = OperatorCertificate(TlsFiles(flags.ca, flags.certificate, flags.key))
    asyncio.run(run_prober(lambda order: GrpcAsker(order, certificate), flags.interval))


if __name__ == "__main__":
    main()
