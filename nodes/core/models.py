"""The messages and records that the gateway and the banks exchange.

A *transaction* is a requested operation: a payment, a refund, a freeze or any other `Kind`. The party that
requested it is its *initiator*. An *attempt* is one round of two-phase commit for a transaction, within one epoch
(one term of a gateway process). The glossary in docs/reference/glossary.md defines the other terms.

A field that is declared with ``field(name=...)`` is stored under that name in the hash chains, the databases and
the files.

To add a field to a payment, follow CONTRIBUTING.md.
"""

from enum import IntEnum
from hashlib import sha256

from msgspec import Struct, field

from nodes.core.kinds import APPROVALS, GATEWAY_ONLY, HIDDEN
from nodes.core.kinds import Kind as Kind  # noqa: PLC0414 - it is imported with the records that contain it

PAYMENT_ID_BYTES = 16

IdempotencyKey = tuple[bytes, str]
"""The pair (payment ID, initiator), which identifies a transaction. A payment ID is unique only per initiator.

Unpack the key to read its parts. It is a plain tuple for speed, because every payment builds about twenty keys.
"""

BY_OPERATOR = "@operator"
BY_GATEWAY = "@gateway"
"""`BY_OPERATOR` and `BY_GATEWAY` are the two initiators that are not users."""

THE_BANK = ""
"""The payer or payee name that represents the bank itself.

The bank's side of such a transaction is posted to its paid-in account.
"""

LOST_MEMO = "\x7f"
"""The placeholder memo of a transaction that was recovered from the banks' ledgers, which do not store memos.

It is not a valid memo, so no client can send it.
"""

UNKNOWN_USER = "?"
"""The placeholder payee of a recovered decline, used when no bank's ledger identifies the payee.

It is not a valid user name.
"""


class Record(Struct, frozen=True, gc=False, omit_defaults=True):
    """The base class for immutable values with named fields.

    Use `msgspec.structs.replace` to make a modified copy.

    A record cannot be part of a reference cycle, so the garbage collector does not need to track it. Fields that
    have their default value are omitted when a record is encoded. Adding a field therefore leaves existing hashes
    valid (see `nodes.core.history.hash_chain`).
    """


class Outcome(IntEnum):
    """The state of a transaction. The values match interbank.v1.Outcome."""

    PENDING = 1
    COMMITTED = 2
    DECLINED = 3


class Reason(IntEnum):
    """The reason why a transaction was declined. The values match interbank.v1.DeclineReason."""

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
    ACCOUNT_EXISTS = 23
    OPENING_BALANCE_DIFFERS = 24
    REQUEST_ALREADY_PAID = 25
    REQUEST_CANCELLED = 26
    REQUEST_EXPIRED = 27
    MANDATE_CHARGE_LIMIT_EXCEEDED = 28
    MANDATE_PERIOD_LIMIT_EXCEEDED = 29
    MANDATE_REVOKED = 30
    MANDATE_EXPIRED = 31
    PAYER_DISABLED = 32
    DECLINED_BY_BANK = 33
    MANAGED_BY_BANK = 34
    API_KEY_LIMIT_EXCEEDED = 40
    PERIOD_NOT_SUPPORTED = 41
    """No longer given, but part of the wire contract and of recorded decisions."""
    FLOAT_CANNOT_PAY_MERCHANT = 42
    OTHER_LEG_DECLINED = 43
    CASH_PAYOUT_STOPPED = 44
    """Never sent to a bank, which may not learn of the other legs, and whose release may not know this reason."""


class VoteKind(IntEnum):
    """A bank's response to a prepare. The values match interbank.v1.VoteKind."""

    YES = 1
    NO = 2
    COMMITTED = 3
    ABORTED = 4


class Period(IntEnum):
    """How often a mandate's allowance is renewed. The values match interbank.v1.Period."""

    DAY = 1
    WEEK = 2
    MONTH = 3
    QUARTER = 4
    YEAR = 5
    ANCHORED_WEEK = 6
    ANCHORED_MONTH = 7
    ANCHORED_QUARTER = 8
    ANCHORED_YEAR = 9


