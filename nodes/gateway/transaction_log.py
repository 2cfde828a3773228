"""The transaction log, logs/transactions.json: one JSON line for every committed or declined payment.

The file is a view of the database for people and their tools, not a second source of truth, so it is never synced
and no payment waits for it. Missing lines are restored from the database, at start-up and after a failed write.
A torn last line is truncated. A file that belongs to another database is renamed, never overwritten.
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
from nodes.telemetry.logs import format_time

_OUTCOMES = {outcome: json.dumps(outcome.name.lower()) for outcome in Outcome}
_REASONS = {reason: json.dumps(reason.name.lower() if reason else None) for reason in Reason}
_TAIL_BYTES = 64 * 1024
_CHUNK_LINES = 10_000
_RETRY_INTERVAL_S = 1.0


class TransactionLog:
    """The open file. The constructor catches up with ``store`` and raises `ConfigError`; no method raises."""

    def __init__(self, path: Path, store: GatewayStore) -> None:
        self.error = ""
        """Why the file cannot be written at present; empty if it can."""
        self._path = path
        self._store = store
        self._file: FileIO | None = None
        self._is_behind = True
        self._next_attempt_s = 0.0
        """When to continue catching up."""
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            while self._is_behind:
                self._catch_up()
        except OSError as error:
            raise ConfigError(f"cannot write {path}: {error.strerror}") from error

    def append(self, decisions: Iterable[Decision]) -> None:
        """Write a line for each of these durable decisions, or continue to catch up if the file is behind."""
        try:
            if not self._is_behind:
                self._write(decisions)
            elif (started_s := time.monotonic()) >= self._next_attempt_s:
                self._catch_up()
                # Leave as much time for payments as this chunk took.
                self._next_attempt_s = 2 * time.monotonic() - started_s
        except OSError as error:
            if not self.error:
                self.error = f"cannot write {self._path} ({error.strerror}): it lacks payments until this is fixed"
                print_error(f"warning: {self.error}")
            self._is_behind = True
            self._next_attempt_s = time.monotonic() + _RETRY_INTERVAL_S

    def close(self) -> None:
        """Close the file."""
        if self._file is not None:
            self._file.close()

    def _write(self, decisions: Iterable[Decision]) -> None:
        assert self._file is not None
        data = "".join(map(_format_line, decisions)).encode()
        while data:
            data = data[self._file.write(data) :]

    def _catch_up(self) -> None:
        """Reopen the file, and append one chunk of the decisions that it lacks."""
        self.close()
        last_sequence = self._recover()
        descriptor = os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
        self._file = FileIO(descriptor, "ab")
        missing = list(islice(self._store.decisions_since(last_sequence), _CHUNK_LINES))
        self._write(missing)
        self._is_behind, self.error = len(missing) == _CHUNK_LINES, ""

    def _recover(self) -> int:
        """Return the sequence number of the file's last line. Rename a file that belongs to another database."""
        if not self._path.exists() or not self._path.stat().st_size:
            return 0
        sequence, payment_id = _truncate_torn_tail(self._path) or (0, b"")
        # The sequence number alone is not enough: a restored database may have another payment under it.
        if any(decision.sequence == sequence for decision in self._store.decisions_of(payment_id)):
            return sequence
        self._path.rename(self._path.with_name(f"{self._path.name}.set-aside-{time.time_ns()}"))
        return 0


def _truncate_torn_tail(path: Path) -> tuple[int, bytes] | None:
    """Truncate the file after its last valid line, and return that line parsed; None if there is none."""
    with path.open("r+b") as file:
        start = max(0, file.seek(0, os.SEEK_END) - _TAIL_BYTES)
        file.seek(start)
        lines = file.read().splitlines(keepends=True)
        while lines and not _parse_line(lines[-1]):
            lines.pop()
        if not lines:
            return None
        file.truncate(start + sum(map(len, lines)))
        return _parse_line(lines[-1])


def _parse_line(line: bytes) -> tuple[int, bytes] | None:
    """Return the sequence number and the payment id of a line, or None if it is incomplete or invalid."""
    with suppress(ValueError, TypeError, KeyError, ValidationError):
        fields = json.loads(line) if line.endswith(b"\n") else {}
        return int(fields["sequence"]), parse_payment_id(fields["payment_id"])
    return None


def _format_line(decision: Decision) -> str:
    # Faster than json.dumps. Validated names and currencies need no escaping.
    sequence, epoch, payment, outcome, reason, created_at_us, decided_at_us = decision
    payment_id, payer, payer_bank, payee, payee_bank, amount_minor, currency, _ = payment
    return (
        f'{{"sequence": {sequence}, "payment_id": "{format_payment_id(payment_id)}",'
        f' "payer": "{payer}@{payer_bank}", "payee": "{payee}@{payee_bank}",'
        f' "amount_minor": {amount_minor}, "currency": "{currency}",'
        f' "outcome": {_OUTCOMES[outcome]}, "reason": {_REASONS[reason]}, "epoch": {epoch},'
        f' "created_at": "{format_time(created_at_us)}", "decided_at": "{format_time(decided_at_us)}"}}\n'
    )
