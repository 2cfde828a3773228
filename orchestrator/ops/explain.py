"""Explains one payment: collects every record of it, merges them into a timeline, and states why it ended so.

The sources are the client's outbox, the gateway, the banks, the logs and the supervisor's events. Only
`gather_evidence` does IO. Times are microseconds since 1970, each by the clock of its own node.
"""

import json
import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from functools import cache
from mmap import ACCESS_READ, mmap
from operator import attrgetter
from pathlib import Path
from typing import Any, NamedTuple

from interbank import NotFound, OutboxItem, OutboxState, OutcomeUnknown, Unavailable
from interbank.sanitize import escape_unprintable
from interbank.v1 import bank_pb2, payment_pb2
from interbank.v1.operator_pb2 import BankTrace, PaymentTrace
from nodes.core.models import Outcome, Reason
from nodes.core.records import GATEWAY
from orchestrator.config.cluster_yaml import ClusterConfig
from orchestrator.ops.admin_client import NO_RESPONSE, connect_gateway, query_banks
from orchestrator.ops.audit import read_outbox
from orchestrator.ops.logs import LogFilter, LogLine, read_last
from orchestrator.output.errors import CommandError
from orchestrator.output.formats import format_money

_PREPARED, _POSTED = bank_pb2.TRANSACTION_STATE_PREPARED, bank_pb2.TRANSACTION_STATE_COMMITTED
_LOG_LINES_MAX = 1000
_NODE_EVENTS_MAX = 10_000
_REQUESTS_AT_EACH_END = 10
"""Anybody who knows a payment id can repeat a request under it a million times."""
_CONTEXT_US = 1_000_000
"""Node events this long before and after a payment are shown with it."""
_GATEWAY_EVENTS = re.compile(r'"event": ?"(bank_unavailable|bank_connected|started)"')
_OUTAGE_EVENTS = {"exited", "killed", "backoff", "fatal", "not-ready", "stopped", "chaos", "fault-injected"}


class TimelineEvent(NamedTuple):
    """One line of the timeline. It may also start or end an outage of some node."""

    at_us: int
    node: str
    text: str
    starts_outage_of: str = ""
    ends_outage_of: str = ""


@dataclass(frozen=True, slots=True)
class Evidence:
    """Everything known about one user's payment."""

    item: OutboxItem | None = None
    trace: PaymentTrace | None = None
    """None if the gateway has no record, or could not be queried."""
    banks: Sequence[BankTrace] = ()
    """The banks that have a record."""
    errors: Mapping[str, str] = field(default_factory=dict)
    """Why nodes could not be queried, by node."""
    in_doubt_status: str = ""
    """The gateway's status of a transaction that banks hold and of which it has no record."""
    logged: Sequence[TimelineEvent] = ()
    """The payment's events in the request logs and the audit log."""
    node_events: Sequence[TimelineEvent] = ()
    """Starts, exits and disconnects of all nodes."""


# -- evidence -------------------------------------------------------------------


def gather_evidence(config: ClusterConfig, payment_id: str) -> list[Evidence]:
    """Return the evidence for each user who used a payment id. Raises `CommandError` if there is none."""
    logs = config.folder.logs
    traces, errors = _query_gateway(config, payment_id)
    statuses: dict[str, str] = {}
    if traces:
        banks = [bank for trace in traces.values() for bank in trace.banks]
        errors = {bank.bank: bank.error for bank in banks if bank.error}
    else:
        results, bank_errors = query_banks(config, lambda bank: bank.transactions(payment_id))
        banks = [BankTrace(bank=name, transactions=transactions) for name, transactions in results.items()]
        if not errors:
            statuses = _in_doubt_statuses(config, banks)
        errors |= bank_errors
    items = {
        item.user: item for item in read_outbox(config.folder.outbox) if item.request.payment_id == payment_id
    }
    users = {*traces, *items, *(each.key.payer for bank in banks for each in bank.transactions)}
    if not users and errors:
        causes = "; ".join(f"{node}: {error}" for node, error in errors.items())
        raise CommandError(f"found no record of a payment {payment_id}, but these could not be queried: {causes}")
    if not users:
        raise CommandError(f"the gateway, the banks and the outbox have no record of a payment {payment_id}")
    lines = read_last(logs, ["shell", GATEWAY, *config.banks], LogFilter(payment_id=payment_id), _LOG_LINES_MAX)
    requests = audit_log_events(logs, payment_id)
    node_lines = read_last(logs, ["supervisor"], LogFilter(), _NODE_EVENTS_MAX)
    node_lines += read_last(logs, [GATEWAY], LogFilter(pattern=_GATEWAY_EVENTS), _NODE_EVENTS_MAX)
    return [
        Evidence(
            item=items.get(user),
            trace=traces.get(user),
            banks=list(_records_of(user, banks)),
            errors=errors,
            in_doubt_status=statuses.get(user, ""),
            logged=[*request_log_events(lines, user), *requests.get(user, ())],
            node_events=[node_event(line) for line in node_lines],
        )
        for user in sorted(users)
    ]


