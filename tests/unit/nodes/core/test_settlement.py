"""Net positions: two banks must agree on what they owe each other."""

from nodes.core.settlement import Clearing, check_positions, sum_paid_in

BALANCED = {
    "HDFC": {"INR": Clearing(1000, {"ICICI": 300, "SBI": -50})},
    "ICICI": {"INR": Clearing(500, {"HDFC": -300})},
    "SBI": {"INR": Clearing(500, {"HDFC": 50}), "USD": Clearing(9, {})},
}


def test_clearing_accounts_that_mirror_each_other_balance():
    assert check_positions(BALANCED) == []
    assert sum_paid_in(BALANCED) == {"INR": 2000, "USD": 9}


def test_a_payment_posted_at_only_one_bank_is_reported_with_its_amount():
    torn = BALANCED | {"ICICI": {"INR": Clearing(500, {"HDFC": -290})}}
    assert check_positions(torn) == ["HDFC and ICICI disagree by 0.10 INR on what they owe each other"]


def test_imbalances_that_cancel_out_in_the_total_are_found():
    torn = BALANCED | {"ICICI": {"INR": Clearing(500, {"HDFC": -290, "SBI": -10})}}
    assert len(check_positions(torn)) == 2


def test_imbalances_in_two_currencies_do_not_cancel_out():
    torn = {
        "HDFC": {"INR": Clearing(0, {"SBI": 7}), "USD": Clearing(0, {"SBI": 3})},
        "SBI": {"INR": Clearing(0, {"HDFC": -3}), "USD": Clearing(0, {"HDFC": -7})},
    }
    assert check_positions(torn) == [
        f"HDFC and SBI disagree by 0.04 {currency} on what they owe each other" for currency in ("INR", "USD")
    ]
