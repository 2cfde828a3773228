"""Payments, balances and sessions as callers see them, with their protobuf conversions."""

import os
import time
from collections.abc import Callable
from dataclasses import dataclass, fields
from datetime import UTC, datetime
from decimal import Decimal
from numbers import Integral
from typing import Any, Literal, Self, TypeVar
from uuid import UUID

from interbank.errors import ClientError, InvalidArgument, from_pay_error, invalid_field
from interbank.money import EXPONENTS, normalize_currency, parse_amount
from interbank.names import normalize_account, payment_id_from_key
from interbank.v1 import access_pb2
from interbank.v1 import payment_pb2 as pb

OutcomeName = Literal["pending", "committed", "declined"]
_Value = TypeVar("_Value")

HISTORY_PAGE_SIZE = 200
_PAYMENT_BYTES_MAX = 2048
"""Several times the size of a valid payment. A larger one could make its whole batch fail."""
_FIELD_HEADER_BYTES = 3
"""The tag and length that precede each payment in a batch."""
_OUTCOMES: dict[int, OutcomeName] = {
    pb.OUTCOME_PENDING: "pending",
    pb.OUTCOME_COMMITTED: "committed",
    pb.OUTCOME_DECLINED: "declined",
}
_REASONS: dict[int, str] = {
    number: name.removeprefix("DECLINE_REASON_").lower() if number else ""
    for name, number in pb.DeclineReason.items()
}


def new_payment_id() -> str:
    """Generate the id of a new payment, which is also its idempotency key (UUID version 7)."""
    # RFC 9562, 6.2, method 3. The standard library has uuid7 only from Python 3.14.
    ms, ns = divmod(time.time_ns(), 1_000_000)
    high, low = f"{ms:012x}", f"{int.from_bytes(os.urandom(8)) >> 2 | 1 << 63:x}"
    return f"{high[:8]}-{high[8:]}-7{ns * 4096 // 1_000_000:03x}-{low[:4]}-{low[4:]}"


def parse_key(key: UUID | str) -> str:
    """Return the payment id for an idempotency key. Raises `InvalidArgument`."""
    return _parse("idempotency_key", payment_id_from_key, key)


class _Amount:
    __slots__ = ()
    amount_minor: int
    currency: str

    @property
    def amount(self) -> Decimal:
        """The amount in major units, such as ``Decimal("1000.00")``."""
        return _to_decimal(self.amount_minor, self.currency)


@dataclass(frozen=True, slots=True)
class PaymentRequest(_Amount):
    """A payment to make, for `Client.pay_many` and `Outbox`. Make one with `create`."""

    payment_id: str
    payer_account: str
    payee_account: str
    amount_minor: int
    currency: str
    memo: str = ""

    def __post_init__(self) -> None:
        object.__setattr__(self, "payment_id", parse_key(self.payment_id))

    @classmethod
    def create(  # noqa: PLR0913 - keyword arguments
        cls,
        payer: str,
        payee: str,
        amount: Decimal | str | None = None,
        currency: str = "",
        *,
        amount_minor: int | None = None,
        idempotency_key: UUID | str | None = None,
        memo: str = "",
    ) -> Self:
        """Describe a payment between two accounts, written ``user@BANK``. Raises `InvalidArgument`.

        Give either ``amount`` as a Decimal or text ("1000.00"), or ``amount_minor`` in minor units (100_000).
        ``currency`` is an ISO 4217 code. ``idempotency_key`` is a UUID or any text, such as "order-1042": the user
        pays once for each key, however often it is sent. Without one, every request is a new payment.
        """
        payment_id = new_payment_id() if idempotency_key is None else parse_key(idempotency_key)
        try:
            currency = _parse("currency", normalize_currency, currency)
            accounts = (
                _parse("payer_account", normalize_account, payer),
                _parse("payee_account", normalize_account, payee),
            )
            return cls(payment_id, *accounts, _to_minor(amount, amount_minor, currency), currency, memo)
        except InvalidArgument as error:
            raise error.for_payment(payment_id) from None

    def to_proto(self) -> pb.PayRequest:
        """Build the message. Raises `InvalidArgument` if a field has the wrong type or is out of range."""
        if type(self.amount_minor) is not int:
            _to_minor(None, self.amount_minor, self.currency)
        try:
            return pb.PayRequest(
                payment_id=self.payment_id,
                payer_account=self.payer_account,
                payee_account=self.payee_account,
                amount_minor=self.amount_minor,
                currency=self.currency,
                memo=self.memo,
            )
        except (TypeError, ValueError) as error:
            raise InvalidArgument(f"the payment cannot be encoded: {error}") from error


