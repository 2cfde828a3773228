"""Explains a payment: merges its records into a timeline, and gives the reason for its outcome.

The records come from the client's outbox, the gateway, the banks, the audit log and the supervisor's events. Only
`read_node_events` performs I/O. Times are in microseconds since 1970, according to the clock of
the node that recorded them.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from enum import Enum, auto
from operator import attrgetter
from pathlib import Path
from typing import NamedTuple

from interbank import OutboxItem, PaymentRequestView
from interbank.money import format_money
from interbank.sanitize import escape_unprintable
from interbank.v1 import bank_pb2, payment_pb2
from interbank.v1.checkout_pb2 import PaymentRequest
from interbank.v1.operator_pb2 import BankTrace, PaymentTrace
from nodes.common.local_time import format_with_offset
from nodes.control.codes import EventCode, ReasonCode
from nodes.core.kinds import CUSTOMER_TRANSFERS, FUNDING, GATEWAY_ONLY, MERCHANT_ONLY, STATUS_CHANGES, names_of
from nodes.core.models import Kind, Outcome, Reason
from nodes.core.process_names import GATEWAY
from nodes.presentation.declines import explain_decline
from nodes.telemetry.log_reader import SUPERVISOR_EVENTS_MAX, LogFilter, read_last

_PREPARED, _POSTED = bank_pb2.TRANSACTION_STATE_PREPARED, bank_pb2.TRANSACTION_STATE_COMMITTED
REPLICA_SUFFIX = re.compile(r"-[0-9]+$")
_GATEWAY_RULES: set[int] = {
    Reason.PAYER_ACCOUNT_NOT_FOUND, Reason.PAYEE_ACCOUNT_NOT_FOUND, Reason.NOT_REFUNDABLE,
    Reason.EXCEEDS_REFUNDABLE, Reason.NOT_AN_AUTHORIZATION, Reason.AUTHORIZATION_EXPIRED, Reason.ALREADY_CAPTURED,
    Reason.ALREADY_VOIDED, Reason.EXCEEDS_AUTHORIZED, Reason.USER_LIMIT_EXCEEDED, Reason.BANK_LIMIT_EXCEEDED,
    Reason.ALREADY_SETTLED, Reason.REQUEST_ALREADY_PAID, Reason.REQUEST_CANCELLED, Reason.REQUEST_EXPIRED,
    Reason.MANDATE_CHARGE_LIMIT_EXCEEDED, Reason.MANDATE_PERIOD_LIMIT_EXCEEDED, Reason.MANDATE_REVOKED,
    Reason.MANDATE_EXPIRED, Reason.PAYER_DISABLED, Reason.API_KEY_LIMIT_EXCEEDED, Reason.PERIOD_NOT_SUPPORTED,
    Reason.FLOAT_CANNOT_PAY_MERCHANT, Reason.CASH_PAYOUT_STOPPED,
}  # fmt: skip
"""The reasons for which the gateway can decline without asking a bank."""
WITHOUT_PAYER = names_of(MERCHANT_ONLY)
"""The transaction kinds for payment requests. Their records contain the merchant in place of a payer."""
CONTEXT_US = 1_000_000
"""The timeline includes node events up to this many microseconds before and after a payment."""
_LEGS_NAMED_MAX = 5


class Step(Enum):
    """The type of a timeline event: a step of two-phase commit, or a fault that can interrupt the protocol."""

    OTHER = auto()
    BEGUN = auto()
    HELD = auto()
    REFUSED = auto()
    VOTE_RECEIVED = auto()
    DECIDED = auto()
    POSTED = auto()
    ABORTED = auto()
    CRASHED = auto()
    STOPPED = auto()
    RESTARTED = auto()
    READY = auto()
    PAUSED = auto()
    RESUMED = auto()
    NETWORK_FAULT = auto()
    NETWORK_HEALED = auto()


_NODE_STEPS: Mapping[str, Step] = {
    EventCode.TERMINATED: Step.CRASHED,
    EventCode.STARTED: Step.RESTARTED,
    EventCode.READY: Step.READY,
    EventCode.PAUSED: Step.PAUSED,
    EventCode.RESUMED: Step.RESUMED,
    EventCode.FAULT_INJECTED: Step.NETWORK_FAULT,
    EventCode.FAULT_HEALED: Step.NETWORK_HEALED,
}


class TimelineEvent(NamedTuple):
    """One line of the timeline.

    ``peers`` lists the banks to which the gateway sent a prepare, or the bank whose vote it received.
    """

    at_us: int
    node: str
    text: str
    step: Step = Step.OTHER
    peers: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class Evidence:
    """Everything known about one user's payment."""

    item: OutboxItem | None = None
    trace: PaymentTrace | None = None
    """The gateway's record of the payment, or None if it has no record or could not be queried."""
    banks: Sequence[BankTrace] = ()
    """The records of each bank that knows the payment."""
    errors: Mapping[str, str] = field(default_factory=dict)
    """The error for each node that could not be queried, by node name."""
    in_doubt_status: str = ""
    """The status that the gateway reports for a transaction that is in doubt at a bank and has no record."""
    requests: Sequence[TimelineEvent] = ()
    """The first request of each session, from the audit log."""
    node_events: Sequence[TimelineEvent] = ()
    """The supervisor's events, oldest first."""
    initiator: str = ""


