"""Which corrections a later statement fills."""

import pytest

from nodes.core.closed_loop.corrections import Corrections
from nodes.core.closed_loop.real_account import Correction


@pytest.mark.parametrize(
    ("new_dates", "filled"),
    [(["2026-03-25", "2026-04-20"], {"debit", "credit"}), (["2026-04-20", "2026-05-01"], set()), ([], set())],
)
def test_two_gaps_that_cancel_each_other_are_filled_once_both_have_new_entries(new_dates, filled):
    recorded = [
        Correction("debit", "IBAN", "2026-03-26", -2000, "lost", "eve", "2026-03-24"),
        Correction("credit", "IBAN", "2026-04-21", 2000, "lost", "eve", "2026-04-20"),
    ]
    changes = Corrections(recorded, may_overshoot=False).fill(("2026-03-24", "2026-05-07"), new_dates, 0, 0)
    assert {change.id for change in changes if change.is_filled} == filled
