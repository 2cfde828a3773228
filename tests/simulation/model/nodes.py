"""The gateway and a bank as pure functions from a state and an event to the next state and the messages sent.

A state has what is on disk, and what is in memory where that differs. The functions build the real rules from
the state, process one real batch, and read the state back. They are pure, so each result is cached.
The clock stands still, and hash chains are not part of a state.
"""

from typing import Any, NamedTuple

from interbank.group_ids import is_leg_id
from nodes.bank import batch as bank_batch
from nodes.core.coordinator import Coordinator, Decided, Request
from nodes.core.history.hash_chain import HashChain, genesis_head
from nodes.core.ledger import Account, Hold, Ledger
from nodes.core.models import AttemptKey, DecisionMessage, Outcome, Prepare, Reason, Transaction, Vote, VoteKind
from nodes.core.participant import Participant
from nodes.gateway import batch as gateway_batch
from tests.simulation.model.stores import (
    AccountRow,
    BankDisk,
    GatewayDisk,
    PlainBankStore,
    PlainGatewayStore,
    account_rows,
    sort_holds,
)
from tests.simulation.simulator.process import finish

TIMEOUT_MS = 1000
GATEWAY = "gateway"
GROUP_KEY = b"g" * 16, "alice"
_PEER: Any = "peer"
"""Stands in for the callbacks that only an engine calls."""


class Violation(Exception):
    """The rules did something that must never happen."""


class Message(NamedTuple):
    """A message that was sent. It may arrive at any later time, any number of times, or never."""

    sender: str
    to: str
    content: Prepare | DecisionMessage | Vote | Opening | InquiryMessage


class Opening(NamedTuple):
    """The first message on a bank's stream: all its holds in doubt."""

    in_doubt: tuple[AttemptKey, ...]


class InquiryMessage(NamedTuple):
    """A bank's inquiry about a transaction that it holds in doubt."""

    attempt: AttemptKey


class Event(NamedTuple):
    """An event other than a message: ``what`` happens, and which payment or bank it is about."""

    what: str
    about: Transaction | tuple[Transaction, ...] | str | None = None


class GatewayState(NamedTuple):
    """``open`` has (payment, banks that voted yes), oldest first. ``reported`` has (payment, outcome)."""

    disk: GatewayDisk
    epoch: int
    last_sequence: int
    open: tuple[tuple[Transaction, tuple[str, ...]], ...]
    connected: tuple[str, ...]
    reported: frozenset[tuple[Transaction, Outcome]]


class BankState(NamedTuple):
    """``memory`` is (accounts, holds) if it differs from the disk.

    ``done`` counts the streams opened and the inquiries made, as far as they are limited
    (`tests.simulation.model.space.Bounds`).
    """

    name: str
    disk: BankDisk
    memory: tuple[tuple[AccountRow, ...], tuple[Hold, ...]] | None
    done: tuple[int, int] = (0, 0)


# -- the gateway ----------------------------------------------------------------


def start_gateway(disk: GatewayDisk, reported: frozenset[tuple[Transaction, Outcome]]) -> GatewayState:
    """Start the gateway from its disk, with a new epoch, no payments in flight and no connections."""
    store = PlainGatewayStore(disk)
    epoch = finish(store.begin_epoch())
    return GatewayState(store.disk, epoch, len(disk.decisions), (), (), reported)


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
    node = gateway_batch.GatewayState(rules, HashChain(genesis_head(GATEWAY)), store)  # type: ignore[arg-type]
    results: list[gateway_batch.BatchResult] = []
    finish(gateway_batch.process_batch(node, _gateway_events(event), gateway_batch.Now(now_ms, 0), results.append))
    [result] = results
    if result.effects.contradictions:
        raise Violation(f"the gateway meets a contradiction: {result.effects.contradictions[0]}")
    reported = {
        (answer.decision.transaction, answer.decision.outcome)
        for _, answer in result.effects.answers[_PEER]
        if isinstance(answer, Decided)
    }
    return _read_coordinator(rules, store, state.reported | reported), _gateway_messages(result)