# -- node events ----------------------------------------------------------------


def read_node_events(logs: Path) -> list[TimelineEvent]:
    """Return the supervisor's latest events, oldest first."""
    lines = read_last(logs, ["supervisor"], LogFilter(), SUPERVISOR_EVENTS_MAX)
    return [parse_node_event(line.fields | {"time": line.time}) for line in lines]


def parse_node_event(fields: Mapping[str, str]) -> TimelineEvent:
    """Convert one of the supervisor's events. Only the key ``time`` is required."""
    text = ": ".join(filter(None, (fields.get("event"), fields.get("text"))))
    step = _NODE_STEPS.get(fields.get("event", ""), Step.OTHER)
    if step is Step.CRASHED and fields.get("reason_code") == ReasonCode.EXITED:
        step = Step.STOPPED
    return TimelineEvent(parse_microseconds(fields["time"]), fields.get("node") or "supervisor", text, step)


def parse_microseconds(time: str) -> int:
    """Convert an RFC 3339 time from a log to the time of a `TimelineEvent`."""
    return int(datetime.fromisoformat(time).timestamp() * 1_000_000)


# -- the timeline ---------------------------------------------------------------


def make_timeline(evidence: Evidence) -> list[TimelineEvent]:
    """Return the events of a payment, oldest first, together with the node events from the same period.

    The timeline also includes the last earlier event of each node, because that event shows the node's state when
    the payment began.
    """
    events = [*record_events(evidence), *evidence.requests]
    if not events:
        return []
    times_us = [each.at_us for each in events]
    first_us, last_us = min(times_us) - CONTEXT_US, max(times_us) + CONTEXT_US
    nodes = {GATEWAY, *(each.node for each in events)}
    if evidence.trace:
        nodes.update(list_banks(evidence.trace))
    node_events = [each for each in evidence.node_events if {each.node, REPLICA_SUFFIX.sub("", each.node)} & nodes]
    events += {each.node: each for each in node_events if each.at_us < first_us}.values()
    events += [each for each in evidence.node_events if first_us <= each.at_us <= last_us]
    ordered = sorted(events, key=attrgetter("at_us"))
    return [each._replace(text=escape_unprintable(each.text)) for each in ordered]  # Events quote banks.


def record_events(evidence: Evidence) -> Iterator[TimelineEvent]:
    """Yield the events found in the records of the client, the gateway and the banks, in no particular order."""
    if item := evidence.item:
        request = item.request
        amount = format_money(request.amount_minor, request.currency)
        payees = ", ".join(payment.payee_account for payment in item.payments)
        text = f"saved in the outbox: {amount} from {request.payer_account} to {payees}"
        yield TimelineEvent(int(item.saved_at * 1_000_000), "client", text)
    if not (trace := evidence.trace):
        yield from _bank_events(evidence.banks)
        return
    deciding = find_deciding_leg(trace)
    is_unasked = _is_unasked(deciding, deciding.banks if trace.legs else evidence.banks)
    payment, asked = deciding.payment, [] if is_unasked else list_banks(trace)
    sent = f"sent prepare to {_join(asked)}" if asked else "no bank was contacted"
    text = f"started in epoch {trace.epoch}: {sent}"
    yield TimelineEvent(payment.created_at.ToMicroseconds(), GATEWAY, text, Step.BEGUN, asked)
    yield from _merge_legs(trace.legs) if trace.legs else [*_vote_events(trace), *_bank_events(evidence.banks)]
    if payment.outcome != payment_pb2.OUTCOME_PENDING:
        text = f"decided{' all legs' if trace.legs else ''}: {describe_outcome(payment)}"
        yield TimelineEvent(payment.decided_at.ToMicroseconds(), GATEWAY, text, Step.DECIDED)


