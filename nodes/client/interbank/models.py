"""What callers give and get: payments, balances and sessions, and how they travel in messages."""

from dataclasses import dataclass, fields
from datetime import UTC, datetime
from functools import cache
from typing import Literal, cast

import uuid_utils
from google.protobuf.timestamp_pb2 import Timestamp

from interbank.errors import InvalidRequest
from interbank.v1 import access_pb2
from interbank.v1 import payment_pb2 as pb
from nodes.core.models import Outcome, Reason

OutcomeName = Literal["pending", "committed", "declined"]


@dataclass(frozen=True, slots=True)
class SessionInfo:
    """The logged-in user, and when the login expires."""

    user: str
    role: str
    expires_at: datetime


@dataclass(frozen=True, slots=True)
class ActiveSession:
    """A valid login; ``certificate`` names the one it was made with, such as ``client/shell``."""

    since: datetime
    expires_at: datetime
    certificate: str
    is_current: bool
    """Whether this is the login of the calling client."""


@dataclass(frozen=True, slots=True)
class PaymentRequest:
    """What to pay. Create the id once (`new_payment_id`) and keep it for every resend.

    ``amount_minor`` is an integer in minor units: 100_000 in INR is ₹1,000.00.
    """

    payment_id: str
    payer_account: str
    payee_account: str
    amount_minor: int
    currency: str
    memo: str = ""


@dataclass(frozen=True, slots=True)
class PaymentResult:
    """How a payment ended: ``committed``, or ``declined`` with a reason such as ``insufficient_funds``."""

    payment_id: str
    outcome: OutcomeName
    reason: str
    replayed: bool


@dataclass(frozen=True, slots=True)
class PaymentView:
    """A payment as its user sees it. ``direction`` is outgoing, incoming or between_own_accounts."""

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

    def fulfills(self, request: PaymentRequest) -> bool:
        """Tell whether every field of this payment matches the request, whatever its outcome.

        A payment without a memo matches any memo: a gateway recovered from its banks' books has lost them.
        """
        names = [field.name for field in fields(request)]
        return all(getattr(self, name) == getattr(request, name) for name in names if name != "memo" or self.memo)


@dataclass(frozen=True, slots=True)
class Page:
    """Some payments, newest first; ``next_page_token`` is empty on the last page."""

    payments: tuple[PaymentView, ...]
    next_page_token: str


@dataclass(frozen=True, slots=True)
class Balance:
    """An account in minor units; ``available_minor`` is what can be spent."""

    account: str
    posted_minor: int
    held_minor: int
    available_minor: int
    currency: str


@dataclass(frozen=True, slots=True)
class Balances:
    """The user's accounts, and the banks that could not be reached."""

    balances: tuple[Balance, ...]
    unavailable_banks: tuple[str, ...]


def new_payment_id() -> str:
    """Create the id of a new payment (UUID version 7)."""
    return str(uuid_utils.uuid7())


def write_payment(request: PaymentRequest) -> pb.PayRequest:
    """Build the message for a payment; raises `InvalidRequest` if a field has the wrong type or does not fit."""
    if not isinstance(request.payment_id, str):
        # protobuf accepts bytes and None as text; the answer would then carry a different id than the request.
        raise InvalidRequest("payment_id: must be text", [("payment_id", "must be text")])
    try:
        return pb.PayRequest(
            payment_id=request.payment_id,
            payer_account=request.payer_account,
            payee_account=request.payee_account,
            amount_minor=request.amount_minor,
            currency=request.currency,
            memo=request.memo,
        )
    except (TypeError, ValueError) as error:
        raise InvalidRequest(f"the payment cannot be encoded: {error}", ()) from error


def read_result(answer: pb.PayResponse | pb.PayResult) -> PaymentResult:
    """Return the outcome in an answer."""
    return PaymentResult(
        answer.payment_id, _outcome_name(answer.outcome), _reason_name(answer.reason), answer.replayed
    )


def read_session(answer: pb.LoginResponse) -> SessionInfo:
    """Return the session in an answer."""
    role = access_pb2.Role.Name(answer.role).removeprefix("ROLE_").lower()
    return SessionInfo(answer.user, role, _read_time(answer.expires_at))


def read_login(login: pb.Session) -> ActiveSession:
    """Return one of the logins in an answer."""
    return ActiveSession(
        _read_time(login.created_at), _read_time(login.expires_at), login.certificate, login.is_current
    )


def read_balances(answer: pb.GetBalanceResponse) -> Balances:
    """Return the accounts, and the banks that could not be reached."""
    balances = tuple(
        Balance(b.account, b.posted_minor, b.held_minor, b.available_minor, b.currency) for b in answer.balances
    )
    return Balances(balances, tuple(answer.unavailable_banks))


def read_page(answer: pb.ListPaymentsResponse) -> Page:
    """Return a page of payments."""
    return Page(tuple(map(read_payment, answer.payments)), answer.next_page_token)


def read_payment(payment: pb.Payment) -> PaymentView:
    """Return a payment as its user sees it."""
    return PaymentView(
        payment_id=payment.payment_id,
        payer_account=payment.payer_account,
        payee_account=payment.payee_account,
        amount_minor=payment.amount_minor,
        currency=payment.currency,
        memo=payment.memo,
        outcome=_outcome_name(payment.outcome),
        reason=_reason_name(payment.reason),
        direction=pb.Direction.Name(payment.direction).removeprefix("DIRECTION_").lower(),
        created_at=_read_time(payment.created_at),
        decided_at=_read_time(payment.decided_at) if payment.HasField("decided_at") else None,
    )


@cache
def _outcome_name(outcome: int) -> OutcomeName:
    return cast(OutcomeName, Outcome(outcome).name.lower())


def _reason_name(reason: int) -> str:
    """Return the reason's name; empty for none, and by number for one that only a newer gateway knows."""
    if not reason:
        return ""
    return Reason(reason).name.lower() if reason in set(Reason) else f"reason_{reason}"


def _read_time(at: Timestamp) -> datetime:
    return at.ToDatetime(tzinfo=UTC)
