"""The bank's engine: the single task that changes the ledger, one batch at a time.

The gateway's messages are validated, authorized and queued. Each step takes everything that has arrived and
runs four stages: load, apply and commit (`nodes.bank.batch.process_batch`), then send. All messages of a
step share one fsync (group commit).
"""

import time
from collections.abc import Callable

from interbank.v1 import bank_pb2 as pb
from nodes.audit.service import SnapshotCache, SnapshotState
from nodes.bank.authorization import TokenVerifier
from nodes.bank.batch import Event, Received, Response, StreamOpened, StreamWriter, process_batch
from nodes.bank.codec import decisions_from_proto, prepares_from_proto, snapshot_to_proto
from nodes.common.batch_queue import BatchQueue
from nodes.common.failpoints import failpoint
from nodes.core.ledger import Ledger
from nodes.core.models import Contradiction
from nodes.core.participant import Participant
from nodes.core.validation import validate_prepares
from nodes.storage.sqlite.bank import BankStore
from nodes.wire.codec import contradiction_to_proto, head_from_proto, head_to_proto, key_to_proto, rows_to_proto


class BankEngine:
    """Drives one bank's participant and its store. ``report`` receives each contradiction."""

    def __init__(
        self, bank: str, store: BankStore, verifier: TokenVerifier, report: Callable[[Contradiction], None]
    ) -> None:
        self.ledger = Ledger(store.load_account, store.holds())
        self.snapshots = SnapshotCache()
        self._bank = bank
        self._participant = Participant(bank, self.ledger)
        self._store = store
        self._verifier = verifier
        self._report = report
        self._queue: BatchQueue[Event] = BatchQueue()

    async def run(self) -> None:
        """Process batches until cancelled. After an exception the process must exit at once."""
        async for events in self._queue.batches():
            self._step(events)

    def open_stream(self, stream: StreamWriter) -> None:
        """Queue the first response of a new stream, which lists the in-doubt transactions."""
        self._queue.put(StreamOpened(stream))

    def receive(self, request: pb.TransactRequest, stream: StreamWriter) -> None:
        """Queue a message from the gateway. ``stream`` receives the response once that is durable.

        Raises `nodes.core.validation.ProtocolError` if the message is invalid.
        """
        if request.token_keys:
            self._verifier.use_keys(request.token_keys)
        prepares, decisions = prepares_from_proto(request), decisions_from_proto(request.decisions)
        validate_prepares(self._bank, prepares)
        if prepares:
            failpoint("bank.prepare.received")
        elif decisions:
            failpoint("bank.decision.received")
        event = Received(
            prepares=prepares,
            authorized=list(map(self._verifier.authorize, prepares)),
            decisions=decisions,
            stream=stream,
            number=request.number,
            snapshot_number=request.snapshot_number,
            retain_state=request.retain_state,
            pause_checkpoints=request.pause_checkpoints,
            head=head_from_proto(request.head) if request.HasField("head") else None,
        )
        self._queue.put(event)

    def receive_decisions(self, decisions: pb.Decisions) -> None:
        """Queue the answer to an inquiry. Raises `nodes.core.validation.ProtocolError`."""
        self._queue.put(Received([], [], decisions_from_proto(decisions), stream=None))

    def _step(self, events: list[Event]) -> None:
        """Load, apply, commit, send. It never awaits, so no reader sees a state that is not yet durable."""
        failpoint("bank.batch.collected")
        for response in process_batch(self._participant, self._store, events, time.time_ns() // 1000):
            self._send(response)

    def _send(self, response: Response) -> None:
        for contradiction in response.contradictions:
            failpoint("bank.conflict.before-report")
            self._report(contradiction)
        if response.stream is None:
            return
        snapshot = response.snapshot
        if response.votes:
            failpoint("bank.vote.before-send")
        elif response.number and snapshot is None:
            failpoint("bank.entry.before-confirm")
        message = pb.TransactResponse(
            votes=rows_to_proto(pb.Votes, response.votes),
            acked_number=response.number,
            in_doubt=map(key_to_proto, response.in_doubt),
            contradictions=map(contradiction_to_proto, response.contradictions),
            head=head_to_proto(self._store.chain.head),
        )
        if snapshot is not None:
            message.snapshot.CopyFrom(snapshot_to_proto(snapshot, self._bank))
            if snapshot.accounts is not None:
                self.snapshots.add(snapshot.number, SnapshotState(snapshot.accounts.page, snapshot.holds))
        response.stream(message)
