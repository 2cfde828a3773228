"""Explains errors and declines in the customer's language.

The gateway's messages are in English, so an English page shows them unchanged. For any other language, the message
is chosen by the error's reason, or else by its invalid fields, or else by its code. Wording is never compared.
"""

import re

from interbank import InvalidArgument
from interbank.models import describe_reason
from nodes.http_server.problems import Problem, to_problem
from nodes.web.base.i18n import N_, _, current_locale

TRANSLATED = "TRANSLATED"
"""The reason of an error that a page has raised itself, with a message in the customer's language."""

_BY_REASON = {
    "WRONG_CREDENTIALS": N_("The user name or the password is wrong"),
    "TOO_MANY_FAILURES": N_("Too many attempts have failed. Wait a minute, and try again"),
    "TOO_MANY_LOOKUPS": N_("You have looked up too many payees. Try again later"),
    "NOT_A_USER": N_("You are not an active user here. Contact your bank or the operator"),
    "NOT_A_MERCHANT": N_("Only merchants can request or collect money. Contact the operator"),
    "NOT_UNDOABLE": N_("This sale can no longer be undone. The stall's owner can refund it"),
    "FRESH_LOGIN_REQUIRED": N_("Log in again, and then repeat this action"),
    "FRESH_LOGIN_UNSUPPORTED": N_("Your login provider cannot confirm this action. Contact the provider"),
    "PASSWORD_NOT_ALLOWED": N_("You cannot have a password here. Create a passkey instead"),
    "PASSKEY_WRONG_ORIGIN": N_("Passkeys do not work at this address. Ask the operator for the right address"),
    "PASSKEY_EXISTS": N_("You have already added this passkey"),
    "LAST_PASSKEY": N_("This is your only passkey. Add another passkey before you remove it"),
    "TOO_MANY_PASSKEYS": N_("You cannot add more passkeys. Remove one first"),
    "TOO_MANY_API_KEYS": N_("You cannot create more API keys. Revoke one first"),
    "TOO_MANY_ENDPOINTS": N_("You cannot add more endpoints. Delete one first"),
    "IBAN_INVALID": N_("The IBAN is not valid. Look for a typing error"),
    "IBAN_OUTSIDE_SEPA": N_("Money cannot be sent to the country of this IBAN. Use another bank account"),
    "IBAN_OF_OPERATOR": N_("This is the IBAN for top-ups. Enter the IBAN of your own bank account"),
    "HOLDER_INVALID": N_("Enter the name of the account holder, in at most 70 characters"),
    "NO_PAYOUTS": N_("This account cannot be paid out. Contact the operator"),
    "PASSKEY_NEEDED": N_("Add a passkey first, and then repeat this action"),
    "ENDPOINT_UNTRUSTED": N_(
        "This endpoint was created before your account was secured. Delete it, and add it again"
    ),
}
_FIELD_GROUPS = {
    "user payer": N_("The user name is not valid"),
    "password": N_("The password is missing or wrong"),
    "new_password": N_(
        "The new password must have at least 8 characters and be hard to guess. Use several unrelated words"
    ),
    "passkey credential": N_("The passkey was not accepted. Try again, or use another passkey"),
    "amount amount_minor": N_("The amount must be above zero, and must not exceed the maximum"),
    "account payee payee_account": N_("Enter another account, exactly as it is shown with its code"),
    "bank payer_account": N_("Choose one of your own accounts"),
    "counterparty": N_("Enter a user name or an account"),
    "memo": N_("The memo must be one line of at most 140 characters"),
    "description": N_("The description must be a short line of text"),
    "end_to_end_id": N_("The order number must be one line of at most 35 characters"),
    "name": N_("The name must be a short line of text"),
    "first last first_date last_date decided_before": N_(
        "Enter valid dates. The last day must not be before the first day"
    ),
    "mandate": N_(
        "A mandate needs a period and two limits. The limit per charge must not exceed the limit per period"
    ),
    "scopes": N_("Choose at least one permission"),
    "daily_limit_minor": N_("A key that can pay needs a daily limit above zero. Other keys cannot have a limit"),
    "url": N_("The URL must be a public HTTPS address"),
}
_BY_FIELD = {field: message for fields, message in _FIELD_GROUPS.items() for field in fields.split()}
_BY_CODE = {
    "invalid_request": N_("An entry is missing or not valid. Check your entries"),
    "unauthenticated": N_("Your login has failed or expired. Log in again"),
    "permission_denied": N_("You are not allowed to do this"),
    "csrf": N_("This form belongs to another session. Reload the page"),
    "not_found": N_("This page or item does not exist. Check the address and your entries"),
    "idempotency_conflict": N_(
        "This conflicts with an earlier action. Reload the page, and check what has happened"
    ),
    "too_large": N_("The request is too large"),
    "rate_limited": N_("The service is busy. Try again in a moment"),
    "timeout": N_("The service did not respond in time"),
    "unavailable": N_("The service is unavailable at the moment"),
}
_OTHER_ERROR = N_("An error has occurred. If it happens again, contact the operator")


class FormError(InvalidArgument):
    """A mistake in a form. The message is already in the customer's language."""

    reason = TRANSLATED


def localize(error: Exception) -> Problem:
    """Convert an exception to a problem whose ``detail`` is in the customer's language."""
    problem = to_problem(error)
    if _is_english() or problem.cause == TRANSLATED:
        return problem
    # The fields of a conflict are valid. They only differ from those of an earlier request.
    invalid = () if problem.code == "idempotency_conflict" else problem.violations
    by_field = (_BY_FIELD.get(field.partition(".")[0]) for field in dict(invalid))
    message = _BY_REASON.get(problem.cause) or next(
        filter(None, by_field), _BY_CODE.get(problem.code, _OTHER_ERROR)
    )
    return Problem(
        problem.status,
        problem.code,
        _(message),
        problem.violations,
        problem.headers,
        TRANSLATED,
        **problem.members,
    )


def explain(error: Exception) -> str:
    """Return the message of `localize` as a sentence that ends with a full stop."""
    return to_sentence(localize(error).detail).removesuffix(".") + "."


def describe_decline(reason: str) -> str:
    """Describe a decline reason, such as ``account_frozen``, in the customer's language, with no full stop."""
    return _(describe_reason(reason))


def to_sentence(message: str) -> str:
    """Capitalize a message, and write the name of a field at its start as words."""
    return re.sub(r"^\w+:|^\w", lambda start: start[0].replace("_", " ").capitalize(), message)


def _is_english() -> bool:
    return str(current_locale.get()) == "en"
