"""What clients sent and what they were told, recorded as it happens: the evidence for the judge.

A line is an `Attempt` at a payment, from sending it to the answer, or a `Look` at an account or a
payment. When `write` returns, the line is in the file, held by the kernel: it survives a killed process,
though not necessarily a power cut.
"""

import json
import threading
from dataclasses import asdict, dataclass
from pathlib import Path

from interbank import PaymentRequest

COMMITTED, DECLINED = "committed", "declined"
UNKNOWN = "unknown"
"""No answer, or one that does not tell the outcome."""
REFUSED = "refused"
"""The gateway will never make this payment, for example since its id belongs to another."""
OUTCOMES = (COMMITTED, DECLINED)


@dataclass(frozen=True, slots=True)
class Attempt:
    """One send of a request and its answer. ``is_mutated`` marks a used id sent on purpose with another body."""

    client: str
    request: PaymentRequest
    sent_s: float
    ended_s: float
    outcome: str
    detail: str = ""
    is_mutated: bool = False

    @property
    def payer(self) -> str:
        """The user who pays."""
        return self.request.payer_account.partition("@")[0]

    @property
    def banks(self) -> tuple[str, str]:
        """The payer's bank and the payee's."""
        return self.request.payer_account.partition("@")[2], self.request.payee_account.partition("@")[2]


@dataclass(frozen=True, slots=True)
class Look:
    """A value that a client read, and the range that follows from what it had been told before."""

    client: str
    what: str
    at_s: float
    found: int
    at_least: int
    at_most: int

    @property
    def is_consistent(self) -> bool:
        """Whether the value is in that range."""
        return self.at_least <= self.found <= self.at_most


class Recorder:
    """Writes history lines from many threads."""

    def __init__(self, path: Path) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        self._file = path.open("a", buffering=1)
        self._lock = threading.Lock()
        self.lines: list[Attempt | Look] = []

    def write(self, line: Attempt | Look) -> None:
        """Record one line; ignore lines after closing, which come from callers that were given up."""
        with self._lock:
            if self._file.closed:
                return
            self.lines.append(line)
            self._file.write(json.dumps(asdict(line)) + "\n")

    def close(self) -> None:
        """Close the file."""
        with self._lock:
            self._file.close()
