"""The amounts that customers type, in each language."""

import pytest
from babel import Locale

from nodes.web.base.amounts import amount_field, read_amount
from nodes.web.base.i18n import current_locale
from nodes.web.base.problems import FormError, explain


@pytest.fixture(params=["en", "de"], autouse=True)
def language(request):
    token = current_locale.set(Locale(request.param))
    yield request.param
    current_locale.reset(token)


@pytest.mark.parametrize(
    ("texts", "currency", "minor"),
    [
        (["3,50", "3.50", "3,5", " 3,50\u00a0€", "€3,50"], "EUR", 350),
        (["1.234,50", "1,234.50", "1 234,50", "1234,5"], "EUR", 123_450),
        (["1,00,000"], "INR", 10_000_000),
        (["0,500", "0.500", "0,5"], "KWD", 500),
    ],
)
def test_either_decimal_mark_works_in_every_language(texts, currency, minor):
    assert {read_amount(text, currency) for text in texts} == {minor}


@pytest.mark.parametrize("currency", ["EUR", "JPY"])
@pytest.mark.parametrize(
    "text", ["1.234", "1,234", "1234,000", "0,234", "12 34", "1,2,34", "1.23,4", "-12,34", "$12,34", ""]
)
def test_an_ambiguous_or_malformed_amount_is_refused_without_a_guess(text, currency):
    with pytest.raises(FormError) as raised:
        read_amount(text, currency)
    assert raised.value.field == "amount"
    assert "34" not in explain(raised.value)


def test_a_currency_without_decimals_does_not_drop_the_comma():
    with pytest.raises(FormError):
        read_amount("3,50", "JPY")


def test_three_decimals_need_the_decimal_mark_of_the_language(language):
    own, other = ("1,234", "1.234") if language == "de" else ("1.234", "1,234")
    assert read_amount(own, "KWD") == 1234
    with pytest.raises(FormError):
        read_amount(other, "KWD")


@pytest.mark.parametrize("currency", ["JPY", "EUR", "INR", "KWD", "CLF"])
def test_a_prefilled_amount_is_read_back_unchanged(currency):
    for minor in (0, 1, 350, 1000, 1234, 123_400, 1_234_567, 10**14):
        assert read_amount(amount_field(minor, currency), currency, may_be_zero=True) == minor