def find_deciding_leg(trace: PaymentTrace) -> PaymentTrace:
    """Return the leg whose reason explains the outcome of a group. A single payment explains its own."""
    return next(
        (leg for leg in trace.legs if leg.payment.reason != payment_pb2.DECLINE_REASON_OTHER_LEG_DECLINED), trace
    )


def list_banks(trace: PaymentTrace) -> list[str]:
    """Return the banks of a transaction, or of its whole group, beginning with the payer's."""
    return list(dict.fromkeys(bank for each in trace.legs or [trace] for bank in _banks_of(each.payment)))


def list_bank_errors(trace: PaymentTrace) -> dict[str, str]:
    """Map those of these banks that could not be queried to their errors."""
    return {bank.bank: bank.error for each in trace.legs or [trace] for bank in each.banks if bank.error}


def _merge_legs(legs: Sequence[PaymentTrace]) -> Iterator[TimelineEvent]:
    """Yield one event for all legs that took the same step at the same node, at the time of the last one."""
    alike: dict[tuple[str, str], dict[int, TimelineEvent]] = defaultdict(dict)
    for number, leg in enumerate(legs, 1):
        for event in *_vote_events(leg), *_bank_events(leg.banks):
            alike[event.node, event.text][number] = event
    for events in alike.values():
        last = max(events.values(), key=attrgetter("at_us"))
        numbers = f"leg{'s' * (len(events) > 1)} {', '.join(map(str, events))}"
        yield last._replace(
            text=f"{last.text} ({numbers if len(events) <= _LEGS_NAMED_MAX else f'{len(events)} legs'})"
        )


def _vote_events(trace: PaymentTrace) -> Iterator[TimelineEvent]:
    times_us = trace.payer_voted_at_us, trace.payee_voted_at_us
    for bank, at_us in zip(_banks_of(trace.payment), times_us, strict=False):
        if at_us:
            yield TimelineEvent(at_us, GATEWAY, f"received the vote of {bank}", Step.VOTE_RECEIVED, [bank])


def _bank_events(banks: Sequence[BankTrace]) -> Iterator[TimelineEvent]:
    for bank in banks:
        for each in bank.transactions:
            if each.held_at_us and each.state != _PREPARED:
                yield TimelineEvent(
                    each.held_at_us, bank.bank, f"voted yes in epoch {each.key.epoch}: placed the hold", Step.HELD
                )
            if each.state == _PREPARED:
                text = f"voted yes in epoch {each.key.epoch}: the amount is held, but the decision has not arrived"
                step = Step.HELD
            elif each.state == _POSTED:
                text, step = "posted", Step.POSTED
            elif each.reason:
                text, step = f"voted no: {Reason(each.reason).name.lower()}", Step.REFUSED
            else:
                text, step = "recorded the abort", Step.ABORTED
            yield TimelineEvent(each.at_us, bank.bank, text, step)


def _is_unasked(trace: PaymentTrace, banks: Sequence[BankTrace]) -> bool:
    # A revocation also declines a charge whose votes are on their way, which only the banks' records show.
    has_record = any(each.key.epoch == trace.epoch for bank in banks for each in bank.transactions)
    has_vote = trace.payer_voted_at_us or trace.payee_voted_at_us
    return trace.payment.reason in _GATEWAY_RULES and not (has_vote or has_record)