def _query_gateway(config: ClusterConfig, payment_id: str) -> tuple[dict[str, PaymentTrace], dict[str, str]]:
    """Return the gateway's traces by payer, and its error if it could not be queried."""
    try:
        with connect_gateway(config) as gateway:
            traces = gateway.show_payment(payment_id).traces
    except NotFound:
        return {}, {}
    except (Unavailable, OutcomeUnknown):
        return {}, {GATEWAY: NO_RESPONSE}
    return {trace.payment.payer_account.partition("@")[0]: trace for trace in traces}, {}


def _in_doubt_statuses(config: ClusterConfig, banks: Sequence[BankTrace]) -> dict[str, str]:
    """Return the gateway's status of the newest attempt that banks hold, by payer."""
    held = (each.key for bank in banks for each in bank.transactions if each.state == _PREPARED)
    keys = sorted(held, key=attrgetter("epoch"))
    with suppress(Unavailable, OutcomeUnknown), connect_gateway(config) as gateway:
        return {key.payer: status for key, status in zip(keys, gateway.describe_in_doubt(keys), strict=True)}
    return {}


def _records_of(payer: str, banks: Sequence[BankTrace]) -> Iterator[BankTrace]:
    for bank in banks:
        if transactions := [each for each in bank.transactions if each.key.payer == payer]:
            yield BankTrace(bank=bank.bank, transactions=transactions)


def request_log_events(lines: Sequence[LogLine], payer: str) -> Iterator[TimelineEvent]:
    """Yield the ``Pay`` calls and the contradictions in log lines, except those of other users of the same id."""
    for line in lines:
        fields, at_us = line.fields, _microseconds(line.time)
        node = "client" if line.node == "shell" else line.node
        if fields.get("event") == "contradiction" and fields.get("payer") == payer:
            text = f"contradiction: {fields.get('received')}; on record: {fields.get('recorded')}"
            yield TimelineEvent(at_us, node, text)
        is_own = fields.get("request", {}).get("payer_account", "").partition("@")[0] == payer
        if is_own and fields.get("rpc", "").endswith("/Pay"):
            outcome = str(fields.get("response", {}).get("outcome", fields.get("code"))).removeprefix("OUTCOME_")
            result = outcome.lower() + (f": {fields['details']}" if fields.get("details") else "")
            start, end = ("sent Pay", "received") if node == "client" else ("received Pay", "responded")
            # The line is written when the call ends.
            yield TimelineEvent(at_us - round(fields.get("duration_ms", 0) * 1000), node, start)
            yield TimelineEvent(at_us, node, f"{end} {result}")


