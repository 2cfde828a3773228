import pytest

from nodes.common.durations import parse_duration


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("0s", 0), ("500ms", 0.5), ("1.5m", 90), ("48h", 172_800), ("3600000ms", 3600), ("0.0625s", 0.0625)],
)
def test_a_duration_is_converted_to_seconds(text, seconds):
    assert parse_duration(text) == seconds


@pytest.mark.parametrize("value", [5, None, "5", "1d", "-1s", "1s\n", "1000000h", "9" * 400 + "s"])
def test_anything_else_is_refused(value):
    with pytest.raises(ValueError, match="duration"):
        parse_duration(value)
