"""`cluster books`, against a gateway that returns fixed figures."""

import json
from contextlib import nullcontext
from datetime import UTC, datetime

import pytest

from interbank.v1 import reconciliation_pb2 as pb
from interbank.v1.settlement_pb2 import ListWindowsResponse, Window
from nodes.presentation.reconciliation import LINES, line_code
from tests.support.fake_admin import FakeAdmin
from tests.support.lazy_names import replace_everywhere


@pytest.fixture(autouse=True)
def figures(tmp_path, monkeypatch):
    (tmp_path / "cluster.yaml").write_text("time_zone: UTC\nbanks: {HDFC: {address: localhost:1001}}\n")
    figures = pb.GetReconciliationResponse(currency="INR", lines=[{"code": line_code(name)} for name in LINES])
    january = Window(number=7, closed_by="@gateway", closed_at=datetime(2027, 2, 1, 0, 0, 1, tzinfo=UTC))

    def get_reconciliation(request):
        figures.bank, figures.window = request.bank, request.window
        return figures

    def sign(request):
        assert request.fingerprint == figures.fingerprint
        figures.signature.signed_by = request.actor
        return pb.SignReconciliationResponse(reconciliation=figures)

    figures.fingerprint = "shown"
    gateway = FakeAdmin(
        SignReconciliation=sign,
        ListWindows=lambda request: ListWindowsResponse(
            windows=[] if request.before else [Window(number=8), january]
        ),
        GetReconciliation=get_reconciliation,
        ListReconciliationItems=lambda _: pb.ListReconciliationItemsResponse(),
    )
    replace_everywhere(monkeypatch, "orchestrator.admin.client.connect_gateway", lambda _: nullcontext(gateway))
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


@pytest.mark.parametrize(
    ("arguments", "obstacle", "is_signed"),
    [
        ("2027-01 --sign --yes", "", True),
        ("2027-01 --sign", "", False),
        ("2027-01 --yes", "", False),
        ("now --sign --yes", "", False),
        ("2027-01 --sign --yes", "UNRESOLVED_TRANSFERS", False),
        ("2027-01 --sign --yes --allow-unresolved", "UNRESOLVED_TRANSFERS", True),
        ("2027-01 --sign --yes --allow-unresolved", "MISSING_STATEMENTS", False),
    ],
)
def test_a_month_is_signed_only_if_that_is_confirmed_and_nothing_is_missing(
    run, figures, arguments, obstacle, is_signed
):
    if obstacle:
        figures.obstacles.add(kind=f"SIGNING_OBSTACLE_KIND_{obstacle}", count=1)
    code = run("books", *arguments.split(), "--by=tina").code
    assert (code == 0, figures.signature.signed_by) == (is_signed, "tina" if is_signed else "")


@pytest.mark.parametrize("output", ["table", "wide", "csv"])
def test_a_change_after_the_signature_is_reported_beside_the_same_output(run, figures, output):
    signed = run("books", "2027-01", "--sign", "--yes", "--by=tina", "-o", output)
    figures.present.CopyFrom(pb.GetReconciliationResponse(window=7, surplus_minor=7777))
    later = run("books", "2027-01", "--sign", "--yes", "--by=omar", "-o", output)
    assert (later.stdout, figures.signature.signed_by) == (signed.stdout, "tina")
    assert "77.77" in later.stderr


@pytest.mark.parametrize("guess", ["reconcile", "reconciliation"])
def test_a_similar_command_points_to_it(run, guess):
    assert "books" in run(guess).stderr
