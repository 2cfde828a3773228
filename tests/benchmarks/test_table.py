"""The README's table and chart: ratios within each round, judged against their targets."""

from xml.etree import ElementTree

import pytest

from tests.benchmarks.chart import draw_chart
from tests.benchmarks.slices import Slice
from tests.benchmarks.table import BARE, BEGIN, EMPTY, END, FAIR, OURS, Goal, Row, format_peers, put_between_marks

RATE, LATENCY = Goal("64 callers", 1.5), Goal("1 caller", 2.2, is_latency=True)


def make_row(goal, ours, fair):
    """Return a row of one round, in which a contestant's rate and latency are the same number."""
    figures = {OURS: ours, FAIR: fair, BARE: 5, EMPTY: 8}
    return Row(goal, {name: [Slice(figure, figure, 100)] for name, figure in figures.items()})


def read_table(row):
    heading, _, *lines = ([cell.strip() for cell in line.split("|")] for line in format_peers([row]).splitlines())
    return [dict(zip(heading, line, strict=True)) for line in lines]


@pytest.mark.parametrize(
    ("goal", "ours", "ratio", "target"),
    [
        (RATE, 3.0, "**1.50**", "≥ 1.5: met"),
        (RATE, 2.9, "**1.45**", "≥ 1.5: **missed**"),
        (LATENCY, 4.4, "**2.20**", "≤ 2.2: met"),
        (LATENCY, 4.6, "**2.30**", "≤ 2.2: **missed**"),
    ],
)
def test_a_rate_must_reach_its_target_and_a_latency_stay_within_it(goal, ours, ratio, target):
    (line,) = read_table(make_row(goal, ours, fair=2))
    assert (line["ratio"], line["target"]) == (ratio, target)


def test_a_target_to_the_empty_server_has_its_own_line():
    first, second = read_table(make_row(RATE._replace(of_empty=0.6), ours=4, fair=2))
    assert first["target"] == "≥ 1.5: met"
    assert (second["ratio"], second["target"]) == ("**0.50**", "≥ 0.6: **missed**")


@pytest.mark.parametrize(
    ("goal", "ours", "kind", "label"),
    [(RATE, 4, "faster", "2.00"), (RATE, 1, "slower", "0.50"), (LATENCY, 4, "slower", "0.50")],
)
def test_the_chart_shows_a_lower_rate_and_a_higher_latency_as_slower(goal, ours, kind, label):
    chart = ElementTree.fromstring(draw_chart([make_row(goal, ours, fair=2)]))
    assert chart.findtext(f"{{*}}text[@class='{kind}']") == f"{label}\N{MULTIPLICATION SIGN}"


def test_the_table_replaces_the_last_one():
    document = f"before\n{BEGIN}\nold\nolder\n{END}\nafter\n"
    assert put_between_marks(document, "new") == f"before\n{BEGIN}\nnew\n{END}\nafter\n"


@pytest.mark.parametrize("text", ["", BEGIN, END, f"{END}{BEGIN}"])
def test_a_document_without_the_marks_is_rejected(text):
    with pytest.raises(ValueError, match="there is no"):
        put_between_marks(text, "new")
