"""Explains one payment: a timeline from every record of it, and why it ended as it did.

Works on what `orchestrator.ops.tracing` has collected and asks no node. Times are microseconds since
1970, each by the clock of its own node.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from operator import itemgetter
from typing import Any, NamedTuple

from interbank import OutboxItem, OutboxState
from interbank.sanitize import escape_unprintable
from interbank.v1 import bank_pb2
from nodes.core.models import Outcome, Reason
from orchestrator.ops.logs import LogLine
from orchestrator.output.formats import format_money

_TROUBLE = ("exited", "killed", "backoff", "fatal", "not-ready", "chaos", "fault-injected", "stopped")
"""Supervisor events that may explain why a node did not answer."""
_THAWED = "chaos: resumed"
"""The only chaos event that ends trouble."""
_WELL = ("ready", _THAWED)
"""Events that end a node's trouble."""
_AROUND_US = 1_000_000
"""Node events this long before and after a payment are shown with it."""
_AT_US = itemgetter(0)
_IN_DOUBT, _POSTED = bank_pb2.TRANSACTION_STATE_PREPARED, bank_pb2.TRANSACTION_STATE_COMMITTED


class Moment(NamedTuple):
    """One line of the timeline."""

    at_us: int
    who: str
    what: str


class Asking(NamedTuple):
    """A request for the payment, from the gateway's audit log, with details of the login that it used."""

    at: str
    user: str
    certificate: str
    logged_in_at: str = ""
    host: str = ""
    left_out: int = 0
    """How many requests of that user came between this one and the one before, and are not shown."""


@dataclass(frozen=True, slots=True)
class Evidence:
    """Everything known about one user's payment; ``silent`` lists who could not be asked, with the reason."""

    payment_id: str
    item: OutboxItem | None = None
    trace: Any = None
    """The gateway's `PaymentTrace`; None if it has no record."""
    banks: Sequence[Any] = ()
    """A `BankTrace` from each bank with a record of it."""
    silent: dict[str, str] = field(default_factory=dict)
    lines: Sequence[LogLine] = ()
    """Log lines that name the payment."""
    events: Sequence[LogLine] = ()
    """What the supervisor did, and when the gateway lost or regained a bank."""
    judged: str = ""
    """What the gateway says about payments that banks hold but for which it has no decision."""
    askings: Sequence[Asking] = ()
    """Every request for the payment that reached the gateway."""


def make_timeline(evidence: Evidence) -> list[Moment]:
    """Return all moments of a payment, oldest first, with what happened to its nodes at the time."""
    moments = [*_of_client(evidence.item), *_of_gateway(evidence.trace), *_of_banks(evidence.banks)]
    moments += [moment for line in evidence.lines for moment in _of_line(line)]
    moments += map(_of_asking, evidence.askings)
    if not moments:
        return []
    first, last = min(moments)[0] - _AROUND_US, max(moments)[0] + _AROUND_US
    is_decided = evidence.trace is not None and evidence.trace.payment.outcome != Outcome.PENDING
    is_over = is_decided or bool(_find_end(evidence))
    # Sort by time only, so that log lines of the same moment keep their order.
    events = sorted(map(_of_event, evidence.events), key=_AT_US)
    moments += [event for event in events if first <= event.at_us and (event.at_us <= last or not is_over)]
    # The state of each node when the payment began.
    before = {event.who: event for event in events if event.at_us < first}
    ordered = sorted(dict.fromkeys([*filter(_is_trouble, before.values()), *moments]), key=_AT_US)
    # Log lines quote banks.
    return [moment._replace(what=escape_unprintable(moment.what)) for moment in ordered]


def conclude(evidence: Evidence) -> str:
    """Explain in one sentence why the payment ended as it did, or what it waits for."""
    if evidence.trace is None:
        return _doubt_lone_bank(evidence) or _conclude_without_decision(evidence)
    payment = evidence.trace.payment
    if payment.outcome == Outcome.COMMITTED:
        waiting = [bank.bank for bank in evidence.banks if _has(bank, _IN_DOUBT)]
        late = (
            f"; {_and(waiting)} will post it after hearing the decision ({_trouble_of(evidence, waiting)})"
            if waiting
            else ""
        )
        by_rule = "all of its banks voted yes, and the gateway decided to commit"
        return f"It was paid: {_by_hand(evidence) or by_rule}{late}."
    if payment.outcome == Outcome.DECLINED:
        return f"It was not paid: {_by_hand(evidence) or _why_declined(evidence)}."
    # A hold from an earlier try does not count as a vote in this one.
    vote = _IN_DOUBT, evidence.trace.epoch
    voted = {bank.bank for bank in evidence.banks for it in bank.transactions if (it.state, it.key.epoch) == vote}
    missing = [bank for bank in _banks_of(payment) if bank not in voted]
    if not missing:
        return "It is in flight: all of its banks voted yes, and the gateway has not decided yet."
    return f"It is in flight: the vote of {_and(missing)} is missing ({_trouble_of(evidence, missing)})."


