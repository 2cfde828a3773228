"""The gateway and a bank as pure functions from a state and an event to the next state and the messages sent.

A state has what is on disk, and what is in memory where that differs. The functions build the real rules from
the state, process one real batch, and read the state back. They are pure, so each result is cached.
"""

from collections.abc import Iterable
from typing import NamedTuple

from nodes.bank import batch as bank_batch
from nodes.core.coordinator import Coordinator, Decided
from nodes.core.ledger import Account, Hold, Ledger
from nodes.core.models import DecisionMessage, Outcome, Payment, Prepare, Reason, TransactionKey, Vote, VoteKind
from nodes.core.participant import Participant
from nodes.gateway import batch as gateway_batch
from tests.simulation.model.stores import BankDisk, GatewayDisk, PlainBankStore, PlainGatewayStore

TIMEOUT_MS = 1000
GATEWAY = "gateway"


class Violation(Exception):
    """The rules did something that must never happen."""


class Message(NamedTuple):
    """A message that was sent. It may arrive at any later time, any number of times, or never."""

    sender: str
    to: str
    content: "Prepare | DecisionMessage | Vote | Opening | InquiryMessage"


class Opening(NamedTuple):
    """The first message on a bank's stream: all its holds in doubt."""

    in_doubt: tuple[TransactionKey, ...]


class InquiryMessage(NamedTuple):
    """A bank's inquiry about a transaction that it holds in doubt."""

    transaction: TransactionKey


class Event(NamedTuple):
    """An event other than a message: ``what`` happens, and which payment or bank it is about."""

    what: str
    about: "Payment | str | None" = None


class GatewayState(NamedTuple):
    """``open`` has (payment, banks that voted yes), oldest first. ``reported`` has (payment, outcome)."""

    disk: GatewayDisk
    epoch: int
    last_sequence: int
    open: tuple[tuple[Payment, tuple[str, ...]], ...]
    connected: tuple[str, ...]
    reported: frozenset[tuple[Payment, Outcome]]


class BankState(NamedTuple):
    """``memory`` is (accounts, holds) if it differs from the disk.

    ``done`` counts the streams opened and the inquiries made, as far as they are limited
    (`tests.simulation.model.space.Bounds`).
    """

    name: str
    disk: BankDisk
    memory: tuple[tuple[tuple[str, str, int, int, int], ...], tuple[Hold, ...]] | None
    done: tuple[int, int] = (0, 0)


# -- the gateway ----------------------------------------------------------------


def start_gateway(disk: GatewayDisk, reported: frozenset[tuple[Payment, Outcome]]) -> GatewayState:
    """Start the gateway from its disk, with a new epoch, no payments in flight and no connections."""
    store = PlainGatewayStore(disk)
    epoch = store.begin_epoch()
    return GatewayState(store.disk, epoch, store.last_sequence(), (), (), reported)


def step_gateway(
    state: GatewayState, event: Event | Message, banks: tuple[str, ...]
) -> tuple[GatewayState, list[Message]]:
    """Apply one event to the gateway."""
    if isinstance(event, Event) and event.what == "restart":
        return start_gateway(state.disk, state.reported), []
    rules, store = _build_coordinator(state, banks), PlainGatewayStore(state.disk)
    now_ms = len(state.open)
    if isinstance(event, Event) and event.what == "deadline":
        now_ms = TIMEOUT_MS
    result = gateway_batch.process_batch(rules, store, _gateway_events(event), gateway_batch.Now(now_ms, 0))
    if result.effects.contradictions:
        raise Violation(f"the gateway meets a contradiction: {result.effects.contradictions[0]}")
    reported = {
        (answer.decision.payment, answer.decision.outcome)
        for _, answer in result.effects.answers
        if isinstance(answer, Decided)
    }
    return _read_coordinator(rules, store, state.reported | reported), _gateway_messages(result)


def _build_coordinator(state: GatewayState, banks: tuple[str, ...]) -> Coordinator:
    """Bring the rules into this state as it would arise: begin the payments, and count the votes."""
    rules = Coordinator(epoch=state.epoch, last_sequence=state.last_sequence, timeout_ms=TIMEOUT_MS)
    rules.connected.update(dict.fromkeys(banks, True))
    for number, (payment, voters) in enumerate(state.open):
        rules.set_clock(number, 0)
        rules.begin(payment, "client", None)
        for bank in voters:
            rules.count_vote(bank, Vote(*payment.key, state.epoch, VoteKind.YES, Reason.NONE))
    rules.take_effects()
    rules.connected.update({bank: bank in state.connected for bank in banks})
    return rules


