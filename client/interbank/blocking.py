"""Lets blocking code share a procedure with asynchronous code, so that the procedure is written only once."""

from collections.abc import Coroutine
from contextlib import closing
from typing import Any, cast


def run_without_loop[Result](coroutine: Coroutine[Any, Any, Result]) -> Result:
    """Run a coroutine like an ordinary function, and return its result.

    Everything that the coroutine awaits must block instead of suspending. Raises RuntimeError if it suspends.
    """
    # An event loop cannot do this job. `asyncio.run` fails in a thread that already has a loop, as in a notebook.
    # In a second thread, Ctrl-C would not stop the work, and the caller's callbacks would run in the wrong thread.
    with closing(coroutine):
        try:
            coroutine.send(None)  # This runs it until it suspends or returns.
        except StopIteration as returned:
            return cast("Result", returned.value)
    raise RuntimeError("the coroutine has suspended, so it needs an event loop")
