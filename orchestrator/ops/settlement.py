"""What the banks owe each other: in total at one moment, or as the change between two."""

import json
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, NamedTuple

import click

from interbank.money import format_amount
from nodes.core.settlement import Clearing, Positions, check_positions, subtract
from nodes.wire.codec import clearing_from_proto
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.paths import ClusterFolder
from orchestrator.ops.admin_client import connect_gateway
from orchestrator.output.console import render_table
from orchestrator.output.formats import pluralize

_COLUMNS_MAX = 10
_LOOKS = 3
"""A connection renewed during a cut may show a false difference, so only one that persists counts."""


class Settlement(NamedTuple):
    """What banks owe each other at a moment, after so many decisions; with ``since``, the change since then."""

    at: str
    decisions: int
    positions: Positions
    since: str | None = None

    def describe(self, *, is_wide: bool = False) -> list[str]:
        """Return a table for each currency, and the time that it applies to.

        With many banks, who owes whom is left out unless ``is_wide``, since no terminal has room for it.
        """
        lines: list[str] = []
        for currency in sorted({currency for currencies in self.positions.values() for currency in currencies}):
            banks = sorted(bank for bank, currencies in self.positions.items() if currency in currencies)
            others = banks if is_wide or len(banks) <= _COLUMNS_MAX else []
            rows = [["BANK", *(f"WITH {bank}" for bank in others), "NET", "CURRENCY"]]
            nets = []
            for bank in banks:
                due_to = self.positions[bank][currency].due_to
                nets.append(-sum(due_to.values()))
                owed = ["-" if other == bank else _show(-due_to.get(other, 0), currency) for other in others]
                rows.append([bank, *owed, _show(nets[-1], currency), currency])
            rows.append(["sum", *("" for _ in others), _show(sum(nets), currency), currency])
            lines += render_table(rows)
        when = f"from {self.since} to {self.at}" if self.since else f"at {self.at}"
        return [*lines, f"{when}, {pluralize(self.decisions, 'decision')}"]

    def make_document(self) -> list[dict[str, Any]]:
        """Return the format that `read_settlement` reads: an entry for each bank and currency."""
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


def ask_settlement(folder: ClusterFolder) -> Settlement:
    """Return the current positions of the banks in a running cluster."""
    with connect_gateway(load_config(folder.config)) as gateway:
        for _ in range(_LOOKS):
            cut = gateway.take_snapshot()
            positions = {bank.bank: clearing_from_proto(bank) for bank in cut.banks}
            if not check_positions(positions):
                break
    return Settlement(datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ"), cut.head.last_sequence, positions)


def compare_settlements(earlier_file: Path, later_file: Path) -> Settlement:
    """Return the change between two files."""
    earlier, later = read_settlement(earlier_file), read_settlement(later_file)
    # Both must be out of order: a clock may have been ahead, and a restored backup has fewer decisions.
    if earlier.at > later.at and earlier.decisions >= later.decisions:
        raise click.UsageError(
            f"{earlier_file} is from {earlier.at}, after {later_file} from {later.at}: swap them"
        )
    positions = subtract(later.positions, earlier.positions)
    return Settlement(later.at, later.decisions - earlier.decisions, positions, earlier.at)


def read_settlement(path: Path) -> Settlement:
    """Read the output of `Settlement.make_document` for one moment; a change between two is refused."""
    positions: dict[str, dict[str, Clearing]] = {}
    try:
        rows = json.loads(path.read_text())
        for row in rows:
            due_to = {other: -owed_minor for other, owed_minor in row["owed_by_minor"].items()}
            positions.setdefault(row["bank"], {})[row["currency"]] = Clearing(0, due_to)
        [(at, decisions, since)] = {(row["at"], row["decisions"], row["since"]) for row in rows}
    except (ValueError, TypeError, KeyError, AttributeError) as error:
        raise click.UsageError(f"{path} was not written by `cluster settlement -o json`") from error
    if since:
        raise click.UsageError(f"{path} has the changes since {since}, not the positions at one moment")
    return Settlement(at, decisions, positions)


def _show(minor: int, currency: str) -> str:
    return ("+" if minor > 0 else "") + format_amount(minor, currency)
