"""Readable descriptions of mandates, for the shell and `cluster user mandates`."""

from collections.abc import Sequence

from interbank import Mandate, MandateTerms
from interbank.money import format_money
from nodes.common.local_time import format_local
from nodes.presentation.mandates import describe_period
from orchestrator.output.console import render_table


def describe_terms(terms: MandateTerms, currency: str) -> str:
    """Return a phrase that describes the limits and the expiry of a mandate, for use within a sentence."""
    charge, total = (format_money(minor, currency) for minor in (terms.per_charge_minor, terms.per_period_minor))
    end = f"until {format_local(terms.ends_at)} unless it is revoked" if terms.ends_at else "until it is revoked"
    return f"up to {charge} at a time and {total} each {describe_period(terms.period)}, {end}"


def render_mandates(mandates: Sequence[Mandate]) -> list[str]:
    """Return the lines of one table for each mandate."""
    lines: list[str] = []
    for mandate in mandates:
        unit = mandate.terms.period.removeprefix("anchored_")
        charged = f"{format_money(mandate.period_charged_minor, mandate.currency)} this {unit}"
        renewal = mandate.period_ends_at if mandate.status == "active" else None
        rows = [
            ("Mandate", mandate.mandate_id),
            ("Status", mandate.status + (f" by {mandate.revoked_by}" if mandate.revoked_by else "")),
            ("Merchant", f"{mandate.merchant_name} ({mandate.payee_account})".lstrip()),
            ("For", mandate.description),
            ("From", mandate.payer_account),
            ("Terms", describe_terms(mandate.terms, mandate.currency)),
            ("Charged", charged),
            ("Renews", format_local(renewal) if renewal else ""),
        ]
        lines += ["", *render_table([row for row in rows if row[1]])]
    return lines[1:] or ["No mandates."]
