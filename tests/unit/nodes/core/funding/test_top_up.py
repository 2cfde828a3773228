"""A member's top-up reference is permanent, and is found however she types it."""

import pytest
from msgspec import json
from stdnum import iso11649
from stdnum.iso7064 import mod_97_10

from nodes.core.funding.top_up import find_references, guess_references, reference_of
from nodes.core.users.banks import Bank

ANNA, BEN = "RF47238849030000", "RF08696711341187"
GROUPED = iso11649.format(ANNA)


def test_a_reference_never_changes():
    assert (reference_of("anna@UNI"), reference_of("ben@UNI")) == (ANNA, BEN)


def test_each_account_has_its_own_valid_creditor_reference():
    references = {reference_of(f"m{number}@{bank}") for number in range(500) for bank in ("UNI", "COOP")}
    assert len(references) == 1000
    assert all(iso11649.is_valid(each) and find_references(each) == {each} for each in references)


@pytest.mark.parametrize(
    ("text", "found"),
    [
        (GROUPED.lower(), {ANNA}),
        (GROUPED.replace(" ", "-"), {ANNA}),
        (GROUPED.replace(" ", "\u00a0"), {ANNA}),
        (f"R\nF{ANNA[2:7]}\r\n{ANNA[7:]}", {ANNA}),
        (f"Dorf 12 {GROUPED} 2027 lunch", {ANNA}),
        (f"/REMI/TOPUP{ANNA}50EUR", {ANNA}),
        (f"{ANNA} {GROUPED}", {ANNA}),
        (f"{ANNA}{BEN}", {ANNA, BEN}),
        (ANNA[:-1], set()),
        (ANNA[2:], set()),
        ("", set()),
    ],
)
def test_references_are_found_in_free_text(text, found):
    assert find_references(text) == found


def test_no_single_wrong_digit_yields_a_reference():
    typed = {ANNA[:place] + digit + ANNA[place + 1 :] for place in range(2, 16) for digit in "0123456789"}
    assert find_references(" ".join(typed - {ANNA})) == set()


@pytest.mark.parametrize("digits", ["12345678901", "1234567890", "123456"])
@pytest.mark.parametrize("text", ["{}", "lunch {} 2027", "{}50EUR"])
def test_a_reference_that_has_lost_its_leading_zeros_is_among_the_guesses(digits, text):
    prefix = f"RF{mod_97_10.calc_check_digits(f'{digits}RF')}"
    assert prefix + digits.zfill(12) in guess_references(text.format(iso11649.format(prefix + digits).lower()))


def test_a_bank_without_top_up_settings_is_encoded_as_in_older_hash_chains():
    assert json.encode(Bank("UNI", bic="HDFCINBB")) == b'{"name":"UNI","bic":"HDFCINBB"}'
