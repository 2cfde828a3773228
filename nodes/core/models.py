"""The messages and records that the gateway and the banks exchange.

A *transaction* is what somebody requested: a payment, a refund, a freeze or any other `Kind`. Whoever requested it
is its *initiator*. An *attempt* is one try of the gateway to execute a transaction, in one epoch. The glossary in
docs/explanation/architecture.md has all terms.

A field that is declared with ``field(name=...)`` has that name in the hash chains, the databases and the files.

To add a field to a payment, follow docs/contributing/adding-a-field.md.
"""

from enum import IntEnum
from hashlib import sha256

from msgspec import Struct, field

from nodes.core.kinds import APPROVALS, GATEWAY_ONLY, HIDDEN
from nodes.core.kinds import Kind as Kind  # noqa: PLC0414 - it is imported with the records that contain it

PAYMENT_ID_BYTES = 16

IdempotencyKey = tuple[bytes, str]
"""(payment id, initiator), which identifies a transaction. A payment id is unique only for its initiator.

Unpack it to read its parts. It is a plain tuple because every payment builds about twenty of them.
"""

BY_OPERATOR = "@operator"
BY_GATEWAY = "@gateway"
"""The initiators that are not users."""

THE_BANK = ""
"""The payer or payee that stands for the bank itself, whose side is posted to its paid-in account."""

LOST_MEMO = "\x7f"
"""The memo of a transaction recovered from the banks' ledgers, which store no memos. It is not a valid memo."""

UNKNOWN_USER = "?"
"""The payee of a recovered decline whose payee no ledger names. It is not a valid user name."""


class Record(Struct, frozen=True, gc=False, omit_defaults=True):
    """An immutable value with named fields. Copy one with `msgspec.structs.replace`.

    A record cannot be part of a reference cycle, so the garbage collector need not track it. Its encoding omits
    fields that have their default, which is how a new field leaves old hashes valid (`nodes.core.hash_chain`).
    """


class Outcome(IntEnum):
    """The state of a transaction. The values are those of interbank.v1.Outcome."""

    PENDING = 1
    COMMITTED = 2
    DECLINED = 3


class Reason(IntEnum):
    """Why a transaction was declined. The values are those of interbank.v1.DeclineReason."""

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


class VoteKind(IntEnum):
    """A bank's response to a prepare. The values are those of interbank.v1.VoteKind."""

    YES = 1
    NO = 2
    COMMITTED = 3
    ABORTED = 4


class Period(IntEnum):
    """How often a mandate's allowance is renewed. The values are those of interbank.v1.Period."""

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
    """What a mandate allows (`nodes.core.mandates`). ``time_zone`` is the IANA name of that of its periods."""

    per_charge_minor: int
    per_period_minor: int
    period: Period
    time_zone: str
    ends_at_us: int = 0
    """0 if it lasts until it is revoked."""
    starts_at_us: int = 0
    """When the gateway accepted the grant, if the period is anchored. Otherwise, and in a request, it is 0."""


class RequestTerms(Record, frozen=True):
    """What only a payment request has (`nodes.core.payment_requests`)."""

    secret: bytes
    """The random part of its link."""
    payer: str = ""
    """The only user who may approve it, or empty."""
    is_manual_capture: bool = False
    return_url: str = ""