def audit_log_events(logs: Path, payment_id: str) -> dict[str, list[TimelineEvent]]:
    """Return each user's first and last requests for a payment, with their sessions, from the audit log."""
    files = sorted(logs.glob("audit.log*"), key=lambda path: path.stat().st_mtime)

    @cache
    def describe_session(token_id: str) -> str:
        for line in _search(files, f'"session":"{token_id}"'):
            if line["action"] in ("login", "change-password"):
                return f"who logged in at {line['at']} from {line['host']}"
        return "whose session is in no audit.log here"

    requests, counts = defaultdict[str, list[Mapping[str, Any]]](list), Counter[str]()
    for line in _search(files, payment_id):
        if line["action"] == "pay":
            counts[line["user"]] += 1
            requests[line["user"]].append(line)
            del requests[line["user"]][_REQUESTS_AT_EACH_END:-_REQUESTS_AT_EACH_END]
    events = defaultdict[str, list[TimelineEvent]](list)
    for user, lines in requests.items():
        for number, line in enumerate(lines):
            certificate = line["certificate"].partition("/")[2]
            text = f"requested by {user} with the certificate {certificate}, {describe_session(line['session'])}"
            if number == _REQUESTS_AT_EACH_END and counts[user] > len(lines):
                text += f" (after {counts[user] - len(lines):,} more that are not shown)"
            events[user].append(TimelineEvent(_microseconds(line["at"]), GATEWAY, text))
    return events


def _search(files: Sequence[Path], needle: str) -> Iterator[Mapping[str, Any]]:
    """Yield the JSON lines that contain ``needle``, without splitting the millions of others."""
    for path in (path for path in files if path.stat().st_size):
        with path.open("rb") as file, mmap(file.fileno(), 0, access=ACCESS_READ) as data:
            end = 0
            while (at := data.find(needle.encode(), end)) >= 0 and (end := data.find(b"\n", at)) >= 0:
                with suppress(ValueError):  # A full disk can tear a line.
                    yield json.loads(data[data.rfind(b"\n", 0, at) + 1 : end])


def node_event(line: LogLine) -> TimelineEvent:
    """Convert an event of the supervisor, or a start or a bank connection in the gateway's log."""
    fields, at_us = line.fields, _microseconds(line.time)
    event, bank = str(fields.get("event")), str(fields.get("bank"))
    if line.node == GATEWAY:
        if event == "bank_unavailable":
            return TimelineEvent(at_us, GATEWAY, f"{bank} is unavailable: {fields.get('details')}", bank)
        if event == "bank_connected":
            text = f"{bank} has connected, {fields.get('in_doubt')} in doubt there"
            return TimelineEvent(at_us, GATEWAY, text, ends_outage_of=bank)
        return TimelineEvent(at_us, GATEWAY, f"started in epoch {fields.get('epoch')}")
    node = fields.get("node") or "supervisor"
    text = f"{event}: {fields['text']}" if fields.get("text") else event
    if event in ("ready", "fault-healed") or text.startswith("chaos: resumed"):
        return TimelineEvent(at_us, node, text, ends_outage_of=node)
    return TimelineEvent(at_us, node, text, node if event in _OUTAGE_EVENTS else "")


def _microseconds(time: str) -> int:
    return int(datetime.fromisoformat(time).timestamp() * 1_000_000)


# -- the timeline ---------------------------------------------------------------


def make_timeline(evidence: Evidence) -> list[TimelineEvent]:
    """Return the events of a payment, oldest first, with what happened to the nodes at the time."""
    events = [*_record_events(evidence), *evidence.logged]
    if not events:
        return []
    first_us, last_us = min(events).at_us - _CONTEXT_US, max(events).at_us + _CONTEXT_US
    is_decided = evidence.trace is not None and evidence.trace.payment.outcome != payment_pb2.OUTCOME_PENDING
    has_ended = is_decided or _outcome_without_gateway(evidence)
    # Sorted by time alone, so that simultaneous log lines keep their order.
    node_events = sorted(evidence.node_events, key=attrgetter("at_us"))
    events += [each for each in node_events if first_us <= each.at_us and (each.at_us <= last_us or not has_ended)]
    state_at_start = {
        (each.node, each.starts_outage_of or each.ends_outage_of or each.node): each
        for each in node_events
        if each.at_us < first_us
    }
    outages = [each for each in state_at_start.values() if each.starts_outage_of]
    ordered = sorted(dict.fromkeys([*outages, *events]), key=attrgetter("at_us"))
    return [each._replace(text=escape_unprintable(each.text)) for each in ordered]  # Log lines quote banks.


