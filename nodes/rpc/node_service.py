"""Tells the operator how a node is: alive, ready or why not, and what it is doing."""

import os
import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from importlib.metadata import PackageNotFoundError, version

from google.protobuf.timestamp_pb2 import Timestamp

from interbank.tls import Tls
from interbank.v1 import operator_pb2 as pb
from interbank.v1 import operator_pb2_grpc
from nodes.rpc.context import Context
from nodes.rpc.server import NodeServer

_AUTHORITY_TOLD_BEFORE = timedelta(weeks=4)
"""It is not renewed automatically, since banks and clients on other hosts have to be given the new one."""


class NodeService(operator_pb2_grpc.NodeServiceServicer):
    """The status of one node. ``describe`` adds readiness and the node's own counters to each response."""

    def __init__(
        self,
        *,
        name: str,
        role: str,
        instance: str,
        describe: Callable[[pb.GetStatusResponse], None],
        server: NodeServer,
    ) -> None:
        self._known = pb.GetStatusResponse(
            name=name,
            role=role,
            instance=instance,
            pid=os.getpid(),
            version=_version(),
            started_at=Timestamp(seconds=int(time.time())),
        )
        self._describe = describe
        self._server = server

    async def GetStatus(self, request: pb.GetStatusRequest, context: Context) -> pb.GetStatusResponse:
        """Return the status of this node."""
        status = pb.GetStatusResponse()
        status.CopyFrom(self._known)
        tls = self._server.tls
        status.certificate.serial = tls.serial
        status.certificate.not_after.FromDatetime(tls.not_after)
        status.certificate.authorities.extend(tls.authorities)
        status.certificate.revoked.update({identity.uri: since for identity, since in tls.revoked.items()})
        status.warnings.extend(self._server.watch.errors)
        fault = _find_fault(tls)
        if fault:
            status.warnings.append(f"its certificate {fault}: `cluster certs rotate {self._known.name}`")
        if self._known.role == "gateway" and tls.ca_not_after < datetime.now(UTC) + _AUTHORITY_TOLD_BEFORE:
            status.warnings.append(
                f"the authority expires at {tls.ca_not_after:%Y-%m-%d}, and all certificates with it:"
                " `cluster certs rotate --ca`"
            )
        self._describe(status)
        return status


def _find_fault(tls: Tls) -> str:
    """Return why others refuse this node's certificate. Connections that are open outlast its expiry."""
    if tls.is_revoked:
        return "was revoked"
    now = datetime.now(UTC)
    if tls.not_before > now:
        return f"is not valid before {tls.not_before:%Y-%m-%d %H:%M} UTC"
    return f"expired at {tls.not_after:%Y-%m-%d %H:%M} UTC" if tls.not_after < now else ""


def _version() -> str:
    try:
        return version("secure-distributed-payment-gateway")
    except PackageNotFoundError:
        return "not installed"
