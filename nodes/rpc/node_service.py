"""NodeService: the status that every node reports to the supervisor and to operators."""

import os
import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta

from google.protobuf.timestamp_pb2 import Timestamp

from interbank import __version__
from interbank.tls import Tls
from interbank.v1 import operator_pb2 as pb
from interbank.v1 import operator_pb2_grpc
from nodes.common.file_watch import FileWatch
from nodes.rpc.context import Context
from nodes.rpc.server import NodeServer
from nodes.telemetry.log_file import log_errors

_REJECTIONS_MAX = 100
_CA_EXPIRY_WARNING = timedelta(weeks=4)
"""The CA is not renewed automatically, because banks and clients on other hosts must be given the new one."""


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
        self._constant = pb.GetStatusResponse(
            name=name,
            role=role,
            instance=instance,
            pid=os.getpid(),
            started_at=Timestamp(seconds=int(time.time())),
        )
        self._describe = describe
        self._server = server

    async def GetStatus(self, request: pb.GetStatusRequest, context: Context) -> pb.GetStatusResponse:
        """Return the status of this node."""
        return self.status()

    def status(self) -> pb.GetStatusResponse:
        """Collect the status, without waiting for anything."""
        tls = self._server.tls
        status = process_status(self._constant.name, tls, self._server.watch)
        status.MergeFrom(self._constant)
        if self._constant.role == "gateway" and tls.ca_not_after < datetime.now(UTC) + _CA_EXPIRY_WARNING:
            status.warnings.append(
                f"the authority expires at {tls.ca_not_after:%Y-%m-%d}, and all certificates with it:"
                " `cluster certs rotate --ca`"
            )
        for (identity, limit), count in self._server.rejections.most_common(_REJECTIONS_MAX):
            status.rejections.add(identity=identity, limit=limit, count=count)
        self._describe(status)
        return status


def process_status(name: str, tls: Tls, watch: FileWatch) -> pb.GetStatusResponse:
    """Return the part of the status that every process has: its version, its certificate and its warnings."""
    status = pb.GetStatusResponse(version=__version__, warnings=[*watch.errors, *log_errors()])
    status.certificate.serial = tls.serial
    status.certificate.not_after.FromDatetime(tls.not_after)
    status.certificate.authorities.extend(tls.authorities)
    status.certificate.revoked.update({identity.uri: since for identity, since in tls.revoked.items()})
    if problem := _certificate_problem(tls):
        status.warnings.append(f"its certificate {problem}: `cluster certs rotate {name}`")
    return status


def _certificate_problem(tls: Tls) -> str:
    """Return why peers reject this node's certificate, or an empty string. Open connections still work."""
    if tls.is_revoked:
        return "was revoked"
    now = datetime.now(UTC)
    if tls.not_before > now:
        return f"is not valid before {tls.not_before:%Y-%m-%d %H:%M} UTC"
    return f"expired at {tls.not_after:%Y-%m-%d %H:%M} UTC" if tls.not_after < now else ""
