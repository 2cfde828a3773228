"""Formats results: as text for people, or as one JSON object for each command for programs."""

from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any

from interbank import ActiveSession, Balance, Balances, OutboxItem, OutboxState, PaymentRequest, PaymentView
from orchestrator.output.console import render_table
from orchestrator.output.formats import format_money
from orchestrator.shell.parser import name_as_typed
from orchestrator.shell.results import (
    Listed,
    LoggedIn,
    LoggedInAt,
    LoggedOut,
    NamedOnly,
    Outboxed,
    PasswordChanged,
    Result,
    Sent,
    Stated,
)
from orchestrator.shell.statement import Period, Statement

_STATES = {
    OutboxState.NEVER_SENT: "never sent",
    OutboxState.UNKNOWN: "sent, answer unknown",
    OutboxState.COMMITTED: "paid",
    OutboxState.DECLINED: "failed",
    OutboxState.REJECTED: "refused",
    OutboxState.EXPIRED: "expired",
    OutboxState.CANCELLED: "cancelled",
}

_NO_ACCOUNTS = "No accounts. `cluster up` opens those that are new in users.json."


def render_text(result: Result) -> list[str]:  # noqa: PLR0911 - one return a kind of result
    """Return the lines to show to people."""
    match result:
        case LoggedIn(session, waiting):
            until = session.expires_at.astimezone().strftime("%H:%M")
            lines = [f"Logged in as {session.user} ({session.role}) until {until}."]
            return lines + describe_waiting(waiting, "will be sent")
        case NamedOnly(user):
            return [
                "The gateway is away; `cluster status` shows why.",
                f"Payments of {user} are saved here, and sent when it is back.",
            ]
        case LoggedOut(user, waiting):
            return [f"Logged out {user}.", *describe_waiting(waiting, f"are sent when {user} logs in again")]
        case PasswordChanged(user):
            return [f"{user} has a new password. All other logins have ended."]
        case LoggedInAt(logins):
            return _show_logins(logins)
        case Balances(balances, away):
            lines = render_table([_show_balance(balance) for balance in balances])
            lines += [f"{bank} is away; its balance is unknown." for bank in away]
            return lines or [_NO_ACCOUNTS]
        case Sent(item, trouble):
            return [describe_item(item, trouble)]
        case Listed(user, payments, has_more):
            more = ["There are older ones: `history -n COUNT` and `statement` show them."] if has_more else []
            return [*_show_payments(payments, user), *more] if payments else ["No payments."]
        case Stated(period, statements):
            return [line for each in statements for line in _show_statement(each, period)] or [_NO_ACCOUNTS]
        case Outboxed(items, was_sent):
            nothing = "Nothing was waiting to be sent." if was_sent else "The outbox is empty."
            return _show_items(items) if items else [nothing]


def render_json(result: Result) -> dict[str, Any]:  # noqa: PLR0911 - one return a kind of result
    """Return the JSON object for programs, with amounts in minor units and times in UTC."""
    match result:
        case LoggedIn(session, waiting):
            return {
                "user": session.user,
                "role": session.role,
                "expires_at": _utc(session.expires_at),
                "waiting": [_item_fields(item) for item in waiting],
            }
        case NamedOnly(user):
            return {"user": user, "gateway": "away"}
        case LoggedOut(user, waiting):
            return {"user": user, "logged_out": True, "waiting": [_item_fields(item) for item in waiting]}
        case PasswordChanged(user):
            return {"user": user, "password_changed": True}
        case LoggedInAt(logins):
            return {"logins": [_login_fields(login) for login in logins]}
        case Balances(balances, away):
            fields = [{name: getattr(balance, name) for name in Balance.__slots__} for balance in balances]
            return {"balances": fields, "unavailable_banks": list(away)}
        case Sent(item, trouble):
            return {"payment": _item_fields(item), "trouble": trouble}
        case Listed(_, payments):
            return {"payments": [_payment_fields(view) for view in payments]}
        case Stated(period, statements):
            return {"statements": [_statement_fields(each, period) for each in statements]}
        case Outboxed(items):
            return {"outbox": [_item_fields(item) for item in items]}


def describe_waiting(items: Sequence[OutboxItem], what_next: str) -> list[str]:
    """Return lines that list the waiting payments and say what happens next; none if nothing waits."""
    return [f"These payments are waiting, and {what_next}:", *_show_items(items)] if items else []


def describe_item(item: OutboxItem, trouble: str = "") -> str:
    """Describe the state of a payment in a sentence, and what it waits for."""
    request = item.request
    what = f"{format_money(request.amount_minor, request.currency)} to {request.payee_account}"
    payment_id = request.payment_id
    match item.state:
        case OutboxState.COMMITTED:
            return f"Paid {what} from {request.payer_account}.  {payment_id}"
        case OutboxState.NEVER_SENT:
            return f"Queued as {payment_id}, {what}: {_describe_wait(request, trouble)}"
        case OutboxState.UNKNOWN:
            why = f" ({name_as_typed(trouble)})" if trouble else ""
            return f"Sent, answer unknown: {payment_id}, {what}{why}; do not repeat it: the shell will ask again."
        case OutboxState.CANCELLED:
            return f"Cancelled {what}.  {payment_id}"
        case _:
            return f"Not paid, {what}: {_STATES[item.state]}: {_describe_reason(item.reason)}.  {payment_id}"


