"""The messages and records that the gateway and the banks exchange.

A *payment* is what a client requested. A *transaction* is one attempt of the gateway to execute it,
identified by (payment id, payer, epoch). The payment id is the client's idempotency key. It is unique
only per user, so the payer is part of every key.

To add a field to a payment, follow docs/adding-a-field.md.
"""

from enum import IntEnum

from msgspec import Struct

PAYMENT_ID_BYTES = 16

PaymentKey = tuple[bytes, str]
"""(payment id, payer)."""

LOST_MEMO = "\x7f"
"""The memo of a payment recovered from the banks' ledgers, which store no memos. It is not a valid memo."""

UNKNOWN_USER = "?"
"""The payee of a recovered decline whose payee no ledger names. It is not a valid user name."""


class Record(Struct, frozen=True, gc=False, omit_defaults=True):
    """An immutable value with named fields. Copy one with `msgspec.structs.replace`.

    A record cannot be part of a reference cycle, so the garbage collector need not track it. Its encoding omits
    fields that have their default, which is how a new field leaves old hashes valid (`nodes.core.hash_chain`).
    """


class Kind(IntEnum):
    """What a transaction is for. The values are those of interbank.v1.TransactionKind."""

    PAYMENT = 1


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


class Payment(Record, frozen=True):
    """A validated payment request. A retry is the same payment only if all fields are equal."""

    payment_id: bytes
    payer: str
    payer_bank: str
    payee: str
    payee_bank: str
    amount_minor: int
    currency: str
    memo: str
    kind: Kind = Kind.PAYMENT
    reference: PaymentKey | None = None
    """The earlier transaction that this one refers to."""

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


class Decision(Record, frozen=True):
    """The gateway's record of a payment's outcome, written once.

    ``sequence`` increases without gaps. Times are in microseconds since 1970, by the gateway's clock.
    """

    sequence: int
    epoch: int
    payment: Payment
    outcome: Outcome
    reason: Reason
    created_at_us: int
    decided_at_us: int
    payer_voted_at_us: int = 0
    """When the vote of the payer's bank arrived, or 0 if it had not arrived by the decision."""
    payee_voted_at_us: int = 0
    """The same for the payee's bank."""

    @property
    def is_committed(self) -> bool:
        """Whether the money moves."""
        return self.outcome is Outcome.COMMITTED


class PayerAuthorization(Record, frozen=True):
    """The evidence for a prepare (`nodes.core.authorization`). The time is in microseconds since 1970."""

    token: str
    fingerprint: int
    accepted_at_us: int


class Prepare(Record, frozen=True):
    """Phase one, gateway to bank: place a hold and vote. A bank votes no if ``authorization`` is missing.

    The memo is not sent, so at a bank it is empty.
    """

    payment: Payment
    epoch: int
    authorization: PayerAuthorization | None = None


class TransactionRecord(Record, frozen=True):
    """The base of the records about one transaction."""

    payment_id: bytes
    payer: str
    epoch: int

    @property
    def key(self) -> PaymentKey:
        """The payment that the transaction attempts."""
        return self.payment_id, self.payer

    @property
    def transaction(self) -> "TransactionKey":
        """The transaction that this record is about."""
        return TransactionKey(self.payment_id, self.payer, self.epoch)


class TransactionKey(TransactionRecord, frozen=True, order=True):
    """Identifies a transaction: the attempt of the gateway, in ``epoch``, to execute a payment."""


class Vote(TransactionRecord, frozen=True):
    """Bank to gateway: the durable response to a prepare."""

    kind: VoteKind
    reason: Reason


class DecisionMessage(TransactionRecord, frozen=True):
    """Phase two, gateway to bank: commit or abort the transaction."""

    commit: bool


class Contradiction(TransactionRecord, frozen=True):
    """A warning for the operator: what was ``received`` from a peer conflicts with what is ``recorded``."""

    received: str
    recorded: str
