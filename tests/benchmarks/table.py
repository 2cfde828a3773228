"""The results of a load in one form for this project and its peers, and their table in Markdown."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, Self

from orchestrator.chaos.harness.generator import Window
from orchestrator.chaos.harness.report import percentile

BEGIN, END = "<!-- bench-peers -->", "<!-- /bench-peers -->"


class Figures(NamedTuple):
    """One measurement."""

    payments_per_s: float
    p50_ms: float
    p99_ms: float
    cpu_us: float
    """CPU time for each payment, of all processes together, including callers."""

    @classmethod
    def from_window(cls, window: Window, cpu_s: float) -> Self:
        """Return the results of a load that was measured here."""
        p50_ms, p99_ms = (percentile(window.latencies_ms, percent) for percent in (50, 99))
        return cls(window.payments_per_s, p50_ms, p99_ms, cpu_s * 1e6 / (window.payments or 1))

    @classmethod
    def from_json(cls, load: dict[str, Any]) -> Self:
        """Return the results of a load from the output of `cluster bench -o json`."""
        return cls(
            load["payments_per_s"],
            load["latency_ms"]["p50"],
            load["latency_ms"]["p99"],
            sum(process["cpu_us_per_payment"] for process in load["processes"]),
        )


class Row(NamedTuple):
    """One load: its title, our figures, and those of the peers by name."""

    load: str
    ours: Figures
    peers: Mapping[str, Figures]

    @property
    def best(self) -> Figures:
        """The figures of the fastest peer."""
        return max(self.peers.values(), key=lambda figures: figures.payments_per_s)


def format_markdown(rows: Sequence[Row], machine: str) -> str:
    """Return the table, followed by a line that describes the machine."""
    names = list(dict.fromkeys(name for row in rows for name in row.peers))
    heading = [
        "load",
        "payments/s here",
        *names,
        "ratio to the best",
        "p50 / p99 ms here",
        "the best's",
        "CPU µs here",
        "the best's",
    ]
    lines = [_join(heading), _join(["---", *["---:"] * (len(heading) - 1)])]
    lines += [_join(_cells(row, names)) for row in rows]
    return "\n".join([*lines, "", machine])


def put_between_marks(text: str, table: str) -> str:
    """Return a document with the table in place of what was between `BEGIN` and `END`."""
    before, begin, rest = text.partition(BEGIN)
    _, end, after = rest.partition(END)
    if not (begin and end):
        raise ValueError(f"there is no {BEGIN} and, after it, {END}")
    return f"{before}{BEGIN}\n{table}\n{END}{after}"


def _cells(row: Row, names: Sequence[str]) -> list[str]:
    ours, best = row.ours, row.best
    return [
        row.load,
        f"**{ours.payments_per_s:,.0f}**",
        *(f"{row.peers[name].payments_per_s:,.0f}" if name in row.peers else "" for name in names),
        f"**{ours.payments_per_s / best.payments_per_s:.1f}**",
        f"{ours.p50_ms:.1f} / {ours.p99_ms:.1f}",
        f"{best.p50_ms:.1f} / {best.p99_ms:.1f}",
        f"{ours.cpu_us:,.0f}",
        f"{best.cpu_us:,.0f}",
    ]


def _join(cells: Sequence[str]) -> str:
    return f"| {' | '.join(cells)} |"