def _record_events(evidence: Evidence) -> Iterator[TimelineEvent]:
    if item := evidence.item:
        request = item.request
        amount = format_money(request.amount_minor, request.currency)
        text = f"saved in the outbox: {amount} from {request.payer_account} to {request.payee_account}"
        yield TimelineEvent(int(item.saved_at * 1_000_000), "client", text)
    if trace := evidence.trace:
        payment = trace.payment
        text = f"started in epoch {trace.epoch}: sent prepare to {' and '.join(_banks_of(payment))}"
        yield TimelineEvent(payment.created_at.ToMicroseconds(), GATEWAY, text)
        if payment.outcome != payment_pb2.OUTCOME_PENDING:
            yield TimelineEvent(
                payment.decided_at.ToMicroseconds(), GATEWAY, f"decided: {describe_outcome(payment)}"
            )
    for bank in evidence.banks:
        for each in bank.transactions:
            if each.state == _PREPARED:
                text = f"voted yes in epoch {each.key.epoch}: the amount is held, but the decision has not arrived"
            elif each.state == _POSTED:
                text = "posted"
            else:
                text = f"voted no: {Reason(each.reason).name.lower()}" if each.reason else "recorded the abort"
            yield TimelineEvent(each.at_us, bank.bank, text)


def describe_outcome(payment: payment_pb2.Payment) -> str:
    """Return the outcome of a payment, with the reason if it was declined."""
    outcome = Outcome(payment.outcome).name.lower()
    return f"{outcome} ({Reason(payment.reason).name.lower()})" if payment.reason else outcome


def _banks_of(payment: payment_pb2.Payment) -> list[str]:
    """Return the payer's bank and, if it differs, the payee's."""
    return list(dict.fromkeys(each.rpartition("@")[2] for each in (payment.payer_account, payment.payee_account)))


# -- the conclusion -------------------------------------------------------------


def conclude(evidence: Evidence) -> str:
    """State in one sentence why the payment ended as it did, or what it is waiting for."""
    trace = evidence.trace
    sentence = _conclude_from_trace(evidence, trace) if trace else _conclude_without_trace(evidence)
    return escape_unprintable(f"{sentence}.")


def _conclude_from_trace(evidence: Evidence, trace: PaymentTrace) -> str:
    payment = trace.payment
    heuristic = trace.resolution and f"an operator resolved it ({trace.resolution})"
    if payment.outcome == payment_pb2.OUTCOME_COMMITTED:
        sentence = f"It was paid: {heuristic or 'all of its banks voted yes, and the gateway decided to commit'}"
        if waiting := _banks_in_state(evidence, _PREPARED):
            cause = _outage_of(evidence, waiting)
            sentence += f"; {' and '.join(waiting)} will post it when the decision arrives ({cause})"
        return sentence
    if payment.outcome == payment_pb2.OUTCOME_DECLINED:
        return f"It was not paid: {heuristic or _explain_decline(evidence, payment)}"
    vote = _PREPARED, trace.epoch  # A hold of an earlier attempt is no vote on this one.
    voted = {bank.bank for bank in evidence.banks for it in bank.transactions if (it.state, it.key.epoch) == vote}
    if missing := [bank for bank in _banks_of(payment) if bank not in voted]:
        return f"It is in flight: the vote of {' and '.join(missing)} is missing ({_outage_of(evidence, missing)})"
    return "It is in flight: all of its banks voted yes, and the gateway has not decided yet"