class MandateTerms(Record, frozen=True):
    """The limits on the charges that a mandate allows (see `nodes.core.mandates`).

    ``time_zone`` is the IANA name of the time zone in which the mandate's periods begin and end.
    """

    per_charge_minor: int
    per_period_minor: int
    period: Period
    time_zone: str
    ends_at_us: int = 0
    """When the mandate expires, or 0 if it lasts until it is revoked."""
    starts_at_us: int = 0
    """When the gateway accepted the grant, if the period is anchored to that time.

    It is 0 for a calendar period, and in a payment request.
    """


class RequestTerms(Record, frozen=True):
    """The fields that are specific to a payment request (see `nodes.core.payment_requests`)."""

    secret: bytes
    """The random part of the link with which a payer approves the request."""
    payer: str = ""
    """The only user who may approve the request, or empty if any user may."""
    is_manual_capture: bool = False
    return_url: str = ""


class Transaction(Record, frozen=True):
    """A validated request to execute a transaction of any `Kind`.

    A retry must repeat every field that the initiator supplied.
    """

    payment_id: bytes
    payer: str
    payer_bank: str
    payee: str
    payee_bank: str
    amount_minor: int
    currency: str
    memo: str
    kind: Kind = Kind.PAYMENT
    reference: IdempotencyKey | None = None
    """The idempotency key of the earlier transaction that this transaction refers to, if any."""
    other_initiator: str = field(default="", name="initiator")
    """The `initiator` if it is the payee, `BY_OPERATOR` or `BY_GATEWAY`. Empty if the payer is the initiator."""
    expires_at_us: int = 0
    """When an authorization or a payment request expires: ``duration_s`` after the gateway accepted it."""
    released_minor: int = 0
    """For a partial capture, the part of the authorized amount that is released back to the payer."""
    is_remainder: bool = False
    """Whether this is a refund of everything that has not yet been refunded.

    Such a refund is requested without an amount, so ``amount_minor`` is 0 until the coordinator calculates it.
    """
    duration_s: int = 0
    actor: str = ""
    """For an operator's transaction, the person who ordered it. The memo contains the reason that they gave."""
    end_to_end_id: str = ""
    """The payer's reference for a payment."""
    creditor_reference: str = ""
    """The payee's reference for a payment."""
    mandate: IdempotencyKey | None = None
    """For a transaction that charges or ends a mandate, the key of the transaction that granted the mandate."""
    mandate_terms: MandateTerms | None = None
    """The terms of the mandate that this transaction grants or, for a payment request, asks for."""
    request_terms: RequestTerms | None = None
    metadata: str = ""
    """The initiator's custom key-value pairs, as a JSON object with sorted keys. Empty if there are none."""
    key_text: str = ""
    """The text from which the payment ID was derived, if the initiator sent it. A leg has its group's key."""
    api_key_id: str = ""
    """The ID of the API key that ordered a payment or an authorization. A retry may use other credentials."""
    till_id: str = ""
    """The API key ID of the till that ordered a payment request or a refund. Only the till's owner may see it.

    An approval inherits the till of its request. Banks do not store it, so a recovery from their ledgers loses it.
    """
    is_cash: bool = False
    """Whether staff have said that a deposit or a withdrawal was paid in cash. Only staff may see it.

    Banks do not store it, so a recovery from their ledgers loses it.
    """

    @property
    def initiator(self) -> str:
        """The party that ordered the transaction: a user, `BY_OPERATOR` or `BY_GATEWAY`."""
        return self.other_initiator or self.payer

    @property
    def key(self) -> IdempotencyKey:
        """The idempotency key, which consists of the payment ID and the initiator."""
        return self.payment_id, self.other_initiator or self.payer

    @property
    def original_id(self) -> bytes:
        """The payment ID of the transaction in ``reference``, or empty bytes if there is no reference."""
        payment_id, _ = self.reference or (b"", "")
        return payment_id

    @property
    def request_key(self) -> IdempotencyKey | None:
        """The key of the payment request that this transaction approves, or None."""
        return self.reference if self.kind in APPROVALS else None

    @property
    def banks(self) -> tuple[str, ...]:
        """The banks that take part in the transaction.

        There is only one if both accounts are at the same bank, and there are none for the kinds in
        `GATEWAY_ONLY`.
        """
        if self.kind in GATEWAY_ONLY:
            return ()
        if self.payer_bank == self.payee_bank:
            return (self.payer_bank,)
        return self.payer_bank, self.payee_bank

    def may_involve(self, bank: str) -> bool:
        """Return whether ``bank`` may have a hold for the transaction.

        A recovered decline with an unknown payee may not list all of its banks, so it may involve any bank.
        """
        return bank in self.banks or self.payee == UNKNOWN_USER


