"""Tests of what those who watch a node's health are sent."""

import asyncio

from grpc_health.v1 import health_pb2 as pb

from nodes.rpc.health_service import HealthService


class Watcher:
    """Calls ``meanwhile`` while the first response is being written to it."""

    def __init__(self, meanwhile):
        self.told = []
        self._meanwhile = meanwhile

    async def write(self, response):
        self.told.append(response.status)
        if len(self.told) == 1:
            self._meanwhile()


async def test_a_watcher_learns_that_the_node_ends_while_it_is_told_that_it_serves():
    health = HealthService()
    health.set_ready(True)
    watcher = Watcher(health.end)
    async with asyncio.timeout(10):
        await health.Watch(pb.HealthCheckRequest(), watcher)
    assert watcher.told == [pb.HealthCheckResponse.SERVING, pb.HealthCheckResponse.NOT_SERVING]
