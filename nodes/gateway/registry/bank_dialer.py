"""Connects to each admitted bank at its registered address, and keeps the connections running.

A bank's certificate can remain valid for a year after the bank has left the cluster, so membership is determined
by the registry (`nodes.core.users.banks.Bank`), not by certificates. If a bank has several replicas, its leader
registers its own address.
"""

import asyncio
import contextvars
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial

import grpc

from interbank.deadlines import deadlines
from interbank.names import Identity, PeerKind
from interbank.tls import Tls, dial, expected_server_name
from nodes.common.tasks import cancel_all
from nodes.core.users.banks import Bank
from nodes.gateway.banks.connection import BankConnection
from nodes.gateway.engine import PaymentEngine
from nodes.node import Term
from nodes.replica.probes import Prober
from nodes.rpc.channels import guard_channel
from nodes.rpc.server import NodeServer
from nodes.storage.interface import GatewayStore
from nodes.telemetry.logs import EventLog

_FLUSH_TIMEOUT_S = 0.5
_REVOCATION_GRACE_S = 0.4
"""How long a bank whose certificate was revoked has to present a new one before it is disconnected."""


class BankDialer:
    """Creates the bank connections for ``engine``, and runs each connection in its own task.

    The connections use the current certificates of ``server``.
    """

    def __init__(
        self,
        engine: PaymentEngine,
        server: NodeServer,
        log: EventLog,
        token_keys: Callable[[], Sequence[str]],
        term: Term,
        *,
        prober: Prober,
    ) -> None:
        self._engine = engine
        self._server = server
        self._log = log
        self._token_keys = token_keys
        self._term = term
        self._tasks: dict[str, asyncio.Task[None]] = {}
        term.survey_peers = partial(self._survey, prober)

    async def admit(self, store: GatewayStore, banks: Mapping[str, Bank]) -> None:
        """Admit exactly these banks, and connect to the ones that registered in earlier runs.

        Call this in an engine query. If a bank's stored address is not among its declared addresses, the bank must
        register again first. This protects a cluster that has been copied: the copy's stored address still points
        to the original cluster's bank, which must not serve both gateways.
        """
        for name in await store.forget_banks(banks, self._engine.coordinator.retired):
            self._log.info("bank_removed", bank=name)
        stored = await store.banks()
        for name in self._tasks.keys() - banks.keys():
            self._tasks.pop(name).cancel()
        self._engine.banks.admit(banks.keys())
        for name, bank in banks.items():
            if name not in self._tasks and stored.get(name) in bank.addresses.split(","):
                self.dial(name, stored[name])

    def dial(self, name: str, address: str) -> None:
        """Connect to a new or known bank at ``address``."""
        connection = self._engine.banks.connections.get(name)
        if connection is None:
            connection = BankConnection(
                name,
                self._open_channel,
                self._engine,
                self._log,
                token_keys=self._token_keys,
                epoch=self._engine.epoch,
            )
            self._engine.banks.add(connection)
            # An empty context, so that the task does not inherit the request id of the RegisterBank call.
            self._tasks[name] = contextvars.Context().run(self._term.spawn, connection.run())
        connection.dial(address)

    def renew(self, old: Tls, new: Tls) -> None:
        """Move every connection to the new certificates, and disconnect banks whose certificate was revoked."""
        for connection in self._engine.banks.connections.values():
            bank = Identity(new.identity.cluster, PeerKind.BANK, connection.name)
            is_revoked = expected_server_name(bank, new.revoked) != expected_server_name(bank, old.revoked)
            connection.renew(within_s=_REVOCATION_GRACE_S if is_revoked else None)

    def _survey(self, prober: Prober) -> tuple[set[str], set[str]]:
        """Return the names of the dialed banks, and of those that this replica reaches.

        A bank that responds to a probe counts even without a stream, because no other replica would do better.
        """
        connections = self._engine.banks.connections
        missing = {name: bank.address for name, bank in connections.items() if not bank.is_connected}
        return set(connections), (connections.keys() - missing.keys()) | prober.poll(missing)

    async def wait_for_first_attempts(self, timeout_s: float) -> None:
        """Wait until each known bank is connected or has proved unreachable."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                for connection in list(self._engine.banks.connections.values()):
                    await connection.attempted.wait()
        self._engine.judge_clocks()

    async def close(self) -> None:
        """Give the banks a moment to apply the last decisions, and close all connections."""
        with suppress(TimeoutError):
            async with asyncio.timeout(_FLUSH_TIMEOUT_S):
                await asyncio.gather(
                    *(connection.flush() for connection in self._engine.banks.connections.values())
                )
        await cancel_all(*self._tasks.values())

    def _open_channel(self, name: str, address: str) -> grpc.aio.Channel:
        tls = self._server.tls
        bank = Identity(tls.identity.cluster, PeerKind.BANK, name)
        return guard_channel(dial(address, tls, bank, ping_timeout_s=deadlines.ack_s), bank)