# -- why ------------------------------------------------------------------------


def _by_hand(evidence: Evidence) -> str:
    settled = evidence.trace.resolution
    return f"an operator settled it ({escape_unprintable(settled)})" if settled else ""


def _doubt_lone_bank(evidence: Evidence) -> str:
    """Return the conclusion if one bank says that it posted what nobody else knows of; else an empty string."""
    others_may_know = evidence.item or evidence.judged or "gateway" in evidence.silent
    if others_may_know or [_has(bank, _POSTED) for bank in evidence.banks] != [True]:
        return ""
    return (
        f"{evidence.banks[0].bank} says that it was paid, but nobody else has a record of it:"
        " either the gateway's file is an old copy, or that is untrue; see `cluster audit`."
    )


def _conclude_without_decision(evidence: Evidence) -> str:
    item = evidence.item
    why = evidence.silent.get("gateway")
    away = f"; the gateway cannot be asked ({why})" if why else ""
    if end := _find_end(evidence):
        return f"{end}{_silence_of(why, evidence.judged)}."
    held = [bank.bank for bank in evidence.banks if _has(bank, _IN_DOUBT)]
    if held:
        said = (
            f"the gateway says: {evidence.judged}" if evidence.judged else f"will do as the gateway decides{away}"
        )
        return f"It is in doubt: {_and(held)} voted yes, and {said}."
    if item is None:
        return f"Its outcome is unknown{away}." if away else "No attempt to pay it is on record."
    if item.state is OutboxState.NEVER_SENT:
        return f"It has not begun: it waits in the outbox{away}."
    if item.state is OutboxState.UNKNOWN:
        said = "the client asks again until the gateway answers"
        return f"It was sent, but the client does not know its outcome{away}; {said}."
    why = f" ({item.reason})" if item.reason else ""
    return f"It was never started: the client's outbox has it as {item.state.name.lower()}{why}."


def _find_end(evidence: Evidence) -> str:
    """Return how it ended if a bank or the client knows without the gateway; else an empty string."""
    posted = [bank.bank for bank in evidence.banks if _has(bank, _POSTED)]
    if posted:
        return f"It was paid: {_and(posted)} posted it, which only the gateway can have decided"
    item = evidence.item
    if item is None or item.state not in (OutboxState.COMMITTED, OutboxState.DECLINED):
        return ""
    how = "paid" if item.state is OutboxState.COMMITTED else f"not paid ({item.reason.replace('_', ' ')})"
    return f"It was {how}: the client was told so, which is final"


def _silence_of(why: str | None, judged: str) -> str:
    """Return why the gateway has not confirmed an outcome that is final."""
    if why:
        return f"; the gateway cannot be asked ({why})"
    if judged:
        return f"; not all of its banks have heard, and the gateway says: {judged}"
    return "; the gateway has no record of it, as if its file were an old copy: see `cluster audit`"


def _why_declined(evidence: Evidence) -> str:
    payment = evidence.trace.payment
    payer_bank, payee_bank = _banks_of(payment)[0], _banks_of(payment)[-1]
    amount = format_money(payment.amount_minor, payment.currency)
    if payment.reason == Reason.BANK_UNAVAILABLE:
        return f"not all votes arrived before its deadline ({_trouble_of(evidence, _banks_of(payment))})"
    reasons = {
        Reason.INSUFFICIENT_FUNDS: f"{payer_bank} found less than {amount} available on {payment.payer_account}",
        Reason.PAYER_ACCOUNT_NOT_FOUND: f"{payer_bank} has no account {payment.payer_account}",
        Reason.PAYEE_ACCOUNT_NOT_FOUND: f"{payee_bank} has no account {payment.payee_account}",
        Reason.CURRENCY_MISMATCH: f"an account is not kept in {payment.currency}",
        Reason.BALANCE_LIMIT_EXCEEDED: "a balance would have exceeded the maximum",
        Reason.ABORTED_BY_BANK: "a bank had already recorded this attempt as aborted",
        Reason.NOT_AUTHORIZED: f"a bank found no login of {payment.payer_account} that authorized it",
    }
    return reasons.get(payment.reason, f"the reason has the unknown number {payment.reason}")


def _trouble_of(evidence: Evidence, banks: Iterable[str]) -> str:
    """Return what was wrong with these banks at the time of the decline, or is still wrong if there was none."""
    wanted = set(banks)
    seen: list[str] = []
    lasting: dict[str, str] = {}
    for moment in make_timeline(evidence):
        if moment.what.startswith("decided: declined"):
            break
        for bank in wanted & {moment.who, moment.what.partition(" ")[0]}:
            if _is_trouble(moment):
                seen.append(f"{moment.who}: {moment.what}")
                lasting.setdefault(bank, seen[-1])
            elif moment.what.startswith(_WELL) or " has connected, " in moment.what:
                lasting.pop(bank, None)
    silent = [
        f"{bank} cannot be asked: {escape_unprintable(why)}"
        for bank, why in evidence.silent.items()
        if bank in wanted
    ]
    return [*lasting.values(), *seen, *silent, "no reason is on record"][0]