def describe_transaction(trace: PaymentTrace) -> list[str]:
    """Return lines that describe a transaction: the order, its terms, and its links to other transactions."""
    payment, kind = trace.payment, Kind(trace.kind)
    payer, payee, original = payment.payer_account, payment.payee_account, trace.reference
    amount, refunded, released = (
        format_money(each, payment.currency)
        for each in (payment.amount_minor, payment.refunded_minor, payment.released_minor)
    )
    text = f"{amount} from {payer} to {payee}"
    if kind is Kind.SETTLEMENT:
        window = int.from_bytes(original.payment_id[:8])
        text = f"window {window}, for which {payee[1:]} paid {payer[1:]} {amount} outside the cluster"
    elif kind is Kind.OPEN:
        text = f"{payee} with {amount}"
    mandate = f"mandate of {payer} for {payee}"
    headings = {
        Kind.PAYMENT: text,
        Kind.MANDATE: f"{mandate}, without a first payment",
        Kind.REVOCATION: f"revocation of the {mandate}, by {trace.initiator}",
        Kind.TERMINATION: f"termination of the {mandate}, which notifies the banks that the mandate was revoked",
        Kind.REQUEST: f"request by {payee} for {amount if payment.amount_minor else 'a mandate'}",
        Kind.CANCELLATION: f"cancellation of a payment request by {payee}",
        Kind.REQUEST_EXPIRY: f"expiry of a payment request by {payee}",
    }
    lines = [headings.get(kind, f"{kind.name.lower()} of {payer if kind in STATUS_CHANGES else text}")]
    lines.append(f"id: {payment.transaction_id}")
    if trace.HasField("payment_request"):
        lines.append(f"status: {describe_request_state(trace.payment_request)}")
    if trace.initiator.startswith("@"):
        lines.append(f"ordered by {trace.actor or trace.initiator}{f': {payment.memo}' if payment.memo else ''}")
    if payment.original_transaction_id and kind is not Kind.SETTLEMENT:
        label = "request" if kind in GATEWAY_ONLY else "original"
        lines.append(f"{label}: {payment.original_transaction_id} of {original.payer}")
    if payment.request_transaction_id:
        lines.append(f"request: {payment.request_transaction_id}")
    if mandate_id := payment.mandate_id or payment.original_mandate_id:
        lines.append(f"mandate: {mandate_id}")
    if payment.HasField("expires_at"):
        lines.append(f"deadline: {format_with_offset(payment.expires_at.ToDatetime(UTC))}")
    if payment.released_minor:
        lines.append(f"released: {released}")
    if payment.ended_by_id:
        state = payment_pb2.AuthorizationState.Name(payment.authorization_state).rpartition("_")[2].lower()
        lines.append(f"{state} by {payment.ended_by_transaction_id}")
    if payment.refund_ids:
        lines.append(f"refunded: {refunded} by {', '.join(payment.refund_transaction_ids)}")
    if trace.legs:
        lines += _describe_group(trace)
    return list(map(escape_unprintable, lines))


def _describe_group(trace: PaymentTrace) -> Iterator[str]:
    payment, legs = trace.payment, [leg.payment for leg in trace.legs]
    total = format_money(sum(leg.amount_minor for leg in legs), payment.currency)
    yield f"group: {payment.group_id}, {total} in {len(legs)} legs, of which this is leg {payment.leg_index + 1}"
    for number, leg in enumerate(legs, 1):
        amount = format_money(leg.amount_minor, leg.currency)
        yield f"leg {number}: {amount} to {leg.payee_account}, {describe_outcome(leg)}, {leg.transaction_id}"


def describe_request_state(request: PaymentRequest) -> str:
    """Return the state of a payment request in one or two words, such as ``cancelled`` or ``refunded``."""
    view = PaymentRequestView.from_proto(request)
    if not view.payment_state:
        return "granted" if view.status == "paid" else view.status
    words = {"captured": "paid", "expired": "authorization expired"}
    return words.get(view.payment_state, view.payment_state.replace("_", " "))


def describe_outcome(payment: payment_pb2.Payment) -> str:
    """Return the outcome of a payment, with the reason if it was declined."""
    outcome = Outcome(payment.outcome).name.lower()
    return f"{outcome} ({Reason(payment.reason).name.lower()})" if payment.reason else outcome


def _join(names: Iterable[str]) -> str:
    *others, last = list(names) or [""]
    return f"{', '.join(others)} and {last}" if others else last


def _banks_of(payment: payment_pb2.Payment) -> list[str]:
    """Return the banks that take part, if any: the payer's and, if it differs, the payee's."""
    if Kind(payment.kind) in GATEWAY_ONLY:
        return []
    return list(dict.fromkeys(each.rpartition("@")[2] for each in (payment.payer_account, payment.payee_account)))


# -- the conclusion -------------------------------------------------------------


def conclude(evidence: Evidence) -> str:
    """Return a sentence that explains the payment's outcome, or what the payment is waiting for.

    The text also lists the banks whose records could not be read.
    """
    trace = evidence.trace
    if trace and Kind(trace.payment.kind) in GATEWAY_ONLY:
        is_pending = trace.payment.outcome == payment_pb2.OUTCOME_PENDING
        return (
            f"The gateway {'is recording' if is_pending else 'recorded'} this transaction on its own: no bank"
            " takes part in it."
        )
    if trace is None:
        sentence = _conclude_without_trace(evidence)
    else:
        sentence = _conclude_group(trace) if trace.legs else _conclude_from_trace(evidence, trace)
    if banks := [node for node in evidence.errors if node != GATEWAY]:
        sentence += f". The records of {_join(banks)} could not be read"
    return escape_unprintable(f"{sentence}.")