def _gateway_events(event: Event | Message) -> list[gateway_batch.Event]:
    match event:
        case Event("begin", Payment() as payment):
            return [gateway_batch.Begin(payment, "client")]
        case Event("disconnect", str(bank)):
            return [gateway_batch.Disconnected(bank)]
        case Message(bank, _, Vote() as vote):
            return [gateway_batch.Voted(bank, [vote], [])]
        case Message(bank, _, Opening(in_doubt)):
            return [gateway_batch.Connected(bank, list(in_doubt))]
        case Message(bank, _, InquiryMessage(transaction)):
            return [gateway_batch.Inquiry(bank, [transaction], lambda _: None)]
        case _:
            return []


def _read_coordinator(
    rules: Coordinator, store: PlainGatewayStore, reported: frozenset[tuple[Payment, Outcome]]
) -> GatewayState:
    started = tuple(
        (each.payment, tuple(bank for bank in each.payment.banks if not rules.awaits(bank, each.payment.key)))
        for each in rules.in_flight.values()
    )
    connected = tuple(sorted(bank for bank, is_connected in rules.connected.items() if is_connected))
    return GatewayState(store.disk, rules.epoch, rules.last_sequence, started, connected, reported)


def _gateway_messages(result: gateway_batch.BatchResult) -> list[Message]:
    effects = result.effects
    sent = [Message(GATEWAY, bank, each) for bank, prepares in effects.prepares.items() for each in prepares]
    sent += [
        Message(GATEWAY, bank, each) for bank, decisions in effects.decision_messages.items() for each in decisions
    ]
    sent += [Message(GATEWAY, inquiry.bank, each) for inquiry, decisions in result.inquiries for each in decisions]
    return sent


# -- a bank ---------------------------------------------------------------------


def step_bank(state: BankState, event: Event | Message) -> tuple[BankState, list[Message]]:
    """Apply one event to a bank."""
    if isinstance(event, Event) and event.what == "restart":
        return state._replace(memory=None), []
    store, ledger = _build_ledger(state)
    participant = Participant(state.name, ledger)
    if isinstance(event, Event) and event.what == "ask":
        return state, [Message(state.name, GATEWAY, InquiryMessage(each)) for each in participant.in_doubt()]
    sent = bank_batch.process_batch(participant, store, [_bank_event(event)], 0)
    if sent[0].contradictions:
        raise Violation(f"{state.name} meets a contradiction: {sent[0].contradictions[0]}")
    messages = [Message(state.name, GATEWAY, vote) for vote in sent[0].votes]
    if isinstance(event, Event):
        messages.append(Message(state.name, GATEWAY, Opening(tuple(sorted(sent[0].in_doubt)))))
    return _read_ledger(state, ledger, store), messages


def _build_ledger(state: BankState) -> tuple[PlainBankStore, Ledger]:
    store = PlainBankStore(state.disk)
    if state.memory is None:
        return store, Ledger(store.load_account, store.holds())
    accounts = {row[0]: Account(*row) for row in state.memory[0]}
    return store, Ledger(accounts.get, state.memory[1])


def _bank_event(event: Event | Message) -> bank_batch.Event:
    match event:
        case Message(_, _, Prepare() as prepare):
            return bank_batch.Received([prepare], [True], [], "stream")
        case Message(_, _, DecisionMessage() as decision):
            return bank_batch.Received([], [], [decision], "stream")
        case _:
            return bank_batch.StreamOpened("stream")


def _read_ledger(before: BankState, ledger: Ledger, store: PlainBankStore) -> BankState:
    accounts = tuple(_rows(ledger, (row[0] for row in store.disk.accounts)))
    holds = tuple(sorted(ledger.holds.values()))
    is_as_on_disk = (accounts, holds) == (store.disk.accounts, store.disk.holds)
    return before._replace(disk=store.disk, memory=None if is_as_on_disk else (accounts, holds))


def _rows(ledger: Ledger, names: Iterable[str]) -> Iterable[tuple[str, str, int, int, int]]:
    for name in names:
        account = ledger.account(name)
        assert account is not None, "what is on disk can be found"
        yield account.name, account.currency, account.posted, account.held, account.incoming
