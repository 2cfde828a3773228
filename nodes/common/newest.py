"""A dictionary of bounded size, for what callers could otherwise make a node remember without end."""

from typing import TypeVar

Key = TypeVar("Key")
Value = TypeVar("Value")


def keep_newest(entries: dict[Key, Value], key: Key, value: Value, entries_max: int) -> None:
    """Set an entry as the last; beyond ``entries_max``, drop the one that was set longest ago."""
    entries.pop(key, None)
    entries[key] = value
    if len(entries) > entries_max:
        del entries[next(iter(entries))]
