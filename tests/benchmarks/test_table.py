"""The published table and chart, and the verdict on a target."""

from xml.etree import ElementTree

import pytest

from tests.benchmarks.chart import draw_chart
from tests.benchmarks.slices import Slice
from tests.benchmarks.table import DBOS, FAIR, OURS, Row, format_peers, judge, put_between_marks

pytestmark = pytest.mark.slow

BEGIN, END = "<!-- bench-peers -->", "<!-- /bench-peers -->"


def make_row(ours, is_latency=False):
    """Return a row of one round, in which a contestant's rate and latency are the same number."""
    figures = {OURS: ours, FAIR: 2, DBOS: 8}
    return Row("load", {name: [Slice(figure, figure, 100)] for name, figure in figures.items()}, is_latency)


def test_the_table_has_each_figure_with_its_unit_and_the_speed_relative_to_each_peer():
    assert format_peers([make_row(4), make_row(4, is_latency=True)]).splitlines()[2:] == [
        "| load | 4/s | 2/s | 8/s | **2.0** | **0.5** | 100 / 100 / 100 |",
        "| load, p50 | 4 ms | 2 ms | 8 ms | **0.5** | **2.0** | 100 / 100 / 100 |",
    ]


@pytest.mark.parametrize(
    ("ours", "cells"),
    [(0.687, "0.69/s | 2/s | 8/s | **0.3** | **0.09**"), (12_345, "12,000/s | 2/s | 8/s | **6172** | **1543**")],
)
def test_the_table_omits_the_digits_that_differ_between_runs(ours, cells):
    assert cells in format_peers([make_row(ours)])


def test_a_row_at_a_distance_names_its_round_trip():
    distant = make_row(3)._replace(round_trip_ms=20)
    assert "20 ms away" in format_peers([distant])
    assert "20 ms away" in draw_chart([make_row(3), distant])


@pytest.mark.parametrize(
    ("value", "is_maximum", "verdict"),
    [
        (2, False, "≥ 2: met"),
        (1.9, False, "≥ 2: **missed**"),
        (2, True, "≤ 2: met"),
        (2.1, True, "≤ 2: **missed**"),
    ],
)
def test_a_figure_must_reach_a_minimum_and_stay_within_a_maximum(value, is_maximum, verdict):
    assert judge(value, 2, is_maximum=is_maximum) == verdict


@pytest.mark.parametrize(
    ("is_latency", "labels"), [(False, ["faster 2.0", "slower 0.5"]), (True, ["slower 0.5", "faster 2.0"])]
)
def test_the_chart_shows_for_each_peer_a_lower_rate_and_a_higher_latency_as_slower(is_latency, labels):
    texts = ElementTree.fromstring(draw_chart([make_row(4, is_latency)])).findall("{*}text[@class]")
    assert [f"{text.get('class')} {text.text[:-1]}" for text in texts if text.get("class") != "note"] == labels


def test_the_table_replaces_the_last_one():
    document = f"before\n{BEGIN}\nold\nolder\n{END}\nafter\n"
    assert put_between_marks(document, "new") == f"before\n{BEGIN}\nnew\n{END}\nafter\n"


@pytest.mark.parametrize("text", ["", BEGIN, END, f"{END}{BEGIN}"])
def test_a_document_without_the_marks_is_rejected(text):
    with pytest.raises(ValueError, match="there is no"):
        put_between_marks(text, "new")
