"""Net positions at a snapshot. Only an imbalance that persists is reported."""

import json
from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from interbank import Unavailable
from interbank.v1 import bank_pb2, operator_pb2, settlement_pb2
from nodes.core.settlement import Clearing
from nodes.presentation.settlement import Settlement
from orchestrator.admin.money.settlement import describe_positions
from orchestrator.cli.money.settlement import settlement
from tests.support.fake_admin import FakeAdmin

BALANCED, IMBALANCED = -5, -4


@pytest.mark.parametrize(
    ("owed", "exit_code", "message"),
    [
        ([BALANCED], 0, ""),
        ([IMBALANCED, BALANCED], 0, ""),
        ([IMBALANCED] * 3, 8, "HDFC and SBI disagree by 0.01 INR on what they owe each other\n"),
    ],
)
def test_an_imbalance_that_the_next_snapshot_does_not_show_is_ignored(
    tmp_path, monkeypatch, owed, exit_code, message
):
    snapshots = iter(owed)

    def take_snapshot(_request):
        due = {"HDFC": {"SBI": 5}, "SBI": {"HDFC": next(snapshots)}}
        totals = {bank: bank_pb2.SnapshotTotals(currency="INR", due_to_minor=to) for bank, to in due.items()}
        banks = [bank_pb2.BankSnapshot(bank=bank, totals=[each]) for bank, each in totals.items()]
        return SimpleNamespace(banks=banks, absent_banks={}, head=bank_pb2.ChainHead(last_sequence=7))

    monkeypatch.setattr(
        "orchestrator.admin.money.settlement.connect_gateway",
        lambda *_: nullcontext(FakeAdmin(CreateSnapshot=take_snapshot)),
    )
    (tmp_path / "cluster.yaml").write_text("banks: {HDFC: {address: localhost:1}, SBI: {address: localhost:2}}")
    done = CliRunner().invoke(settlement, ["--file", str(tmp_path / "cluster.yaml"), "-o", "json"])
    assert (done.exit_code, done.stderr) == (exit_code, message)
    assert {(each["bank"], each["decisions"]) for each in json.loads(done.stdout)} == {("HDFC", 7), ("SBI", 7)}


def test_banks_without_payments_between_them_owe_nothing_on_either_side():
    """After a declined first payment, only the payer's bank has an entry for the other, of zero."""
    due = {"HDFC": {"SBI": 0}, "SBI": {}}
    positions = {bank: {"INR": Clearing(0, to)} for bank, to in due.items()}
    rows = describe_positions(Settlement("2026-12-17T18:00:00Z", 1, positions))[1:3]
    assert [row.split() for row in rows] == [
        ["HDFC", "-", "0.00", "0.00", "INR"],
        ["SBI", "0.00", "-", "0.00", "INR"],
    ]


def test_with_many_banks_only_net_positions_are_shown_unless_the_output_wide():
    """Forty columns would wrap, and nobody could read them."""
    banks = [f"BANK{number:02d}" for number in range(11)]
    positions = {bank: {"INR": Clearing(0, {other: 0 for other in banks if other != bank})} for bank in banks}
    found = Settlement("2026-12-18T18:00:00Z", 7, positions)
    assert describe_positions(found)[:2] == ["BANK     NET  CURRENCY", "BANK00  0.00  INR"]
    assert "WITH BANK10" in describe_positions(found, wide=True)[0]


@pytest.mark.parametrize(("owed", "exit_code"), [(BALANCED, 9), (IMBALANCED, 8)])
def test_the_positions_name_an_absent_bank_and_still_compare_the_others(tmp_path, monkeypatch, owed, exit_code):
    due = {"HDFC": {"SBI": 5, "ICICI": 70}, "SBI": {"HDFC": owed}}
    banks = [{"bank": bank, "totals": [{"currency": "INR", "due_to_minor": to}]} for bank, to in due.items()]
    snapshot = operator_pb2.CreateSnapshotResponse(banks=banks, absent_banks={"ICICI": "it is not connected"})
    gateway = FakeAdmin(CreateSnapshot=lambda request: request.allow_absent and snapshot)
    monkeypatch.setattr("orchestrator.admin.money.settlement.connect_gateway", lambda _: nullcontext(gateway))
    (tmp_path / "cluster.yaml").write_text("banks: {HDFC: {address: localhost:1}}")
    done = CliRunner().invoke(settlement, ["--file", str(tmp_path / "cluster.yaml"), "-o", "json"])
    assert (done.exit_code, "ICICI" in done.stderr) == (exit_code, True)
    assert [row["absent_banks"] for row in json.loads(done.stdout)] == [["ICICI"]] * 2


