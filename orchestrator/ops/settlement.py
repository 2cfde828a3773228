"""Net settlement positions: what the banks owe each other at a snapshot, or the change between two."""

import json
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

import click

from interbank.money import format_amount
from interbank.sanitize import decode_text
from nodes.core.settlement import Clearing, Positions, check_positions, subtract
from nodes.wire.codec import clearing_from_proto
from orchestrator.config.cluster_yaml import ClusterConfig
from orchestrator.ops.admin_client import connect_gateway
from orchestrator.output.console import render_table
from orchestrator.output.formats import pluralize

_BILATERAL_COLUMNS_MAX = 10
_ATTEMPTS = 3
"""A reconnect during a snapshot can cause a spurious imbalance, so only one that persists is reported."""


class Settlement(NamedTuple):
    """The positions at the time ``at`` (RFC 3339) after that many ``decisions``, or their change ``since``."""

    at: str
    decisions: int
    positions: Positions
    since: str | None = None

    def describe(self, *, wide: bool = False) -> list[str]:
        """Return a table for each currency, and a line with the period.

        With more than ten banks, the bilateral positions are shown only if ``wide``.
        """
        lines: list[str] = []
        for currency in sorted({currency for currencies in self.positions.values() for currency in currencies}):
            banks = sorted(bank for bank, currencies in self.positions.items() if currency in currencies)
            others = banks if wide or len(banks) <= _BILATERAL_COLUMNS_MAX else []
            rows = [["BANK", *(f"WITH {bank}" for bank in others), "NET", "CURRENCY"]]
            total_minor = 0
            for bank in banks:
                due_to = self.positions[bank][currency].due_to
                net_minor = -sum(due_to.values())
                total_minor += net_minor
                owed = ["-" if other == bank else _signed(-due_to.get(other, 0), currency) for other in others]
                rows.append([bank, *owed, _signed(net_minor, currency), currency])
            rows.append(["sum", *("" for _ in others), _signed(total_minor, currency), currency])
            lines += render_table(rows)
        period = f"from {self.since} to {self.at}" if self.since else f"at {self.at}"
        return [*lines, f"{period}, {pluralize(self.decisions, 'decision')}"]

    def to_json(self) -> list[dict[str, object]]:
        """Return the document that `cluster settlement -o json` prints: an entry for each bank and currency."""
        return [
            {
                "since": self.since,
                "at": self.at,
                "decisions": self.decisions,
                "bank": bank,
                "currency": currency,
                "net_minor": -sum(clearing.due_to.values()),
                "owed_by_minor": {other: -due_minor for other, due_minor in sorted(clearing.due_to.items())},
            }
            for bank, currencies in sorted(self.positions.items())
            for currency, clearing in sorted(currencies.items())
        ]


def current_settlement(config: ClusterConfig) -> Settlement:
    """Return the positions of a running cluster. Raises `interbank.ClientError` while a node is unavailable."""
    with connect_gateway(config) as gateway:
        for _ in range(_ATTEMPTS):
            snapshot = gateway.take_snapshot()
            positions = {bank.bank: clearing_from_proto(bank) for bank in snapshot.banks}
            if not check_positions(positions):
                break
    return Settlement(datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ"), snapshot.head.last_sequence, positions)


def settlement_between(earlier_file: Path, later_file: Path) -> Settlement:
    """Return the change between two files with the output of `Settlement.to_json`. Raises `click.UsageError`."""
    earlier, later = _load(earlier_file), _load(later_file)
    # Either alone proves nothing: a clock may have been ahead, and a restored backup has fewer decisions.
    if earlier.at > later.at and earlier.decisions >= later.decisions:
        raise click.UsageError(
            f"{earlier_file} is from {earlier.at}, after {later_file} from {later.at}: swap them"
        )
    positions = subtract(later.positions, earlier.positions)
    return Settlement(later.at, later.decisions - earlier.decisions, positions, earlier.at)


def _load(path: Path) -> Settlement:
    positions: dict[str, dict[str, Clearing]] = {}
    try:
        rows = json.loads(decode_text(path.read_bytes()))
        for row in rows:
            due_to = {other: -owed_minor for other, owed_minor in row["owed_by_minor"].items()}
            positions.setdefault(row["bank"], {})[row["currency"]] = Clearing(0, due_to)
        [(at, decisions, since)] = {(row["at"], row["decisions"], row["since"]) for row in rows}
    except UnicodeError as error:
        raise click.UsageError(f"{path} {error}") from error
    except (ValueError, TypeError, KeyError, AttributeError) as error:
        raise click.UsageError(f"{path} was not written by `cluster settlement -o json`") from error
    if since:
        raise click.UsageError(f"{path} has the changes since {since}, not the positions at one time")
    return Settlement(at, decisions, positions)


def _signed(amount_minor: int, currency: str) -> str:
    return ("+" if amount_minor > 0 else "") + format_amount(amount_minor, currency)
