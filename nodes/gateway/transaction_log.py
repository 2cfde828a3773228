r"""logs/transactions.json: one JSON object per line for every payment, committed or declined.

It is for people and their tools: a view of the database, not a second source of truth. Lines may be missing
because the file was lost or could not be written, or because the machine stopped before the last ones were out.
They are added from the decisions, at the start or as soon as the file can be written again. One that is removed
or moved while the gateway runs is written again within a second. A torn last line is cut off. A file that does
not belong to this database is set aside, never overwritten.
"""

import json
import os
import time
from collections.abc import Iterable
from contextlib import suppress
from io import FileIO
from itertools import islice
from pathlib import Path

from nodes.common.errors import ConfigError, print_error
from nodes.core.models import Decision, Outcome, Reason
from nodes.core.validation import ValidationError, format_payment_id, parse_payment_id
from nodes.storage.sqlite.gateway import GatewayStore
from nodes.telemetry.log_file import is_same_file
from nodes.telemetry.logs import format_time

_OUTCOMES = {outcome: json.dumps(outcome.name.lower()) for outcome in Outcome}
_REASONS = {reason: json.dumps(reason.name.lower() if reason else None) for reason in Reason}
_TAIL_BYTES = 64 * 1024
_CHUNK_LINES = 10_000
_LOOK_EVERY_S = 1.0


class TransactionLog:
    """The open file. Only for the gateway's loop.

    The constructor raises `ConfigError`, the methods raise nothing.
    """

    def __init__(self, path: Path, store: GatewayStore) -> None:
        self._path = path
        self._store = store
        self._file: FileIO | None = None
        self.error = ""
        """Why no lines can be written at present."""
        self._look_at_s = 0.0
        """When to go on with missing lines, or else to look whether the file is still in its place."""
        self._lacks_lines = True
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            while self._lacks_lines:
                self._write_missing()
        except OSError as error:
            raise ConfigError(f"cannot write {path}: {error.strerror}") from error

    def append(self, decisions: Iterable[Decision]) -> None:
        """Write a line for each; it is handed to the operating system before this returns, and never synced.

        No payment waits for this file: if it cannot be written, it is completed once it can be.
        """
        now_s = time.monotonic()
        is_due = now_s >= self._look_at_s
        try:
            if is_due and not self._lacks_lines:
                self._look_at_s = now_s + _LOOK_EVERY_S
                self._lacks_lines = self._was_moved()
            if not self._lacks_lines:
                self._write(decisions)
            elif is_due:
                self._write_missing()
                if self._lacks_lines:
                    self._look_at_s = 2 * time.monotonic() - now_s  # as much time for payments as this took
        except OSError as error:
            if not self.error:
                self.error = f"cannot write {self._path} ({error.strerror}): it lacks payments until this is fixed"
                print_error(f"warning: {self.error}")
            self._lacks_lines = True
            self._look_at_s = time.monotonic() + _LOOK_EVERY_S

    def close(self) -> None:
        """Close the file."""
        if self._file is not None:
            self._file.close()

    def _was_moved(self) -> bool:
        """Tell whether the file was removed or replaced; if its whole folder was, it stays in use."""
        assert self._file is not None
        return self._path.parent.exists() and not is_same_file(self._path, self._file.fileno())

    def _write(self, decisions: Iterable[Decision]) -> None:
        assert self._file is not None
        lines = "".join(map(_line, decisions)).encode()
        while lines:
            written = self._file.write(lines)
            lines = lines[written:]

    def _write_missing(self) -> None:
        """Add decisions that the file lacks; if there are many, only some of them, since payments are waiting."""
        self.close()
        written = self._find_written()
        self._file = FileIO(
            os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600), "ab"
        )
        missing = list(islice(self._store.decisions_since(written), _CHUNK_LINES))
        self._write(missing)
        self._lacks_lines, self.error = len(missing) == _CHUNK_LINES, ""

    def _find_written(self) -> int:
        """Return the sequence of the newest decision in the file; set aside a file of another database."""
        if not self._path.exists() or not self._path.stat().st_size:
            return 0
        written, payment_id = _mend(self._path) or (0, b"")
        # The sequence alone is not enough: restored books may have another payment under it.
        if written in (decision.sequence for decision in self._store.decisions_of(payment_id)):
            return written
        self._path.rename(self._path.with_name(f"{self._path.name}.set-aside-{time.time_ns()}"))
        return 0


def _mend(path: Path) -> tuple[int, bytes] | None:
    """Cut off a torn last line; return sequence and payment id of the last whole one, None if there is none."""
    with path.open("r+b") as file:
        start = max(0, file.seek(0, os.SEEK_END) - _TAIL_BYTES)
        file.seek(start)
        lines = file.read().splitlines(keepends=True)
        while lines and not _read(lines[-1]):
            lines.pop()
        if not lines:
            return None
        file.truncate(start + sum(map(len, lines)))
        return _read(lines[-1])


def _read(line: bytes) -> tuple[int, bytes] | None:
    """Return the sequence and payment id in a line, None if it is not a whole line of this file."""
    with suppress(ValueError, TypeError, KeyError, ValidationError):
        fields = json.loads(line) if line.endswith(b"\n") else {}
        return int(fields["sequence"]), parse_payment_id(fields["payment_id"])
    return None


def _line(decision: Decision) -> str:
    """Write a line; names and currencies contain only letters, digits, _ and -, so nothing needs escaping."""
    sequence, epoch, payment, outcome, reason, created_at_us, decided_at_us = decision
    payment_id, payer, payer_bank, payee, payee_bank, amount_minor, currency, _ = payment
    return (
        f'{{"sequence": {sequence}, "payment_id": "{format_payment_id(payment_id)}",'
        f' "payer": "{payer}@{payer_bank}", "payee": "{payee}@{payee_bank}",'
        f' "amount_minor": {amount_minor}, "currency": "{currency}",'
        f' "outcome": {_OUTCOMES[outcome]}, "reason": {_REASONS[reason]}, "epoch": {epoch},'
        f' "created_at": "{format_time(created_at_us)}", "decided_at": "{format_time(decided_at_us)}"}}\n'
    )
