"""Reads the amounts in the fields of all forms, and writes the amounts with which forms are prefilled."""

from babel.numbers import get_decimal_symbol

from interbank import typed_amounts
from interbank.money import EXPONENTS, format_amount
from interbank.typed_amounts import AmountError, Mistake
from nodes.web.base.i18n import N_, _, current_locale
from nodes.web.base.problems import FormError

_EXPLANATIONS = {
    Mistake.NOT_A_NUMBER: N_("This is not an amount in %(currency)s. Write it in digits, such as %(example)s"),
    Mistake.AMBIGUOUS: N_(
        "This amount is ambiguous. Write it without a thousands separator, in the format %(example)s"
    ),
    Mistake.NEGATIVE: N_("Write the amount without a minus sign"),
    Mistake.TOO_MANY_DECIMALS: N_("This amount has too many decimals. Write it in the format %(example)s"),
    Mistake.TOO_LARGE: N_("This amount is too large"),
}


def read_amount(text: str, currency: str, field: str = "amount", *, may_be_zero: bool = False) -> int:
    """Return the amount that was typed into the form's ``field``, in minor units. Raises `FormError`."""
    if not text:
        raise FormError(_("Enter an amount"), field)
    try:
        minor = typed_amounts.read_amount(text, currency, _decimal_mark())
    except AmountError as error:
        raise FormError(explain_amount(error, currency), field) from None
    if not (minor or may_be_zero):
        raise FormError(_("The amount must be more than 0"), field)
    return minor


def explain_amount(error: AmountError, currency: str) -> str:
    """Return why a text is not an amount, in the language of the page."""
    example = amount_field(125 * 10 ** EXPONENTS[currency] // 10, currency)
    return _(_EXPLANATIONS[error.mistake]) % {"currency": currency, "example": example}


def amount_field(minor: int, currency: str) -> str:
    """Return an amount in minor units as the value of a form's field, which `read_amount` reads back."""
    return format_amount(minor, currency).replace(",", "").replace(".", _decimal_mark())


def _decimal_mark() -> str:
    return "," if get_decimal_symbol(current_locale.get()) == "," else "."
