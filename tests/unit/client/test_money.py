import re
from decimal import Decimal, localcontext

import pytest
from hypothesis import given
from hypothesis import strategies as st

from interbank.money import AMOUNT_MAX, EXPONENTS, format_amount, format_money, normalize_currency, parse_amount


@pytest.mark.parametrize(
    ("text", "currency", "minor"),
    [
        ("1000", "INR", 100_000),
        ("1,000.50", "INR", 100_050),
        ("12,00,000", "INR", 120_000_000),
        ("1,00,00,000", "INR", 1_000_000_000),
        ("999,999", "INR", 99_999_900),
        ("₹5,000.00", "INR", 500_000),
        ("0.5", "INR", 50),
        ("$5.00", "USD", 500),
        ("7", "JPY", 7),
        ("1.234", "BHD", 1234),
        ("0", "INR", 0),
        ("2,500", "INR", 250_000),
        ("2,500", "JPY", 2500),
        ("2.500", "TND", 2500),
        ("2,500.000", "TND", 2_500_000),
        ("1,000,000", "TND", 10**9),
        ("1,00,000", "KWD", 10**8),
        ("2.5", "CLF", 25_000),
        ("3372.7", "czk", 337_270),
        ("₹\u00a01.02", "INR", 102),
        ("Rs.50", "INR", 5000),
        ("inr 5", "INR", 500),
        ("5\u202f€", "EUR", 500),
        ("2452.00 Kč", "CZK", 245_200),
        ("$5 CAD", "CAD", 500),
        ("\u202d1,000\u202c", "INR", 100_000),
        ("\u200f5.000\u00a0KWD\u200f", "KWD", 5000),
        (Decimal("2.500"), "INR", 250),
        (Decimal("1E+3"), "JPY", 1000),
        (Decimal("100.00"), "JPY", 100),
    ],
)
def test_amounts_are_read_in_the_usual_notations(text, currency, minor):
    assert parse_amount(text, currency) == minor


@pytest.mark.parametrize(
    "text",
    [
        "",
        "-1",
        "+1",
        "1e3",
        "NaN",
        "inf",
        "1.234",
        "1.",
        ".5",
        "1,0",
        "1,00",
        "1,00,00",
        "1,000,00",
        "100,00,000",
        "12,34",
        "1,,000",
        "0x10",
        "١٠",
        "1 000",
        "9" * 19,
        "9" * 40,
    ],
)
def test_anything_but_a_plain_amount_is_rejected(text):
    with pytest.raises(ValueError, match=r"amount|decimals"):
        parse_amount(text, "INR")


@pytest.mark.parametrize(
    ("amount", "currency", "message"),
    [
        *(("2,500", code, "ambiguous") for code in ("TND", "KWD", "BHD", "CLF")),
        ("12,500 TND", "TND", "ambiguous"),
        ("100,000", "TND", "ambiguous"),
        *(("2.500", code, "ambiguous") for code in ("EUR", "JPY")),
        ("0,500", "INR", "write 0.500 if"),
        ("0,500", "TND", "write 0.500 if"),
        ("2,50", "EUR", "write 2.50 if"),
        ("1.000,50", "EUR", "write 1000.50 if"),
        ("2\u00a0452,00", "CZK", "write 2452.00 if"),
        ("1.5", "JPY", "more than the 0 decimals of JPY"),
        ("$5", "INR", "'$' is not its code or symbol"),
        ("5 USD", "INR", "'USD' is not its code or symbol"),
        ("5k", "INR", "'k' is not its code or symbol"),
        ("₹.50", "INR", "is not an amount"),
        ("\u0661\u0660", "KWD", "arabic-indic digit one"),
        ("\uff15", "JPY", "fullwidth digit five"),
        ("\u22125", "INR", "negative"),
        ("-1", "INR", "negative"),
        ("5-", "INR", "contains '-'"),
        ("1_000", "INR", "contains '_'"),
        ("1\u200f0", "INR", "right-to-left mark"),
        ("\u202e10", "INR", "right-to-left override"),
        (Decimal("1.005"), "INR", "more than the 2 decimals"),
        *((Decimal(text), "INR", "is not an amount") for text in ("-1", "NaN", "sNaN", "Inf", "1e999999")),
    ],
)
def test_a_rejection_names_what_is_wrong(amount, currency, message):
    with pytest.raises(ValueError, match=re.escape(message)):
        parse_amount(amount, currency)


@pytest.mark.parametrize(
    ("text", "currency"),
    [("3,50", "EUR"), ("3,50", "JPY"), ("1,-", "EUR"), ("3.505", "EUR"), ("3,500", "TND"), ("1.0000", "EUR")],
)
def test_a_rejection_never_suggests_a_larger_amount(text, currency):
    with pytest.raises(ValueError, match=text) as raised:
        parse_amount(text, currency)
    numbers = re.findall(r"\d[\d,.]*", str(raised.value).replace(text, ""))
    assert all(Decimal(number.replace(",", "")) < 4 for number in numbers)


@pytest.mark.parametrize("amount", [10.5, 10, True, None])
def test_a_float_or_a_bare_integer_is_rejected(amount):
    with pytest.raises(TypeError, match="pass text"):
        parse_amount(amount, "INR")


def test_the_precision_of_the_callers_decimal_context_rounds_nothing():
    with localcontext(prec=3):
        assert parse_amount(Decimal("12345.67"), "INR") == 1_234_567


@pytest.mark.parametrize(("code", "exponent"), [("XOF", 0), ("ugx", 0), ("Czk", 2), ("TND", 3), ("CLF", 4)])
def test_a_currency_has_the_exponent_of_iso_4217(code, exponent):
    assert EXPONENTS[normalize_currency(code)] == exponent


@pytest.mark.parametrize(
    ("code", "message"), [("xau", "has no minor unit"), ("DEM", "withdrawn"), ("\u0131nr", "not a current")]
)
def test_other_codes_are_rejected(code, message):
    with pytest.raises(ValueError, match=message):
        normalize_currency(code)


@pytest.mark.parametrize(
    ("minor", "currency", "text"),
    [
        (10_000_000, "INR", "₹1,00,000.00"),
        (10**9, "NPR", "NPR 1,00,00,000.00"),
        (99_900, "INR", "₹999.00"),
        (-5, "INR", "-₹0.05"),
        (10_000_000, "EUR", "€100,000.00"),
        (100_000, "JPY", "¥100,000"),
        (10_000_000, "CHF", "CHF 100,000.00"),
        (1_234_567, "IQD", "IQD 1,234.567"),
        (1234, "?", "? 1,234"),
    ],
)
def test_an_amount_has_the_grouping_of_its_currency_and_the_exponent_of_iso_4217(minor, currency, text):
    assert format_money(minor, currency) == text


@given(minor=st.integers(0, AMOUNT_MAX), currency=st.sampled_from(sorted(EXPONENTS)))
def test_every_formatted_amount_parses_back(minor, currency):
    assert parse_amount(format_amount(minor, currency), currency) == minor
    assert parse_amount(format_money(minor, currency), currency) == minor


def test_negative_amounts_have_a_sign():
    assert format_amount(-1_234_567, "INR") == "-12,345.67"
    assert format_amount(-5, "INR") == "-0.05"


def test_an_unknown_currency_in_a_tampered_database_is_written_without_decimals():
    assert format_amount(1234, "XYZ") == "1,234"


def test_an_amount_has_its_decimals_even_if_its_currency_is_in_lower_case():
    assert (format_amount(150, "inr"), format_money(150, "inr")) == ("1.50", "₹1.50")
