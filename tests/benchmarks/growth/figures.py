"""The figures that the sections measure, and their table."""

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from tests.benchmarks.growth.shop import History
from tests.benchmarks.table import format_table, judge


class Settings(NamedTuple):
    """How long to measure. A comparison of rates takes ``rounds`` slices of ``slice_s`` for each contestant."""

    rounds: int
    slice_s: float
    statement_rows: int
    baselines: Sequence[History] = ()
    """The histories of the checkout that ``--against`` names."""
    step_texts: Sequence[str] = ()
    """If there are any, only the steps whose titles contain one of them are timed."""


class Figure(NamedTuple):
    """One measurement with ``payments`` on record. The ``title`` identifies it, and ends with its unit."""

    title: str
    payments: int
    value: float
    note: str = ""
    at_most: float | None = None
    at_least: float | None = None

    def __str__(self) -> str:
        return f"{self.title} at {self.payments:,} payments: {format_number(self.value)}. {self.note}".rstrip()

    @property
    def verdict(self) -> str:
        """The target and whether it is met, or an empty string if there is no target."""
        if self.at_most is not None:
            return judge(self.value, self.at_most, is_maximum=True)
        return "" if self.at_least is None else judge(self.value, self.at_least, is_maximum=False)


def format_number(value: float) -> str:
    """Return a number with two significant digits, or more if it is 100 or above."""
    return f"{value:,.0f}" if value >= 9.95 else f"{value:.2g}"


def by_title(figures: Iterable[Figure]) -> dict[str, dict[int, Figure]]:
    """Group figures by title and then by size, in the order of their first appearance."""
    grouped: dict[str, dict[int, Figure]] = {}
    for figure in figures:
        grouped.setdefault(figure.title, {})[figure.payments] = figure
    return grouped


def format_figures(figures: Sequence[Figure]) -> str:
    """Return a Markdown table with a column for each size. The target is judged at a figure's largest size."""
    sizes = sorted({figure.payments for figure in figures})

    def line(title: str, by_size: Mapping[int, Figure]) -> list[str]:
        largest = by_size[max(by_size)]
        values = (format_number(by_size[size].value) if size in by_size else "" for size in sizes)
        return [title, *values, largest.verdict, largest.note]

    heading = ["Measurement", *(f"{size:,} payments" for size in sizes), "Target", "Notes"]
    return format_table(heading, (line(*group) for group in by_title(figures).items()))
