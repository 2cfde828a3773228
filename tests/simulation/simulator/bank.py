"""A bank as a simulated process."""

import asyncio
from collections.abc import Callable, Coroutine
from contextvars import ContextVar
from types import SimpleNamespace
from typing import Any, NamedTuple, cast

from msgspec.structs import replace

from interbank.v1 import bank_pb2 as pb
from nodes.bank import batch as bank_batch
from nodes.bank.batch import BankState, Query, Received, Response, StreamOpened, StreamWriter
from nodes.bank.engine import BankEngine
from nodes.bank.service import BankService
from nodes.core import consent
from nodes.core.ledger import Account
from nodes.core.models import AttemptKey, Prepare
from nodes.gateway.banks.handshake import Challenge
from nodes.gateway.banks.head_proofs import HeadProofs
from nodes.storage.sqlite.bank import SqliteBankStore
from nodes.wire.codec import head_to_proto, key_to_proto
from tests.simulation.simulator.network import GATEWAY, USERS, Message
from tests.simulation.simulator.oracle import require
from tests.simulation.simulator.process import Process, finish
from tests.simulation.simulator.streams import TransactCall
from tests.support.credentials import COMMIT_LOG_KEY
lazy from tests.simulation.simulator.world import World

TOKEN_EXPIRES_US = 2**62
_CALL = ContextVar[TransactCall]("call")
"""The call that a task of the bank's service works for."""


class Stream(NamedTuple):
    """Where a message came from: the gateway's epoch, and how many streams the bank had lost before."""

    epoch: int
    lost_before: int
    journal_length: int
    """How much of the journal any replica had reported when the message arrived."""
    write: StreamWriter | None = None
    """The writer of a real stream."""


PROOFS = HeadProofs(COMMIT_LOG_KEY)


async def compare(state: BankState, asked: Challenge) -> pb.CompareHeadsResponse:
    """Answer the gateway's divergence check, as `BankService.CompareHeads` does."""
    entry = await state.store.chain_entry(asked.checkpoint.number) if asked.checkpoint else None
    checkpoint = state.chain.buffered.get(GATEWAY) or await state.store.newest_checkpoint(GATEWAY)
    posted = await state.store.newest_posted()
    return pb.CompareHeadsResponse(
        entry=head_to_proto(entry) if entry else None,
        peer_checkpoint=pb.ChainHead(number=checkpoint.number, hash=checkpoint.hash) if checkpoint else None,
        knows_committed=asked.committed is None or await bank_batch.knows_committed(state, asked.committed),
        lacks_prepared=await bank_batch.lacks_prepared(state, asked.prepared),
        posted=key_to_proto(posted) if posted else None,
        proof=state.proof,
    )


