"""A bank as a simulated process."""

from typing import TYPE_CHECKING, NamedTuple

from interbank.v1 import bank_pb2 as pb
from nodes.bank import batch as bank_turn
from nodes.bank.codec import snapshot_to_proto
from nodes.core import authorization as authority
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

LOGIN_ENDS_US = 2**62


class Compared(NamedTuple):
    """A bank's response when its stream is opened, like `CompareHeadsResponse`."""

    link: ChainHead | None
    heard: PeerCheckpoint | None
    knows_committed: bool
    posted: TransactionKey | None

    def write(self) -> pb.CompareHeadsResponse:
        """Return it as the wire message."""
        return pb.CompareHeadsResponse(
            entry=head_to_proto(self.link) if self.link else None,
            peer_checkpoint=pb.ChainHead(number=self.heard.number, hash=self.heard.hash) if self.heard else None,
            knows_committed=self.knows_committed,
            posted=key_to_proto(self.posted) if self.posted else None,
        )


def compare(store: BankStore, ledger: Ledger, asked: Challenge) -> Compared:
    """Return what a bank has recorded of the gateway's books, and what it knows itself."""
    link = store.chain.head_at(asked.checkpoint.number) if asked.checkpoint else None
    knows = asked.committed is None or bank_turn.knows_committed(ledger, store, asked.committed)
    return Compared(link, store.chain.last_checkpoint(GATEWAY), knows, store.newest_posted())


class Bank:
    """Collects what arrives, takes turns, and sends the results. It may die between any two messages."""

    def __init__(self, name: str, world: "World") -> None:
        self.name = name
        self._world = world
        self.store = BankStore(world.disks[name].connection)
        self.ledger = Ledger(self.store.load_account, self.store.holds())
        self.ledger._CACHED_ACCOUNTS_MAX = world.cached_accounts
        self.participant = Participant(name, self.ledger)
        self.inbox: list[bank_turn.Event] = []

    # -- what arrives -----------------------------------------------------------

    def open(self, message: Message) -> None:
        """Accept a stream from the gateway, which says what it has heard of this bank's chain."""
        self.inbox.append(bank_turn.StreamOpened(message.body))

    def receive(self, message: Message) -> None:
        """Receive a message on the gateway's stream. Each prepare is judged by the login that it names."""
        epoch, (prepares, decides, head, marker) = message.body
        authorized = list(map(_is_authorized, prepares))
        cut = marker or (0, False, False)
        self.inbox.append(bank_turn.Received(prepares, authorized, decides, epoch, 1, *cut, head))

    def receive_decisions(self, message: Message) -> None:
        """Receive the response to an inquiry."""
        self.inbox.append(bank_turn.Received([], [], message.body, None))

    def lose_stream(self) -> None:
        """Record that the stream is gone. Responses to earlier messages on it go nowhere."""
        self.inbox = [event._replace(stream=None) for event in self.inbox]

    # -- what it does -----------------------------------------------------------

    def ask(self) -> None:
        """Ask the gateway about all holds in doubt."""
        in_doubt = self.participant.in_doubt()
        if in_doubt:
            self._world.network.send(self.name, GATEWAY, "inquire", in_doubt)

    def turn(self) -> None:
        """Take a turn, and send the results. Any of these messages may be the last."""
        world = self._world
        events, self.inbox = self.inbox, []
        held = dict(self.ledger.holds)
        world.coverage.look_at_bank(self.ledger, self.store, events)
        answers = bank_turn.process_batch(self.participant, self.store, events, world.now_ms * 1000)
        world.witness.bank_turned(self, held, events, answers)
        for said in answers:
            if said.stream is None:
                continue
            world.may_die(self.name, "before answering")
            if said.number == 0:
                epoch, asked = said.stream
                body = epoch, said.in_doubt, asked, compare(self.store, self.ledger, asked)
                world.network.send(self.name, GATEWAY, "hear_opening", body)
            else:
                cut = None if said.snapshot is None else snapshot_to_proto(said.snapshot, self.name)
                answer = said.stream, cut, self.store.chain.head, said.votes, said.contradictions
                world.network.send(self.name, GATEWAY, "hear", answer)


def _is_authorized(prepare: Prepare) -> bool:
    """Stand in for `nodes.bank.authorization`. Here a token is its user's name, and is valid throughout."""
    if prepare.authorization is None:
        return False
    claims = authority.TokenClaims(prepare.authorization.token, 0, LOGIN_ENDS_US)
    return authority.is_authorized(prepare.payment_fields, prepare.authorization, claims)
