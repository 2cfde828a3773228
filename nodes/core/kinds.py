"""The kinds of transaction, a table of their traits, and the sets of kinds that are derived from that table.

A rule that applies to several kinds uses one of these sets instead of listing the kinds. To add a kind, follow
"Common changes" in CONTRIBUTING.md.
"""

from collections.abc import Callable, Iterable
from enum import IntEnum
from typing import Literal

from msgspec import Struct

from nodes.core.roles import Scope


class Kind(IntEnum):
    """The kind of a transaction. `TRAITS` describes each kind. The values match interbank.v1.TransactionKind."""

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
    OPEN = 13
    MANDATE = 14
    CHARGE = 15
    TERMINATION = 16
    REQUEST = 17
    CANCELLATION = 18
    REQUEST_EXPIRY = 19
    REVOCATION = 20


class Traits(Struct, frozen=True, kw_only=True):
    """The properties that determine how the rules treat one kind of transaction.

    No field has a default, so a new kind must specify every property.
    """

    ordered_by: Literal[
        "payer",
        "payee",
        "payer or operator",
        "payee or operator",
        "payer or payee or operator",
        "operator",
        "gateway",
    ]
    """The parties that may initiate the transaction."""
    effect: Literal["transfer", "reserve", "release", "set status", "journal only", "gateway only"]
    """What the banks do when the transaction commits.

    With "journal only", they record it without changing an account. With "gateway only", they take no part.
    """
    accounts: Literal[
        "customer to customer", "bank to customer", "customer to bank", "bank to bank", "merchant only"
    ]
    """The types of the payer and the payee. With "merchant only", the merchant is recorded as both."""
    refers_to: Literal[
        "nothing", "request", "request, if any", "transfer", "authorization", "debt", "allowance", "end of mandate"
    ]
    """What the transaction's reference identifies. This selects the rule in `nodes.core.follow_ons`."""
    amount: Literal["positive", "zero", "zero or positive"]
    """The amounts that may commit."""
    blocked_by: Literal["freeze or closure", "closure", "nothing"]
    """Which changes to the status of the payer's account make a bank decline the transaction."""
    shown_as: Kind | None
    """The kind that customers see, or None if the transaction is hidden from its payer and its payee."""
    api_key_scope: Scope | None
    """The scope that an API key needs to order this kind, or None if banks never accept it from an API key."""
    is_spending: bool
    """Whether the amount counts towards the payer's limits."""
    is_refundable: bool
    """Whether the transaction can be refunded."""