class Bank(Process):
    """Queues messages, processes them in batches, and sends the responses. It can crash before any send."""

    query_type = Query

    def __init__(self, state: BankState, store: SqliteBankStore, world: World) -> None:
        super().__init__(state.participant.bank, world)
        self.state, self.store = state, store
        self.clock = world.clocks.start(self.name)
        self.keeps_stream = False
        """Whether it is deposed, and the gateway's stream still leads to it."""
        self.ledger = self.state.participant.ledger
        self.ledger._CACHED_ACCOUNTS_MAX = world.cached_accounts
        self._lost_streams = 0
        self._tasks: list[asyncio.Task[None]] = []
        self._open_calls: list[TransactCall] = []
        if world.has_streams:
            self._engine = BankEngine(state, cast(Any, SimpleNamespace(has_consent=_has_consent)), lambda _: None)
            self._engine._queue = cast(Any, self)
            self._service = BankService(self.name, self._engine, cast(Any, None), cast(Any, None))

    # -- real streams -----------------------------------------------------------

    def accept(self, call: TransactCall) -> None:
        """Serve a call with the real `BankService.Transact`."""
        self._tasks.append(self._world.loop.create_task(self._serve(call)))

    async def _serve(self, call: TransactCall) -> None:
        _CALL.set(call)
        self._open_calls.append(call)
        kind = "receive_opening"
        try:
            async for response in self._service.Transact(call, cast(Any, call)):
                epochs = {each.epoch for each in self._open_calls}
                require(len(epochs) == 1, f"I23 {self.name} ends the streams of a deposed gateway", epochs)
                call.send(kind, response)
                kind = "receive_response"
        finally:
            self._open_calls.remove(call)
            call.send(kind)

    def put(self, event: Any) -> None:
        """Queue what the real service and engine have accepted."""
        epoch = _CALL.get().epoch
        if isinstance(event, StreamOpened) or event.prepares:
            is_newest = all(each.epoch <= epoch for each in self._open_calls)
            require(is_newest, f"I23 {self.name} refuses a gateway whose successor is connected", epoch)
        event.stream = self._stream(epoch)._replace(write=event.stream)
        super().put(event)

    # -- bare messages, and the loss of a stream ---------------------------------

    def open(self, message: Message) -> None:
        """Accept a stream from the gateway."""
        self.inbox.append(StreamOpened(self._stream(message.body)))

    def receive(self, message: Message) -> None:
        """Receive a message on the gateway's stream, and check the consent in its prepares."""
        epoch, batch = message.body
        consented = list(map(_has_consent, batch.prepares))
        proof = PROOFS.issue(batch.head) if batch.head else b""  # A real stream adds it when it sends the batch.
        self.inbox.append(
            Received(
                batch.prepares, consented, batch.decisions, self._stream(epoch), 1, head=batch.head, proof=proof
            )
        )

    def receive_decisions(self, message: Message) -> None:
        """Receive the response to an inquiry."""
        decisions, proof = message.body
        self.inbox.append(Received([], [], decisions, None, proof=proof))

    def lose_stream(self) -> None:
        """Record that the stream is gone. Responses to earlier messages on it go nowhere."""
        self._lost_streams += 1
        self.keeps_stream = False
        while self._tasks:
            self._tasks.pop().cancel()

    def _stream(self, epoch: int) -> Any:
        return Stream(epoch, self._lost_streams, self._count_reported())

    def _count_reported(self) -> int:
        return self._world.observer.checked_entries.get(self.name, 0)

    # -- readers ----------------------------------------------------------------

    def query_first[Result](
        self, run: Callable[[BankState], Coroutine[Any, Any, Result]], reply: Callable[[Result], None]
    ) -> None:
        """Like `query`, but at once if no step is suspended, as if the queued events had arrived later."""
        if self.step is None:
            reply(finish(run(self.state)))
        else:
            self.query(run, reply)

    def ask(self) -> None:
        """Inquire about all in-doubt transactions."""

        async def list_in_doubt(state: BankState) -> list[AttemptKey]:
            return [hold.attempt for hold in state.participant.ledger.holds.values()]

        def inquire(in_doubt: list[AttemptKey]) -> None:
            if in_doubt:
                self._world.network.send(self.name, GATEWAY, "inquire", in_doubt)

        self.query_first(list_in_doubt, inquire)

    def read(self) -> None:
        """Queue a reader of the balances, the holds and the chain head."""
        observer, reported = self._world.observer, self._count_reported()

        async def read(state: BankState) -> list[Account]:
            loaded = await state.store.load_accounts(USERS)
            if self.is_deposed:
                return observer.told.list_doubtful(self.name, loaded)
            observer.bank_read(self, loaded)
            return []

        def respond(doubtful: list[Account]) -> None:
            observer.told.check_current(self, reported)
            require(not doubtful, f"I18 {self.name} shows only durable balances", doubtful)

        self.query(read, respond)

    # -- one batch --------------------------------------------------------------

    async def _process_batch(self, events: list[bank_batch.Event]) -> None:
        if not events:
            return
        world, now_us = self._world, self._world.now_ms * 1000
        if not self.is_deposed:
            world.coverage.count_bank_batch(self.ledger, self.store, events)
        unanswered = [event for event in events if not isinstance(event, Query)]
        held, responses = dict(self.ledger.holds), list[Response]()

        def send(response: Response) -> None:
            """Collect the responses up to a barrier, which share a commit. Then check and send them."""
            nonlocal held, responses
            require(unanswered, f"I10 {self.name} responds once to each message and barrier", response)
            responses.append(response)
            count = len(responses)
            if count == len(unanswered) or getattr(unanswered[count - 1], "snapshot_number", None):
                world.observer.bank_processed(self, held, unanswered[:count], responses, now_us)
                for each in responses:
                    self._send(each)
                del unanswered[:count]
                held, responses = dict(self.ledger.holds), []

        await bank_batch.process_batch(self.state, events, self.clock.now_us(), send)
        require(not unanswered, f"I10 {self.name} responds once to each message and barrier", unanswered)

    def _send(self, response: Response) -> None:
        world, stream = self._world, response.stream
        if not isinstance(stream, Stream) or stream.lost_before != self._lost_streams:
            return
        world.maybe_crash(self.name, "before answering")
        if stream.write is not None:
            self._engine._send(replace(response, stream=stream.write))
        elif response.number == 0 and not response.votes:
            world.network.send(self.name, GATEWAY, "receive_opening", (stream.epoch, response.in_doubt))
        else:
            answer = stream.epoch, self.state.chain.head, response.votes, response.contradictions
            world.network.send(self.name, GATEWAY, "receive_response", answer)


def _has_consent(prepare: Prepare) -> bool:
    """Stand in for `nodes.bank.consent`. Here a token is its user's name, and is valid throughout."""
    if prepare.consent is None:
        return False
    claims = consent.TokenClaims(prepare.consent.token, 0, TOKEN_EXPIRES_US)
    return consent.has_consent(prepare.transaction, prepare.consent, claims)
