"""Events and statements as callers see them, and the JSON and CSV forms of statements."""

import csv
import io
import random
import time
from collections.abc import Iterable
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from typing import Any, Self
from zoneinfo import ZoneInfo

from interbank.checkout import Mandate, PaymentRequestView
from interbank.errors import ClientError, DeadlineExceeded
from interbank.models import PaymentView
from interbank.money import format_amount
from interbank.retry import is_transient, seconds
from interbank.sanitize import escape_formula
from interbank.v1 import feed_pb2 as pb

STATEMENT_TIMEOUT_S = 300.0
_STREAM_S_MAX = 86_400.0
"""gRPC takes no infinite deadline. A stream ends earlier anyway, with its session."""
_CSV_HEADER = ("account", "time", "kind", "payment_id", "counterparty", "amount", "balance", "currency", "memo")
_CSV_REFERENCES = (
    "transaction_id",
    "original_transaction_id",
    "end_to_end_id",
    "request_id",
    "request_transaction_id",
    "mandate_id",
)
"""The fields of `PaymentView` that follow, so that the columns of earlier releases keep their positions."""


@dataclass(frozen=True, slots=True)
class Event:
    """A decision in a user's feed. ``type`` is its kind and outcome, such as ``refund.committed``.

    The types ``payment_request.*`` and ``mandate.*`` move no money of their own. One approval has up to three
    events with the same ``payment``, whose amount is 0 in ``mandate.created`` and ``payment_request.paid``.
    """

    event_id: str
    type: str
    payment: PaymentView
    cursor: str
    """Pass it as ``after`` to continue after this event."""
    payment_request: PaymentRequestView | None = None
    """For the types ``payment_request.*``: the request as of this event."""
    mandate: Mandate | None = None
    """For ``mandate.created`` and ``mandate.revoked``: the mandate as of this event."""

    @classmethod
    def from_proto(cls, event: pb.Event) -> Self:
        """Convert an event of `ListEvents` or `WatchEvents`."""
        return cls(
            event.event_id,
            event.type,
            PaymentView.from_proto(event.payment),
            event.cursor,
            PaymentRequestView.from_proto(event.payment_request) if event.HasField("payment_request") else None,
            Mandate.from_proto(event.mandate) if event.HasField("mandate") else None,
        )


@dataclass(frozen=True, slots=True)
class EventPage:
    """A page of events, oldest first. ``cursor`` continues after it, even if it is empty."""

    events: tuple[Event, ...]
    cursor: str
    has_more: bool

    @classmethod
    def from_proto(cls, response: pb.ListEventsResponse) -> Self:
        """Convert the response to `ListEvents`."""
        return cls(tuple(map(Event.from_proto, response.events)), response.cursor, response.has_more)


class Subscription:
    """A client's position in a feed, across the streams through which it follows the feed."""

    def __init__(self, after: str, user: str, timeout: float | None, *, retry: bool) -> None:
        self.request = pb.WatchEventsRequest(after=after, user=user)
        self._deadline = time.monotonic() + seconds(timeout)
        self._retry = retry
        self._is_open = False

    @property
    def remaining_s(self) -> float:
        """The timeout of the next stream, or 0 if the subscription is over."""
        return max(0.0, min(self._deadline - time.monotonic(), _STREAM_S_MAX))

    def advance(self, response: pb.WatchEventsResponse) -> list[Event]:
        """Move past a message, and return its events."""
        self.request.after, self._is_open = response.cursor, True
        return [*map(Event.from_proto, response.events)]

    def delay_after(self, error: ClientError) -> float:
        """Return the seconds to wait before the next stream, or raise ``error`` if there is to be none."""
        # Whatever ended an open stream, the next may renew the session or the certificate.
        may_resume, self._is_open = self._is_open or is_transient(error), False
        if not (self._retry and may_resume) and not isinstance(error, DeadlineExceeded):
            raise error
        return min((error.retry_after_s or 0) + random.uniform(0.1, 0.5), self.remaining_s)  # noqa: S311 - jitter


