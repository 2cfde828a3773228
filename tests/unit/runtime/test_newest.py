"""A bounded dictionary drops what was set longest ago."""

from nodes.common.newest import keep_newest


def test_an_entry_that_is_set_again_outlives_those_set_in_between():
    entries = {}
    for value, key in enumerate("abac"):
        keep_newest(entries, key, value, 2)
    assert list(entries.items()) == [("a", 2), ("c", 3)]
