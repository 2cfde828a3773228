import pytest

from interbank.money import parse_amount
from orchestrator.output.formats import format_money, parse_duration, pluralize, summarize_names


@pytest.mark.parametrize(
    ("minor", "currency", "text"),
    [
        (10_000_000, "INR", "₹1,00,000.00"),
        (-5, "INR", "-₹0.05"),
        (10_000_000, "EUR", "€100,000.00"),
        (100_000, "JPY", "¥100,000"),
        (10_000_000, "CHF", "CHF 100,000.00"),
        (1_234_567, "IQD", "IQD 1,234.567"),  # babel would show no decimals
        (1234, "?", "? 1,234"),
    ],
)
def test_an_amount_has_the_grouping_of_its_currency_and_the_exponent_of_iso_4217(minor, currency, text):
    assert format_money(minor, currency) == text


def test_a_displayed_amount_can_be_typed_back():
    assert parse_amount(format_money(10**15 - 1, "INR"), "INR") == 10**15 - 1


def test_a_count_agrees_with_its_noun():
    assert [pluralize(1, "bank"), pluralize(2000, "entry", "entries")] == ["1 bank", "2,000 entries"]


def test_a_long_list_of_names_is_summarized():
    names = ["gateway", *(f"BANK{number}" for number in range(40))]
    assert summarize_names(names) == "gateway, BANK0 and 39 more"
    assert summarize_names(names[:4]) == "gateway, BANK0, BANK1, BANK2"


def test_a_duration_needs_a_unit():
    assert [parse_duration(text) for text in ("500ms", "1.5m")] == [0.5, 90]
    with pytest.raises(ValueError, match="write 500ms"):
        parse_duration("5")
