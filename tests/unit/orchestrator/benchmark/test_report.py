"""The report is one well-formed page that fetches nothing and has every load in every plot."""

import json
import re
from xml.etree import ElementTree

import pytest

from orchestrator.chaos.bench.report import make_page, write_report
from orchestrator.chaos.bench.view import make_document
from orchestrator.output.pages import draw_bars, draw_curves
from tests.support.pages import Page
from tests.unit.orchestrator.benchmark.results import make_result

MACHINE = {
    "at": "2026-03-01T12:00:00Z", "cores": 2, "memory_bytes": 8 * 2**30, "python": "3.11.7", "system": "Linux 6.1",
    "file_system": "ext4", "fsync_ms": 0.2,
}  # fmt: skip


RESULTS = [make_result(), make_result("one", faults=["HDFC: <b>gone</b>"], **{"failed: ABORTED": 3})]


def plots_of(page):
    return [ElementTree.fromstring(svg) for svg in re.findall(r"<svg.*?</svg>", page, re.DOTALL)]


def curves_of(plot):
    return [line for line in plot.findall("polyline") if "line" in line.get("class", "")]


def test_every_load_is_in_every_plot():
    rates, costs, shares, *over_time = plots_of(make_page(RESULTS, MACHINE))
    assert [len(plot.findall("rect")) for plot in (rates, costs)] == [2, 6]  # gateway, banks, callers of each
    assert len(curves_of(shares)) == 2
    assert [len(curves_of(plot)) for plot in over_time] == [1, 1]


def test_the_page_is_self_contained_lists_faults_and_escapes_text():
    page = Page(make_page(RESULTS, MACHINE))
    for told in ("FAILED", "HDFC: <b>gone</b>", "3 failed: ABORTED"):
        assert told in page.texts


def test_the_figures_are_saved_beside_the_page(tmp_path):
    page = write_report(tmp_path / "new" / "report", RESULTS, MACHINE)
    assert page.read_text() == make_page(RESULTS, MACHINE)
    document = json.loads((page.parent / "bench.json").read_text())
    assert document == json.loads(json.dumps(make_document(RESULTS, MACHINE)))


def test_bars_share_one_scale():
    plot = ElementTree.fromstring(draw_bars({"a": [("", 50)], "b": [("x", 75), ("y", 25)]}, "ms"))
    a, x, y = (float(rect.get("width", "")) for rect in plot.findall("rect"))
    assert (x / a, y / a) == (pytest.approx(1.5, rel=0.01), pytest.approx(0.5, rel=0.01))
    assert [rect.find("title").text for rect in plot.findall("rect")] == [
        "a:  50.0 ms",
        "b: x 75.0 ms",
        "b: y 25.0 ms",
    ]


@pytest.mark.parametrize("is_x_logarithmic", [True, False])
@pytest.mark.parametrize("points", [[], [(1.0, 0.0)], [(0.0, 1.0), (0.0, 2.0)], [(0.5, 1.0), (50.0, 3.0)]])
def test_any_points_are_drawn_inside_the_plot(points, is_x_logarithmic):
    plot = ElementTree.fromstring(draw_curves({"a": points}, "ms", is_x_logarithmic=is_x_logarithmic))
    width, height = map(float, plot.get("viewBox", "").split()[2:])
    for polyline in plot.findall("polyline"):
        for pair in polyline.get("points", "").split():
            x, y = map(float, pair.split(","))
            assert 0 <= x <= width
            assert 0 <= y <= height


@pytest.mark.parametrize(
    ("highest", "ticks"),
    [(1.9, ["0", "0.5", "1", "1.5"]), (130, ["0", "20", "40", "60", "80", "100", "120"]), (8, [*"012345678"])],
)
def test_ticks_are_round_numbers(highest, ticks):
    plot = ElementTree.fromstring(draw_curves({"a": [(0, 0), (highest, 1)]}, "s", is_x_logarithmic=False))
    texts = [text.text for text in plot.findall("text") if "mid" in text.get("class", "")]
    assert texts[:-1] == ticks


def test_a_report_without_results_is_still_a_page():
    assert "<table" in make_page([], MACHINE)
