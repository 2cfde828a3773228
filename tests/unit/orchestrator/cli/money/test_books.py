"""`cluster books`, against a gateway that returns fixed figures."""

import json
from contextlib import nullcontext
from datetime import UTC, datetime

import pytest

from interbank.v1 import reconciliation_pb2 as pb
from interbank.v1.settlement_pb2 import ListWindowsResponse, Window
from nodes.presentation.reconciliation import LINES, line_code
from tests.support.fake_admin import FakeAdmin


@pytest.fixture(autouse=True)
def figures(tmp_path, monkeypatch):
    (tmp_path / "cluster.yaml").write_text("time_zone: UTC\nbanks: {HDFC: {address: localhost:1001}}\n")
    figures = pb.GetReconciliationResponse(currency="INR", lines=[{"code": line_code(name)} for name in LINES])
    january = Window(number=7, closed_by="@gateway", closed_at=datetime(2027, 2, 1, 0, 0, 1, tzinfo=UTC))

    def get_reconciliation(request):
        figures.bank, figures.window = request.bank, request.window
        return figures

    gateway = FakeAdmin(
        ListWindows=lambda request: ListWindowsResponse(
            windows=[] if request.before else [Window(number=8), january]
        ),
        GetReconciliation=get_reconciliation,
        ListReconciliationItems=lambda _: pb.ListReconciliationItemsResponse(),
    )
    monkeypatch.setattr("orchestrator.admin.client.connect_gateway", lambda _: nullcontext(gateway))
    return figures


def test_a_month_selects_its_window(run):
    document = json.loads(run("books", "2027-01", "-o", "json").stdout)
    assert (document["bank"], document["window"], document["period"]) == ("HDFC", 7, "January 2027")


@pytest.mark.parametrize(("argument", "code"), [("2027-02", 1), ("January", 2), ("0", 2), ("--line=fees", 2)])
def test_an_unknown_period_or_line_prints_no_figures(run, argument, code):
    assert run("books", argument)[:2] == (code, "")


@pytest.mark.parametrize("output", ["table", "wide", "json", "csv"])
def test_the_command_fails_only_if_the_two_ways_disagree(run, figures, output):
    figures.surplus_minor = figures.explained_minor = -100
    assert run("books", "-o", output).code == 0
    figures.explained_minor = -99
    assert run("books", "-o", output).code == 8


@pytest.mark.parametrize("guess", ["reconcile", "reconciliation"])
def test_a_similar_command_points_to_it(run, guess):
    assert "books" in run(guess).stderr
