"""Progress messages on standard error while a command waits."""

import sys
import threading
from types import TracebackType
from typing import Self


class Progress:
    """Shows what the command waits for, but only after the first second and only when it changes.

    Use it as a context manager, which clears the line at the end.
    """

    def __init__(self, quiet_s: float = 1.0) -> None:
        self._latest = self._shown = ""
        self._is_quiet = True
        self._is_terminal = sys.stderr.isatty()
        self._lock = threading.Lock()
        # Shows an early message once the quiet time is over, since the next one may be long in coming.
        self._alarm = threading.Timer(quiet_s, self._speak)
        self._alarm.daemon = True
        try:
            self._alarm.start()
        except RuntimeError:
            # There is no room for another thread. `down` has to work all the same, and makes some.
            self._is_quiet = False

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._alarm.cancel()
        self.clear()

    def say(self, text: str) -> None:
        """Show ``text`` in place of the previous message."""
        with self._lock:
            self._latest = text
            self._show()

    def clear(self) -> None:
        """Clear the line for other output."""
        with self._lock:
            if self._shown and self._is_terminal:
                sys.stderr.write("\r\x1b[K")
                sys.stderr.flush()
            self._latest = self._shown = ""

    def _speak(self) -> None:
        with self._lock:
            self._is_quiet = False
            self._show()

    def _show(self) -> None:
        if self._is_quiet or self._latest == self._shown:
            return
        self._shown = self._latest
        sys.stderr.write(f"\r\x1b[K{self._shown}" if self._is_terminal else f"{self._shown}\n")
        sys.stderr.flush()
