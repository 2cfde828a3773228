"""Results as tables in Markdown."""

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from tests.benchmarks.slices import Slice, median, median_ratio

OURS, FAIR, DBOS = "this project", "fair peer", "DBOS"
PEERS = FAIR, DBOS


class Row(NamedTuple):
    """The slices of each system under one load, whose figure is the rate, or else the p50."""

    title: str
    slices: Mapping[str, Sequence[Slice]]
    is_latency: bool = False
    round_trip_ms: int = 0

    @property
    def place(self) -> str:
        """Where the banks are."""
        return f"Banks {self.round_trip_ms} ms away" if self.round_trip_ms else "Banks on loopback"

    def speed(self, peer: str) -> float:
        """Return how many times as fast as a peer this project is, as the median over the rounds."""
        ratios = median_ratio(self.slices[OURS], self.slices[peer])
        return 1 / ratios.p50_ms if self.is_latency else ratios.payments_per_s

    def format_figure(self, name: str) -> str:
        """Return a contestant's median with its unit."""
        figures = median(self.slices[name])
        return f"{_round(figures.p50_ms)} ms" if self.is_latency else f"{_round(figures.payments_per_s)}/s"


def _round(figure: float) -> str:
    """Return a measurement with two significant digits, because a third differs from round to round."""
    return f"{float(f'{figure:.2g}'):,.10g}"


def format_speed(speed: float) -> str:
    """Return a relative speed without the digits that differ between runs, which vary by a tenth or more."""
    return f"{speed:.1g}" if speed < 0.1 else f"{speed:.{1 if speed < 3 else 0}f}"


def judge(value: float, target: float, *, is_maximum: bool) -> str:
    """Return a target, and whether ``value`` meets it."""
    is_met = value <= target if is_maximum else value >= target
    return f"{'≤' if is_maximum else '≥'} {target:g}: {'met' if is_met else '**missed**'}"


def format_table(heading: Sequence[str], lines: Iterable[Sequence[str]]) -> str:
    """Return a table whose columns after the first are aligned to the right."""
    rule = ["---", *["---:"] * (len(heading) - 1)]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in (heading, rule, *lines))


def format_peers(rows: Sequence[Row]) -> str:
    """Return the comparison with the peers at one distance, with a line for each load."""
    lines = (
        [
            row.title + (", p50" if row.is_latency else ""),
            *map(row.format_figure, (OURS, *PEERS)),
            *(f"**{format_speed(row.speed(peer))}**" for peer in PEERS),
            " / ".join(_round(median(row.slices[name]).cpu_us) for name in (OURS, *PEERS)),
        ]
        for row in rows
    )
    speeds = [f"speed relative to {peer}" for peer in PEERS]
    return format_table([rows[0].place, OURS, *PEERS, *speeds, "CPU µs per payment, ours / fair / DBOS"], lines)


def put_between_marks(text: str, table: str, name: str = "bench-peers") -> str:
    """Return a document with the table in place of what was between ``<!-- name -->`` and ``<!-- /name -->``."""
    begin, end = f"<!-- {name} -->", f"<!-- /{name} -->"
    before, has_begin, rest = text.partition(begin)
    _, has_end, after = rest.partition(end)
    if not (has_begin and has_end):
        raise ValueError(f"there is no {begin} and, after it, {end}")
    return f"{before}{begin}\n{table}\n{end}{after}"
