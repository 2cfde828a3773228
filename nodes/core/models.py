"""The messages and records that the gateway and the banks exchange.

A *payment* is what a client requested. A *transaction* is one attempt of the gateway to execute it,
identified by (payment id, payer, epoch). The payment id is the client's idempotency key. It is unique
only per user, so the payer is part of every key.
"""

from collections.abc import Iterable
from enum import IntEnum
from itertools import repeat
from typing import Any, NamedTuple, TypeVar

from nodes.core.authorization import PayerAuthorization, PaymentFields

RecordType = TypeVar("RecordType", bound=tuple[Any, ...])

PAYMENT_ID_BYTES = 16

PaymentKey = tuple[bytes, str]
"""(payment id, payer)."""

TransactionKey = tuple[bytes, str, int]
"""(payment id, payer, epoch of the gateway that made the attempt)."""

LOST_MEMO = "\x7f"
"""The memo of a payment recovered from the banks' ledgers, which store no memos. It is not a valid memo."""

UNKNOWN_USER = "?"
"""The payee of a recovered decline whose payee no ledger names. It is not a valid user name."""

make = tuple.__new__
"""``make(Record, fields)`` builds a named tuple at half the cost of its constructor, for the payment path."""


def make_all(kind: type[RecordType], *columns: Iterable[Any]) -> list[RecordType]:
    """Build one ``kind`` for each row of ``columns``. Raises ValueError if the columns differ in length."""
    return list(map(make, repeat(kind), zip(*columns, strict=True)))


class Outcome(IntEnum):
    """The state of a payment. The values are those of interbank.v1.Outcome."""

    PENDING = 1
    COMMITTED = 2
    DECLINED = 3


class Reason(IntEnum):
    """Why a payment was declined. The values are those of interbank.v1.DeclineReason."""

    NONE = 0
    INSUFFICIENT_FUNDS = 1
    PAYER_ACCOUNT_NOT_FOUND = 2
    PAYEE_ACCOUNT_NOT_FOUND = 3
    CURRENCY_MISMATCH = 4
    BANK_UNAVAILABLE = 5
    BALANCE_LIMIT_EXCEEDED = 6
    ABORTED_BY_BANK = 7
    NOT_AUTHORIZED = 8


class VoteKind(IntEnum):
    """A bank's response to a prepare. The values are those of interbank.v1.VoteKind."""

    YES = 1
    NO = 2
    COMMITTED = 3
    ABORTED = 4


class Payment(NamedTuple):
    """A validated payment request. A retry is the same payment only if all fields are equal."""

    payment_id: bytes
    payer: str
    payer_bank: str
    payee: str
    payee_bank: str
    amount_minor: int
    currency: str
    memo: str

    @property
    def key(self) -> PaymentKey:
        """The idempotency key, scoped to the payer."""
        return self.payment_id, self.payer

    @property
    def banks(self) -> tuple[str, ...]:
        """The participants: two banks, or one if it has both accounts."""
        if self.payer_bank == self.payee_bank:
            return (self.payer_bank,)
        return self.payer_bank, self.payee_bank

    def may_involve(self, bank: str) -> bool:
        """Return whether ``bank`` may have a hold for this payment. A recovered decline may omit a bank."""
        return bank in self.banks or self.payee == UNKNOWN_USER


class Decision(NamedTuple):
    """The gateway's record of a payment's outcome, written once. ``sequence`` increases without gaps."""

    sequence: int
    epoch: int
    payment: Payment
    outcome: Outcome
    reason: Reason
    created_at_us: int
    decided_at_us: int

    @property
    def is_committed(self) -> bool:
        """Whether the money moves."""
        return self.outcome is Outcome.COMMITTED


class Prepare(NamedTuple):
    """Phase one, gateway to bank: place a hold and vote. A bank votes no if ``authorization`` is missing."""

    payment_id: bytes
    payer: str
    epoch: int
    payer_bank: str
    payee: str
    payee_bank: str
    amount_minor: int
    currency: str
    authorization: PayerAuthorization | None = None

    @property
    def payment_fields(self) -> PaymentFields:
        """The fields that the payer's authorization must cover."""
        payment_id, payer, _, payer_bank, payee, payee_bank, amount_minor, currency, _ = self
        return payment_id, payer, payer_bank, payee, payee_bank, amount_minor, currency


class Vote(NamedTuple):
    """Bank to gateway: the durable response to a prepare."""

    payment_id: bytes
    payer: str
    epoch: int
    kind: VoteKind
    reason: Reason


class DecisionMessage(NamedTuple):
    """Phase two, gateway to bank: commit or abort the transaction."""

    payment_id: bytes
    payer: str
    epoch: int
    commit: bool


class Contradiction(NamedTuple):
    """A warning for the operator: what was ``received`` from a peer conflicts with what is ``recorded``."""

    payment_id: bytes
    payer: str
    epoch: int
    received: str
    recorded: str