TRAITS = {
    # Moves the amount from the payer to the payee.
    Kind.PAYMENT: Traits(
        ordered_by="payer", effect="transfer", accounts="customer to customer",
        refers_to="request, if any", amount="positive", blocked_by="freeze or closure",
        shown_as=Kind.PAYMENT, api_key_scope=Scope.PAY, is_spending=True, is_refundable=True,
    ),
    # Returns money to the original payer. The payer of a refund is the payee of the original transaction.
    Kind.REFUND: Traits(
        ordered_by="payer or operator", effect="transfer", accounts="customer to customer",
        refers_to="transfer", amount="positive", blocked_by="freeze or closure",
        shown_as=Kind.REFUND, api_key_scope=Scope.REFUNDS, is_spending=False, is_refundable=False,
    ),
    # Reserves the amount in the payer's account.
    Kind.AUTHORIZATION: Traits(
        ordered_by="payer", effect="reserve", accounts="customer to customer",
        refers_to="request, if any", amount="positive", blocked_by="freeze or closure",
        shown_as=Kind.AUTHORIZATION, api_key_scope=Scope.PAY, is_spending=True, is_refundable=False,
    ),
    # Pays the amount out of an authorization's reservation, and releases the rest of the reservation.
    Kind.CAPTURE: Traits(
        ordered_by="payee", effect="transfer", accounts="customer to customer",
        refers_to="authorization", amount="positive", blocked_by="freeze or closure",
        shown_as=Kind.CAPTURE, api_key_scope=Scope.REFUNDS, is_spending=True, is_refundable=True,
    ),
    # Releases a reservation before its deadline.
    Kind.VOID: Traits(
        ordered_by="payee or operator", effect="release", accounts="customer to customer",
        refers_to="authorization", amount="positive", blocked_by="nothing",
        shown_as=Kind.VOID, api_key_scope=Scope.REFUNDS, is_spending=False, is_refundable=False,
    ),
    # Releases a reservation at its deadline.
    Kind.EXPIRY: Traits(
        ordered_by="gateway", effect="release", accounts="customer to customer",
        refers_to="authorization", amount="positive", blocked_by="nothing",
        shown_as=Kind.EXPIRY, api_key_scope=None, is_spending=False, is_refundable=False,
    ),
    # Adds money to an account.
    Kind.DEPOSIT: Traits(
        ordered_by="operator", effect="transfer", accounts="bank to customer",
        refers_to="nothing", amount="positive", blocked_by="freeze or closure",
        shown_as=Kind.DEPOSIT, api_key_scope=None, is_spending=False, is_refundable=False,
    ),
    # Takes money out of an account.
    Kind.WITHDRAWAL: Traits(
        ordered_by="operator", effect="transfer", accounts="customer to bank",
        refers_to="nothing", amount="positive", blocked_by="freeze or closure",
        shown_as=Kind.WITHDRAWAL, api_key_scope=None, is_spending=False, is_refundable=False,
    ),
    # Cancels one bank's debt to another for a settlement window. The payer is the creditor bank.
    Kind.SETTLEMENT: Traits(
        ordered_by="operator", effect="transfer", accounts="bank to bank",
        refers_to="debt", amount="positive", blocked_by="freeze or closure",
        shown_as=Kind.SETTLEMENT, api_key_scope=None, is_spending=False, is_refundable=False,
    ),
    # Stops an account from paying and receiving.
    Kind.FREEZE: Traits(
        ordered_by="operator", effect="set status", accounts="customer to bank",
        refers_to="nothing", amount="zero", blocked_by="closure",
        shown_as=Kind.FREEZE, api_key_scope=None, is_spending=False, is_refundable=False,
    ),
    # Lets a frozen account pay and receive again.
    Kind.UNFREEZE: Traits(
        ordered_by="operator", effect="set status", accounts="customer to bank",
        refers_to="nothing", amount="zero", blocked_by="closure",
        shown_as=Kind.UNFREEZE, api_key_scope=None, is_spending=False, is_refundable=False,
    ),
    # Closes an empty account permanently.
    Kind.CLOSE: Traits(
        ordered_by="operator", effect="set status", accounts="customer to bank",
        refers_to="nothing", amount="zero", blocked_by="freeze or closure",
        shown_as=Kind.CLOSE, api_key_scope=None, is_spending=False, is_refundable=False,
    ),
    # Creates the payee's account. The amount is the opening balance, with which the account's statements begin.
    Kind.OPEN: Traits(
        ordered_by="operator", effect="transfer", accounts="bank to customer",
        refers_to="nothing", amount="zero or positive", blocked_by="freeze or closure",
        shown_as=None, api_key_scope=None, is_spending=False, is_refundable=False,
    ),
    # Grants a mandate without a first payment.
    Kind.MANDATE: Traits(
        ordered_by="payer", effect="journal only", accounts="customer to customer",
        refers_to="request", amount="zero", blocked_by="freeze or closure",
        shown_as=Kind.MANDATE, api_key_scope=None, is_spending=False, is_refundable=False,
    ),
    # Moves the amount from the payer to the merchant under a mandate. Customers see it as a payment.
    Kind.CHARGE: Traits(
        ordered_by="payee", effect="transfer", accounts="customer to customer",
        refers_to="allowance", amount="positive", blocked_by="freeze or closure",
        shown_as=Kind.PAYMENT, api_key_scope=Scope.CHARGE, is_spending=True, is_refundable=True,
    ),
    # Tells the banks that a mandate was revoked.
    Kind.TERMINATION: Traits(
        ordered_by="gateway", effect="journal only", accounts="customer to customer",
        refers_to="end of mandate", amount="zero", blocked_by="nothing",
        shown_as=Kind.TERMINATION, api_key_scope=None, is_spending=False, is_refundable=False,
    ),
    # Asks a payer for the amount, for a mandate, or for both.
    Kind.REQUEST: Traits(
        ordered_by="payer", effect="gateway only", accounts="merchant only",
        refers_to="nothing", amount="zero or positive", blocked_by="nothing",
        shown_as=Kind.REQUEST, api_key_scope=None, is_spending=False, is_refundable=False,
    ),
    # Cancels an unpaid payment request before its deadline.
    Kind.CANCELLATION: Traits(
        ordered_by="payer or operator", effect="gateway only", accounts="merchant only",
        refers_to="request", amount="zero", blocked_by="nothing",
        shown_as=Kind.CANCELLATION, api_key_scope=None, is_spending=False, is_refundable=False,
    ),
    # Expires an unpaid payment request at its deadline.
    Kind.REQUEST_EXPIRY: Traits(
        ordered_by="gateway", effect="gateway only", accounts="merchant only",
        refers_to="request", amount="zero", blocked_by="nothing",
        shown_as=Kind.REQUEST_EXPIRY, api_key_scope=None, is_spending=False, is_refundable=False,
    ),
    # Revokes a mandate, so that the gateway declines any further charges.
    Kind.REVOCATION: Traits(
        ordered_by="payer or payee or operator", effect="gateway only", accounts="customer to customer",
        refers_to="end of mandate", amount="zero", blocked_by="nothing",
        shown_as=Kind.REVOCATION, api_key_scope=None, is_spending=False, is_refundable=False,
    ),
}  # fmt: skip


def _where(condition: Callable[[Traits], bool]) -> frozenset[Kind]:
    return frozenset(kind for kind, traits in TRAITS.items() if condition(traits))


# -- by effect ------------------------------------------------------------------

