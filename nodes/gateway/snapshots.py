"""Consistent cuts: moments at which every bank has carried out exactly the decisions made so far.

All payments pass through the gateway's turns, and messages to a bank arrive in order. A marker
sent to every bank between two turns therefore splits each bank's work at the same decision. The
books that each bank reads when the marker arrives belong to one moment. No payment waits for this.

Only answers to inquiries could overtake the markers, so they wait until the cut is taken.

Source: Chandy and Lamport, Distributed Snapshots (1985).
"""

import asyncio
import time
from collections.abc import Callable, Mapping
from typing import NamedTuple

from interbank.v1 import bank_pb2 as pb
from nodes.core.coordinator import Coordinator
from nodes.core.hash_chain import ChainHead
from nodes.core.settlement import Positions
from nodes.gateway.banks.connection import BankConnection
from nodes.gateway.barrier import SnapshotBarrier
from nodes.storage.sqlite.chain_table import ChainTable
from nodes.wire.codec import clearing_from_proto

_ANSWERS_WITHIN_S = 10.0
"""How long a connected bank may take; one that stays silent soon counts as away."""
_BACK_WITHIN_S = 2.0
"""How long to wait for a bank that is away: a restart takes half a second."""
_RETRY_S = 0.1


class SnapshotUnavailable(Exception):
    """No cut can be taken now; the message says why."""


class Snapshot(NamedTuple):
    """The books of one moment: the gateway's chain up to ``head``, and each bank's state."""

    number: int
    head: ChainHead
    banks: list[pb.BankSnapshot]

    @property
    def positions(self) -> Positions:
        """The balances of each bank's own accounts."""
        return {bank.bank: clearing_from_proto(bank) for bank in self.banks}


class SnapshotManager(SnapshotBarrier):
    """Takes cuts, one at a time. The gateway's loop calls `mark` after each turn, and passes on what banks say."""

    def __init__(
        self,
        coordinator: Coordinator,
        chain: ChainTable,
        links: Mapping[str, BankConnection],
        wake: Callable[[], None],
    ) -> None:
        super().__init__(coordinator, chain, links)
        self._wake = wake
        self._one_at_a_time = asyncio.Lock()
        self._next: asyncio.Task[Snapshot] | None = None
        self._next_keeps_books = self._next_freezes_files = False

    async def take(self, *, retain_state: bool = False, pause_checkpoints: bool = False) -> Snapshot:
        """Take a cut; raises `SnapshotUnavailable`.

        All callers that ask while a cut is being taken share the next one.
        """
        if self._next is None:
            self._next = asyncio.create_task(self._take_next())
            self._next.add_done_callback(_look_at)
        self._next_keeps_books |= retain_state
        self._next_freezes_files |= pause_checkpoints
        return await asyncio.shield(self._next)

    async def _take_next(self) -> Snapshot:
        async with self._one_at_a_time:
            # Later callers get another cut: this one may predate what they have seen.
            self._next = None
            retain_state, self._next_keeps_books = self._next_keeps_books, False
            pause_checkpoints, self._next_freezes_files = self._next_freezes_files, False
            gives_up_s = time.monotonic() + _BACK_WITHIN_S
            while True:
                try:
                    banks = await self._ask(retain_state, pause_checkpoints)
                except SnapshotUnavailable:
                    if time.monotonic() > gives_up_s:
                        raise
                    await asyncio.sleep(_RETRY_S)
                else:
                    return Snapshot(self.number, self.head, banks)

    async def _ask(self, retain_state: bool, pause_checkpoints: bool) -> list[pb.BankSnapshot]:
        asked: asyncio.Future[list[pb.BankSnapshot]] = asyncio.get_running_loop().create_future()

        def settle(banks: list[pb.BankSnapshot], why: str) -> None:
            if asked.done():
                return
            if why:
                asked.set_exception(SnapshotUnavailable(why))
            else:
                asked.set_result(banks)

        self.start(settle, retain_state=retain_state, pause_checkpoints=pause_checkpoints)
        self._wake()
        try:
            async with asyncio.timeout(_ANSWERS_WITHIN_S):
                return await asked
        except TimeoutError:
            silent = ", ".join(self.pending_banks)
            raise SnapshotUnavailable(f"{silent} did not answer within {_ANSWERS_WITHIN_S:g} s") from None
        finally:
            self.abort()


def _look_at(ended: "asyncio.Task[Snapshot]") -> None:
    """Mark an exception as retrieved even if every caller has gone."""
    if not ended.cancelled():
        ended.exception()
