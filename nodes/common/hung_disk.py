"""A time limit for calls on a disk that may never respond, such as a network share whose server has failed."""

import errno
import threading
from collections.abc import Callable
from concurrent.futures import Future, wait
from pathlib import Path

HUNG_AFTER_S = 3.0
"""A disk that takes longer than this to complete one operation counts as hung, and no longer as slow."""


class DiskHung(OSError):
    """The disk that contains ``path`` did not respond in time. The operation may still take effect later."""

    def __init__(self, path: Path) -> None:
        super().__init__(errno.ETIMEDOUT, "the disk does not respond", str(path))


def within_timeout[T](path: Path, function: Callable[[], T]) -> T:
    """Return the result of ``function``, which briefly accesses ``path``, or raise `DiskHung`.

    A hung call leaves a thread behind, so this suits commands but not servers. Avoid writing in ``function``,
    because a process cannot exit while one of its threads is writing to a frozen file system.
    """
    result: Future[T] = Future()

    def run() -> None:
        try:
            result.set_result(function())
        except BaseException as error:
            result.set_exception(error)

    threading.Thread(target=run, name="disk", daemon=True).start()
    if not wait([result], HUNG_AFTER_S).done:
        raise DiskHung(path)
    return result.result()