def _describe_reason(reason: str) -> str:
    return name_as_typed(reason).replace("_", " ")


def _describe_wait(request: PaymentRequest, trouble: str) -> str:
    who, _, _ = trouble.replace("is unavailable", "is away").partition(";")
    if who.endswith("is away"):
        accounts = request.payer_account, request.payee_account
        if who.removesuffix(" is away") in ("the gateway", *(account.rpartition("@")[2] for account in accounts)):
            return f"{who}; the payment will be sent when {who.removesuffix(' is away')} is back."
        return f"{who}, and a payment there is ahead of it: `outbox ls` shows its ID, `outbox cancel ID` ends it."
    return f"{name_as_typed(trouble) or 'other payments are ahead of it'}; it will be sent after that."


def _show_logins(logins: Sequence[ActiveSession]) -> list[str]:
    rows = [
        (
            _local(login.created_at),
            _local(login.expires_at),
            login.certificate,
            "this one" if login.is_current else "",
        )
        for login in logins
    ]
    return render_table([("SINCE", "UNTIL", "CERTIFICATE", ""), *rows])


def _show_balance(balance: Balance) -> tuple[str, str, str]:
    held = f"({format_money(balance.held_minor, balance.currency)} held)" if balance.held_minor else ""
    return balance.account, format_money(balance.available_minor, balance.currency), held


def _show_payments(payments: Sequence[PaymentView], user: str) -> list[str]:
    head = ("TIME", "ID", "DIRECTION", "COUNTERPARTY", "AMOUNT", "OUTCOME", "MEMO")
    return render_table([head, *(_show_payment(view, user) for view in payments)])


def _show_payment(view: PaymentView, user: str) -> tuple[str, ...]:
    is_incoming = view.direction == "incoming"
    counterparty = view.payer_account if is_incoming else view.payee_account
    own = view.payee_account if is_incoming else view.payer_account
    outcome = {"committed": "paid", "declined": f"failed: {_describe_reason(view.reason)}"}.get(
        view.outcome, "pending"
    )
    direction = {"incoming": "in to", "outgoing": "out of"}.get(view.direction, "own, from")
    return (
        _local(view.decided_at or view.created_at),
        view.payment_id,
        f"{direction} {own.partition('@')[2] if own.startswith(f'{user}@') else own}",
        counterparty,
        format_money(view.amount_minor, view.currency),
        outcome,
        view.memo,
    )


def _show_statement(statement: Statement, period: Period) -> list[str]:
    account, currency, before_minor, after_minor, movements = statement
    rows = [
        (
            _local(payment.decided_at or payment.created_at),
            payment.payment_id,
            payment.payee_account if change_minor < 0 else payment.payer_account,
            ("+" if change_minor > 0 else "") + format_money(change_minor, currency),
            format_money(balance_minor, currency),
            payment.memo,
        )
        for payment, change_minor, balance_minor in movements
    ]
    last = "so far" if period.ends > datetime.now(UTC) else "after"
    return [
        f"{account}, from {period.begins:%Y-%m-%d %H:%M %z} to {period.ends:%Y-%m-%d %H:%M %z}",
        *render_table(
            [
                ("TIME", "ID", "COUNTERPARTY", "AMOUNT", "BALANCE", "MEMO"),
                ("before", "", "", "", format_money(before_minor, currency), ""),
                *rows,
                (last, "", "", "", format_money(after_minor, currency), ""),
            ]
        ),
    ]


def _show_items(items: Sequence[OutboxItem]) -> list[str]:
    rows = [
        (
            _local(datetime.fromtimestamp(item.saved_at).astimezone()),
            item.request.payment_id,
            f"to {item.request.payee_account} from {item.request.payer_account}",
            format_money(item.request.amount_minor, item.request.currency),
            _STATES[item.state] + (f": {_describe_reason(item.reason)}" if item.reason else ""),
        )
        for item in items
    ]
    return render_table(rows)


def _item_fields(item: OutboxItem) -> dict[str, Any]:
    request = item.request
    return {
        **{name: getattr(request, name) for name in type(request).__slots__},
        "state": item.state.name.lower(),
        "reason": item.reason,
    }


def _login_fields(login: ActiveSession) -> dict[str, Any]:
    times = {"since": _utc(login.created_at), "expires_at": _utc(login.expires_at)}
    return {**times, "certificate": login.certificate, "is_current": login.is_current}


def _payment_fields(view: PaymentView) -> dict[str, Any]:
    fields = {name: getattr(view, name) for name in PaymentView.__slots__}
    times = {name: _utc(fields[name]) for name in ("created_at", "decided_at") if fields[name] is not None}
    return {**fields, **times}


def _statement_fields(statement: Statement, period: Period) -> dict[str, Any]:
    movements = [
        {**_payment_fields(payment), "change_minor": change_minor, "balance_minor": balance_minor}
        for payment, change_minor, balance_minor in statement.movements
    ]
    times = {name: _utc(at.astimezone(UTC)) for name, at in period._asdict().items()}
    return {**statement._asdict(), **times, "movements": movements}


def _local(at: datetime) -> str:
    return at.astimezone().strftime("%Y-%m-%d %H:%M:%S")


def _utc(at: datetime) -> str:
    return at.strftime("%Y-%m-%dT%H:%M:%S.%fZ")
