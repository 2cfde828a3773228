"""Payments, balances and sessions as callers see them, with their protobuf conversions."""

from dataclasses import dataclass, fields
from datetime import UTC, datetime
from typing import Literal, Self

import uuid_utils

from interbank.errors import InvalidRequest, invalid_field
from interbank.v1 import access_pb2
from interbank.v1 import payment_pb2 as pb

OutcomeName = Literal["pending", "committed", "declined"]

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
    return str(uuid_utils.uuid7())


@dataclass(frozen=True, slots=True)
class PaymentRequest:
    """A payment to make. Generate ``payment_id`` once, with `new_payment_id`, and reuse it for every retry.

    Accounts are written ``user@BANK``. ``amount_minor`` is in minor units: 100_000 in INR is ₹1,000.00.
    """

    payment_id: str
    payer_account: str
    payee_account: str
    amount_minor: int
    currency: str
    memo: str = ""

    def to_proto(self) -> pb.PayRequest:
        """Build the message. Raises `InvalidRequest` if a field has the wrong type or is out of range."""
        if not isinstance(self.payment_id, str):
            # protobuf accepts bytes and None for a string. The response would then not match the request's id.
            raise invalid_field("payment_id", "must be text")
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
            raise InvalidRequest(f"the payment cannot be encoded: {error}") from error


@dataclass(frozen=True, slots=True)
class PaymentResult:
    """The outcome of a payment: ``committed``, or ``declined`` with a reason such as ``insufficient_funds``.

    ``replayed`` is true if this is the recorded outcome of an earlier request with the same idempotency key.
    """

    payment_id: str
    outcome: OutcomeName
    reason: str
    replayed: bool

    @classmethod
    def from_proto(cls, result: pb.PayResponse | pb.PayResult) -> Self:
        """Convert the response to `Pay`, or one result of `PayMany`."""
        return cls(result.payment_id, _OUTCOMES[result.outcome], _reason_name(result.reason), result.replayed)


@dataclass(frozen=True, slots=True)
class PaymentView:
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


def _reason_name(reason: int) -> str:
    """Return the name of a decline reason, or ``reason_N`` for one that only a newer gateway knows."""
    name = _REASONS.get(reason)
    return f"reason_{reason}" if name is None else name
