"""Reads from the gateway's logs what no bank knows: outcomes, settlement windows, payment files and users.

The logs are neither synced nor covered by a hash chain, and may include a history that a restore has undone. So
they never overrule a ledger: a recovery takes from them only what the banks' records allow.
"""

import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from heapq import merge
from itertools import islice
from operator import attrgetter
from pathlib import Path
from typing import Annotated, NamedTuple, TypeVar
from uuid import UUID

from msgspec import DecodeError, Meta, Struct, json
from msgspec.structs import replace

from interbank.money import AMOUNT_MAX, EXPONENTS
from interbank.names import is_user_name
from nodes.core.hash_chain import HASH_BYTES
from nodes.core.mandates import are_valid_terms
from nodes.core.models import LOST_MEMO, Decision, Kind, MandateTerms, Outcome, Reason, Transaction
from nodes.core.records import RegisteredFile
from nodes.core.registry import User
from nodes.core.settlement import Debt, Window
from nodes.telemetry.archives import list_files, list_logs, read_lines, read_log

T = TypeVar("T")

_EDGE_LINES = 10
"""How many lines at each end of a file are tried, since a crash can tear one."""
_UNIX_EPOCH = datetime.fromtimestamp(0, UTC)
_Amount = Annotated[int, Meta(ge=0, le=AMOUNT_MAX)]
_Name = Annotated[str, Meta(pattern=r"\A[!-~]*\Z", max_length=200)]
_Time = Annotated[datetime, Meta(tz=True)]


class Confirmation(NamedTuple):
    """When a window was settled, by whom, and with which reference."""

    at_us: int
    actor: str
    reference: str


class _Reference(Struct):
    payment_id: UUID
    payer: _Name


class _Transaction(Struct):
    """A line that `nodes.gateway.transaction_log` writes."""

    payment_id: UUID
    payer: _Name
    payee: _Name
    amount_minor: _Amount
    currency: str
    outcome: str
    reason: str | None
    epoch: int
    created_at: _Time
    decided_at: _Time
    kind: str = "payment"
    initiator: _Name = ""
    expires_at: _Time = _UNIX_EPOCH
    released_minor: _Amount = 0
    window: Annotated[int, Meta(ge=0, le=2**63 - 1)] = 0
    reference: _Reference | None = None
    mandate: _Reference | None = None
    mandate_terms: MandateTerms | None = None


class _Action(Struct):
    """A line of the audit log. Release 1.0.0 wrote neither ``report`` nor ``file``."""

    at: _Time
    action: str
    window: int = 0
    actor: str = ""
    reference: str = ""
    report: Window | None = None
    file: RegisteredFile | None = None
    record: User | None = None


