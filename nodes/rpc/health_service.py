"""The standard gRPC health service, grpc.health.v1.

gRPC's own implementation is not used, because it makes all watchers wait while it writes to one of them. A watcher
that stopped reading could then prevent the node from reporting its status and from shutting down.
"""

import asyncio

from grpc_health.v1 import health_pb2 as pb
from grpc_health.v1 import health_pb2_grpc

from nodes.rpc.context import Context
from nodes.rpc.errors import NotFound, Unimplemented

WATCH_METHOD = "/grpc.health.v1.Health/Watch"
"""A channel to several replicas keeps this call open to each, and avoids any replica at which the call fails."""
LEADER = "leader"
"""The service name under which Check reports whether this process is serving as the leader of its node."""
_SERVING = pb.HealthCheckResponse(status=pb.HealthCheckResponse.SERVING)
_NOT_SERVING = pb.HealthCheckResponse(status=pb.HealthCheckResponse.NOT_SERVING)
_UNKNOWN = pb.HealthCheckResponse(status=pb.HealthCheckResponse.SERVICE_UNKNOWN)


class HealthService(health_pb2_grpc.HealthServicer):
    """The health of one node, under the empty service name. It starts as NOT_SERVING."""

    def __init__(self) -> None:
        self.is_leading = False
        self._status = _NOT_SERVING
        self._is_shut_down = False
        self._changed = asyncio.Event()

    def set_ready(self, is_ready: bool) -> None:
        """Set whether the node is serving. After `shut_down`, the status always remains NOT_SERVING."""
        status = _SERVING if is_ready and not self._is_shut_down else _NOT_SERVING
        if status is self._status and not self._is_shut_down:
            return
        self._status = status
        self._changed.set()
        self._changed = asyncio.Event()

    def shut_down(self) -> None:
        """Report NOT_SERVING permanently, and end all watches, since a stopping server waits for its calls."""
        self._is_shut_down = True
        self.set_ready(False)

    async def Check(self, request: pb.HealthCheckRequest, context: Context) -> pb.HealthCheckResponse:
        """Return whether the node is serving."""
        if request.service == LEADER:
            return self._status if self.is_leading else _NOT_SERVING
        if request.service:
            raise NotFound(
                f"unknown service: use an empty service name for the health of the node, or {LEADER!r} to check"
                " whether it is the leader"
            )
        return self._status

    async def List(self, request: object, context: Context) -> None:
        """Reject the call: a node has a single status."""
        raise Unimplemented("List is not supported, because a node has a single status: use Check")

    async def Watch(self, request: pb.HealthCheckRequest, context: Context) -> None:
        """Send the status now and after each change."""
        sent = None
        while True:
            # Read before the write, so that a change during the write is sent too.
            changed, is_shut_down = self._changed, self._is_shut_down
            status = _UNKNOWN if request.service else self._status
            if status != sent:
                await context.write(status)
                sent = status
            if is_shut_down:
                return
            await changed.wait()
