"""The loads of `cluster bench`, its options, and how it shows results."""

import json
from contextlib import nullcontext
from dataclasses import replace

import pytest

from orchestrator.lab.bench import run as bench
from orchestrator.lab.bench.generator import Window
from orchestrator.lab.bench.run import BenchResult, ProcessCost, make_loads, summary_rows
from tests.unit.orchestrator.lab.report_page import ReportPage

MB = 2**20


def make_result(load=None, findings=(), **not_committed):
    """Return the result of 1,000 payments in 2 s: 999 took 10 ms and one took 80 ms."""
    costs = [
        ProcessCost("gateway", "gateway", 0.5, 90 * MB, 100, 1_000_000),
        ProcessCost("BANK01", "bank", 0.2, 70 * MB, 150, 500_000),
        ProcessCost("BANK02", "bank", 0.3, 75 * MB, 150, 500_000),
        ProcessCost("callers", "generator", 0.1, 60 * MB, 0, 0),
    ]
    window = Window(2.0, [10.0] * 999 + [80.0], [400, *[0] * 18, 600])
    return BenchResult(load or make_loads(64, [1])[1], window, costs, not_committed, list(findings))


@pytest.fixture
def run_bench(run, monkeypatch, tmp_path):
    """Run the command without clusters; each load gets the result of `make_result` with these fields."""

    def run_bench(*args, **fields):
        monkeypatch.setattr(bench, "bench_cluster", lambda *_: nullcontext())
        monkeypatch.setattr(bench, "measure", lambda _cluster, load, *_: make_result(load, **fields))
        return run("bench", "--scratch", str(tmp_path), *args)

    return run_bench


def test_all_loads_run_in_a_fixed_order_with_the_chosen_sizes(run_bench):
    sizes = "--callers 7 --batch 30 --batch 20 --banks 5 --accounts 2000 --history 9 --history 8"
    loads = json.loads(run_bench(*sizes.split(), "-o", "json").stdout)["loads"]
    assert [load["title"] for load in loads] == [
        "one",
        "unary, 7 at once",
        "callers, 14 at once",
        "batch, 20 a message",
        "batch, 30 a message",
        "hot-accounts, 30 a message",
        "many-banks, 30 a message",
        "many-accounts, 30 a message, 2,000 accounts",
        "history, 30 a message, 8 before",
        "history, 30 a message, 9 before",
        "checkout, 16 at once",
        "stall, 16 at once, passkeys",
        "waiting-pages, 16 at once",
        "crowd, 300 at once",
        "crowd-one-address, 300 at once",
    ]
    assert [load["banks"] for load in loads if load["load"] == "many-banks"] == [5]


@pytest.mark.parametrize(
    ("args", "code", "message"),
    [
        ("--load two", 2, "'two' is not one of"),
        ("--for 0s", 2, "must be at least 0.1s"),
        ("--callers 0", 2, "not in the range"),
        ("--banks 1", 2, "not in the range"),
        ("--here --load many-banks", 2, "many-banks needs its own cluster"),
        ("--here --file none.yaml", 1, "none.yaml does not exist"),
    ],
)
def test_an_invalid_option_is_rejected_before_anything_starts(run_bench, args, code, message):
    done = run_bench(*args.split())
    assert (done.code, done.stdout) == (code, "")
    assert message in done.stderr


def test_the_wide_table_has_rate_latencies_and_the_cost_of_every_process(run_bench):
    lines = run_bench("--load", "one", "-o", "wide").stdout.splitlines()
    assert " ".join(lines[1].split()) == "one 500 10.0 10.0 10.0 80.0 500.0 500.0 100.0 90 75 200 clean"
    assert " ".join(lines[-2].split()) == "BANK02 300.0 15% 75 150 6.7 500"


def test_a_failed_audit_ends_the_run_and_is_in_the_table_and_the_report(run_bench, tmp_path):
    done = run_bench("--report", str(tmp_path), findings=["HDFC: <b>missing</b>"], **{"failed: ABORTED": 3})
    problems = ["one: 3 failed: ABORTED", "one: HDFC: <b>missing</b>"]
    _, row, *lines = done.stdout.splitlines()
    assert (done.code, row.split()[-1], lines) == (1, "FAILED", problems)
    page = ReportPage((tmp_path / "bench.html").read_text())
    assert all(line in page.text for line in problems)
    assert not json.loads((tmp_path / "bench.json").read_text())["loads"][0]["audit"]["is_clean"]


def test_the_report_charts_every_load(run_bench, tmp_path):
    run_bench("--load", "unary", "--load", "one", "--report", str(tmp_path))
    latency, *timelines = ReportPage((tmp_path / "bench.html").read_text()).charts
    assert [(label, values[-1]) for label, values in latency["series"]] == [("one", 80), ("unary, 64 at once", 80)]
    assert [chart["series"][0][1][0] for chart in timelines] == [4000, 4000]


def test_a_load_without_payments_or_local_banks_can_be_shown():
    result = make_result()
    empty = replace(result, window=Window(2.0, [], []), costs=[c for c in result.costs if c.role != "bank"])
    assert summary_rows([empty])[1][1] == "0"
    assert len(bench.process_rows(empty)) == 3