@dataclass(frozen=True, slots=True)
class Movement:
    """The change that a transaction made to an account, negative for a debit, and the balance after it."""

    payment: PaymentView
    change_minor: int
    balance_minor: int | None
    """None if the bank has its own ledger."""

    @property
    def counterparty(self) -> str:
        """The other account. For a deposit or a withdrawal it is the bank itself, such as ``@HDFC``."""
        return self.payment.payee_account if self.change_minor < 0 else self.payment.payer_account


@dataclass(frozen=True, slots=True)
class Statement:
    """One account from ``start``, inclusive, to ``end``, exclusive. Movements are oldest first.

    If the bank has its own ledger, only the movements through the gateway are known, and all balances are None.
    """

    account: str
    currency: str
    time_zone: str
    start: datetime
    end: datetime
    opening_minor: int | None
    closing_minor: int | None
    movements: tuple[Movement, ...]
    iban: str = ""
    """The account's IBAN, if it has one."""
    bic: str = ""
    """The bank's BIC, if it has one."""

    def local_time(self, at: datetime | None) -> datetime:
        """Convert a time, such as a movement's ``payment.decided_at``, to the statement's time zone."""
        assert at is not None
        return at.astimezone(ZoneInfo(self.time_zone))

    def to_dict(self) -> dict[str, Any]:
        """Return it as a JSON object, with amounts in minor units and times in UTC."""
        fields: dict[str, Any] = asdict(self, dict_factory=lambda items: {k: _to_json(v) for k, v in items})
        return fields | {"movements": [each.pop("payment") | each for each in fields["movements"]]}


def statements_from_proto(responses: Iterable[pb.GetStatementsResponse]) -> list[Statement]:
    """Join the parts that `GetStatements` sends."""
    parts: dict[str, list[pb.GetStatementsResponse]] = {}
    for response in responses:
        parts.setdefault(response.account, []).append(response)
    return [*map(_join_parts, parts.values())]


def _join_parts(parts: list[pb.GetStatementsResponse]) -> Statement:
    first = parts[0]

    def known(balance_minor: int) -> int | None:
        return None if first.has_own_ledger else balance_minor

    movements = tuple(
        Movement(PaymentView.from_proto(each.payment), each.change_minor, known(each.balance_minor))
        for part in parts
        for each in part.movements
    )
    period = first.start.ToDatetime(UTC), first.end.ToDatetime(UTC)
    balances = known(first.opening_minor), known(parts[-1].closing_minor)
    return Statement(
        first.account, first.currency, first.time_zone, *period, *balances, movements, first.iban, first.bic
    )


def statements_to_csv(statements: Iterable[Statement]) -> str:
    """Return statements as CSV (RFC 4180), with amounts in major units and times in each statement's time zone.

    An account's first and last rows have the kinds ``opening`` and ``closing``. Text that a spreadsheet would run
    as a formula gets an apostrophe in front. A balance that is not known is empty.
    """
    text = io.StringIO()
    writer = csv.writer(text)
    writer.writerow(_CSV_HEADER + _CSV_REFERENCES)
    for each in statements:
        writer.writerow(_csv_row(each, each.start, "opening", each.opening_minor))
        writer.writerows(
            _csv_row(each, move.payment.decided_at, move.payment.kind, move.balance_minor, move)
            for move in each.movements
        )
        writer.writerow(_csv_row(each, each.end, "closing", each.closing_minor))
    return text.getvalue()


def _csv_row(
    statement: Statement,
    at: datetime | None,
    kind: str,
    balance_minor: int | None,
    movement: Movement | None = None,
) -> tuple[str, ...]:
    def number(minor: int | None) -> str:
        return "" if minor is None else format_amount(minor, statement.currency).replace(",", "")

    payment_id = counterparty = amount = memo = ""
    if movement is not None:
        payment_id, amount = movement.payment.payment_id, number(movement.change_minor)
        counterparty, memo = escape_formula(movement.counterparty), escape_formula(movement.payment.remittance)
    when, balance = statement.local_time(at).isoformat(timespec="seconds"), number(balance_minor)
    row = statement.account, when, kind, payment_id, counterparty, amount, balance, statement.currency, memo
    return *row, *(escape_formula(getattr(movement.payment, name)) if movement else "" for name in _CSV_REFERENCES)


def _to_json(value: object) -> object:
    return f"{value:%Y-%m-%dT%H:%M:%S.%fZ}" if isinstance(value, datetime) else value
