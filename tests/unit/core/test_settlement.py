"""Net positions: two banks must agree on what they owe each other."""

from nodes.core.settlement import Clearing, check_positions, subtract, sum_paid_in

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
    assert check_positions(torn) == ["HDFC and ICICI disagree by 10 INR on what they owe each other"]


def test_imbalances_that_cancel_out_in_the_total_are_found():
    torn = BALANCED | {"ICICI": {"INR": Clearing(500, {"HDFC": -290, "SBI": -10})}}
    assert len(check_positions(torn)) == 2


def test_imbalances_in_two_currencies_do_not_cancel_out():
    torn = {
        "HDFC": {"INR": Clearing(0, {"SBI": 7}), "USD": Clearing(0, {"SBI": 3})},
        "SBI": {"INR": Clearing(0, {"HDFC": -3}), "USD": Clearing(0, {"HDFC": -7})},
    }
    assert check_positions(torn) == [
        f"HDFC and SBI disagree by 4 {currency} on what they owe each other" for currency in ("INR", "USD")
    ]


def test_the_change_between_two_snapshots_balances_and_a_new_bank_starts_at_zero():
    later = {
        "HDFC": {"INR": Clearing(1000, {"ICICI": 100, "SBI": -50, "AXIS": 7})},
        "ICICI": {"INR": Clearing(500, {"HDFC": -100})},
        "SBI": {"INR": Clearing(600, {"HDFC": 50}), "USD": Clearing(9, {})},
        "AXIS": {"INR": Clearing(20, {"HDFC": -7})},
    }
    assert subtract(later, BALANCED) == {
        "HDFC": {"INR": Clearing(0, {"ICICI": -200, "SBI": 0, "AXIS": 7})},
        "ICICI": {"INR": Clearing(0, {"HDFC": 200})},
        "SBI": {"INR": Clearing(100, {"HDFC": 0}), "USD": Clearing(0, {})},
        "AXIS": {"INR": Clearing(20, {"HDFC": -7})},
    }


def test_payments_that_a_restored_backup_does_not_know_are_settled_back():
    restored = {"HDFC": {"INR": Clearing(1000, {"SBI": -50})}, "SBI": {"INR": Clearing(500, {"HDFC": 50})}}
    change = subtract(restored, BALANCED)
    assert change["HDFC"]["INR"].due_to == {"ICICI": -300, "SBI": 0}
    assert change["ICICI"]["INR"].due_to == {"HDFC": 300}