def test_closing_waits_for_a_gateway_that_has_just_started_without_a_bank(tmp_path, monkeypatch):
    close = Mock(side_effect=[Unavailable("starting"), settlement_pb2.CloseWindowResponse()])
    gateway = FakeAdmin(CloseWindow=close, GetWindow=lambda _: settlement_pb2.GetWindowResponse())
    monkeypatch.setattr("orchestrator.cli.money.settlement._connect", lambda _: nullcontext(gateway))
    (tmp_path / "cluster.yaml").write_text("banks: {HDFC: {address: localhost:1}}")
    done = CliRunner().invoke(settlement, ["close", "7", "--by=eve", "--file", str(tmp_path / "cluster.yaml")])
    assert done.exit_code == 0


@pytest.mark.slow
def test_a_net_position_is_the_sum_over_all_other_banks_even_if_they_are_absent():
    positions = {"HDFC": {"JPY": Clearing(0, {"ICICI": 70, "SBI": -5})}}
    found = Settlement("2026-12-17T18:00:00Z", 2, positions, ["ICICI", "SBI"])
    rows = [row.split() for row in describe_positions(found)[1:3]]
    assert rows == [["HDFC", "-", "-70", "+5", "-65", "JPY"], ["sum", "-65", "JPY"]]


@pytest.mark.slow
def test_a_window_that_is_settled_in_part_fails_and_shows_who_has_yet_to_pay(run, tmp_path, monkeypatch):
    paid, waiting = ({"debtor": bank, "creditor": "HDFC", "amount_minor": "5", "currency": "EUR"} for bank in "AB")
    window = {"debts": [paid, waiting], "settled_debts": [paid]}
    gateway = FakeAdmin(
        SettleWindow=lambda _: settlement_pb2.SettleWindowResponse(window=window, remaining=[waiting])
    )
    monkeypatch.setattr("orchestrator.cli.money.settlement._connect", lambda _: nullcontext(gateway))
    (tmp_path / "cluster.yaml").touch()
    command = "settlement", "settle", "7", "--reference", "wire"
    code, stdout, _ = run(*command)
    assert (code, stdout.splitlines()[1:]) == (1, ["A paid HDFC €0.05", "B pays HDFC €0.05"])
    report = json.loads(run(*command, "-o", "json").stdout.splitlines()[0])
    assert report["settled_debts"] == [paid | {"amount_minor": 5}]


def test_an_export_replaces_its_file_only_when_it_is_complete(tmp_path, monkeypatch):
    def list_pages(request, _timeout_s):
        row = {"account": "cafe@UNI", "in_minor": "350", "has_own_ledger": True}
        row |= {"out_minor": "30", "refunds_minor": "10", "withdrawals_minor": "20", "display_name": "Jo"}
        yield settlement_pb2.ListWindowAccountsResponse(accounts=[row], currency="EUR")
        if request.number == 2:
            raise Unavailable("the gateway has stopped")

    gateway, config = Mock(pages=list_pages), tmp_path / "cluster.yaml"
    monkeypatch.setattr("orchestrator.cli.money.settlement._connect", lambda _: nullcontext(gateway))
    config.write_text("banks: {HDFC: {address: localhost:1}}")
    path = tmp_path / "books/month.csv"
    for number, target, exit_code in ("1", path, 0), ("2", path, 1), ("1", config, 2):
        arguments = ["export", number, str(target), "--dialect=de", "--file", str(config)]
        assert CliRunner().invoke(settlement, arguments).exit_code == exit_code
    assert list(path.parent.iterdir()) == [path]
    [_, row] = path.read_text().replace('"', "").splitlines()
    assert row == "1;cafe@UNI;UNI;;;3,50;0,30;;EUR;own_ledger;Jo;0,10;0,20"
