"""Removes the commit log from each gateway that has this folder in PYTHONPATH, for ``make bench-commit-log``."""

import sys
from types import ModuleType


class _NoCommitLog:
    """Has the methods of `nodes.gateway.logs.commit_log.CommitLog` that a gateway without replicas calls."""

    def _ignore(self, *_: object) -> None:
        pass

    async def _ignore_async(self, *_: object) -> None:
        pass

    __init__ = describe = close = _ignore
    require_current = lead = run = _ignore_async


if "nodes.gateway" in sys.orig_argv:
    _module = sys.modules["nodes.gateway.logs.commit_log"] = ModuleType("nodes.gateway.logs.commit_log")
    vars(_module)["CommitLog"] = _NoCommitLog