class Decision(Record, frozen=True):
    """The gateway's record of a transaction's outcome. It is written once and never changed.

    ``sequence`` numbers the decisions consecutively, without gaps. Times are in microseconds since 1970, according
    to the gateway's clock.
    """

    sequence: int
    epoch: int
    transaction: Transaction = field(name="payment")
    outcome: Outcome
    reason: Reason
    created_at_us: int
    decided_at_us: int
    payer_voted_at_us: int = 0
    """When the vote of the payer's bank arrived, or 0 if it did not arrive before the decision."""
    payee_voted_at_us: int = 0
    """When the vote of the payee's bank arrived, or 0 if it did not arrive before the decision."""

    @property
    def is_committed(self) -> bool:
        """Whether the transaction takes effect."""
        return self.outcome is Outcome.COMMITTED

    def is_visible_to(self, user: str) -> bool:
        """Return whether ``user`` is allowed to see the transaction.

        The initiator can always see it. The payer and the payee can see it only if it committed and its kind is
        not in `HIDDEN`.
        """
        transaction = self.transaction
        return user == transaction.initiator or (
            self.is_committed and user in (transaction.payer, transaction.payee) and transaction.kind not in HIDDEN
        )


class Consent(Record, frozen=True):
    """The evidence that the initiator ordered a transaction (`nodes.core.consent`)."""

    token: str
    fingerprint: int
    accepted_at_us: int
    """When the gateway accepted the request, in microseconds since 1970."""


class Prepare(Record, frozen=True):
    """The message of phase one, in which the gateway asks a bank to place a hold and vote.

    The bank votes no if ``consent`` is missing. The gateway sends only the fields that a bank checks (see
    `nodes.wire.codec`), so the memo and the metadata are empty when the bank receives the transaction.
    """

    transaction: Transaction
    epoch: int
    consent: Consent | None = None


class AttemptRecord(Record, frozen=True):
    """The base class for records and messages that concern one attempt."""

    payment_id: bytes
    initiator: str = field(name="payer")
    epoch: int

    @property
    def key(self) -> IdempotencyKey:
        """The idempotency key of the attempt's transaction."""
        return self.payment_id, self.initiator

    @property
    def attempt(self) -> AttemptKey:
        """The attempt that this record is about."""
        return AttemptKey(self.payment_id, self.initiator, self.epoch)


class AttemptKey(AttemptRecord, frozen=True, order=True):
    """The identity of an attempt: the idempotency key of its transaction, plus the epoch."""


class Vote(AttemptRecord, frozen=True):
    """A bank's response to a prepare. The bank makes the vote durable before sending it to the gateway."""

    kind: VoteKind
    reason: Reason


class DecisionMessage(AttemptRecord, frozen=True):
    """The message of phase two, in which the gateway tells a bank to commit or abort an attempt."""

    commit: bool


class Contradiction(AttemptRecord, frozen=True):
    """A warning for the operator that a message from a peer conflicts with a node's own records.

    ``received`` describes the message, and ``recorded`` describes what the node has on record.
    """

    received: str
    recorded: str


def new_gateway_id(about: IdempotencyKey, now_us: int) -> bytes:
    """Return a new payment ID for a transaction that ends the transaction with the key ``about``.

    Like a UUIDv7, the ID starts with a timestamp, so the IDs sort by time.
    """
    payment_id, initiator = about
    return ((now_us // 1000).to_bytes(6) + sha256(payment_id + initiator.encode()).digest())[:PAYMENT_ID_BYTES]
