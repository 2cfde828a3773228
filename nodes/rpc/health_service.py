"""Tells clients that check or watch it whether a node serves (grpc.health.v1).

gRPC's own implementation is not used: it makes all watchers wait while it writes to one. A watcher that reads
nothing would keep the node from reporting that it serves, and from shutting down cleanly.
"""

import asyncio

import grpc
from grpc_health.v1 import health_pb2 as pb
from grpc_health.v1 import health_pb2_grpc

from nodes.rpc.context import Context
from nodes.rpc.errors import RpcError

_SERVING = pb.HealthCheckResponse(status=pb.HealthCheckResponse.SERVING)
_NOT_SERVING = pb.HealthCheckResponse(status=pb.HealthCheckResponse.NOT_SERVING)
_UNKNOWN = pb.HealthCheckResponse(status=pb.HealthCheckResponse.SERVICE_UNKNOWN)


class HealthService(health_pb2_grpc.HealthServicer):
    """The health of one node, under the empty service name. Initially it does not serve."""

    def __init__(self) -> None:
        self._health = _NOT_SERVING
        self._has_ended = False
        self._has_changed = asyncio.Event()

    def set_ready(self, is_ready: bool) -> None:
        """Set whether the node serves. After `end` it never does again."""
        self._health = _SERVING if is_ready and not self._has_ended else _NOT_SERVING
        self._has_changed.set()
        self._has_changed = asyncio.Event()

    def end(self) -> None:
        """Report for good that the node does not serve."""
        self._has_ended = True
        self.set_ready(False)

    async def Check(self, request: pb.HealthCheckRequest, context: Context) -> pb.HealthCheckResponse:
        """Return whether the node serves."""
        if request.service:
            raise RpcError(grpc.StatusCode.NOT_FOUND, "the only service here has an empty name")
        return self._health

    async def Watch(self, request: pb.HealthCheckRequest, context: Context) -> None:
        """Send the health now and at each change. Return after `end`, since a stopping node waits for calls."""
        told = None
        while True:
            # Read before writing, which takes a while: what changes meanwhile has yet to be sent.
            has_changed, has_ended = self._has_changed, self._has_ended
            health = _UNKNOWN if request.service else self._health
            if health != told:
                await context.write(health)
                told = health
            if has_ended:
                return
            await has_changed.wait()
