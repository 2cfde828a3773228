"""Explains an invalid field of a request to the person who has filled in the form.

The gateway names the fields of its API, and words their rules for programmers. A page names the form's field
instead, so that static/mistakes.js can show the explanation beside it.
"""

import re
from collections.abc import Mapping

from nodes.web.base.i18n import N_

_FORM_FIELDS = {
    "amount_minor": "amount",
    "daily_limit_minor": "daily_limit",
    "decided_before": "last",
    "decided_from": "first",
    "earlier_cash_minor": "earlier_cash",
    "first_date": "first",
    "float_minor": "amount",
    "last_date": "last",
    "loss_minor": "loss",
    "mandate": "period",
    "mandate.per_charge_minor": "per_charge",
    "mandate.per_period_minor": "per_period",
    "merchant": "merchant_name",
    "payee_account": "payee",
    "payer_account": "bank",
    "sale_search": "q",
    "scopes": "scope",
    "search": "q",
    "statement.entries": "entries",
    "statement.iban": "statement_iban",
    "statement.parts": "statements",
    "take_back_minor": "take_back",
    "types": "event_type",
}
"""The form's name for a field of the API, where the two differ in every form."""

_GROUPS = {
    "user payer": N_("A user name has up to 64 letters from a to z, digits, hyphens and dots, and no spaces"),
    "password operator_password": N_("The password is missing or wrong"),
    "new_password": N_(
        "The new password must have at least 8 characters and be hard to guess. Use several unrelated words"
    ),
    "repeated": N_("Type the new password again"),
    "passkey credential": N_("The passkey was not accepted. Try again, or use another passkey"),
    "amount": N_("The amount must be above zero, and must not exceed the maximum"),
    "account payee": N_("Enter another account, exactly as it is shown with its code"),
    "bank": N_("Choose one of your own accounts"),
    "counterparty": N_("Enter a user name or an account"),
    "memo": N_("The memo must be one line of at most 140 characters"),
    "description": N_("The description must be a short line of text"),
    "end_to_end_id order_number": N_("The order number must be one line of at most 35 characters"),
    "name": N_("Enter a name, in one line of at most 64 characters"),
    "first last day": N_("Enter valid dates. The last day must not be before the first day"),
    "period per_charge per_period": N_(
        "A mandate needs a period and two limits. The limit per charge must not exceed the limit per period"
    ),
    "scope": N_("Choose at least one permission"),
    "daily_limit": N_("A key that can pay needs a daily limit above zero. Other keys cannot have a limit"),
    "url": N_("The URL must be a public HTTPS address"),
    "q": N_("This text cannot be searched for. Shorten it, and remove any special characters"),
}
SENTENCES = {field: sentence for fields, sentence in _GROUPS.items() for field in fields.split()}
"""The explanation of a mistake in each field of the customers' forms, in every language."""

SUBJECTS = {
    "account": "The account",
    "bank": "The bank",
    "contact": "The contact",
    "date": "The day",
    "display_name": "The name",
    "disposition": "Your choice",
    "earlier_cash": "The cash",
    "entries": "The number of entries",
    "execution_date": "The execution date",
    "holder": "The account holder",
    "iban": "The IBAN",
    "keep_payouts": "Taking nothing back",
    "new_password": "The new password",
    "reason": "The reason",
    "reference": "The reference",
    "statements": "The statements",
    "take_back": "The amount to take back",
    "take_back_account": "The account",
    "url": "The URL",
    "withdrawals": "The accounts",
}
"""The fields whose rules the gateway words for people. An English page shows the rule after this subject."""

EXPLAINED_BY_GATEWAY = frozenset({"loss", "statement_iban"})
"""The staff's fields about which the gateway's whole message is for people, and says more than the rule."""


def to_form_field(api_field: str, own_names: Mapping[str, str]) -> str:
    """Return the form's name for a field such as ``mandate.period``. ``own_names`` are those of this form only."""
    names = {**_FORM_FIELDS, **own_names}
    outermost = re.split(r"[.\[]", api_field)[0]
    return names.get(api_field) or names.get(outermost, outermost)
