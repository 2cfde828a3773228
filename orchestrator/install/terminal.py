"""Keeps root's terminal from the service's user, whose other processes can take over any command of that user.

With the terminal itself, they could type into root's shell, or read what root types long after the command. The
command gets a pseudo-terminal instead, which ends with it. Keys are relayed only while the command waits for them,
so that a pager, a background job and the commands that root types ahead are not disturbed.
"""

import os
import select
import signal
import subprocess
import termios
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

_STREAMS = {"stdout": 1, "stderr": 2, "stdin": 0}
_INPUT, _OUTPUT, _LOCAL, _KEYS = 0, 1, 3, 6
"""Indexes into the result of `termios.tcgetattr`."""
_IUTF8 = 0o40000
_LINE_MODE = termios.ICANON | termios.ECHO
_POLL_S = 0.05


@contextmanager
def start_detached(command: Sequence[str], **options: Any) -> Iterator[subprocess.Popen[Any]]:
    """Like `subprocess.Popen`, but in a new session, and with a relay for each terminal that it would inherit.

    The terminal's signals, such as Ctrl-C, reach only the caller.
    """
    terminals = {name: number for name, number in _STREAMS.items() if os.isatty(number)}
    inherited = [name for name in terminals if options.get(name) is None]
    with ExitStack() as stack:
        relay = _Relay(stack, next(iter(terminals.values()))) if inherited else None
        options |= {name: relay.slave for name in inherited if relay} | {"start_new_session": True}
        process = subprocess.Popen(command, **options)  # noqa: S603
        if relay:
            thread = threading.Thread(target=relay.run, args=(process, "stdin" in inherited), daemon=True)
            thread.start()
            stack.callback(thread.join)
        with process:
            yield process


class _Relay:
    """A pseudo-terminal whose output goes to the descriptor ``screen``, and whose input comes from stdin."""

    def __init__(self, stack: ExitStack, screen: int) -> None:
        self._screen = screen
        self._master, self.slave = os.openpty()
        self._probe = os.open(os.ttyname(self.slave), os.O_RDONLY | os.O_NOCTTY | os.O_NONBLOCK)
        for descriptor in (self.slave, self._probe):
            stack.callback(os.close, descriptor)
        self._saved: list[Any] | None = None
        """The real terminal's modes, while it is lent to the command."""
        modes, real = termios.tcgetattr(self.slave), termios.tcgetattr(screen)
        modes[_INPUT] |= real[_INPUT] & _IUTF8
        modes[_OUTPUT] &= ~termios.OPOST  # The real terminal does this.
        modes[_KEYS][termios.VERASE] = real[_KEYS][termios.VERASE]
        termios.tcsetattr(self.slave, termios.TCSANOW, modes)
        self._copy_size()

    def run(self, process: subprocess.Popen[Any], has_input: bool) -> None:
        """Relay until the process has ended or the real terminal is gone, and then hang up."""
        with suppress(OSError, termios.error):
            while True:
                has_ended = process.poll() is not None
                sources = [self._master, 0] if self._saved and _is_in_foreground() else [self._master]
                ready = select.select(sources, [], [], 0 if has_ended else _POLL_S)[0]
                output = os.read(self._master, 1 << 16) if self._master in ready else b""
                # This comes first, so that the echo is off when a prompt for a password appears.
                self._set_modes(is_lent=has_input and not has_ended and self._wants_input())
                if has_ended and not output:
                    break
                while output:
                    output = output[os.write(self._screen, output) :]
                if 0 in ready and self._saved and all(select.select([0], [self._master], [], 0)[:2]):
                    os.write(self._master, os.read(0, 256))
                if self._copy_size():
                    process.send_signal(signal.SIGWINCH)
        with suppress(termios.error):
            self._set_modes(is_lent=False)
        os.close(self._master)

    def _wants_input(self) -> bool:
        try:
            os.read(self._probe, 0)
        except BlockingIOError:  # Linux admits one reader at a time, so the command is waiting for a line.
            return True
        return bool(~termios.tcgetattr(self.slave)[_LOCAL] & _LINE_MODE)

    def _set_modes(self, *, is_lent: bool) -> None:
        if not _is_in_foreground():
            if is_lent:
                os.killpg(0, signal.SIGTTIN)  # like any background job that reads
        elif is_lent:
            self._saved = self._saved or termios.tcgetattr(0)
            modes = termios.tcgetattr(0)
            modes[_INPUT] &= ~termios.ICRNL
            modes[_LOCAL] &= ~(_LINE_MODE | termios.ISIG)
            modes[_LOCAL] |= termios.tcgetattr(self.slave)[_LOCAL] & termios.ISIG
            modes[_KEYS][termios.VMIN], modes[_KEYS][termios.VTIME] = 1, 0
            termios.tcsetattr(0, termios.TCSANOW, modes)
        elif self._saved:
            termios.tcsetattr(0, termios.TCSANOW, self._saved)
            self._saved = None

    def _copy_size(self) -> bool:
        """Return whether the window's size has changed."""
        size, previous = termios.tcgetwinsize(self._screen), termios.tcgetwinsize(self.slave)
        termios.tcsetwinsize(self.slave, size)
        return size != previous


def _is_in_foreground() -> bool:
    try:
        return os.tcgetpgrp(0) == os.getpgrp()
    except OSError:  # Job control applies only to the controlling terminal.
        return True
