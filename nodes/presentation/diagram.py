"""Lays out the two-phase commit of a payment as a sequence diagram, which `draw_text` or diagram.html.j2 draws.

Rows are in chronological order but not to scale, because a vote takes a millisecond while a restart takes a
second. Labels never quote a log, so all of them are safe to show to a customer.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from math import inf
from operator import attrgetter

from interbank.v1.payment_pb2 import OUTCOME_COMMITTED, Payment
from nodes.core.kinds import GATEWAY_ONLY
from nodes.core.models import Kind, Reason
from nodes.core.process_names import GATEWAY
from nodes.presentation.explain import (
    CONTEXT_US,
    REPLICA_SUFFIX,
    Evidence,
    Step,
    TimelineEvent,
    find_deciding_leg,
    list_banks,
    record_events,
)

_CLIENT = "client"
_ENDED_BY = {
    Step.CRASHED: {Step.RESTARTED},
    Step.STOPPED: {Step.RESTARTED},
    Step.PAUSED: {Step.RESUMED, Step.CRASHED, Step.STOPPED, Step.RESTARTED},
    Step.NETWORK_FAULT: {Step.NETWORK_HEALED},
}
"""Maps each step that begins an outage to the steps that end it."""
_PHASES = {Step.BEGUN: "Phase one: the banks vote", Step.DECIDED: "Phase two: the decision"}
_ACTIVE_UNTIL = {Step.BEGUN: {Step.DECIDED}, Step.HELD: {Step.POSTED, Step.ABORTED}}


@dataclass(frozen=True, slots=True)
class Row:
    """A message from the lifeline ``node`` to ``target`` or, without a target, a note on that lifeline."""

    node: str
    label: str
    color: str
    target: str = ""
    event: TimelineEvent | None = None
    """The event that gives the row its time. It is None for a message that is inferred from the protocol."""


@dataclass(frozen=True, slots=True)
class Diagram:
    """A sequence diagram, with its lifelines from left to right and its rows from top to bottom."""

    lifelines: Sequence[str]
    rows: Sequence[Row]
    bars: Sequence[tuple[str, str, int, int]]
    """The periods drawn on lifelines, each as (kind, lifeline, first row, last row). The kind is ``begun``,
    ``held`` or ``outage``. If the period has not ended, the last row is the number of rows."""
    origin_us: int
    phases: Mapping[int, str]
    """Maps the index of each row at which a phase of the protocol begins to the name of that phase."""


def make_diagram(evidence: Evidence) -> Diagram:
    """Return the diagram for a payment. ``evidence`` must contain a record from the gateway or from a bank."""
    records = sorted((it for it in record_events(evidence) if it.step is not Step.OTHER), key=attrgetter("at_us"))
    records = sorted([*records, *_infer_holds(records)], key=attrgetter("at_us"))
    payment = find_deciding_leg(evidence.trace).payment if evidence.trace else Payment()
    parties = list_banks(evidence.trace) if evidence.trace else []
    lifelines = list(dict.fromkeys([_CLIENT, GATEWAY, *parties, *(each.node for each in records)]))
    events = sorted([*records, *_faults(evidence, records, lifelines)], key=attrgetter("at_us"))
    rows = [row for event in events for row in _rows(event, payment, records, lifelines)]
    origin = next((each for each in records if each.step is Step.BEGUN), records[0])
    has_phases = any(each.step is Step.BEGUN and each.peers for each in records)
    steps = ((index, row.event.step) for index, row in enumerate(rows) if row.event and has_phases)
    phases = {index: _PHASES[step] for index, step in steps if step in _PHASES}
    return Diagram(lifelines, rows, list(_bars(rows)), origin.at_us, phases)


def _infer_holds(records: Sequence[TimelineEvent]) -> Iterator[TimelineEvent]:
    """Yield the hold of each bank that voted yes and then aborted, because its record of the abort omits it."""
    for vote in (each for each in records if each.step is Step.VOTE_RECEIVED):
        [bank] = vote.peers
        if {each.step for each in records if each.node == bank} == {Step.ABORTED}:
            yield TimelineEvent(vote.at_us - 1, bank, "", Step.HELD)


def draw_text(diagram: Diagram) -> list[str]:
    """Return a diagram as lines for a terminal, with a lane for each node and the labels on the right."""
    lane = max(map(len, diagram.lifelines)) + 2
    x = {name: index * lane + lane // 2 for index, name in enumerate(diagram.lifelines)}
    lines = ["".join(name.center(lane) for name in diagram.lifelines).rstrip()]
    for index, row in enumerate(diagram.rows):
        if phase := diagram.phases.get(index):
            lines.append(f"{' ' * (lane // 2)}{phase}")
        down = {name for kind, name, first, last in diagram.bars if kind == "outage" and first < index < last}
        cells = [" "] * (lane * len(x))
        for name, at in x.items():
            cells[at] = "┊" if name in down else "│"
        if row.target:
            left, right = sorted((x[row.node], x[row.target]))
            shaft = "─" * (right - left - 2)
            cells[left + 1 : right] = f"{shaft}>" if x[row.node] == left else f"<{shaft}"
        else:
            cells[x[row.node]] = "✗" if row.color == "fault" else "●"
        lines.append("".join(cells) + row.label)
    return lines


def _faults(
    evidence: Evidence, records: Sequence[TimelineEvent], lifelines: Collection[str]
) -> list[TimelineEvent]:
    """Return the beginnings and ends of the outages that overlap the payment."""
    events = [each for each in evidence.node_events if _lifeline(each.node, lifelines) in lifelines]
    events = [_when_serving(each, events, records) if each.step is Step.RESTARTED else each for each in events]
    events.sort(key=attrgetter("at_us"))
    first_us, last_us = records[0].at_us, float(records[-1].at_us)
    newest = {each.node: each.step for each in records}
    if Step.HELD in newest.values() or newest.get(GATEWAY) is not Step.DECIDED:
        last_us = inf
    elif evidence.errors:  # A bank that is down cannot say whether it has posted.
        last_us += CONTEXT_US
    epochs = [each.key.epoch for bank in evidence.banks for each in bank.transactions]
    if evidence.trace and min(epochs, default=inf) < evidence.trace.epoch:
        # An attempt that ended with its gateway has left only aborts, which are later than the crash.
        crashes = (each for each in events if each.step is Step.CRASHED and each.node.startswith(GATEWAY))
        first_us = max((each.at_us for each in crashes if each.at_us < first_us), default=first_us)
    outages: dict[tuple[str, Step], TimelineEvent] = {}
    shown = []
    for event in (each for each in events if each.step is not Step.OTHER and each.at_us <= last_us):
        ended = [
            outages.pop(key) for key in [*outages] if key[0] == event.node and event.step in _ENDED_BY[key[1]]
        ]
        if ended and event.at_us >= first_us:
            shown += [*ended, event]
        if event.step in _ENDED_BY:
            outages[event.node, event.step] = event
    return list(dict.fromkeys([*shown, *outages.values()]))


def _when_serving(
    start: TimelineEvent, node_events: Sequence[TimelineEvent], records: Sequence[TimelineEvent]
) -> TimelineEvent:
    """Move a restart to the first sign that the process serves, because it is down until then."""
    signs = [each for each in node_events if each.node == start.node and each.step is Step.READY]
    signs += [each for each in records if each.node == start.node]
    later_us = (each.at_us - 1 for each in signs if each.at_us > start.at_us)
    return start._replace(at_us=min(later_us, default=start.at_us))


def _lifeline(process: str, lifelines: Collection[str]) -> str:
    return process if process in lifelines else REPLICA_SUFFIX.sub("", process)


def _rows(  # noqa: PLR0911 - one case for each step
    event: TimelineEvent, payment: Payment, records: Sequence[TimelineEvent], lifelines: Collection[str]
) -> list[Row]:
    node = _lifeline(event.node, lifelines)
    match event.step:
        case Step.BEGUN:
            kind = "group" if payment.group_id else Kind(payment.kind).name.lower().replace("_", " ")
            request = Row(_CLIENT, kind, "blue", GATEWAY, event)
            return [request, *(Row(GATEWAY, "prepare", "blue", bank) for bank in event.peers)]
        case Step.HELD:
            return [Row(node, "prepared", "amber", event=event)]
        case Step.REFUSED:
            return [Row(node, "refused", "red", event=event)]
        case Step.VOTE_RECEIVED:
            [bank] = event.peers
            steps = {each.step for each in records if each.node == bank}
            if payment.reason and Step.REFUSED in steps:
                return [Row(bank, "vote no", "red", GATEWAY, event)]
            # Of a declined payment, only the bank's own record has its vote.
            is_yes = steps or not payment.reason
            return [Row(bank, "vote yes" if is_yes else "vote", "green" if is_yes else "gray", GATEWAY, event)]
        case Step.DECIDED if Kind(payment.kind) in GATEWAY_ONLY:
            return [Row(node, "recorded", "green", event=event), Row(node, "done", "green", _CLIENT)]
        case Step.DECIDED if payment.outcome == OUTCOME_COMMITTED:
            return [Row(node, "decision: commit", "green", event=event), Row(node, "committed", "green", _CLIENT)]
        case Step.DECIDED:
            is_refused = any(each.step is Step.REFUSED for each in records)
            cause = (
                "timeout" if Reason(payment.reason) is Reason.BANK_UNAVAILABLE and not is_refused else "decision"
            )
            return [Row(node, f"{cause}: abort", "red", event=event), Row(node, "declined", "red", _CLIENT)]
        case Step.POSTED:
            return [Row(GATEWAY, "commit", "green", node), Row(node, "posted", "green", event=event)]
        case Step.ABORTED:
            is_retried = any(each.step is Step.BEGUN and each.at_us > event.at_us for each in records)
            has_held = any(each.step is Step.HELD and each.node == event.node for each in records)
            label = "old attempt ended" if is_retried else "hold released" if has_held else "aborted"
            return [Row(GATEWAY, "abort", "gray", node), Row(node, label, "gray", event=event)]
    label = f"{event.node if event.node != node else ''} {event.step.name.lower().replace('_', ' ')}".strip()
    return [Row(node, label, "fault" if event.step in _ENDED_BY else "violet", event=event)]


def _bars(rows: Sequence[Row]) -> Iterator[tuple[str, str, int, int]]:
    """Yield the periods in which a lifeline is waiting or down. One replica's outage is not its node's."""
    timed = [(index, row.event) for index, row in enumerate(rows) if row.event]
    for first, event in timed:
        ends = (_ACTIVE_UNTIL | _ENDED_BY).get(event.step)
        if ends and event.node in (rows[first].node, rows[first].target):
            later = (
                index for index, each in timed if index > first and each.node == event.node and each.step in ends
            )
            kind = "outage" if event.step in _ENDED_BY else event.step.name.lower()
            yield kind, event.node, first, next(later, len(rows))
