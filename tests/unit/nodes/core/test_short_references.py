"""The reference on a receipt never changes, and can be typed in any usual way."""

from nodes.core.short_references import parse_short_reference, short_reference


def test_a_transaction_has_the_reference_that_release_2_0_showed():
    assert short_reference("txn_example") == "784-145"


def test_six_digits_are_a_reference_with_any_punctuation():
    typed = "064-846", "064846", " 064 846 ", "064 \u2013 846", "06 48 46", "#064.846", "Referenz: 064-846"
    assert set(map(parse_short_reference, typed)) == {"064-846"}
    assert set(map(parse_short_reference, ("", "64846", "0648461", "m064846"))) == {""}
