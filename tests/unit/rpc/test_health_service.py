"""What health watchers receive."""

import asyncio

from grpc_health.v1 import health_pb2 as pb

from nodes.rpc.health_service import HealthService


class Watcher:
    """Calls ``during_write`` while the first response is being written to it."""

    def __init__(self, during_write):
        self.statuses = []
        self._during_write = during_write

    async def write(self, response):
        self.statuses.append(response.status)
        if len(self.statuses) == 1:
            self._during_write()


async def test_a_shutdown_during_a_write_is_sent_to_the_watcher():
    health = HealthService()
    health.set_ready(True)
    watcher = Watcher(health.shut_down)
    async with asyncio.timeout(10):
        await health.Watch(pb.HealthCheckRequest(), watcher)
    assert watcher.statuses == [pb.HealthCheckResponse.SERVING, pb.HealthCheckResponse.NOT_SERVING]