@dataclass(frozen=True, slots=True)
class PaymentResult(_Amount):
    """The outcome of a payment: ``committed``, or ``declined`` with a reason such as ``insufficient_funds``.

    ``replayed`` is true if this is the recorded outcome of an earlier request with the same idempotency key.
    """

    payment_id: str
    outcome: OutcomeName
    reason: str
    replayed: bool
    amount_minor: int = 0
    currency: str = ""

    @classmethod
    def from_proto(cls, result: pb.PayResponse | pb.PayResult, request: PaymentRequest) -> Self:
        """Convert the response to `Pay`, or one result of `PayMany`."""
        outcome, reason = _OUTCOMES[result.outcome], _reason_name(result.reason)
        return cls(result.payment_id, outcome, reason, result.replayed, request.amount_minor, request.currency)


def answer_from_proto(result: pb.PayResult, request: PaymentRequest) -> PaymentResult | ClientError:
    """Convert one result of `PayMany`, which may be an error."""
    return from_pay_error(result.error) if result.HasField("error") else PaymentResult.from_proto(result, request)


def batched_size(message: pb.PayRequest) -> int:
    """Return the bytes that a payment takes in a batch. Raises `InvalidArgument` if no valid one is that large."""
    size = message.ByteSize() + _FIELD_HEADER_BYTES
    if size > _PAYMENT_BYTES_MAX:
        raise InvalidArgument(f"the payment has more than {_PAYMENT_BYTES_MAX} bytes: shorten its memo")
    return size


@dataclass(frozen=True, slots=True)
class PaymentView(_Amount):
    """A payment as one user sees it. ``direction`` is outgoing, incoming or between_own_accounts."""

    payment_id: str
    payer_account: str
    payee_account: str
    amount_minor: int
    currency: str
    memo: str
    outcome: OutcomeName
    reason: str
    direction: str
    created_at: datetime
    decided_at: datetime | None

    @classmethod
    def from_proto(cls, payment: pb.Payment) -> Self:
        """Convert a payment of `GetPayment` or `ListPayments`."""
        return cls(
            payment_id=payment.payment_id,
            payer_account=payment.payer_account,
            payee_account=payment.payee_account,
            amount_minor=payment.amount_minor,
            currency=payment.currency,
            memo=payment.memo,
            outcome=_OUTCOMES[payment.outcome],
            reason=_reason_name(payment.reason),
            direction=pb.Direction.Name(payment.direction).removeprefix("DIRECTION_").lower(),
            created_at=payment.created_at.ToDatetime(UTC),
            decided_at=payment.decided_at.ToDatetime(UTC) if payment.HasField("decided_at") else None,
        )

    def fulfills(self, request: PaymentRequest) -> bool:
        """Return whether every field of this payment matches the request, regardless of the outcome.

        A payment without a memo matches any memo, because a gateway recovered from the banks' ledgers has none.
        """
        names = [field.name for field in fields(request)]
        return all(getattr(self, name) == getattr(request, name) for name in names if name != "memo" or self.memo)


