"""Probes which peers a replica can reach.

Probes run only while the leader is not connected to one of its peers.
"""

import asyncio
import math
import time
from collections.abc import Mapping
from typing import Any

import grpc
from grpc_health.v1 import health_pb2

from interbank.deadlines import deadlines
from interbank.names import Identity, PeerKind
from interbank.resolver import list_servers
from interbank.tls import dial
from nodes.common.process import spawn_or_die
from nodes.common.tasks import cancel_all
from nodes.core.process_names import GATEWAY
from nodes.rpc.channels import guard_channel
from nodes.rpc.health_service import LEADER
from nodes.rpc.server import NodeServer

_CHECK_METHOD = "/grpc.health.v1.Health/Check"
_INTERVAL_S = 0.5
_VALID_S = 1.5
"""How long a response counts. It is below `SHORT_WAIT_MS`, so that a single response causes no failover."""


class Prober:
    """Runs health checks on peers in the background, using the certificate of ``server``.

    Call `close` when the prober is no longer needed.
    """

    def __init__(self, server: NodeServer) -> None:
        self._server = server
        self._started_at_s: dict[str, float] = {}
        self._reached_at_s: dict[str, float] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    def poll(self, peers: Mapping[str, str]) -> set[str]:
        """Start the probes that are due, and return the names of the peers that have responded recently.

        ``peers`` maps each name to an address or a list of addresses. The gateway counts as reachable only if its
        leader responds.
        """
        now_s = time.monotonic()
        for name, address in peers.items():
            # Probes overlap, so that one whose packets were dropped does not delay the news of a repair.
            if now_s - self._started_at_s.get(name, -math.inf) >= _INTERVAL_S:
                self._started_at_s[name] = now_s
                # A bank chooses its own address, and must not be able to multiply the probes.
                for server in list_servers(address) if name == GATEWAY else [address]:
                    self._tasks.add(task := spawn_or_die(self._probe(name, server)))
                    task.add_done_callback(self._tasks.discard)
        return {name for name in peers if now_s - self._reached_at_s.get(name, -math.inf) < _VALID_S}

    async def close(self) -> None:
        """Cancel the probes in flight."""
        await cancel_all(*self._tasks)

    async def _probe(self, name: str, address: str) -> None:
        tls, is_gateway = self._server.tls, name == GATEWAY
        cluster = tls.identity.cluster
        peer = Identity(cluster, PeerKind.GATEWAY) if is_gateway else Identity(cluster, PeerKind.BANK, name)
        request = health_pb2.HealthCheckRequest(service=LEADER if is_gateway else "")
        try:
            async with dial(address, tls, peer) as channel:
                check: Any = guard_channel(channel, peer).unary_unary(
                    _CHECK_METHOD,
                    request_serializer=health_pb2.HealthCheckRequest.SerializeToString,
                    response_deserializer=health_pb2.HealthCheckResponse.FromString,
                )
                response = await check(request, timeout=deadlines.health_check_s)
        except grpc.aio.AioRpcError, ConnectionError:
            return
        # A bank does not serve before the gateway has connected, so any response counts.
        if not is_gateway or response.status == health_pb2.HealthCheckResponse.SERVING:
            self._reached_at_s[name] = time.monotonic()
