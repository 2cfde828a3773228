"""Failpoints of the client library: named places at which a crash test can kill or fail the process.

They do nothing unless the program installs a hook. `cluster shell` does so in a cluster with ``profile: test``.
"""

from collections.abc import Callable

_hook: Callable[[str], None] | None = None


def set_failpoint_hook(hook: Callable[[str], None] | None) -> None:
    """Call ``hook`` with the name of each failpoint that this process reaches. None removes the hook."""
    global _hook  # noqa: PLW0603 - failpoints are per process
    _hook = hook


def has_failpoint_hook() -> bool:
    """Return whether a hook is installed."""
    return _hook is not None


def failpoint(name: str) -> None:
    """Mark that the process has reached the failpoint ``name``."""
    if _hook is not None:
        _hook(name)
