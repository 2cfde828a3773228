"""Validates the IBAN and the account holder to which somebody wants to be paid out."""

from collections.abc import Mapping
from enum import StrEnum

from stdnum import iban as iban_registry

from interbank.names import normalize_iban
from nodes.core.funding.sepa import SEPA_COUNTRIES
from nodes.core.funding.top_up import HOLDER_MAX, normalize_line
from nodes.core.users.banks import Bank

_HOLDER_DIGITS_MAX = 9
"""With more digits, however they are spaced, a name could show the approver an IBAN that is not paid."""


class PayeeFault(StrEnum):
    """What is wrong with a payee. Each value is a reason in docs/reference/status-codes.md."""

    IBAN_INVALID = "IBAN_INVALID"
    IBAN_OUTSIDE_SEPA = "IBAN_OUTSIDE_SEPA"
    IBAN_OF_OPERATOR = "IBAN_OF_OPERATOR"
    HOLDER_INVALID = "HOLDER_INVALID"


_RULES = {
    PayeeFault.IBAN_INVALID: "is not valid: look for a typing error",
    PayeeFault.IBAN_OUTSIDE_SEPA: "is in a country that SEPA transfers do not reach: use another account",
    PayeeFault.IBAN_OF_OPERATOR: "belongs to the account that sends the payouts: use the recipient's own IBAN",
    PayeeFault.HOLDER_INVALID: f"must be a name of at most {HOLDER_MAX} characters, without an account number",
}


class PayeeError(ValueError):
    """The ``field`` "iban" or "holder" is invalid. The message is logged, so it never quotes the value."""

    def __init__(self, fault: PayeeFault, rule: str = "") -> None:
        super().__init__(rule or _RULES[fault])
        self.fault = fault
        self.field = "holder" if fault is PayeeFault.HOLDER_INVALID else "iban"


def parse_payee(iban: str, holder: str, bank: str, banks: Mapping[str, Bank], currency: str) -> tuple[str, str]:
    """Return the normalized IBAN and holder for a payout of an account at ``bank``. Raises `PayeeError`.

    ``banks`` are all admitted banks. The holder is not transliterated.
    """
    try:
        iban = normalize_iban(iban)
    except ValueError:
        raise PayeeError(PayeeFault.IBAN_INVALID) from None
    # The national checks are left out, because some of them depend on lists of banks that go out of date.
    if not iban_registry.is_valid(iban, check_country=False):
        raise PayeeError(PayeeFault.IBAN_INVALID)
    if any(iban == each.iban for each in banks.values()):
        raise PayeeError(PayeeFault.IBAN_OF_OPERATOR)
    if currency == "EUR" and bank in banks and banks[bank].iban and iban[:2] not in SEPA_COUNTRIES:
        raise PayeeError(PayeeFault.IBAN_OUTSIDE_SEPA)
    if not holder.strip():
        raise PayeeError(PayeeFault.HOLDER_INVALID, "is missing: add the name of the person who owns the IBAN")
    try:
        holder = normalize_line(holder, HOLDER_MAX)
    except ValueError:
        raise PayeeError(PayeeFault.HOLDER_INVALID) from None
    if not any(map(str.isalnum, holder)) or sum(map(str.isdigit, holder)) > _HOLDER_DIGITS_MAX:
        raise PayeeError(PayeeFault.HOLDER_INVALID)
    return iban, holder
