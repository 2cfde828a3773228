"""The snapshot barrier: a message to each connected bank that marks the same point in the sequence of decisions.

This state machine uses no clock and no networking, so the simulator can run it too. `snapshots`
starts snapshots, and limits the wait for a bank. The engine calls `SnapshotBarrier.send_barrier` after each
batch, and forwards the banks' responses and inquiries to it.
"""

from collections.abc import Callable, Mapping

from interbank.v1 import bank_pb2 as pb
from nodes.core.coordinator import Coordinator
from nodes.core.history.hash_chain import HashChain
from nodes.gateway.banks.connection import BankConnection
from nodes.gateway.banks.stream import Barrier, Batch
from nodes.wire.validation import validate_bank_snapshot

OnDone = Callable[[list[pb.BankSnapshot], str], None]
"""A callback for the result of a snapshot. On success it receives the banks' snapshots, ordered by name, and an
empty string. On failure it receives an empty list and an error message.
"""


class SnapshotBarrier:
    """Tracks one snapshot at a time.

    ``number`` identifies the newest barrier. ``head`` is the head of the gateway's hash chain at the time that
    barrier was sent. ``absent`` maps each bank that the snapshot leaves out to the reason.
    """

    def __init__(
        self, coordinator: Coordinator, chain: HashChain, connections: Mapping[str, BankConnection]
    ) -> None:
        self.number = 0
        self.head = chain.head
        self.absent: dict[str, str] = {}
        self._coordinator = coordinator
        self._chain = chain
        self._connections = connections
        self._on_done: OnDone | None = None
        self._retain_state = False
        self._responses: dict[str, pb.BankSnapshot | None] = {}
        self._deferred: list[Callable[[], None]] = []

    @property
    def pending_banks(self) -> list[str]:
        """The banks that have not acknowledged the newest barrier."""
        return sorted(bank for bank, response in self._responses.items() if response is None)

    def start(self, on_done: OnDone, *, retain_state: bool) -> None:
        """Start a snapshot at the next `send_barrier`. ``on_done`` is called when it succeeds or fails."""
        assert self._on_done is None, "one snapshot at a time"
        self.number += 1
        self._on_done, self._responses, self.absent = on_done, {}, {}
        self._retain_state = retain_state

    def abort(self) -> None:
        """Fail the snapshot in progress, if there is one."""
        self._finish([], "the snapshot was aborted")

    def send_barrier(self) -> None:
        """Send the barrier if a snapshot is waiting for it. Call this between batches."""
        if self._on_done is None or self._responses:
            return
        connected = self._coordinator.connected  # This includes the banks that have yet to register.
        if not connected:
            self._finish([], "there is no bank")
            return
        self.head = self._chain.head
        self._responses = {bank: None for bank in self._connections if connected.get(bank)}
        self.absent = {bank: "it is unavailable" for bank in connected if bank not in self._responses}
        barrier = Barrier(self.number, self._retain_state)
        for bank in self._responses:
            self._connections[bank].send(Batch([], [], self.head, barrier))
        self._finish_if_complete()

    def skip_pending(self, reason: str) -> None:
        """Finish the snapshot without the banks that have not acknowledged its barrier."""
        for bank in self.pending_banks:
            self._leave_out(bank, reason)

    def answer_inquiry(self, send_answer: Callable[[], None]) -> None:
        """Send the answer to a bank's inquiry now or, if a snapshot is in progress, after that snapshot.

        The answer is sent outside the stream, so it could otherwise overtake the barrier and deliver a later
        decision.
        """
        if self._on_done is None:
            send_answer()
        else:
            self._deferred.append(send_answer)

    def bank_disconnected(self, bank: str) -> None:
        """Leave ``bank`` out of the snapshot if the barrier was lost with its stream."""
        if bank in self.pending_banks:
            self._leave_out(bank, "it has disconnected")

    def acknowledge(self, bank: str, snapshot: pb.BankSnapshot) -> None:
        """Record a bank's state at the barrier. Raises `nodes.core.validation.ProtocolError`."""
        validate_bank_snapshot(bank, snapshot)
        if snapshot.number != self.number or bank not in self._responses:
            return
        self._responses[bank] = snapshot
        self._finish_if_complete()

    def _leave_out(self, bank: str, reason: str) -> None:
        del self._responses[bank]
        self.absent[bank] = reason
        self._finish_if_complete()

    def _finish_if_complete(self) -> None:
        if all(response is not None for response in self._responses.values()):
            self._finish([response for _, response in sorted(self._responses.items()) if response is not None], "")

    def _finish(self, banks: list[pb.BankSnapshot], error: str) -> None:
        on_done, self._on_done = self._on_done, None
        deferred, self._deferred = self._deferred, []
        if on_done is not None:
            on_done(banks, error)
        for send_answer in deferred:
            send_answer()
