"""What staff are told about a decline. Customers read `interbank.describe_reason` instead."""

from nodes.core.models import Reason

CAUSES: dict[int, str] = {
    Reason.INSUFFICIENT_FUNDS: "{payer} had too little money available",
    Reason.PAYER_ACCOUNT_NOT_FOUND: "{payer} did not exist",
    Reason.PAYEE_ACCOUNT_NOT_FOUND: "{payee} did not exist",
    Reason.CURRENCY_MISMATCH: "an account or its bank's ledger uses a different currency",
    Reason.BANK_UNAVAILABLE: "the gateway did not receive every bank's vote before the deadline",
    Reason.BALANCE_LIMIT_EXCEEDED: "the bank would have exceeded its ceiling, which only its own host can raise",
    Reason.ABORTED_BY_BANK: "a bank had already recorded this attempt as aborted, or another was still in doubt",
    Reason.NOT_AUTHORIZED: "a bank could not verify that the initiator authorized it",
    Reason.NOT_REFUNDABLE: "only a committed payment or capture can be refunded",
    Reason.EXCEEDS_REFUNDABLE: "the refunds would have exceeded the original amount",
    Reason.NOT_AN_AUTHORIZATION: "the transaction that it refers to is not a committed authorization",
    Reason.AUTHORIZATION_EXPIRED: "the authorization had expired",
    Reason.ALREADY_CAPTURED: "the authorization had already been captured",
    Reason.ALREADY_VOIDED: "the authorization had already been voided",
    Reason.EXCEEDS_AUTHORIZED: "the amount exceeds the authorized amount",
    Reason.USER_LIMIT_EXCEEDED: "it would have exceeded one of the payer's limits",
    Reason.BANK_LIMIT_EXCEEDED: "it would have exceeded the net debit cap of the payer's bank",
    Reason.ACCOUNT_FROZEN: "{payer} was frozen",
    Reason.ACCOUNT_CLOSED: "{payer} was closed",
    Reason.PAYEE_CANNOT_RECEIVE: "{payee} was frozen or closed",
    Reason.ACCOUNT_NOT_EMPTY: "{payer} was not empty: void its authorizations and withdraw its balance first",
    Reason.ALREADY_SETTLED: "the debt had already been settled",
    Reason.ACCOUNT_EXISTS: "{payee} already exists",
    Reason.OPENING_BALANCE_DIFFERS: "{payee} already exists with a different opening balance",
    Reason.REQUEST_ALREADY_PAID: "its payment request had already been paid",
    Reason.REQUEST_CANCELLED: "its payment request had been cancelled",
    Reason.REQUEST_EXPIRED: "its payment request had expired",
    Reason.MANDATE_CHARGE_LIMIT_EXCEEDED: "the amount exceeds the mandate's limit for a single charge",
    Reason.MANDATE_PERIOD_LIMIT_EXCEEDED: "it would have exceeded the mandate's limit for the period",
    Reason.MANDATE_REVOKED: "the mandate had been revoked",
    Reason.MANDATE_EXPIRED: "the mandate had expired",
    Reason.PAYER_DISABLED: "the payer was disabled, and so could not have revoked the mandate",
    Reason.DECLINED_BY_BANK: "the bank keeps its own ledger, which refused the debit for an internal reason",
    Reason.MANAGED_BY_BANK: "the bank keeps its own ledger, so this change must be made in that ledger",
    Reason.API_KEY_LIMIT_EXCEEDED: "it would have exceeded the daily limit of the API key that ordered it",
    Reason.PERIOD_NOT_SUPPORTED: "a bank must be upgraded before it can enforce the mandate's period",
    Reason.FLOAT_CANNOT_PAY_MERCHANT: "the payer was a cashier, whose float cannot pay a stall",
    Reason.OTHER_LEG_DECLINED: "another leg of its payment group was declined",
    Reason.CASH_PAYOUT_STOPPED: "the office had stopped the cash payouts of {payer}",
}
"""A decline is read long after it has happened, so a cause that can pass is in the past tense."""
FORECASTS: dict[int, str] = {
    Reason.BALANCE_LIMIT_EXCEEDED: "the bank would exceed its ceiling, which only its own host can raise",
    Reason.PAYEE_CANNOT_RECEIVE: "the account is frozen or closed",
}
"""The causes for which a preview predicts the decline of a deposit."""


def explain_declined_reversal(reason: int, payer: str, payee: str) -> str:
    """Like `explain_decline`, for an operator's reversal. Only a bank's own ledger declines that for a freeze."""
    if reason != Reason.ACCOUNT_FROZEN:
        return explain_decline(reason, payer, payee)
    return (
        f"{payer} was frozen in its bank's own ledger; that bank must allow this debit there, and the reversal can"
        " then be tried again"
    )


def explain_decline(reason: int, payer: str = "", payee: str = "") -> str:
    """Return the cause of a decline as a clause that can follow "because". It names the accounts, if given."""
    cause = CAUSES.get(reason, f"the reason code {reason} is unknown to this release")
    return cause.format(payer=payer or "the account", payee=payee or "the account")