def _conclude_without_trace(evidence: Evidence) -> str:
    error, status = evidence.errors.get(GATEWAY), evidence.in_doubt_status
    unreachable = f"; the gateway cannot be queried ({error})" if error else ""
    if outcome := _outcome_without_gateway(evidence):
        if not (error or status or evidence.item) and len(evidence.banks) == 1:
            return (
                f"{evidence.banks[0].bank} reports that it was paid, but no other node has a record of it: either"
                " the gateway's database is an old copy, or the report is false; see `cluster audit`"
            )
        pending = status and f"; some of its banks still hold it, and the gateway reports: {status}"
        missing = "; the gateway has no record of it, as if its database were an old copy: see `cluster audit`"
        return outcome + (unreachable or pending or missing)
    if held := _banks_in_state(evidence, _PREPARED):
        next_step = f"the gateway reports: {status}" if status else f"will do as the gateway decides{unreachable}"
        return f"It is in doubt: {' and '.join(held)} voted yes, and {next_step}"
    if evidence.item:
        return _conclude_from_outbox(evidence.item, unreachable)
    return f"Its outcome is unknown{unreachable}" if error else "No attempt to pay it is on record"


def _conclude_from_outbox(item: OutboxItem, unreachable: str) -> str:
    if item.state is OutboxState.NEVER_SENT:
        return f"It has not started: it waits in the outbox{unreachable}"
    if item.state is OutboxState.UNKNOWN:
        retry = "the client retries until the gateway responds"
        return f"It was sent, but the client does not know its outcome{unreachable}; {retry}"
    reason = f" ({item.reason})" if item.reason else ""
    return f"It was never started: the client's outbox has it as {item.state.name.lower()}{reason}"


def _outcome_without_gateway(evidence: Evidence) -> str | None:
    """Describe the outcome if a bank or the client knows it."""
    item = evidence.item
    if posted := _banks_in_state(evidence, _POSTED):
        return f"It was paid: {' and '.join(posted)} posted it, which only the gateway can have decided"
    if item and item.state in (OutboxState.COMMITTED, OutboxState.DECLINED):
        outcome = "paid" if item.state is OutboxState.COMMITTED else f"not paid ({item.reason.replace('_', ' ')})"
        return f"It was {outcome}: the client received that outcome, which is final"
    return None


def _explain_decline(evidence: Evidence, payment: payment_pb2.Payment) -> str:
    banks = _banks_of(payment)
    if payment.reason == payment_pb2.DECLINE_REASON_BANK_UNAVAILABLE:
        cause = _outage_of(evidence, banks, until_us=payment.decided_at.ToMicroseconds())
        return f"not all votes arrived before its deadline ({cause})"
    amount = format_money(payment.amount_minor, payment.currency)
    explanations: dict[int, str] = {
        Reason.INSUFFICIENT_FUNDS: f"{banks[0]} found less than {amount} available on {payment.payer_account}",
        Reason.PAYER_ACCOUNT_NOT_FOUND: f"{banks[0]} has no account {payment.payer_account}",
        Reason.PAYEE_ACCOUNT_NOT_FOUND: f"{banks[-1]} has no account {payment.payee_account}",
        Reason.CURRENCY_MISMATCH: f"an account is not in {payment.currency}",
        Reason.BALANCE_LIMIT_EXCEEDED: "a balance would have exceeded the maximum",
        Reason.ABORTED_BY_BANK: "a bank had already recorded this attempt as aborted",
        Reason.NOT_AUTHORIZED: f"a bank could not verify that {payment.payer_account} authorized it",
    }
    return explanations.get(payment.reason, f"the reason has the unknown number {payment.reason}")


def _outage_of(evidence: Evidence, banks: Collection[str], until_us: int | None = None) -> str:
    """Describe an outage of one of the banks, preferably one that lasted until ``until_us``, or until now."""
    started: list[str] = []
    ongoing: dict[str, str] = {}
    for event in make_timeline(evidence):
        if until_us is not None and event.at_us > until_us:
            break
        if event.starts_outage_of in banks:
            started.append(f"{event.node}: {event.text}")
            ongoing.setdefault(event.starts_outage_of, started[-1])
        ongoing.pop(event.ends_outage_of, None)
    errors = [f"{bank} cannot be queried: {error}" for bank, error in evidence.errors.items() if bank in banks]
    return [*ongoing.values(), *started, *errors, "no cause is on record"][0]


def _banks_in_state(evidence: Evidence, state: int) -> list[str]:
    return [bank.bank for bank in evidence.banks if any(each.state == state for each in bank.transactions)]
