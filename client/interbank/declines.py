"""What a customer is told about a declined transaction."""

REASON_TEXTS = {
    "insufficient_funds": "there was not enough money in the account",
    "payer_account_not_found": "the payer's account does not exist",
    "payee_account_not_found": "the payee's account does not exist",
    "currency_mismatch": "one of the accounts is in another currency",
    "bank_unavailable": "a bank was not responding (try again later)",
    "balance_limit_exceeded": "the payee's bank cannot accept this much at the moment (contact the operator)",
    "aborted_by_bank": "a bank interrupted the payment (try again)",
    "not_authorized": "the bank could not verify the approval (log in again)",
    "not_refundable": "only a completed payment can be refunded (release a reservation instead)",
    "exceeds_refundable": "the amount is more than what is left to refund",
    "not_an_authorization": "only a reservation can be captured or released (refund a payment instead)",
    "authorization_expired": "the reservation has expired (ask the payer to pay again)",
    "already_captured": "the reservation has already been captured (to return the money, refund it)",
    "already_voided": "the reservation has already been released (ask the payer to pay again)",
    "exceeds_authorized": "the amount is more than what was reserved",
    "user_limit_exceeded": "the limit for one payment or for the day was exceeded (pay less, or ask to raise it)",
    "bank_limit_exceeded": "the payer's bank cannot send this amount at the moment (try again later)",
    "account_frozen": "the account was frozen (contact the operator)",
    "account_closed": "the account is closed (use another account)",
    "payee_cannot_receive": "the payee's account could not receive payments (ask for another account)",
    "account_not_empty": "the account still has a balance or unfinished payments",
    "already_settled": "the amount has already been settled",
    "account_exists": "the account already exists",
    "opening_balance_differs": "the account was opened with a different balance",
    "request_already_paid": "the payment request has already been paid",
    "request_cancelled": "the payment request was cancelled (ask the merchant for a new link)",
    "request_expired": "the payment request has expired (ask the merchant for a new link)",
    "mandate_charge_limit_exceeded": "the mandate's limit per charge is exceeded (charge less)",
    "mandate_period_limit_exceeded": "the mandate's limit for this period is exceeded (charge less, or wait)",
    "mandate_revoked": "the mandate was revoked (only the payer can grant a new one)",
    "mandate_expired": "the mandate has expired (only the payer can grant a new one)",
    "payer_disabled": "the payer's access is disabled (try again later)",
    "declined_by_bank": "the bank has refused the payment (contact the bank)",
    "managed_by_bank": "only the bank can make this change",
    "api_key_limit_exceeded": "the API key's daily limit is exceeded (pay less, or wait until tomorrow)",
    "period_not_supported": "a bank does not support this billing period yet (contact the merchant)",
    "float_cannot_pay_merchant": "a cashier's float cannot pay a merchant (pay from your own account)",
    "other_leg_declined": "another payment of the same group was declined",
    "cash_payout_stopped": "no cash can be paid out from this account at the moment (ask the office)",
}
"""What a customer is told about each decline, in the order of ``DeclineReason``. The console translates it."""


def describe_reason(reason: str) -> str:
    """Return a description of a decline reason that you can show to a person.

    Unless the remedy is obvious, the description ends with advice in parentheses. For example,
    ``"account_closed"`` becomes ``"the account is closed (use another account)"``.

    Args:
        reason: The ``reason`` of a declined `PaymentResult` or `PaymentView`.
    """
    return REASON_TEXTS.get(reason) or reason.replace("_", " ")
