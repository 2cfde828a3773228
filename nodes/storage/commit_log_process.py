"""The child process that performs all of the gateway's I/O in the directory of its commit log.

Any system call on a failed disk can hang. A thread would not contain that failure: while a thread is writing to a
frozen file system, its process cannot exit, even after SIGKILL, and keeps its port and its database locked.

The gateway sends one pickled call of a `LogFiles` method at a time to the child's standard input, and reads the
result from its standard output. Nothing is queued behind a call that hangs, so memory is bounded, and a late write
cannot overtake a newer one.
"""

import asyncio
import os
import pickle
import select
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Concatenate, cast

import psutil

from nodes.common.hung_disk import HUNG_AFTER_S, DiskHung
from nodes.common.location import LogLocation
from nodes.common.platform import set_parent_death_signal
from nodes.storage.commit_log_files import LogFiles

_BLOCKING_WAIT_MS = 10
"""Most calls finish so soon that blocking the event loop is cheaper than returning to it."""
_POLL_INTERVAL_S = 0.005
_POLL_COUNTED_MAX_S = 0.1
"""If more time than this passes between two polls, the gateway itself was paused, probably with its child."""
_RUNNING_WEIGHT = 0.05
"""The share of the time that counts towards the timeout while the child uses or awaits a CPU, and not the disk."""
_REPLACE_AFTER_S = 20.0
"""A child that hangs for this long is killed, because only a new process would notice a remounted share."""
_EXIT_TIMEOUT_S = 2.0
_LENGTH_BYTES = 4


class DirectCaller:
    """Calls `LogFiles` in this process, without a time limit. This is for commands, which serve nobody."""

    def __init__(self, location: LogLocation, key: bytes) -> None:
        self._files = LogFiles(location, key)

    async def call[**P, T](
        self, method: Callable[Concatenate[LogFiles, P], T], *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Return the result of a method of `LogFiles`."""
        return method(self._files, *args, **kwargs)

    def close(self) -> None:
        """Sync and close the files."""
        self._files.close()


class ProcessCaller:
    """Calls `LogFiles` in a child process, and replaces the child if it exits. Use it on the main thread only.

    With ``is_silent``, the child does not inherit standard error, whose reader would wait for a child that hangs.
    """

    def __init__(self, location: LogLocation, key: bytes, *, is_silent: bool = False) -> None:
        self._location, self._key, self._is_silent = location, key, is_silent
        self._lock = asyncio.Lock()
        self._child: _Child | None = None

    async def call[**P, T](
        self, method: Callable[Concatenate[LogFiles, P], T], *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Return the result of a method of `LogFiles`, or raise its OSError.

        Raises `DiskHung` if the method takes too long. Until that method returns, later calls fail immediately.
        """
        async with self._lock:
            if self._child is not None and self._child.is_busy:
                with suppress(ChildProcessError):
                    await self._wait(self._child)  # Its caller has timed out, or was cancelled.
            if self._child is None:
                self._child = _Child(self._location, self._key, is_silent=self._is_silent)
            self._child.begin((method.__name__, args, kwargs))
            result = await self._wait(self._child)
        if isinstance(result, OSError):
            raise result
        return cast(T, result)

    def close(self) -> None:
        """Let the child finish its work and exit. A child that hangs is killed, and is not awaited."""
        if self._child is not None:
            self._child.close()
            self._child = None

    async def _wait(self, child: _Child) -> object:
        try:
            while not child.exchange(0 if child.waited_s else _BLOCKING_WAIT_MS):
                polled_at_s = time.monotonic()
                if child.waited_s >= HUNG_AFTER_S:
                    if polled_at_s - child.begun_at_s >= _REPLACE_AFTER_S:
                        child.process.kill()
                    raise DiskHung(self._location.folder)
                await asyncio.sleep(_POLL_INTERVAL_S)
                elapsed_s = min(time.monotonic() - polled_at_s, _POLL_COUNTED_MAX_S)
                child.waited_s += elapsed_s * (_RUNNING_WEIGHT if child.is_running() else 1)
        except EOFError, BrokenPipeError:
            self.close()
            raise ChildProcessError("the process that writes the log has exited") from None
        return child.result


class _Child:
    """One child process, and the progress of its current call."""

    def __init__(self, location: LogLocation, key: bytes, *, is_silent: bool) -> None:
        self.process = subprocess.Popen(  # noqa: S603 - this module
            [sys.executable, "-P", "-m", __name__],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL if is_silent else None,
            bufsize=0,
            env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
        )
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        self._requests, self._results = self.process.stdin, self.process.stdout
        os.set_blocking(self._requests.fileno(), False)
        self._writable, self._readable = select.poll(), select.poll()
        self._writable.register(self._requests, select.POLLOUT)
        self._readable.register(self._results, select.POLLIN)
        self._unsent, self._received = bytearray(pickle.dumps((location, key))), b""
        self.is_busy = False
        self.begun_at_s = self.waited_s = 0.0
        self.result: object = None

    def begin(self, request: object) -> None:
        self._unsent += pickle.dumps(request)
        self.is_busy, self.begun_at_s, self.waited_s = True, time.monotonic(), 0.0

    def exchange(self, wait_ms: int) -> bool:
        """Send and receive as much as possible, and return whether `result` has arrived."""
        while self._unsent:
            del self._unsent[: self._requests.write(self._unsent) or 0]
            if self._unsent and not self._writable.poll(_BLOCKING_WAIT_MS):
                return False
        while self._readable.poll(wait_ms):
            if not (data := self._results.read(select.PIPE_BUF)):
                raise EOFError
            self._received += data
            if len(self._received) == _LENGTH_BYTES + int.from_bytes(self._received[:_LENGTH_BYTES]):
                self.result = pickle.loads(self._received[_LENGTH_BYTES:])  # noqa: S301 - from our own child
                self.is_busy, self._received = False, b""
                return True
        return False

    def is_running(self) -> bool:
        with suppress(psutil.Error):
            return psutil.Process(self.process.pid).status() == psutil.STATUS_RUNNING
        return False

    def close(self) -> None:
        self._requests.close()
        with suppress(subprocess.TimeoutExpired):
            self.process.wait(_EXIT_TIMEOUT_S if self.waited_s < HUNG_AFTER_S else 0)
        self.process.kill()
        with suppress(subprocess.TimeoutExpired):
            self.process.wait(_POLL_COUNTED_MAX_S)
        self._results.close()


def _serve() -> None:
    # These signals reach the whole process group, and the gateway still commits while it stops.
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, signal.SIG_IGN)
    set_parent_death_signal()

    def receive() -> Any:
        return pickle.load(sys.stdin.buffer)  # noqa: S301 - from our own parent

    files = LogFiles(*receive())
    with suppress(EOFError, pickle.UnpicklingError, BrokenPipeError):  # The gateway has closed the pipes.
        while True:
            method, args, kwargs = receive()
            try:
                result = pickle.dumps(getattr(files, method)(*args, **kwargs))
            except OSError as error:
                result = pickle.dumps(error)
            sys.stdout.buffer.write(len(result).to_bytes(_LENGTH_BYTES) + result)
            sys.stdout.buffer.flush()
    os._exit(0)  # The kernel releases the log's lock only after the last thread has stopped writing.


if __name__ == "__main__":
    _serve()