TRANSFERS = _where(lambda traits: traits.effect == "transfer")
"""The kinds that move their amount from the payer to the payee."""
RESERVATIONS = _where(lambda traits: traits.effect == "reserve")
RELEASES = _where(lambda traits: traits.effect == "release")
STATUS_CHANGES = _where(lambda traits: traits.effect == "set status")
GATEWAY_ONLY = _where(lambda traits: traits.effect == "gateway only")
"""The kinds in which no bank takes part. They are recorded only if they commit."""
WITHOUT_POSTING = GATEWAY_ONLY | _where(lambda traits: traits.effect == "journal only")
"""The kinds that do not change any account."""

# -- by initiator ---------------------------------------------------------------

ORDERED_BY_PAYER = _where(lambda traits: traits.ordered_by in ("payer", "payer or operator")) - GATEWAY_ONLY
"""The kinds that a bank accepts from the payer, and from no other customer."""
ORDERED_BY_PAYEE = _where(lambda traits: traits.ordered_by in ("payee", "payee or operator"))
"""The kinds that the payee may order, and the payer may not."""
ORDERED_BY_OPERATOR = _where(lambda traits: "operator" in traits.ordered_by) - GATEWAY_ONLY
"""The kinds that a bank accepts from the operator."""
ORDERED_BY_GATEWAY = _where(lambda traits: traits.ordered_by == "gateway")

# -- by reference ---------------------------------------------------------------

FOLLOW_ONS = _where(lambda traits: traits.refers_to != "nothing")
"""The kinds that may have a reference."""
NEED_REFERENCE = FOLLOW_ONS - _where(lambda traits: traits.refers_to == "request, if any")
REQUEST_ENDINGS = _where(lambda traits: traits.refers_to in ("request", "request, if any"))
APPROVALS = REQUEST_ENDINGS - GATEWAY_ONLY
"""The kinds that approve a payment request when they refer to one."""
ENDINGS = _where(lambda traits: traits.refers_to == "authorization")
"""The kinds that end an authorization: capture, void and expiry."""
MANDATE_ENDINGS = _where(lambda traits: traits.refers_to == "end of mandate")
MANDATE_USES = MANDATE_ENDINGS | _where(lambda traits: traits.refers_to == "allowance")
INHERITING = ENDINGS | _where(lambda traits: traits.refers_to == "transfer")
"""The kinds that inherit the payer's and payee's references from the payment or authorization that they follow."""
REFUNDABLE = _where(lambda traits: traits.is_refundable)

# -- by accounts ----------------------------------------------------------------

FROM_BANK = _where(lambda traits: traits.accounts in ("bank to customer", "bank to bank"))
TO_BANK = _where(lambda traits: traits.accounts in ("customer to bank", "bank to bank"))
ACCOUNT_OPERATIONS = FROM_BANK ^ TO_BANK
"""The kinds that involve a bank and one of its own customers. A bank with its own ledger declines them."""
FUNDING = (ACCOUNT_OPERATIONS & TRANSFERS) - {Kind.OPEN}
"""The kinds that add money to an existing account, or take money out of it."""
MERCHANT_ONLY = _where(lambda traits: traits.accounts == "merchant only")
NEVER_BLOCKED = _where(lambda traits: traits.blocked_by == "nothing")
BLOCKED_ONLY_BY_CLOSURE = _where(lambda traits: traits.blocked_by == "closure")

# -- settlement and limits ------------------------------------------------------

CLEARED = TRANSFERS - ACCOUNT_OPERATIONS
"""The kinds that change what the payer's bank owes the payee's bank, when those are different banks."""
CUSTOMER_TRANSFERS = TRANSFERS - FROM_BANK - TO_BANK
"""The kinds that move money between two customers. Settlement windows count only these kinds."""
BALANCE_CHANGES = TRANSFERS - (FROM_BANK & TO_BANK)
"""The kinds that change a customer's balance. A settlement only pays for transfers that have already done so."""
NEW_DEBITS = (CUSTOMER_TRANSFERS | RESERVATIONS) - ENDINGS
"""The kinds that claim a customer's unreserved money for another customer.

The gateway checks the limits when such a transaction starts. A bank with its own ledger debits the payer before it
votes.
"""
SPENDING = _where(lambda traits: traits.is_spending)

# -- what customers see ---------------------------------------------------------

HIDDEN = _where(lambda traits: traits.shown_as is None)
LISTED = frozenset(TRAITS) - WITHOUT_POSTING
"""The kinds that can appear in a list of payments."""
FILTERABLE = frozenset(TRAITS[kind].shown_as or kind for kind in LISTED)
"""The kinds by which a customer can filter a list of payments."""

# -- by amount ------------------------------------------------------------------

MAY_BE_ZERO = _where(lambda traits: traits.amount != "positive")
_ALWAYS_ZERO = _where(lambda traits: traits.amount == "zero")


def is_valid_amount(kind: Kind, amount_minor: int) -> bool:
    """Return whether ``amount_minor`` is a valid amount for a committed transaction of this kind."""
    return kind not in _ALWAYS_ZERO if amount_minor > 0 else amount_minor == 0 and kind in MAY_BE_ZERO


def names_of(kinds: Iterable[Kind]) -> tuple[str, ...]:
    """Return the names of the kinds as clients and logs spell them, such as ``request_expiry``, in enum order."""
    return tuple(kind.name.lower() for kind in sorted(kinds))
