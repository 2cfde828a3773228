"""Mandates as the shell and `cluster user mandates` print them."""

from collections.abc import Sequence

from interbank import Mandate, MandateTerms
from interbank.money import format_money
from orchestrator.output.console import render_table
from orchestrator.output.local_time import format_local


def describe_terms(terms: MandateTerms, currency: str) -> str:
    """Return the limits and the end of a mandate, as part of a sentence."""
    charge, total = (format_money(minor, currency) for minor in (terms.per_charge_minor, terms.per_period_minor))
    end = f"until {format_local(terms.ends_at)} unless it is revoked" if terms.ends_at else "until it is revoked"
    return f"up to {charge} at a time and {total} each calendar {terms.period}, {end}"


def render_mandates(mandates: Sequence[Mandate]) -> list[str]:
    """Return the lines of one table for each mandate."""
    lines: list[str] = []
    for mandate in mandates:
        charged = f"{format_money(mandate.period_charged_minor, mandate.currency)} this {mandate.terms.period}"
        rows = [
            ("Mandate", mandate.mandate_id),
            ("Status", mandate.status + (f" by {mandate.revoked_by}" if mandate.revoked_by else "")),
            ("Merchant", f"{mandate.merchant_name} ({mandate.payee_account})".lstrip()),
            ("For", mandate.description),
            ("From", mandate.payer_account),
            ("Terms", describe_terms(mandate.terms, mandate.currency)),
            ("Charged", charged),
        ]
        lines += ["", *render_table([row for row in rows if row[1]])]
    return lines[1:] or ["No mandates."]
