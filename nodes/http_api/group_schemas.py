"""The request and response bodies of payment groups, written by the rules in `nodes.http_api.schemas`."""

from pydantic import Field

from interbank.enums import OutcomeName
from interbank.group_ids import LEGS_MAX, LEGS_MIN
from interbank.v1 import payment_pb2
from nodes.http_api.schemas import (
    Amount,
    Currency,
    Memo,
    Minor,
    OptionalText,
    Payment,
    PaymentDetails,
    ProblemDocument,
    Resource,
    StrictModel,
    TransactionResult,
    open_enum,
)


class Leg(StrictModel):
    """One payment of a payment group. Its fields follow the same rules as those of a single payment."""

    payee_account: str = Field(examples=["bob@HDFC"])
    """The account to send the money to, in the form `user@BANK`. Several legs may have the same payee."""
    amount_minor: Amount
    """The amount, as a string of digits in minor units of the group's `currency`."""
    memo: Memo = ""
    """A note that both you and this leg's payee can see, of up to 140 characters on one line."""
    end_to_end_id: str = ""
    """Your reference for the payment, which the payee can also see, of up to 35 characters on one line."""
    creditor_reference: str = ""
    """The reference from the payee's invoice, of up to 35 characters on one line."""
    metadata: dict[str, str] = Field(default_factory=dict, examples=[{"order": "1042"}])
    """Key-value pairs for your own use, which the payee never sees. You can send up to 20 keys of up to 40
    characters each, and up to 2 KiB of keys and values for each leg."""


class PaymentGroupOrder(StrictModel):
    """The request body for several payments from one of your own accounts, of which all or none are made."""

    payer_account: str = Field(examples=["alice@ICICI"])
    """The account to take the money from, in the form `user@BANK`. It must be one of your own accounts."""
    currency: Currency
    """The currency of all amounts, as an ISO 4217 code in upper or lower case."""
    legs: list[Leg] = Field(min_length=LEGS_MIN, max_length=LEGS_MAX)
    """The 2 to 100 payments. A retry must send them in the same order."""


class _Group(Resource):
    id: str = Field(validation_alias="group_id")
    """The unique ID of the payment group, which begins with `grp_`."""
    idempotency_key: OptionalText
    """The idempotency key with which you sent the group, or a UUID that works as the same key. Null if a recovery
    has lost the key, which still finds the group."""
    outcome: OutcomeName
    """The outcome of every leg. `committed` and `declined` are final, and `pending` means that the group is still
    being processed."""
    reason: OptionalText = open_enum(payment_pb2.DeclineReason)
    """Why the leg at `failed_leg` was declined. Null unless `outcome` is `declined`."""
    failed_leg: int | None
    """The index in `legs` of the leg that failed first, counted from 0. The other legs have the reason
    `other_leg_declined`, even if they would have failed too. Null unless `outcome` is `declined`."""
    amount_minor: Minor
    """The total of all legs, in minor units of `currency`."""
    currency: str
    """The currency of all legs, as an ISO 4217 code such as `INR`."""


class PaymentGroup(_Group):
    """Several payments from one account that have one outcome."""

    legs: list[PaymentDetails]
    """The payments in the order of the request, each with the amount that its payee has refunded."""


class PaymentGroupResult(_Group):
    """A payment group, as returned by the request that paid it."""

    legs: list[Payment]
    """The payments in the order of the request. Each has its own `transaction_id`."""
    replayed: bool
    """Whether the idempotency key had been used before. If it is `true`, this request did nothing new, and the
    response shows the outcome that was recorded earlier."""


class GroupDeclined(ProblemDocument):
    """The error response for a payment group that was declined. No leg was paid."""

    payment: TransactionResult
    """The leg that failed. Its `leg_index` field tells you which leg it is, and its `reason` field why."""
    payment_group: PaymentGroupResult
    """The declined group, with all of its legs."""