class Transaction(Record, frozen=True):
    """A validated request of any `Kind`. A retry must repeat every field that was requested."""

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
    """The earlier transaction that this one refers to."""
    other_initiator: str = field(default="", name="initiator")
    """The `initiator` if that is the payee, `BY_OPERATOR` or `BY_GATEWAY`. Empty if it is the payer."""
    expires_at_us: int = 0
    """The deadline of an authorization or a request: ``duration_s`` after the gateway accepted it."""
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
    mandate: IdempotencyKey | None = None
    """The transaction that granted the mandate which this one charges or ends."""
    mandate_terms: MandateTerms | None = None
    """Those of the mandate that it grants or, for a request, asks for."""
    request_terms: RequestTerms | None = None
    metadata: str = ""
    """The initiator's own keys and values, as a JSON object with sorted keys. Empty if there are none."""
    key_text: str = ""
    """The text from which the payment id derives, if the initiator sent it."""
    api_key_id: str = ""
    """The API key that ordered a payment or an authorization. A retry may come with other credentials."""

    @property
    def initiator(self) -> str:
        """Who ordered it: a user, `BY_OPERATOR` or `BY_GATEWAY`."""
        return self.other_initiator or self.payer

    @property
    def key(self) -> IdempotencyKey:
        """Its payment id and its initiator."""
        return self.payment_id, self.other_initiator or self.payer

    @property
    def original_id(self) -> bytes:
        """The payment id in its ``reference``. It is empty if there is no reference."""
        payment_id, _ = self.reference or (b"", "")
        return payment_id

    @property
    def request_key(self) -> IdempotencyKey | None:
        """The payment request that it approves, if any."""
        return self.reference if self.kind in APPROVALS else None

    @property
    def banks(self) -> tuple[str, ...]:
        """The participants: two banks, one if it has both accounts, and none for `GATEWAY_ONLY`."""
        if self.kind in GATEWAY_ONLY:
            return ()
        if self.payer_bank == self.payee_bank:
            return (self.payer_bank,)
        return self.payer_bank, self.payee_bank

    def may_involve(self, bank: str) -> bool:
        """Return whether ``bank`` may have a hold for the transaction. A recovered decline may omit a bank."""
        return bank in self.banks or self.payee == UNKNOWN_USER


class Decision(Record, frozen=True):
    """The gateway's record of a transaction's outcome, written once.

    ``sequence`` increases without gaps. Times are in microseconds since 1970, by the gateway's clock.
    """

    sequence: int
    epoch: int
    transaction: Transaction = field(name="payment")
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
        """Whether the transaction takes effect."""
        return self.outcome is Outcome.COMMITTED

    def is_visible_to(self, user: str) -> bool:
        """Return whether ``user`` sees it. Its initiator always does, and its payer and payee if it committed.

        The payer and the payee do not see a kind that is `HIDDEN`.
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
    """Phase one, gateway to bank: place a hold and vote. A bank votes no if ``consent`` is missing.

    Only what a bank checks is sent (`nodes.wire.codec`), so at a bank the memo and the metadata are empty.
    """

    transaction: Transaction
    epoch: int
    consent: Consent | None = None


class AttemptRecord(Record, frozen=True):
    """The base of the records about one attempt."""

    payment_id: bytes
    initiator: str = field(name="payer")
    epoch: int

    @property
    def key(self) -> IdempotencyKey:
        """The idempotency key of its transaction."""
        return self.payment_id, self.initiator

    @property
    def attempt(self) -> "AttemptKey":
        """The attempt that this record is about."""
        return AttemptKey(self.payment_id, self.initiator, self.epoch)


class AttemptKey(AttemptRecord, frozen=True, order=True):
    """Identifies an attempt by the idempotency key of its transaction, and the epoch."""


class Vote(AttemptRecord, frozen=True):
    """Bank to gateway: the durable response to a prepare."""

    kind: VoteKind
    reason: Reason


class DecisionMessage(AttemptRecord, frozen=True):
    """Phase two, gateway to bank: commit or abort the attempt."""

    commit: bool


class Contradiction(AttemptRecord, frozen=True):
    """A warning for the operator: what was ``received`` from a peer conflicts with what is ``recorded``."""

    received: str
    recorded: str


def new_gateway_id(about: IdempotencyKey, now_us: int) -> bytes:
    """Return an id for a transaction that ends the one under ``about``. Ids are ordered by time, like UUIDv7."""
    payment_id, initiator = about
    return ((now_us // 1000).to_bytes(6) + sha256(payment_id + initiator.encode()).digest())[:PAYMENT_ID_BYTES]