@dataclass(frozen=True, slots=True)
class Page:
    """A page of payments, newest first. ``next_page_token`` is empty on the last page."""

    payments: tuple[PaymentView, ...]
    next_page_token: str

    @classmethod
    def from_proto(cls, response: pb.ListPaymentsResponse) -> Self:
        """Convert the response to `ListPayments`."""
        return cls(tuple(map(PaymentView.from_proto, response.payments)), response.next_page_token)


@dataclass(frozen=True, slots=True)
class Balance:
    """The balance of an account. ``available_minor``, which can be spent, is the posted balance less holds."""

    account: str
    posted_minor: int
    held_minor: int
    available_minor: int
    currency: str

    @property
    def posted(self) -> Decimal:
        """The posted balance in major units."""
        return _to_decimal(self.posted_minor, self.currency)

    @property
    def available(self) -> Decimal:
        """The available balance in major units."""
        return _to_decimal(self.available_minor, self.currency)


@dataclass(frozen=True, slots=True)
class Balances:
    """A user's balances, and the banks that could not be reached."""

    balances: tuple[Balance, ...]
    unavailable_banks: tuple[str, ...]

    @classmethod
    def from_proto(cls, response: pb.GetBalanceResponse) -> Self:
        """Convert the response to `GetBalance`."""
        balances = tuple(
            Balance(each.account, each.posted_minor, each.held_minor, each.available_minor, each.currency)
            for each in response.balances
        )
        return cls(balances, tuple(response.unavailable_banks))


@dataclass(frozen=True, slots=True)
class SessionInfo:
    """The result of logging in: the user, the role, and when the session expires."""

    user: str
    role: str
    expires_at: datetime

    @classmethod
    def from_proto(cls, response: pb.LoginResponse) -> Self:
        """Convert the response to `Login`, leaving out the token."""
        role = access_pb2.Role.Name(response.role).removeprefix("ROLE_").lower()
        return cls(response.user, role, response.expires_at.ToDatetime(UTC))


@dataclass(frozen=True, slots=True)
class ActiveSession:
    """One of a user's sessions. ``certificate`` is the identity it is bound to, such as ``client/shell``."""

    created_at: datetime
    expires_at: datetime
    certificate: str
    is_current: bool
    """Whether this is the session of the calling client."""

    @classmethod
    def from_proto(cls, session: pb.Session) -> Self:
        """Convert a session of `ListSessions`."""
        created_at, expires_at = session.created_at.ToDatetime(UTC), session.expires_at.ToDatetime(UTC)
        return cls(created_at, expires_at, session.certificate, session.is_current)


def _to_decimal(minor: int, currency: str) -> Decimal:
    return Decimal(f"{minor}e-{EXPONENTS.get(currency, 0)}")  # exact, whatever the precision of the context


def _to_minor(amount: object, amount_minor: object, currency: str) -> int:
    if (amount is None) == (amount_minor is None):
        raise invalid_field("amount", "give either amount, such as '10.50', or amount_minor, such as 1050")
    if amount is None:
        if not isinstance(amount_minor, Integral) or isinstance(amount_minor, bool):
            raise invalid_field("amount_minor", f"{amount_minor!r} is not an integer; write 1050 for 10.50")
        return int(amount_minor)
    if type(amount) is int:
        problem = f"{amount} could be major or minor units; write '{amount}', or amount_minor={amount}"
        raise invalid_field("amount", problem)
    return _parse("amount", parse_amount, amount, currency)


def _parse(field: str, parse: Callable[..., _Value], value: Any, *arguments: Any) -> _Value:
    try:
        return parse(value, *arguments)
    except (ValueError, TypeError, AttributeError) as error:
        is_explained = isinstance(error, ValueError) or field == "amount"
        raise invalid_field(field, str(error) if is_explained else f"{value!r} is not text") from None


def _reason_name(reason: int) -> str:
    """Return the name of a decline reason, or ``reason_N`` for one that only a newer gateway knows."""
    name = _REASONS.get(reason)
    return f"reason_{reason}" if name is None else name
