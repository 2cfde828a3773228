"""One parser reads the amounts that people write, whatever their keypad and their country."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from interbank.money import AMOUNT_MAX, format_money
from interbank.typed_amounts import AmountError, Mistake, read_amount


@pytest.mark.parametrize(
    ("currency", "minor", "texts"),
    [
        ("EUR", 14550, ["145,50", "145.50", "145,5", "145,50 €", "€145.50", "eur 145,50", "+145,50", " 145,50\n"]),
        ("EUR", 50, [".50", ",5", "0,5", "€.50", ",50€", "00.50", "\u200e0,50\u00a0€\u200f"]),
        ("EUR", 300, ["3", "3.", "3,", "3,-", "3.\u2013", "3,-- €", "3. EUR"]),
        ("EUR", 125000, ["1250", "1.250,00", "1,250.00", "1 250", "1\u202f250,00", "1'250.00", "1.250,-"]),
        ("EUR", 125000000, ["1.250.000", "1,250,000", "1\u2019250\u2019000", "12,50,000"]),
        ("EUR", 0, ["0", "0,00", ".0"]),
        ("INR", 5000, ["Rs.50", "Rs. 50", "₹50", "50 rs"]),
        ("INR", 50, ["Rs .50", "₹.5"]),
        ("JPY", 1250, ["1250", "1250.", "¥1 250"]),
        ("KWD", 1250, ["1.250", "1,25"]),
        ("KWD", 1250500, ["1.250,500", "1,250.500"]),
    ],
)
def test_an_amount_is_read_in_every_usual_notation(currency, minor, texts):
    assert {text: read_amount(text, currency) for text in texts} == dict.fromkeys(texts, minor)


@pytest.mark.parametrize(
    ("currency", "mistake", "texts"),
    [
        ("EUR", Mistake.AMBIGUOUS, ["1,250", "1.250", "€ 1,250", "+1.250", "1200,000"]),
        ("KWD", Mistake.AMBIGUOUS, ["1,250"]),
        ("EUR", Mistake.NEGATIVE, ["-5", "\u22125,00", "-€5", "€ -5", "-.5"]),
        ("EUR", Mistake.TOO_MANY_DECIMALS, ["0,125", ".250", "1.250,125", "1,0000"]),
        ("JPY", Mistake.TOO_MANY_DECIMALS, ["3,50"]),
        ("EUR", Mistake.TOO_LARGE, ["9" * 14, "9" * 60]),
        ("EUR", Mistake.NOT_A_NUMBER, ["", ".", ",-", "€", "abc", "$5", "5 USD", "1e3", "5-", "5k", "9" * 5000]),
        (
            "EUR",
            Mistake.NOT_A_NUMBER,
            ["12 50", "1.2.3", "1.250.50", "1,250,", "1,25,0", "1.250 000", "3..", "5,5-"],
        ),
        ("EUR", Mistake.NOT_A_NUMBER, ["1\n250", "1\x002", "\u202e12", "1\u200b2", "\u0663", "1²", "12€50"]),
    ],
)
def test_a_text_that_is_not_exactly_one_amount_is_refused_with_its_mistake(currency, mistake, texts):
    for text in texts:
        with pytest.raises(AmountError) as raised:
            read_amount(text, currency)
        assert raised.value.mistake is mistake, text


def test_three_decimals_need_the_decimal_mark_of_the_language():
    assert read_amount("1,250", "KWD", decimal_mark=",") == 1250
    with pytest.raises(AmountError):
        read_amount("1.250", "KWD", decimal_mark=",")


@given(st.integers(0, AMOUNT_MAX), st.sampled_from(["EUR", "INR", "CHF", "KWD"]))
def test_an_amount_that_is_copied_from_a_page_is_read_back(minor, currency):
    assert read_amount(format_money(minor, currency), currency) == minor
