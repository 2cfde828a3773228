"""Tests which IBANs and account holders can be paid out to."""

import pytest

from nodes.core.closed_loop.payees import PayeeError, PayeeFault, parse_payee
from nodes.core.users.banks import Bank

OWN, OTHER_BANKS, GERMAN = "DE89370400440532013000", "AT611904300234573201", "DE02120300000000202051"
TURKISH = "TR330006100519786457841326"
BANKS = {"A": Bank("A", iban=OWN), "B": Bank("B", iban=OTHER_BANKS), "C": Bank("C")}


def test_an_iban_may_be_typed_in_groups_and_a_name_keeps_its_letters():
    typed = "de02 1203 0000 0000 2020 51", "  Zoë   Müller "
    assert parse_payee(*typed, "A", BANKS, "EUR") == (GERMAN, "Zoë Müller")


@pytest.mark.parametrize(
    ("iban", "holder", "fault"),
    [
        ("DE03120300000000202051", "Ann", PayeeFault.IBAN_INVALID),
        ("DE5137040044053201300", "Ann", PayeeFault.IBAN_INVALID),  # correct check digits, but a digit is missing
        ("", "Ann", PayeeFault.IBAN_INVALID),
        (OWN.lower(), "Ann", PayeeFault.IBAN_OF_OPERATOR),
        (OTHER_BANKS, "Ann", PayeeFault.IBAN_OF_OPERATOR),
        (TURKISH, "Ann", PayeeFault.IBAN_OUTSIDE_SEPA),
        *((GERMAN, name, PayeeFault.HOLDER_INVALID) for name in ("", " - ", "A" * 71, "Ann\u202e")),
        *((GERMAN, f"Ann {it}", PayeeFault.HOLDER_INVALID) for it in (GERMAN, "NL91 ABNA 0417.1643.00")),
    ],
)
def test_a_payee_who_cannot_be_paid_is_refused_without_being_quoted(iban, holder, fault):
    with pytest.raises(PayeeError) as raised:
        parse_payee(iban, holder, "A", BANKS, "EUR")
    assert raised.value.fault is fault
    assert not iban or iban[4:] not in str(raised.value)


@pytest.mark.parametrize(("bank", "currency"), [("A", "CHF"), ("C", "EUR")])
def test_without_a_sepa_file_any_country_can_be_paid(bank, currency):
    assert parse_payee(TURKISH, "Ann", bank, BANKS, currency) == (TURKISH, "Ann")


def test_a_missing_holder_is_called_missing_and_a_long_one_is_not():
    for holder, is_missing in ("", True), (" ", True), ("A" * 71, False):
        with pytest.raises(PayeeError) as raised:
            parse_payee(GERMAN, holder, "A", BANKS, "EUR")
        assert ("missing" in str(raised.value)) == is_missing
