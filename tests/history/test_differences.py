"""The comparison accepts exactly the differences that are listed."""

import pytest

from tests.history.differences import Difference, find_surprises

pytestmark = pytest.mark.slow

RENT, TEA = {"memo": "May", "amount": 300}, {"memo": "green", "amount": 2}
BEFORE = {"rent": RENT, "tea": TEA}
WITHOUT_MEMO = BEFORE | {"rent": RENT | {"memo": ""}}


@pytest.mark.parametrize(
    ("after", "known", "reported"),
    [
        pytest.param(WITHOUT_MEMO, [Difference("*/memo", "")], [], id="listed"),
        pytest.param(WITHOUT_MEMO, [], ["rent/memo"], id="not listed"),
        pytest.param(WITHOUT_MEMO, [Difference("*/memo", "lost")], ["rent/memo", "*/memo"], id="another value"),
        pytest.param(BEFORE, [Difference("*/memo", "")], ["*/memo"], id="no longer occurs"),
        pytest.param(WITHOUT_MEMO, [Difference("{rent,tea}/memo", "")], ["tea/memo"], id="occurs in part"),
        pytest.param({"rent": RENT, "coffee": TEA}, [], ["tea", "coffee"], id="missing and added"),
        pytest.param({"tea": TEA, "rent": RENT}, [], ["<order>"], id="reordered"),
    ],
)
def test_unlisted_differences_and_stale_entries_are_reported(after, known, reported):
    assert [line.partition(":")[0] for line in find_surprises(BEFORE, after, known)] == reported
