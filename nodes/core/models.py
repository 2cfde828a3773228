"""The messages and records that the gateway and the banks exchange.

A *payment* is what a client requested. A *transaction* is one attempt of the gateway to execute it,
identified by (payment id, payer, epoch). The payment id is the client's idempotency key. It is unique
only per user, so the payer is part of every key. A `Kind` that the payer does not order has its initiator in that
place, also in the ``payer`` field of every `TransactionRecord`.

To add a field to a payment, follow docs/adding-a-field.md.
"""

from enum import IntEnum

from msgspec import Struct

PAYMENT_ID_BYTES = 16

PaymentKey = tuple[bytes, str]
"""(payment id, the payer or other initiator)."""

BY_OPERATOR = "@operator"
BY_GATEWAY = "@gateway"
"""The initiators that are not users."""

THE_BANK = ""
"""The payer or payee that stands for the bank itself, whose side is posted to its paid-in account."""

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
    """What a transaction is for. The values are those of interbank.v1.TransactionKind.

    =============  ===============  ================  ====================================================
    kind           ordered by       refers to         effect
    =============  ===============  ================  ====================================================
    PAYMENT        payer                              moves the amount
    REFUND         payer            payment, capture  moves it back: its payer is the original's payee
    AUTHORIZATION  payer                              reserves the amount in the payer's account
    CAPTURE        payee            authorization     moves the amount, and releases the rest
    VOID           payee, operator  authorization     releases the reservation
    EXPIRY         gateway          authorization     releases the reservation
    DEPOSIT        operator                           moves the amount from `THE_BANK` to the payee
    WITHDRAWAL     operator                           moves the amount from the payer to `THE_BANK`
    SETTLEMENT     operator         a window's debt   cancels the debt: its payer is the creditor bank
    FREEZE         operator                           changes the status of the payer's account; so do
                                                      UNFREEZE and CLOSE. Their amount is 0.
    =============  ===============  ================  ====================================================
    """

    PAYMENT = 1
    REFUND = 2
    AUTHORIZATION = 3
    CAPTURE = 4
    VOID = 5
    EXPIRY = 6
    DEPOSIT = 7
    WITHDRAWAL = 8
    SETTLEMENT = 9
    FREEZE = 10
    UNFREEZE = 11
    CLOSE = 12


ORDERED_BY_PAYER = frozenset({Kind.PAYMENT, Kind.REFUND, Kind.AUTHORIZATION})
RELEASES = frozenset({Kind.VOID, Kind.EXPIRY})
ENDINGS = RELEASES | {Kind.CAPTURE}
"""The kinds that end an authorization."""
STATUS_CHANGES = frozenset({Kind.FREEZE, Kind.UNFREEZE, Kind.CLOSE})
TRANSFERS = frozenset(Kind) - RELEASES - STATUS_CHANGES - {Kind.AUTHORIZATION}
"""The kinds that move their amount from the payer to the payee."""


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
    NOT_REFUNDABLE = 9
    EXCEEDS_REFUNDABLE = 10
    NOT_AN_AUTHORIZATION = 11
    AUTHORIZATION_EXPIRED = 12
    ALREADY_CAPTURED = 13
    ALREADY_VOIDED = 14
    EXCEEDS_AUTHORIZED = 15
    USER_LIMIT_EXCEEDED = 16
    BANK_LIMIT_EXCEEDED = 17
    ACCOUNT_FROZEN = 18
    ACCOUNT_CLOSED = 19
    PAYEE_CANNOT_RECEIVE = 20
    ACCOUNT_NOT_EMPTY = 21
    ALREADY_SETTLED = 22


class VoteKind(IntEnum):
    """A bank's response to a prepare. The values are those of interbank.v1.VoteKind."""

    YES = 1
    NO = 2
    COMMITTED = 3
    ABORTED = 4


class Payment(Record, frozen=True):
    """A validated request of any `Kind`. A retry is the same payment only if all requested fields are equal."""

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
    initiator: str = ""
    """Who ordered it, unless the kind is `ORDERED_BY_PAYER`: the payee, `BY_OPERATOR` or `BY_GATEWAY`."""
    expires_at_us: int = 0
    """The deadline of an authorization: ``duration_s`` after the gateway accepted it."""
    released_minor: int = 0
    """The part of an authorization that a capture leaves to the payer."""
    is_remainder: bool = False
    """Whether a refund was requested without an amount. The amount is 0 until the coordinator determines it."""
    duration_s: int = 0
    actor: str = ""
    """The person who acted as the operator. The memo has the reason."""
    end_to_end_id: str = ""
    """The payer's reference for a payment."""
    creditor_reference: str = ""
    """The payee's reference for a payment."""

    @property
    def key(self) -> PaymentKey:
        """The idempotency key, scoped to whoever ordered the payment."""
        return self.payment_id, self.initiator or self.payer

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

    def is_visible_to(self, user: str) -> bool:
        """Return whether it is in the history of ``user``, who ordered it or is a party to it if it committed."""
        payment = self.payment
        return user == payment.key[1] or (self.is_committed and user in (payment.payer, payment.payee))


class PayerAuthorization(Record, frozen=True):
    """The evidence for a prepare (`nodes.core.authorization`). The time is in microseconds since 1970."""

    token: str
    fingerprint: int
    accepted_at_us: int


class Prepare(Record, frozen=True):
    """Phase one, gateway to bank: place a hold and vote. A bank votes no if ``authorization`` is missing.

    The memo, end-to-end id, creditor reference, actor and duration are not sent, so at a bank they are empty.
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
