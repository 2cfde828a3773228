"""Which earlier file makes a new one a duplicate."""

from types import SimpleNamespace

import pytest

from interbank.payment_files import file_payment_id
from nodes.core.records import RegisteredFile
from nodes.core.validation import parse_payment_id
from nodes.gateway.services.files import find_duplicate

HOUR_US = 3600 * 10**6


@pytest.mark.parametrize(
    ("history", "count", "duplicate"),
    [
        ({71: "paid paid"}, 2, "71"),
        ({73: "paid paid"}, 2, None),
        ({1: "declined declined"}, 2, None),
        ({1: "declined paid"}, 2, "1"),
        ({1: "declined"}, 2, "1"),
        ({1: "declined", 2: "paid"}, 1, "2"),
        ({1: "paid"}, 0, "1"),
        (dict.fromkeys(range(30), "declined") | {30: "paid"}, 1, "20"),
    ],
)
async def test_a_file_counts_for_three_days_unless_all_its_payments_were_declined(history, count, duplicate):
    """``history`` has the outcomes of each earlier file, which is named by its age in hours."""
    files = [RegisteredFile("alice", str(age), b"", registered_at_us=-age * HOUR_US) for age in history]
    outcomes = {
        (parse_payment_id(file_payment_id("alice", str(age), position)), "alice"): outcome
        for age, words in history.items()
        for position, outcome in enumerate(words.split())
    }

    class Store:
        async def find_duplicate_files(self, _, since_us, limit):
            return [each for each in files if each.registered_at_us >= since_us][:limit]

        find_identical_files = find_duplicate_files

        async def load_decisions(self, keys):
            return {key: SimpleNamespace(is_committed=outcomes[key] == "paid") for key in keys if key in outcomes}

    found = await find_duplicate(Store(), RegisteredFile("alice", "new", b""), count)
    assert (found and found.name) == duplicate
