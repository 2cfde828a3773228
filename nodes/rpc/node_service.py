"""NodeService: the status that every node reports to the supervisor, to operators and to its own bank."""

import os
import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from heapq import nsmallest
from operator import itemgetter

from google.protobuf.timestamp_pb2 import Timestamp

from interbank import __version__
from interbank.names import PeerKind
from interbank.tls import Tls
from interbank.v1 import operator_pb2 as pb
from interbank.v1 import operator_pb2_grpc
from nodes.common.clock import clock
from nodes.common.file_watch import FileWatch
from nodes.rpc.context import Context, current_caller
from nodes.rpc.errors import PermissionDenied
from nodes.rpc.server import NodeServer
from nodes.security.tls import diagnose_certificate
from nodes.telemetry.log_file import log_errors
from nodes.telemetry.warning_codes import WarningCode, add_warning

_REJECTIONS_MAX = 100
_CALLERS_MAX = 100
_EXPIRY_WARNING = timedelta(days=30)
"""For the CA and for clients. No renewal here is enough for them: other hosts must be given the new files."""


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

    async def GetOwnStatus(self, request: pb.GetOwnStatusRequest, context: Context) -> pb.GetOwnStatusResponse:
        """Return the status of this node to a caller with the node's own identity."""
        if current_caller().identity != self._server.tls.identity:
            raise PermissionDenied("a bank may ask only its own node for its status")
        return pb.GetOwnStatusResponse(status=self.status())

    def status(self) -> pb.GetStatusResponse:
        """Collect the status, without waiting for anything."""
        tls = self._server.tls
        status = process_status(self._constant.name, tls, self._server.watch)
        status.MergeFrom(self._constant)
        for (identity, limit), count in self._server.rejections.most_common(_REJECTIONS_MAX):
            status.rejections.add(identity=identity, limit=limit, count=count)
        self._describe(status)
        if self._constant.role == "gateway":
            self._describe_expiries(status)
        if problem := diagnose_certificate(tls):
            status.is_ready, status.not_ready_reason = False, problem
        return status

    def _describe_expiries(self, status: pb.GetStatusResponse) -> None:
        now, ca_not_after = datetime.fromtimestamp(clock.real_s(), UTC), self._server.tls.ca_not_after
        if now < ca_not_after < now + _EXPIRY_WARNING:
            add_warning(
                status,
                WarningCode.AUTHORITY_EXPIRING,
                f"the certificate authority expires on {ca_not_after:%Y-%m-%d}, and all certificates expire with"
                " it: run `cluster certs rotate --ca`",
            )
        for identity, until_s in nsmallest(
            _CALLERS_MAX, self._server.caller_expiries().items(), key=itemgetter(1)
        ):
            status.certificate.caller_expiries[identity.path] = int(until_s)
            not_after = datetime.fromtimestamp(until_s, UTC)
            if identity.kind is PeerKind.CLIENT and not_after < now + _EXPIRY_WARNING:
                add_warning(
                    status,
                    WarningCode.CLIENT_CERTIFICATE_EXPIRING,
                    f"{identity.path} last called with a certificate that expires on {not_after:%Y-%m-%d}: run"
                    " `cluster certs renew`, and give the new certificate files to that client",
                    identity.path,
                )


def process_status(name: str, tls: Tls, watch: FileWatch) -> pb.GetStatusResponse:
    """Return the part of the status that is common to all processes: the version, certificate and warnings."""
    status = pb.GetStatusResponse(version=__version__)
    for error in watch.errors:
        add_warning(status, WarningCode.FILE_UNUSABLE, error)
    for error in log_errors():
        add_warning(status, WarningCode.LOG_UNWRITABLE, error)
    if offset := clock.describe_problem():
        status.clock_error_s = clock.verdict().offset_us / 1_000_000
        add_warning(status, WarningCode.CLOCK_WRONG, f"its clock is {offset}: correct the clock of its host")
    status.certificate.serial = tls.serial
    status.certificate.not_after.seconds = int(tls.not_after.timestamp())
    status.certificate.authority_not_after.seconds = int(tls.ca_not_after.timestamp())
    status.certificate.authorities.extend(tls.authorities)
    status.certificate.revoked.update({identity.uri: since for identity, since in tls.revoked.items()})
    if problem := diagnose_certificate(tls):
        target = "--ca" if tls.ca_not_after < datetime.now(UTC) else name
        code = WarningCode.CERTIFICATE_REVOKED if tls.is_revoked else WarningCode.CERTIFICATE_INVALID
        add_warning(status, code, f"{problem}: run `cluster certs rotate {target}`")
    return status
