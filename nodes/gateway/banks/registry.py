"""Loads the bank list, dials each bank at its registered address, and keeps the connections running.

A bank's certificate may stay valid for a year after the bank has left the cluster, so membership is decided by the
bank list, a JSON file such as ``{"HDFC": "localhost:60051", "SBI": null}`` that is reloaded when it changes. The
addresses of a bank's replicas are separated by commas. Its leader registers its own.
"""

import asyncio
import contextvars
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

import grpc
from pydantic import TypeAdapter, ValidationError

from interbank.names import Identity, PeerKind
from interbank.tls import Tls, dial, expected_server_name
from nodes.common.errors import ConfigError
from nodes.common.tasks import cancel_all
from nodes.gateway.banks.connection import BankConnection
from nodes.gateway.engine import PaymentEngine
from nodes.replica.node import Term
from nodes.rpc.channels import guard_channel
from nodes.rpc.server import NodeServer
from nodes.telemetry.logs import EventLog

_BANK_LIST = TypeAdapter(dict[str, str | None])
_FLUSH_TIMEOUT_S = 0.5
_REVOCATION_GRACE_S = 0.4
"""How long a bank whose certificate was revoked has to present a new one before it is disconnected."""


class BankRegistry:
    """Creates the connections in ``engine``, and runs each in a task. ``server`` has the current certificates."""

    def __init__(
        self,
        engine: PaymentEngine,
        server: NodeServer,
        log: EventLog,
        token_keys: Callable[[], Sequence[str]],
        term: Term,
    ) -> None:
        self._engine = engine
        self._server = server
        self._log = log
        self._token_keys = token_keys
        self._term = term
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self, bank_list: Path | None) -> None:
        """Dial the banks that registered in earlier runs. Without a bank list, any bank may register.

        A bank whose stored address is not the listed one must register again first. In a copy of a cluster, the
        stored address is that of the original cluster's bank, which must not serve both gateways.
        """
        listed: dict[str, str | None] = {}
        if bank_list is not None:
            listed = load_bank_list(bank_list)
            self._engine.banks.allow(listed)
            self._term.watch.add(lambda: self._engine.banks.allow(load_bank_list(bank_list)), bank_list)
            for name in await self._engine.query(lambda state: state.store.forget_banks(listed)):
                self._log.info("bank_removed", bank=name)
        stored = await self._engine.query(lambda state: state.store.banks())
        for name, address in stored.items():
            if address in (listed.get(name, address) or "").split(","):
                self.dial(name, address)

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
            self._tasks.append(contextvars.Context().run(self._term.spawn, connection.run()))
        connection.dial(address)

    def renew(self, old: Tls, new: Tls) -> None:
        """Move every connection to the new certificates, and disconnect banks whose certificate was revoked."""
        for connection in self._engine.banks.connections.values():
            bank = Identity(new.identity.cluster, PeerKind.BANK, connection.name)
            is_revoked = expected_server_name(bank, new.revoked) != expected_server_name(bank, old.revoked)
            connection.renew(within_s=_REVOCATION_GRACE_S if is_revoked else None)

    async def wait_for_first_attempts(self, timeout_s: float) -> None:
        """Wait until each known bank is connected or has proved unreachable."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                for connection in list(self._engine.banks.connections.values()):
                    await connection.attempted.wait()

    async def close(self) -> None:
        """Give the banks a moment to apply the last decisions, and close all connections."""
        with suppress(TimeoutError):
            async with asyncio.timeout(_FLUSH_TIMEOUT_S):
                await asyncio.gather(
                    *(connection.flush() for connection in self._engine.banks.connections.values())
                )
        await cancel_all(*self._tasks)

    def _open_channel(self, name: str, address: str) -> grpc.aio.Channel:
        tls = self._server.tls
        bank = Identity(tls.identity.cluster, PeerKind.BANK, name)
        return guard_channel(dial(address, tls, bank), bank)


def load_bank_list(path: Path) -> dict[str, str | None]:
    """Return the listed addresses by bank name; None if only the bank knows its address. Raises `ConfigError`."""
    try:
        return _BANK_LIST.validate_json(path.read_bytes())
    except (OSError, ValidationError) as error:
        raise ConfigError(f"the bank list {path} is missing or invalid; `cluster up` writes it again") from error
