"""Stores the payment IDs generated for script lines without `id KEY`, until the script has succeeded.

A script that stops early is usually corrected and run again. The shell recognizes each line by the details of its
transaction, not by its text or position, and sends it with the same payment ID as before. The gateway therefore
does not execute it twice.

Each payment ID is stored as a file named ``FINGERPRINT.ID``, which contains the Unix time at which it expires. The
file is made durable before the line is sent.
"""

import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from nodes.common.errors import CommandError
from nodes.common.files import atomic_write

_KEPT_S = 5 * 24 * 3600
"""Longer than a long weekend, and shorter than the interval of a weekly script."""
_KEPT_AFTER_REPEAT_S = 30 * 60
"""A run that completes an earlier one exits with 5, and a loop that waits for 0 then starts it once more."""


class UnfinishedLines:
    """One run's view of the payment IDs in ``folder``. Lookups and writes raise `CommandError` on failure."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._earlier: dict[str, list[str]] | None = None
        self._own: dict[str, Path] = {}

    def earlier(self, fingerprint: str) -> list[str]:
        """Return the IDs that other runs used for an identical line and this run has not taken, newest first."""
        if self._earlier is None:
            self._earlier = self._load()
        return self._earlier[fingerprint]

    def take_earlier(self, fingerprint: str) -> str:
        """Remove and return the oldest ID in `earlier`, or return an empty string if there is none."""
        ids = self.earlier(fingerprint)
        return ids.pop() if ids else ""

    def record(self, fingerprint: str, payment_id: str) -> None:
        """Store the payment ID of a line that this run is about to send."""
        path = self._folder / f"{fingerprint}.{payment_id}"
        with self._required():
            _keep(path, _KEPT_S)
        self._own[payment_id] = path

    def forget(self, payment_id: str) -> None:
        """Delete a payment ID that this run has stored, so that the same line is treated as a new request."""
        if path := self._own.pop(payment_id, None):
            with suppress(OSError):  # an error would make the user pay again
                path.unlink()

    def finish(self, *, has_repeats: bool) -> None:
        """Release the payment IDs of a run in which every line has succeeded."""
        for payment_id, path in list(self._own.items()):
            if has_repeats:
                with suppress(OSError):
                    _keep(path, _KEPT_AFTER_REPEAT_S)
            else:
                self.forget(payment_id)

    def _load(self) -> dict[str, list[str]]:
        """Return the ids of other runs by fingerprint, newest first, and delete those that have expired."""
        earlier = defaultdict[str, list[str]](list)
        with self._required():
            for path in sorted(self._folder.iterdir() if self._folder.exists() else (), reverse=True):
                fingerprint, _, payment_id = path.name.partition(".")
                if not fingerprint or payment_id in self._own:  # the former is a temporary file
                    continue
                with suppress(FileNotFoundError):  # its run has just finished
                    if int(path.read_bytes()) < time.time():
                        path.unlink()
                    else:
                        earlier[fingerprint].append(payment_id)
        return earlier

    @contextmanager
    def _required(self) -> Iterator[None]:
        try:
            yield
        except (OSError, ValueError) as error:
            raise CommandError(
                f"this line was not sent, because the shell cannot use {self._folder} to recognize repeated lines"
                f" ({error}): repair that directory, or check your payment history and then remove the directory"
            ) from error


def _keep(path: Path, seconds: int) -> None:
    atomic_write(path, b"%d" % (time.time() + seconds))
