"""What the gateway and the banks send each other and record, as plain tuples.

A *payment* is what a client asked for. A *transaction* is one attempt of the gateway to carry it
out: (payment id, payer, epoch). Clients choose payment ids, which are unique only per user. The
payer is therefore part of every key, and one user's ids never collide with another's.
"""

from collections.abc import Iterable
from enum import IntEnum
from itertools import repeat
from typing import Any, NamedTuple, TypeVar

from nodes.core.authorization import Authority

Row = TypeVar("Row", bound=tuple[Any, ...])

PaymentKey = tuple[bytes, str]
"""(payment id of 16 bytes, paying user)."""

TransactionKey = tuple[bytes, str, int]
"""(payment id, payer, epoch of the gateway that makes the attempt)."""


make = tuple.__new__
"""Builds one of the named tuples below from its fields, like `_make` at half the cost; runs for each payment."""


def make_all(kind: type[Row], *columns: Iterable[Any]) -> list[Row]:
    """Make one ``kind`` per row of a table given by its columns; raises ValueError if their lengths differ."""
    return list(map(make, repeat(kind), zip(*columns, strict=True)))


LOST_MEMO = "\x7f"
"""The memo of a payment rebuilt from its banks' books, which keep no memos; no real memo has this value."""

UNKNOWN_USER = "?"
"""The payee of a declined payment rebuilt from books that do not name one; no user has this name."""


class Outcome(IntEnum):
    """The state of a payment; the values are those of interbank.v1.Outcome."""

    PENDING = 1
    COMMITTED = 2
    DECLINED = 3


class Reason(IntEnum):
    """Why a payment was declined; the values are those of interbank.v1.DeclineReason."""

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
    """A bank's answer to a prepare; the values are those of interbank.v1.VoteKind."""

    YES = 1
    NO = 2
    COMMITTED = 3
    ABORTED = 4


class Payment(NamedTuple):
    """What a client asked for, parsed and well-formed. Two payments are the same if all fields are equal."""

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
        """The key that identifies the payment."""
        return self.payment_id, self.payer

    @property
    def banks(self) -> tuple[str, ...]:
        """The participants: both banks, or the one that has both accounts."""
        if self.payer_bank == self.payee_bank:
            return (self.payer_bank,)
        return self.payer_bank, self.payee_bank

    def may_involve(self, bank: str) -> bool:
        """Tell whether a bank may hold money for it; the record of a rebuilt decline may lack one of its banks."""
        return bank in self.banks or self.payee == UNKNOWN_USER


class Decision(NamedTuple):
    """The gateway's record of how a payment ended; written once. ``sequence`` increases without gaps."""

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
    """Gateway to bank: promise your part of this transaction, or refuse.

    At the gateway it carries the payer's ``authority``. A bank checks that
    (`nodes.core.authorization`) and stores the result in ``is_rightful``.
    """

    payment_id: bytes
    payer: str
    epoch: int
    payer_bank: str
    payee: str
    payee_bank: str
    amount_minor: int
    currency: str
    authority: Authority | None = None
    is_rightful: bool = True


class Decide(NamedTuple):
    """Gateway to bank: the decision."""

    payment_id: bytes
    payer: str
    epoch: int
    commit: bool


class Vote(NamedTuple):
    """Bank to gateway: the durable answer to a prepare."""

    payment_id: bytes
    payer: str
    epoch: int
    kind: VoteKind
    reason: Reason


class Contradiction(NamedTuple):
    """Two records that cannot both be true; an alarm for the operator. Nothing was changed."""

    payment_id: bytes
    payer: str
    epoch: int
    said: str
    recorded: str
