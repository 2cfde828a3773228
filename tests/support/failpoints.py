"""Holding a node at a failpoint, which keeps a race open for as long as a test needs."""

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from uuid import uuid4

from nodes.common.failpoints import Trigger, arm_failpoint, disarm_failpoint, fired_at_s


@contextmanager
def held_at(trigger_file: Path, point: str) -> Iterator[Callable[[], bool]]:
    """Block every replica of a node that reaches ``point``, until the block ends.

    Provides a function that returns whether a replica has reached the point. Unlike a process that SIGSTOP has
    paused, a held process still answers keepalive pings, so its connections stay open.
    """
    arm_failpoint(trigger_file, Trigger(uuid4().hex, point, "hold", hit=1, until_s=math.inf))
    try:
        yield lambda: fired_at_s(trigger_file) is not None
    finally:
        disarm_failpoint(trigger_file)