def _build_coordinator(state: GatewayState, banks: tuple[str, ...]) -> Coordinator:
    """Bring the rules into this state as it would arise: begin the payments, and count the votes."""
    rules = Coordinator(epoch=state.epoch, last_sequence=state.last_sequence, timeout_ms=TIMEOUT_MS)
    rules.connected.update(dict.fromkeys(banks, True))
    if legs := [Request(payment, _PEER) for payment, _ in state.open if is_leg_id(payment.payment_id)]:
        rules.begin_group(GROUP_KEY, legs, {})
    for number, (payment, voters) in enumerate(state.open):
        rules.set_clock(number, 0)
        if not legs:
            rules.begin(Request(payment, _PEER), {})
        for bank in voters:
            rules.count_vote(bank, Vote(*payment.key, state.epoch, VoteKind.YES, Reason.NONE), 0)
    rules.take_effects()
    rules.connected.update({bank: bank in state.connected for bank in banks})
    return rules


def _gateway_events(event: Event | Message) -> list[gateway_batch.Event]:  # noqa: PLR0911 - one for each event
    match event:
        case Event("begin", Transaction() as payment):
            return [gateway_batch.Begin([Request(payment, _PEER)])]
        case Event("begin", tuple(legs)):
            return [gateway_batch.Begin([Request(leg, _PEER) for leg in legs], GROUP_KEY)]
        case Event("disconnect", str(bank)):
            return [gateway_batch.Disconnected(bank)]
        case Message(bank, _, Vote() as vote):
            return [gateway_batch.Voted(bank, [vote], [], 0)]
        case Message(bank, _, Opening(in_doubt)):
            return [gateway_batch.Connected(bank, list(in_doubt))]
        case Message(bank, _, InquiryMessage(attempt)):
            return [gateway_batch.Inquiry(bank, [attempt], lambda _: None)]
        case _:
            return []


def _read_coordinator(
    rules: Coordinator, store: PlainGatewayStore, reported: frozenset[tuple[Transaction, Outcome]]
) -> GatewayState:
    started = tuple(
        (
            each.transaction,
            tuple(bank for bank in each.transaction.banks if not rules.awaits(bank, each.transaction.key)),
        )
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
    node = bank_batch.BankState(participant, HashChain(genesis_head(state.name)), store)  # type: ignore[arg-type]
    sent: list[bank_batch.Response] = []
    finish(bank_batch.process_batch(node, [_bank_event(event)], 0, sent.append))
    if sent[0].contradictions:
        raise Violation(f"{state.name} meets a contradiction: {sent[0].contradictions[0]}")
    messages = [Message(state.name, GATEWAY, vote) for vote in sent[0].votes]
    if isinstance(event, Event):
        messages.append(Message(state.name, GATEWAY, Opening(tuple(sorted(sent[0].in_doubt)))))
    return _read_ledger(state, ledger, store), messages


def _build_ledger(state: BankState) -> tuple[PlainBankStore, Ledger]:
    rows, holds = state.memory or (state.disk.accounts, state.disk.holds)
    return PlainBankStore(state.disk), Ledger([Account(*row) for row in rows], holds, len(state.disk.journal))


def _bank_event(event: Event | Message) -> bank_batch.Event:
    match event:
        case Message(_, _, Prepare() as prepare):
            return bank_batch.Received([prepare], [True], [], _PEER)
        case Message(_, _, DecisionMessage() as decision):
            return bank_batch.Received([], [], [decision], _PEER)
        case _:
            return bank_batch.StreamOpened(_PEER)


def _read_ledger(before: BankState, ledger: Ledger, store: PlainBankStore) -> BankState:
    accounts, holds = account_rows(ledger.accounts.values()), sort_holds(ledger.holds.values())
    is_as_on_disk = (accounts, holds) == (store.disk.accounts, store.disk.holds)
    return before._replace(disk=store.disk, memory=None if is_as_on_disk else (accounts, holds))
