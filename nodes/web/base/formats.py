"""Formats amounts, times and the gateway's codes for the language of the current request.

English pages use the same formats as the CLI and the shell. Other languages use the formats of the Unicode CLDR.
"""

from datetime import date, datetime
from decimal import Decimal

from babel import dates, numbers

from interbank import PaymentView, money
from nodes.core.funding import top_up
from nodes.presentation import mandates
from nodes.web.base.i18n import ENGLISH, N_, _, current_locale, pgettext

TERMS = frozenset({
    # Roles
    N_("customer"), N_("merchant"), N_("operator"), N_("auditor"),
    # Kinds of transaction
    N_("payment"), N_("refund"), N_("authorization"), N_("capture"), N_("void"), N_("expiry"), N_("deposit"),
    N_("withdrawal"), N_("settlement"), N_("freeze"), N_("unfreeze"), N_("close"), N_("mandate"), N_("charge"),
    N_("termination"), N_("request"), N_("cancellation"), N_("request expiry"), N_("revocation"),
    # States of transactions, payment requests and mandates
    N_("pending"), N_("committed"), N_("declined"), N_("open"), N_("paid"), N_("cancelled"), N_("expired"),
    N_("authorized"), N_("reserved"), N_("captured"), N_("voided"), N_("released"),
    N_("authorization expired"), N_("refunded"), N_("partially refunded"), N_("deposited"),
    N_("withdrawn"), N_("settled"), N_("created"), N_("granted"), N_("revoked"), N_("terminated"),
    # States of accounts, API keys and webhooks
    N_("opened"), N_("active"), N_("frozen"), N_("unfrozen"), N_("closed"), N_("invalidated"), N_("suspended"),
    N_("enabled"), N_("disabled"), N_("delivered"), N_("failed"),
    # Periods of mandates
    N_("day"), N_("week"), N_("month"), N_("quarter"), N_("year"),
    N_("calendar day"), N_("calendar week"), N_("calendar month"), N_("calendar quarter"), N_("calendar year"),
    N_("week from approval"), N_("month from approval"), N_("quarter from approval"), N_("year from approval"),
})  # fmt: skip
"""The words that pages derive from codes. They are listed here so that the catalogues contain them."""


def describe_term(code: str) -> str:
    """Translate a code whose words are in `TERMS`, such as ``partially_refunded``."""
    return _(code.replace("_", " "))


def describe_kind(kind: str) -> str:
    """Translate the name of a kind of transaction. The kind ``open`` is not the status of the same name."""
    return pgettext("kind of transaction", "open") if kind == "open" else describe_term(kind)


def describe_memo(payment: PaymentView) -> str:
    """Return a transaction's memo, which is translated for a payout and for a bank transfer."""
    if payment.is_payout and payment.kind == "deposit":
        return _("Payout put back")
    if payment.is_payout and payment.payout_month:
        first_day = date.fromisoformat(f"{payment.payout_month}-01")
        month = dates.format_date(first_day, "LLLL y", current_locale.get())
        return _("Payout for %(month)s") % {"month": month}
    if payment.is_payout:
        return _("Payout")
    if payment.kind == "deposit" and (day := top_up.read_booking_day(payment.memo)):
        return _("Bank transfer of %(date)s") % {"date": format_time(day, "%-d %b %Y")}
    if payment.kind == "withdrawal" and (day := top_up.read_booking_day(payment.memo, top_up.RECALL_MEMO)):
        return _("Bank transfer recalled on %(date)s") % {"date": format_time(day, "%-d %b %Y")}
    return payment.memo


def describe_period(period: str) -> str:
    """Translate the name of a mandate's period into the words that follow "each" or "per"."""
    return _(mandates.describe_period(period))


def format_money(minor: int, currency: str) -> str:
    """Format an amount in minor units, as ``€1,234.50`` in English or ``1.234,50 €`` in German."""
    if (locale := current_locale.get()) == ENGLISH:
        return money.format_money(minor, currency)
    # The CLDR rounds some currencies to fewer decimal places than ISO 4217 gives them.
    places = money.EXPONENTS.get(currency, 0)
    pattern = locale.currency_formats["standard"].pattern.replace("0.00", f"{0:.{places}f}")
    amount = Decimal(minor).scaleb(-places)
    return numbers.format_currency(amount, currency, pattern, locale, currency_digits=False)


def format_time(at: datetime, form: str) -> str:
    """Format an aware time. ``form`` is the strftime format for English, and selects the parts in any language."""
    if (locale := current_locale.get()) == ENGLISH:
        return at.strftime(form)
    parts = []
    if "%d" in form or "%-d" in form:
        parts.append(dates.format_date(at, "long" if "%B" in form else "medium", locale))
    if "%H" in form:
        parts.append(dates.format_time(at, "medium" if "%S" in form else "short", at.tzinfo, locale))
    return ", ".join(parts) + (f" {at:%Z}" if "%Z" in form else "")