class GatewayLogs:
    """The logs in the ``folders`` of a gateway or its replicas, including archives and files that were set aside.

    The methods raise OSError. They skip a line that cannot be read, and count it in ``damaged`` under its log.
    """

    def __init__(self, folders: Iterable[Path] = ()) -> None:
        paths = sorted(path for folder in folders for path in list_logs(folder))
        self.transaction_logs = [path for path in paths if path.name.startswith("transactions.json")]
        self.audit_logs = [path for path in paths if path.name.startswith("audit.log")]
        self.damaged = Counter[str]()

    def decisions(self, *, gateway_only: bool = False) -> Iterator[Decision]:
        """Yield the decisions of all files, oldest first, without sequences and with `LOST_MEMO`."""
        marker = b'"is_gateway_only":true' if gateway_only else b""
        files = (self._read(path, _parse_decision, marker) for path in self.transaction_logs)
        return merge(*files, key=attrgetter("epoch", "decided_at_us"))

    def closed_windows(self) -> list[Window]:
        """Return each window as it was when it closed, oldest first."""
        return [each.report for each in self._actions("close_window") if each.report]

    def confirmations(self) -> dict[int, Confirmation]:
        """Return the newest confirmation that a window was settled, by its number."""
        actions = self._actions("settle_window")
        return {each.window: Confirmation(_to_us(each.at), each.actor, each.reference) for each in actions}

    def files(self) -> list[RegisteredFile]:
        """Return the newest payment file that was registered under each name."""
        files = (each.file for each in self._actions("register_file") if each.file)
        return list({(file.user, file.name): file for file in files}.values())

    def users(self) -> Iterator[User]:
        """Yield every record that a user has had, in any order."""
        actions = (
            each for path in self.audit_logs for each in self._read(path, _parse_action, b'"action":"change_user"')
        )
        return (each.record for each in actions if each.action == "change_user" and each.record)

    def audit_period(self) -> tuple[int, int] | None:
        """Return the times of the first and the last line of the audit logs, or None if they have none."""
        times = []
        for files in map(list_files, self.audit_logs):
            first = (line for file in files for line in islice(read_lines(file), _EDGE_LINES))
            last = (line for file in reversed(files) for line in reversed(deque(read_lines(file), _EDGE_LINES)))
            times += [at_us for lines in (first, last) if (at_us := _first_time(lines))]
        return (min(times), max(times)) if times else None

    def _actions(self, action: str) -> list[_Action]:
        marker = f'"action":"{action}"'.encode()
        actions = (each for path in self.audit_logs for each in self._read(path, _parse_action, marker))
        return sorted((each for each in actions if each.action == action), key=attrgetter("at"))

    def _read(self, path: Path, parse: Callable[[bytes], T], marker: bytes = b"") -> Iterator[T]:
        for line in read_log(path, marker):
            try:
                yield parse(line)
            except (DecodeError, KeyError, ValueError):
                self.damaged[str(path)] += 1


def _first_time(lines: Iterable[bytes]) -> int:
    for line in lines:
        with suppress(DecodeError, ValueError):
            return _to_us(_parse_action(line).at)
    return 0


def _parse_action(text: bytes) -> _Action:
    action = json.decode(text, type=_Action)
    if action.file and len(action.file.sha256) != HASH_BYTES:
        raise ValueError("no gateway writes this line")
    if action.record and not is_user_name(action.record.name):
        raise ValueError("no gateway writes this line")
    return action


def _parse_decision(text: bytes) -> Decision:
    line = json.decode(text, type=_Transaction)
    (payer, payer_bank), (payee, payee_bank) = line.payer.split("@"), line.payee.split("@")
    kind, reason = Kind[line.kind.upper()], Reason[(line.reason or "none").upper()]
    outcome = Outcome.DECLINED if reason else Outcome.COMMITTED
    is_plausible = line.currency in EXPONENTS and 0 < line.epoch <= time.time_ns() // 1000
    is_plausible = is_plausible and (line.mandate_terms is None or are_valid_terms(line.mandate_terms))
    if line.outcome != outcome.name.lower() or not is_plausible:
        raise ValueError("no gateway writes this line")
    reference = (line.reference.payment_id.bytes, line.reference.payer) if line.reference else None
    accounts, amount = (payer, payer_bank, payee, payee_bank), (line.amount_minor, line.currency)
    if kind is Kind.SETTLEMENT:
        reference = Debt(line.window, payee_bank, payer_bank, *amount).reference
    transaction = replace(
        Transaction(line.payment_id.bytes, *accounts, *amount, LOST_MEMO, kind, reference, line.initiator),
        expires_at_us=_to_us(line.expires_at),
        released_minor=line.released_minor,
        mandate=(line.mandate.payment_id.bytes, line.mandate.payer) if line.mandate else None,
        mandate_terms=line.mandate_terms,
    )
    return Decision(0, line.epoch, transaction, outcome, reason, _to_us(line.created_at), _to_us(line.decided_at))


def _to_us(moment: datetime) -> int:
    return (moment - _UNIX_EPOCH) // timedelta(microseconds=1)
