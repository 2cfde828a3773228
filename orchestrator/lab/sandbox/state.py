"""What the routes of the sandbox proxy share: the cluster, the clients of its HTTP API, and the lock."""

import asyncio
import ssl
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Annotated

import httpx
from fastapi import Depends, Request

from nodes.control.client import Nodes, SupervisorNotRunning, SupervisorTimeout, describe_unready, fetch_nodes
from nodes.health.status import count_in_doubt, gateway_counters
from nodes.http_server.problems import Problem
from nodes.telemetry.warning_codes import WarningCode
from orchestrator.lab.harness.cluster import ClusterHandle


class ReadersWriterLock:
    """A lock that is granted in the order of arrival, so that nobody starves. It is not reentrant."""

    def __init__(self) -> None:
        self._turn = asyncio.Lock()
        self._readers = 0
        self._last_reader_left = asyncio.Event()

    @asynccontextmanager
    async def shared(self) -> AsyncIterator[None]:
        """Hold the lock together with other readers."""
        async with self._turn:
            self._readers += 1
            self._last_reader_left.clear()
        try:
            yield
        finally:
            self._readers -= 1
            if not self._readers:
                self._last_reader_left.set()

    @asynccontextmanager
    async def exclusive(self) -> AsyncIterator[None]:
        """Hold the lock alone."""
        async with self._turn:
            if self._readers:
                await self._last_reader_left.wait()
            yield


class Sandbox:
    """A running sandbox. ``api_key`` is the merchant's real key, which has every scope."""

    def __init__(self, cluster: ClusterHandle, api_key: str) -> None:
        self.cluster, self.folder, self.config = cluster, cluster.folder, cluster.config
        self.api_key = api_key
        self.lock = ReadersWriterLock()
        """Ordinary requests share it. Whatever disturbs the cluster holds it alone until `wait_until_ready`."""
        self.api = self.connect_api()
        """A client of the real HTTP API, without credentials."""

    def connect_api(self, certificate: Path | None = None) -> httpx.AsyncClient:
        """Return a client of the real HTTP API, which presents ``certificate`` from the directory certs/.

        The client keeps no idle connections, because the API could close one just as it is reused. It therefore
        does not need to be closed.
        """
        context = ssl.create_default_context(cafile=self.folder.ca_certificate)
        if certificate:
            context.load_cert_chain(certificate, certificate.with_suffix(".key"))
        return httpx.AsyncClient(
            base_url=f"https://{self.config.api_addresses[0]}",
            verify=context,
            trust_env=False,
            timeout=httpx.Timeout(None),
            limits=httpx.Limits(max_connections=None, max_keepalive_connections=0),
        )

    async def wait_until_ready(self, *, is_new: bool = False) -> None:
        """Wait until health checks made after this call show a healthy cluster with nothing in doubt.

        If the cluster ``is_new``, nothing has disturbed it, so earlier checks count too. Raises a `Problem` with
        the status 503 if the cluster stops making progress.
        """
        since_s, deadline = None if is_new else time.time(), self.cluster.deadline()
        while obstacle := await self.find_obstacle(since_s):
            if await asyncio.to_thread(deadline.has_expired):
                raise not_ready(obstacle)
            await asyncio.sleep(deadline.pause_s)

    async def find_obstacle(self, settled_since_s: float | None = None) -> str | None:
        """Return why a payment could fail now, or None.

        With the Unix time ``settled_since_s``, older health checks and in-doubt transactions are obstacles too.
        """
        try:
            nodes = await asyncio.to_thread(fetch_nodes, self.folder.control_socket)
            if obstacle := _diagnose(nodes, settled_since_s):
                return obstacle
            response = await self.api.get("/v1/balances", headers={"Authorization": f"Bearer {self.api_key}"})
        except (SupervisorNotRunning, SupervisorTimeout) as error:
            return str(error)
        except httpx.TransportError:
            return "the HTTP API does not respond"
        return "the HTTP API cannot reach the gateway" if response.is_server_error else None


def not_ready(obstacle: str) -> Problem:
    """Return the error for a sandbox whose cluster is not healthy."""
    return Problem(503, "unavailable", f"the sandbox is not ready: {obstacle}")


def _diagnose(nodes: Nodes, settled_since_s: float | None) -> str | None:
    if unready := describe_unready(nodes):
        return f"these nodes are not serving: {unready}"
    # The gateway does not list a bank that has never registered.
    connected = {bank["name"] for bank in gateway_counters(nodes).get("banks", ()) if bank["is_connected"]}
    if any(node.role == "bank" and node.node not in connected for node in nodes):
        return "a bank is not connected to the gateway"
    clock_warnings = WarningCode.CLOCK_WRONG, WarningCode.BANK_CLOCK_WRONG
    if any(node.has_warning(code) for node in nodes for code in clock_warnings):
        return "the clocks of the nodes disagree"
    if settled_since_s is None:
        return None
    if any(node.checked_at < settled_since_s for node in nodes if node.role in ("gateway", "bank")):
        return "a node has not answered its health check"
    return "a transaction is in doubt" if count_in_doubt(nodes) else None


async def _current_sandbox(request: Request) -> Sandbox:
    sandbox: Sandbox = request.app.state.sandbox
    return sandbox


CurrentSandbox = Annotated[Sandbox, Depends(_current_sandbox)]