def _is_trouble(moment: Moment) -> bool:
    is_of_node = moment.what.startswith(_TROUBLE) and not moment.what.startswith(_THAWED)
    return is_of_node or " is away: " in moment.what


def _banks_of(payment: Any) -> list[str]:
    names = [account.rpartition("@")[2] for account in (payment.payer_account, payment.payee_account)]
    return list(dict.fromkeys(names))


def _has(bank: Any, state: int) -> bool:
    return any(known.state == state for known in bank.transactions)


def _and(names: Sequence[str]) -> str:
    return " and ".join(names)


# -- moments --------------------------------------------------------------------


def _of_client(item: OutboxItem | None) -> list[Moment]:
    if item is None:
        return []
    request = item.request
    amount = format_money(request.amount_minor, request.currency)
    what = f"saved in the outbox: {amount} from {request.payer_account} to {request.payee_account}"
    return [Moment(int(item.saved_at * 1_000_000), "client", what)]


def _of_gateway(trace: Any) -> list[Moment]:
    if trace is None:
        return []
    payment = trace.payment
    asked = f"started in epoch {trace.epoch}: {_and(_banks_of(payment))} asked to vote"
    moments = [Moment(payment.created_at.ToMicroseconds(), "gateway", asked)]
    if payment.outcome != Outcome.PENDING:
        moments.append(
            Moment(payment.decided_at.ToMicroseconds(), "gateway", f"decided: {describe_outcome(payment)}")
        )
    return moments


def _of_banks(banks: Sequence[Any]) -> list[Moment]:
    return [
        Moment(known.at_us, bank.bank, _describe_known(known)) for bank in banks for known in bank.transactions
    ]


def _describe_known(known: Any) -> str:
    if known.state == _IN_DOUBT:
        return f"voted yes in epoch {known.key.epoch}: the amount is held, but the decision is not known here"
    if known.state == _POSTED:
        return "posted"
    return f"refused: {Reason(known.reason).name.lower()}" if known.reason else "recorded the abort"


def _of_line(line: LogLine) -> list[Moment]:
    fields = line.fields
    rpc = str(fields.get("rpc", "")).rpartition("/")[2]
    who = "client" if line.node == "shell" else line.node
    at_us = _microseconds(line.time)
    match fields.get("event"):
        case "rpc" if rpc == "Pay":
            # The line is written when the call ends.
            started_us = at_us - round(fields.get("duration_ms", 0) * 1000)
            heard = (
                str(fields.get("response", {}).get("outcome", fields.get("code"))).removeprefix("OUTCOME_").lower()
            )
            more = f": {fields['details']}" if fields.get("details") else ""
            return [
                Moment(started_us, who, "sent to the gateway" if who == "client" else "asked to pay"),
                Moment(at_us, who, f"{'heard' if who == 'client' else 'answered'} {heard}{more}"),
            ]
        case "contradiction":
            return [
                Moment(at_us, who, f"contradiction: {fields.get('received')}; on record: {fields.get('recorded')}")
            ]
    return []


def _of_asking(asking: Asking) -> Moment:
    at, user, certificate, logged_in_at, host, left_out = asking
    login = (
        f"who logged in at {logged_in_at} from {host}" if logged_in_at else "whose login is in no audit.log here"
    )
    said = f"requested by {user} with the certificate {certificate}, {login}"
    if left_out:
        said += f" (after {left_out:,} more that are not shown)"
    return Moment(_microseconds(at), "gateway", said)


def _of_event(line: LogLine) -> Moment:
    fields, who = line.fields, line.node
    bank = fields.get("bank")
    match fields.get("event"):
        case "bank_unavailable":
            what = f"{bank} is away: {fields.get('details')}"
        case "bank_connected":
            what = f"{bank} has connected, {fields.get('in_doubt')} in doubt there"
        case "started" if who != "supervisor":
            what = f"started in epoch {fields.get('epoch')}"
        case event:
            who, text = str(fields.get("node") or "supervisor"), fields.get("text")
            what = f"{event}: {text}" if text else str(event)
    return Moment(_microseconds(line.time), who, what)


def describe_outcome(payment: Any) -> str:
    """Return the state of a payment, with the reason if it was declined."""
    outcome = Outcome(payment.outcome).name.lower()
    return f"{outcome} ({Reason(payment.reason).name.lower()})" if payment.reason else outcome


def _microseconds(time: str) -> int:
    return int(datetime.fromisoformat(time).timestamp() * 1_000_000)
