"""Explains errors and declines in the language of the page.

The explanation is chosen by the error's reason, or else by its invalid field (`mistakes`), or else by its code.
Wording is never compared. An English page shows the gateway's own message, unless that is about a field.
"""

from collections.abc import Mapping

from fastapi.exceptions import RequestValidationError
from markupsafe import Markup

from interbank import InvalidArgument
from interbank.declines import describe_reason
from nodes.http_server.problems import Problem, to_problem
from nodes.web.base.i18n import N_, _, current_locale
from nodes.web.base.mistakes import EXPLAINED_BY_GATEWAY, SENTENCES, SUBJECTS, to_form_field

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
_ADVISE_A_COMMAND = frozenset({"NOT_A_MERCHANT"})
"""The reasons whose message from the gateway is of no use on a page."""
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
    """A mistake in a form, or in its ``field``. The message is already in the language of the page."""

    reason = TRANSLATED

    def __init__(self, message: str, field: str = "") -> None:
        super().__init__(message)
        self.field = field


def localize(error: Exception, fields: Mapping[str, str] | None = None) -> Problem:
    """Convert an exception to a problem whose ``detail`` is for people, and in the language of the page.

    If one of the form's fields is at fault, the problem's member ``field`` names it. ``fields`` maps the API's
    fields to the form's, where only this form calls them differently.
    """
    problem = to_problem(error)
    # The fields of a conflict are valid. They only differ from those of an earlier request.
    invalid = () if problem.code == "idempotency_conflict" else problem.violations
    rules = {to_form_field(name, fields or {}): rule for name, rule in invalid}
    field = next((name for name in rules if name in SENTENCES or name in SUBJECTS), next(iter(rules), ""))
    if at_fault := error.field if isinstance(error, FormError) else field:
        problem.members.setdefault("field", at_fault)

    is_mistake = bool(rules) and problem.code == "invalid_request" and field not in EXPLAINED_BY_GATEWAY
    if problem.cause == TRANSLATED or (
        _is_english() and not is_mistake and problem.cause not in _ADVISE_A_COMMAND
    ):
        return problem
    # The rules of the routes' own parameters are worded by a library, for programmers.
    has_english_rule = _is_english() and not isinstance(error, RequestValidationError)
    if is_mistake and has_english_rule and (field in SUBJECTS or field not in SENTENCES):
        detail = f"{SUBJECTS.get(field, 'An entry')} {rules[field]}"
    else:
        by_code = _BY_CODE.get(problem.code, _OTHER_ERROR)
        detail = _(_BY_REASON.get(problem.cause) or SENTENCES.get(field, by_code))
    return Problem(
        problem.status, problem.code, detail, problem.violations, problem.headers, TRANSLATED, **problem.members
    )


def explain(error: Exception) -> str:
    """Return the message of `localize` as a sentence that ends with a full stop."""
    return to_sentence(localize(error).detail).removesuffix(".") + "."


def to_notice(error: Exception) -> Markup:
    """Return the paragraph that explains an error. static/mistakes.js moves it to the field that is at fault."""
    problem = localize(error)
    field = Markup(' data-field="{}"').format(problem.members["field"]) if "field" in problem.members else ""
    return Markup('<p class="notice red" role="alert"{}>{}</p>').format(field, explain(problem))


def describe_decline(reason: str) -> str:
    """Describe a decline reason, such as ``account_frozen``, in the customer's language, with no full stop."""
    return _(describe_reason(reason))


def to_sentence(message: str) -> str:
    """Capitalize a message."""
    return message[:1].upper() + message[1:]


def _is_english() -> bool:
    return str(current_locale.get()) == "en"
