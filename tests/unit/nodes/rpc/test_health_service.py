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


async def test_only_a_ready_leader_serves_under_the_name_leader():
    health, statuses = HealthService(), []
    for is_ready, health.is_leading in ((True, False), (False, True), (True, True)):
        health.set_ready(is_ready)
        statuses.append((await health.Check(pb.HealthCheckRequest(service="leader"), None)).status)
    assert [status == pb.HealthCheckResponse.SERVING for status in statuses] == [False, False, True]
