"""Takes consistent snapshots, in which every bank has applied exactly the same decisions.

All payments pass through the engine's batches, and messages to a bank arrive in order. A barrier message that is
sent to every bank between two batches therefore marks the same point in the sequence of decisions at each bank.
Payments do not wait for a snapshot. `nodes.gateway.banks.barrier` contains the state machine, and this module adds
timeouts and retries.

A bank that is not connected, or does not acknowledge the barrier in time, is *absent*. The snapshot of the other
banks is still consistent, because banks exchange no messages with each other.

Source: Chandy and Lamport, Distributed Snapshots (1985).
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping
from typing import NamedTuple

from interbank.deadlines import deadlines
from interbank.v1 import bank_pb2 as pb
from nodes.core.coordinator import Coordinator
from nodes.core.history.hash_chain import ChainHead, HashChain
from nodes.core.settlement import Positions
from nodes.gateway.banks.barrier import SnapshotBarrier
from nodes.gateway.banks.connection import BankConnection
from nodes.wire.codec import positions_from_proto

_RETRY_FOR_S = 2.0
"""How long to wait for an unavailable bank. A restart takes about half a second."""
_RETRY_INTERVAL_S = 0.1


class SnapshotUnavailable(Exception):
    """No snapshot can be taken now. The message gives the reason."""


class Snapshot(NamedTuple):
    """The gateway's chain head and the banks' states at one barrier."""

    number: int
    head: ChainHead
    banks: list[pb.BankSnapshot]
    absent: Mapping[str, str] = {}
    """Maps each bank that is not in ``banks`` to the reason."""

    @property
    def positions(self) -> Positions:
        """The clearing positions of each bank."""
        return positions_from_proto(self.banks)


class SnapshotManager(SnapshotBarrier):
    """Takes snapshots, one at a time.

    ``wake_engine`` makes the engine run a batch, which sends the barrier. ``confirm_lease`` must return only if
    this replica was still the leader when the function was called.
    """

    def __init__(
        self,
        coordinator: Coordinator,
        chain: HashChain,
        connections: Mapping[str, BankConnection],
        wake_engine: Callable[[], None],
        confirm_lease: Callable[[], Awaitable[None]],
    ) -> None:
        super().__init__(coordinator, chain, connections)
        self._wake_engine = wake_engine
        self._confirm_lease = confirm_lease
        self._lock = asyncio.Lock()

    async def take(self, *, retain_state: bool = False, awaited: str = "") -> Snapshot:
        """Take a snapshot of the banks that respond. Raises `SnapshotUnavailable`.

        It waits briefly for every unavailable bank, or only for the bank ``awaited`` if one is named.
        """
        deadline_s = time.monotonic() + _RETRY_FOR_S
        while True:
            connected, is_last = self._coordinator.connected, time.monotonic() >= deadline_s
            if is_last or connected.get(awaited) or (connected and all(connected.values())):
                async with self._lock:
                    snapshot = await self._attempt(retain_state)
                is_complete = awaited not in snapshot.absent if awaited else not snapshot.absent
                if is_complete or time.monotonic() >= deadline_s:
                    return snapshot
            await asyncio.sleep(_RETRY_INTERVAL_S)

    async def _attempt(self, retain_state: bool) -> Snapshot:
        results: asyncio.Queue[tuple[list[pb.BankSnapshot], str]] = asyncio.Queue()
        self.start(lambda banks, error: results.put_nowait((banks, error)), retain_state=retain_state)
        self._wake_engine()
        try:
            async with asyncio.timeout(deadlines.snapshot_s):
                banks, error = await results.get()
        except TimeoutError:
            reason = f"did not respond within {deadlines.snapshot_s:g} s"
            self.skip_pending(f"it {reason}")
            banks, error = ([], f"the gateway {reason}") if results.empty() else results.get_nowait()
        finally:
            self.abort()
        if error:
            raise SnapshotUnavailable(error)
        await self._confirm_lease()  # a successor's decisions would not respect this barrier
        return Snapshot(self.number, self.head, banks, dict(sorted(self.absent.items())))
