"""The bank's main loop: queued messages in, one durable turn, votes out.

Everything that touches the books passes through here, one turn at a time.
"""

import time
from collections.abc import Callable

from interbank.v1 import bank_pb2 as pb
from nodes.audit.service import SnapshotCache, SnapshotState
from nodes.bank.authorization import Grants
from nodes.bank.batch import Event, Opened, Received, Said, process_batch
from nodes.bank.codec import decisions_from_proto, prepares_from_proto, snapshot_to_proto
from nodes.common.batch_queue import BatchQueue
from nodes.common.failpoints import failpoint
from nodes.core.ledger import Ledger
from nodes.core.models import Contradiction
from nodes.core.participant import Participant
from nodes.core.soundness import require_sound_prepares
from nodes.storage.sqlite.bank import BankStore
from nodes.wire.codec import contradiction_to_proto, head_from_proto, head_to_proto, key_to_proto, rows_to_proto

Reply = Callable[[pb.TransactResponse], None]


class BankEngine:
    """One bank's participant and its store, driven in turns. ``report`` is called with each contradiction."""

    def __init__(
        self, bank: str, store: BankStore, grants: Grants, report: Callable[[Contradiction], None]
    ) -> None:
        self.ledger = Ledger(store.find_account, store.holds())
        self._bank = bank
        self._participant = Participant(bank, self.ledger)
        self._store = store
        self._grants = grants
        self._report = report
        self._inbox: BatchQueue[Event] = BatchQueue()
        self.standings = SnapshotCache()

    async def run(self) -> None:
        """Take turns until cancelled. After an exception the process must end at once."""
        async for events in self._inbox.batches():
            self._turn(events)

    def open_stream(self, reply: Reply) -> None:
        """Queue the answer to a new stream: everything that is in doubt."""
        self._inbox.put(Opened(reply))

    def receive(self, request: pb.TransactRequest, reply: Reply) -> None:
        """Queue a message of the gateway; ``reply`` gets the answer once it is durable. Raises ValueError."""
        if request.token_keys:
            self._grants.use_keys(request.token_keys)
        prepares, decides = (
            prepares_from_proto(request, self._grants.find),
            decisions_from_proto(request.decisions),
        )
        require_sound_prepares(self._participant.bank, prepares)
        if prepares:
            failpoint("bank.prepare.received")
        elif decides:
            failpoint("bank.decision.received")
        cut = request.snapshot_number, request.retain_state, request.pause_checkpoints
        head = head_from_proto(request.head) if request.HasField("head") else None
        self._inbox.put(Received(prepares, decides, reply, request.number, *cut, head))

    def receive_decisions(self, decides: pb.Decisions) -> None:
        """Queue the answer to an inquiry. Raises ValueError."""
        self._inbox.put(Received([], decisions_from_proto(decides), None))

    def _turn(self, events: list[Event]) -> None:
        failpoint("bank.batch.collected")
        for said in process_batch(self._participant, self._store, events, time.time_ns() // 1000):
            for contradiction in said.contradictions:
                failpoint("bank.conflict.before-report")
                self._report(contradiction)
            if said.stream is not None:
                if said.votes:
                    failpoint("bank.vote.before-send")
                elif said.number and said.cut is None:
                    failpoint("bank.entry.before-confirm")
                said.stream(self._write_response(said))

    def _write_response(self, said: Said) -> pb.TransactResponse:
        response = pb.TransactResponse(
            votes=rows_to_proto(pb.Votes, said.votes),
            acked_number=said.number,
            in_doubt=map(key_to_proto, said.in_doubt),
            contradictions=map(contradiction_to_proto, said.contradictions),
            head=head_to_proto(self._store.chain.head),
        )
        if said.cut is not None:
            response.snapshot.CopyFrom(snapshot_to_proto(said.cut, self._bank))
            if said.cut.accounts is not None:
                self.standings.keep(said.cut.number, SnapshotState(said.cut.accounts.page, said.cut.holds))
        return response
