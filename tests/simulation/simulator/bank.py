"""A bank as a simulated process."""

from typing import TYPE_CHECKING, NamedTuple

from nodes.bank.codec import snapshot_to_proto

from interbank.v1 import bank_pb2 as pb
from nodes.bank import batch as bank_batch
from nodes.core import authorization
from nodes.core.hash_chain import ChainHead, PeerCheckpoint
from nodes.core.ledger import Ledger
from nodes.core.models import Prepare, TransactionKey
from nodes.core.participant import Participant
from nodes.gateway.banks.handshake import Challenge
from nodes.storage.sqlite.bank import BankStore
from nodes.wire.codec import head_to_proto, key_to_proto
from tests.simulation.simulator.network import GATEWAY, Message

if TYPE_CHECKING:
    from tests.simulation.simulator.world import World

TOKEN_EXPIRES_US = 2**62


class HandshakeResponse(NamedTuple):
    """A bank's response when its stream is opened, like `CompareHeadsResponse`."""

    head: ChainHead | None
    checkpoint: PeerCheckpoint | None
    knows_committed: bool
    posted: TransactionKey | None

    def write(self) -> pb.CompareHeadsResponse:
        """Return it as the wire message."""
        return pb.CompareHeadsResponse(
            entry=head_to_proto(self.head) if self.head else None,
            peer_checkpoint=pb.ChainHead(number=self.checkpoint.number, hash=self.checkpoint.hash)
            if self.checkpoint
            else None,
            knows_committed=self.knows_committed,
            posted=key_to_proto(self.posted) if self.posted else None,
        )


def compare(store: BankStore, ledger: Ledger, asked: Challenge) -> HandshakeResponse:
    """Answer the gateway's divergence check, as `BankService.CompareHeads` does."""
    head = store.chain.head_at(asked.checkpoint.number) if asked.checkpoint else None
    knows = asked.committed is None or bank_batch.knows_committed(ledger, store, asked.committed)
    return HandshakeResponse(head, store.chain.last_checkpoint(GATEWAY), knows, store.newest_posted())


class Bank:
    """Queues messages, processes them in batches, and sends the responses. It can crash before any send."""

    def __init__(self, name: str, world: "World") -> None:
        self.name = name
        self._world = world
        self.store = BankStore(world.disks[name].connection)
        self.ledger = Ledger(self.store.load_account, self.store.holds())
        self.ledger._CACHED_ACCOUNTS_MAX = world.cached_accounts
        self.participant = Participant(name, self.ledger)
        self.inbox: list[bank_batch.Event] = []

    # -- what arrives -----------------------------------------------------------

    def open(self, message: Message) -> None:
        """Accept a stream from the gateway, with its challenge for the divergence check."""
        self.inbox.append(bank_batch.StreamOpened(message.body))

    def receive(self, message: Message) -> None:
        """Receive a message on the gateway's stream, and authorize its prepares."""
        epoch, (prepares, decisions, head, barrier) = message.body
        authorized = list(map(_is_authorized, prepares))
        snapshot = barrier or (0, False, False)
        self.inbox.append(bank_batch.Received(prepares, authorized, decisions, epoch, 1, *snapshot, head))

    def receive_decisions(self, message: Message) -> None:
        """Receive the response to an inquiry."""
        self.inbox.append(bank_batch.Received([], [], message.body, None))

    def lose_stream(self) -> None:
        """Record that the stream is gone. Responses to earlier messages on it go nowhere."""
        self.inbox = [event._replace(stream=None) for event in self.inbox]

    # -- what it does -----------------------------------------------------------

    def ask(self) -> None:
        """Inquire about all in-doubt transactions."""
        in_doubt = self.participant.in_doubt()
        if in_doubt:
            self._world.network.send(self.name, GATEWAY, "inquire", in_doubt)

    def process_batch(self) -> None:
        """Process the queued events and send the responses, unless the process crashes first."""
        world = self._world
        events, self.inbox = self.inbox, []
        held = dict(self.ledger.holds)
        world.coverage.count_bank_batch(self.ledger, self.store, events)
        answers = bank_batch.process_batch(self.participant, self.store, events, world.now_ms * 1000)
        world.observer.bank_processed(self, held, events, answers)
        for response in answers:
            if response.stream is None:
                continue
            world.maybe_crash(self.name, "before answering")
            if response.number == 0:
                epoch, asked = response.stream
                body = epoch, response.in_doubt, asked, compare(self.store, self.ledger, asked)
                world.network.send(self.name, GATEWAY, "receive_opening", body)
            else:
                snapshot = None if response.snapshot is None else snapshot_to_proto(response.snapshot, self.name)
                answer = response.stream, snapshot, self.store.chain.head, response.votes, response.contradictions
                world.network.send(self.name, GATEWAY, "receive_response", answer)


def _is_authorized(prepare: Prepare) -> bool:
    """Stand in for `nodes.bank.authorization`. Here a token is its user's name, and is valid throughout."""
    if prepare.authorization is None:
        return False
    claims = authorization.TokenClaims(prepare.authorization.token, 0, TOKEN_EXPIRES_US)
    return authorization.is_authorized(prepare.payment_fields, prepare.authorization, claims)
