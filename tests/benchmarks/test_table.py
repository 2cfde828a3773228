"""The README's table: ratios within one run, against the best of the peers."""

import json

import pytest

from orchestrator.chaos.bench import results_to_json
from tests.benchmarks.table import BEGIN, END, Figures, Row, format_markdown, put_between_marks
from tests.unit.orchestrator.chaos.test_bench import make_result

OURS = Figures(4500, 12.34, 30.0, 321.0)
SLOW, FAST = Figures(900, 30, 60, 500), Figures(3000, 20, 40, 400)


def cells(line):
    return [cell.strip() for cell in line.strip("|").split("|")]


def test_a_row_has_the_ratio_to_the_fastest_peer_and_that_peers_latencies():
    row = Row("64 callers", OURS, {"decision log": SLOW, "last agent": FAST})
    heading, _, line, *_ = format_markdown([row], "2 cores").splitlines()
    shown = dict(zip(cells(heading), cells(line), strict=True))
    assert shown["load"] == "64 callers"
    assert shown["payments/s here"] == "**4,500**"
    assert (shown["decision log"], shown["last agent"]) == ("900", "3,000")
    assert shown["ratio to the best"] == "**1.5**"
    assert shown["p50 / p99 ms here"] == "12.3 / 30.0"
    assert cells(line)[-3:] == ["20.0 / 40.0", "321", "400"]


def test_a_peer_without_that_load_has_an_empty_cell():
    rows = [Row("1", OURS, {"a": SLOW, "b": FAST}), Row("2", OURS, {"a": SLOW})]
    lines = format_markdown(rows, "2 cores").splitlines()
    assert cells(lines[3])[2:4] == ["900", ""]
    assert len({line.count("|") for line in lines[:4]}) == 1
    assert lines[-1] == "2 cores"


def test_the_table_replaces_the_last_one():
    document = f"before\n{BEGIN}\nold\nolder\n{END}\nafter\n"
    assert put_between_marks(document, "new") == f"before\n{BEGIN}\nnew\n{END}\nafter\n"


@pytest.mark.parametrize("text", ["", BEGIN, END, f"{END}{BEGIN}"])
def test_a_document_without_the_marks_is_rejected(text):
    with pytest.raises(ValueError, match="there is no"):
        put_between_marks(text, "new")


def test_the_bench_and_a_peer_compute_the_same_figures():
    result = make_result()
    document = json.loads(json.dumps(results_to_json([result], {})))
    assert Figures.from_json(document["loads"][0]) == pytest.approx(Figures.from_window(result.window, cpu_s=1.1))