def _conclude_from_trace(evidence: Evidence, trace: PaymentTrace) -> str:
    payment = trace.payment
    heuristic = trace.resolution and f"an operator resolved it ({trace.resolution})"
    done = "paid" if Kind(payment.kind) in CUSTOMER_TRANSFERS | FUNDING else "applied"
    if payment.outcome == payment_pb2.OUTCOME_COMMITTED:
        sentence = f"It was {done}: {heuristic or 'all of its banks voted yes, and the gateway decided to commit'}"
        if waiting := _banks_in_state(evidence.banks, _PREPARED):
            sentence += f"; {_join(waiting)} will post it when the decision arrives"
        return sentence
    if payment.outcome == payment_pb2.OUTCOME_DECLINED:
        # Only a bank with its own ledger gives this reason itself.
        unable = (
            f"{bank.bank} voted no, because its own ledger was down, too slow, or not reconciled"
            for bank in evidence.banks
            for each in bank.transactions
            if each.key.epoch == trace.epoch
            and each.reason == payment.reason == payment_pb2.DECLINE_REASON_BANK_UNAVAILABLE
        )
        cause = explain_decline(payment.reason, payment.payer_account, payment.payee_account)
        return f"It was not {done}: {heuristic or next(unable, cause)}"
    if missing := _list_silent_banks(trace, evidence.banks):
        return f"It is in flight: the gateway is waiting for the vote of {_join(missing)}"
    return "It is in flight: all of its banks voted yes, and the gateway has not decided yet"


def _conclude_group(trace: PaymentTrace) -> str:
    deciding, records = find_deciding_leg(trace), [bank for leg in trace.legs for bank in leg.banks]
    payment, heuristic = (
        deciding.payment,
        deciding.resolution and f"an operator resolved the group ({deciding.resolution})",
    )
    if payment.outcome == payment_pb2.OUTCOME_COMMITTED:
        cause = heuristic or "all of their banks voted yes, and the gateway decided to commit them together"
        waiting = _join(_banks_in_state(records, _PREPARED))
        rest = waiting and f"; the decision has not reached {waiting} yet"
        return f"All {len(trace.legs)} legs were paid: {cause}{rest}"
    if payment.outcome == payment_pb2.OUTCOME_DECLINED:
        cause = explain_decline(payment.reason, payment.payer_account, payment.payee_account)
        return f"No leg was paid: {heuristic or f'leg {payment.leg_index + 1} was declined, because {cause}'}"
    missing = _join(dict.fromkeys(bank for leg in trace.legs for bank in _list_silent_banks(leg, leg.banks)))
    state = f"is waiting for the vote of {missing}" if missing else "has not decided yet"
    return f"The group is in flight: the gateway {state}"


def _list_silent_banks(trace: PaymentTrace, banks: Sequence[BankTrace]) -> list[str]:
    vote = _PREPARED, trace.epoch  # A hold of an earlier attempt is no vote on this one.
    voted = {bank.bank for bank in banks for it in bank.transactions if (it.state, it.key.epoch) == vote}
    voted.update(bank for event in _vote_events(trace) for bank in event.peers)
    return [bank for bank in _banks_of(trace.payment) if bank not in voted]


def _conclude_without_trace(evidence: Evidence) -> str:
    """Report what the banks and the client know, and why the gateway does not confirm it."""
    if error := evidence.errors.get(GATEWAY):
        gateway = f"the gateway cannot be queried ({error})"
    else:
        gateway = f"the gateway reports: {evidence.in_doubt_status or 'no record'}"
    facts = [
        f"{_join(banks)} {verb}"
        for state, verb in ((_POSTED, "posted it"), (_PREPARED, "voted yes, but no decision has arrived yet"))
        if (banks := _banks_in_state(evidence.banks, state))
    ]
    if item := evidence.item:
        reason = f" ({item.reason})" if item.reason else ""
        facts.append(f"the client's outbox lists it as {item.state.name.lower().replace('_', ' ')}{reason}")
    return "; ".join(["Its outcome is not confirmed", *facts, gateway])


def _banks_in_state(banks: Sequence[BankTrace], state: int) -> list[str]:
    return list(dict.fromkeys(bank.bank for bank in banks for each in bank.transactions if each.state == state))
