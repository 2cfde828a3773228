"""Results against their targets, as tables in Markdown."""

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from tests.benchmarks.slices import Slice, median, median_ratio

BEGIN, END = "<!-- bench-peers -->", "<!-- /bench-peers -->"
OURS, FAIR, BARE, EMPTY = "this project", "fair peer", "bare peer", "empty server"


class Goal(NamedTuple):
    """A load's target, as a ratio to the fair peer: the least rate, or with ``is_latency`` the greatest p50."""

    title: str
    of_fair: float
    is_latency: bool = False
    of_empty: float | None = None
    """A second target, as a ratio to the empty server."""

    def select(self, figures: Slice) -> float:
        """Return the figure that the target is about."""
        return figures.p50_ms if self.is_latency else figures.payments_per_s


class Row(NamedTuple):
    """One load, with the slices of `OURS`, `FAIR`, `BARE` and `EMPTY`."""

    goal: Goal
    slices: Mapping[str, Sequence[Slice]]

    def ratio(self, name: str, to: str) -> float:
        """Return the median of the rounds' ratios between two contestants."""
        return self.goal.select(median_ratio(self.slices[name], self.slices[to]))

    def format_figure(self, name: str) -> str:
        """Return a contestant's median with its unit."""
        figure = self.goal.select(median(self.slices[name]))
        return f"{figure:.2f} ms" if self.goal.is_latency else f"{figure:,.0f}/s"


def judge(value: float, target: float, *, is_maximum: bool) -> str:
    """Return a target, and whether ``value`` meets it."""
    is_met = value <= target if is_maximum else value >= target
    return f"{'≤' if is_maximum else '≥'} {target:g}: {'met' if is_met else '**missed**'}"


def format_table(heading: Sequence[str], lines: Iterable[Sequence[str]]) -> str:
    """Return a table whose columns after the first are aligned to the right."""
    rule = ["---", *["---:"] * (len(heading) - 1)]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in (heading, rule, *lines))


def format_peers(rows: Sequence[Row]) -> str:
    """Return the comparison with the peers, with a line for each target."""
    lines = []
    for row in rows:
        goal, ratio = row.goal, row.ratio(OURS, FAIR)
        lines.append(
            [
                goal.title + (", p50" if goal.is_latency else ""),
                *map(row.format_figure, (OURS, FAIR)),
                f"**{ratio:.2f}**",
                judge(ratio, goal.of_fair, is_maximum=goal.is_latency),
                *map(row.format_figure, (BARE, EMPTY)),
                " / ".join(f"{median(row.slices[name]).cpu_us:,.0f}" for name in (OURS, FAIR)),
            ]
        )
        if goal.of_empty is not None:
            ratio = row.ratio(OURS, EMPTY)
            verdict = judge(ratio, goal.of_empty, is_maximum=goal.is_latency)
            lines.append([f"the same, to the {EMPTY}", "", "", f"**{ratio:.2f}**", verdict, "", "", ""])
    return format_table(["load", OURS, FAIR, "ratio", "target", BARE, EMPTY, "CPU µs, ours / fair"], lines)


def put_between_marks(text: str, table: str) -> str:
    """Return a document with the table in place of what was between `BEGIN` and `END`."""
    before, begin, rest = text.partition(BEGIN)
    _, end, after = rest.partition(END)
    if not (begin and end):
        raise ValueError(f"there is no {BEGIN} and, after it, {END}")
    return f"{before}{BEGIN}\n{table}\n{END}{after}"
