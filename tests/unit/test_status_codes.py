"""The codes of warnings: their form on the wire, their reference page, and the conditions that produce them.

A condition that needs a component's own fixtures is tested with that component.
"""

import re
from functools import partial
from math import inf
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock, Mock

import pytest

from interbank.v1.operator_pb2 import GetStatusResponse, OwnLedgerStatus
from nodes.bank.main import Bank
from nodes.control.codes import BackupWarning, EventCode, ReasonCode
from nodes.core.closed_loop.payees import PayeeFault
from nodes.core.models import Reason
from nodes.gateway.registry.limits import ConfiguredLimits
from nodes.gateway.registry.opening import AccountOpener
from nodes.http_api.election import Election
from nodes.node import Node
from nodes.telemetry.disk import DiskMonitor
from nodes.telemetry.warning_codes import NodeWarning, WarningCode, add_warning, read_warnings
from tests.support.statuses import codes_from


def test_the_reference_lists_exactly_the_codes_that_exist():
    root, row = Path(__file__).parents[2], re.compile(r"(?m)^\| `(.+?)` \|")
    codes, reasons = (root / "docs/reference/status-codes.md").read_text().split("## Error reasons")
    assert row.findall(codes) == [*filter(None, (*WarningCode, *ReasonCode, *EventCode, *BackupWarning))]
    source = "".join(path.read_text() for path in (root / "nodes").rglob("*.py"))
    assert set(row.findall(reasons)) == {*re.findall(r'reason="([A-Z_]+)"', source), *PayeeFault}


def test_a_client_that_ignores_the_codes_receives_the_text_of_a_warning():
    add_warning(status := GetStatusResponse(), WarningCode.ACCOUNTS_PENDING, "any text", "SBI")
    assert status.warnings == ["any text"]
    assert read_warnings(status) == [NodeWarning(WarningCode.ACCOUNTS_PENDING, "any text", "SBI")]


def test_a_warning_without_a_known_code_is_kept():
    status = GetStatusResponse(coded_warnings=[{"code": "of_a_later_release", "text": "any text"}])
    assert read_warnings(status) == [NodeWarning(WarningCode.UNKNOWN, "any text")]


@pytest.mark.parametrize(
    ("fields", "codes"),
    [
        ({"oldest_ms": 1}, []),
        ({"oldest_ms": 10**9}, ["ledger_behind"]),
        ({"oldest_ms": 10**9, "error": "any text"}, ["ledger_failing"]),
        ({"error": "any text", "stopped": "any text"}, ["ledger_stopped"]),
    ],
)
def test_a_bank_reports_the_most_serious_problem_of_its_own_ledger(fields, codes):
    ledger = Mock(commits=0, in_doubt=0, opened=0, oldest_hold=None, own_balances={}, ceiling_minor=None)
    ledger.own_ledger = OwnLedgerStatus(**fields)
    engine = Mock(status=ledger, sum_in_doubt_minor=int)
    parts = Mock(_customers=0), engine, Mock(is_connected=lambda: True), Mock(position=None)
    assert codes_from(partial(Bank._describe_ledger, *parts)) == codes


@pytest.mark.parametrize(("used_minor", "codes"), [(79, []), (80, ["cap_nearly_reached HDFC"])])
def test_a_cap_is_reported_once_four_fifths_of_it_are_used(used_minor, codes):
    limiter = MagicMock(caps={"HDFC": 100}, net_debit_minor=lambda _: used_minor)
    assert codes_from(ConfiguredLimits(limiter, "INR").describe) == codes


async def test_a_disk_that_is_nearly_full_is_reported(tmp_path, monkeypatch):
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(total=10**9, free=1))
    monitor = DiskMonitor(tmp_path, tmp_path, Mock())
    with pytest.raises(EOFError):
        await monitor.run(on_change=Mock(side_effect=EOFError))
    assert codes_from(monitor.describe) == ["disk_nearly_full"]


def test_an_api_reports_that_it_cannot_use_its_database():
    election = Election(Mock(), "localhost:1", Mock(), Mock())
    assert codes_from(partial(election.describe, store=Mock(error="any text"))) == ["database_unavailable"]


def test_a_follower_reports_the_problems_of_its_database():
    follower = Mock(_term=None, _replica=GetStatusResponse().replica, _database_error="down", _refusal_until_s=inf)
    assert codes_from(partial(Node._describe, follower)) == ["statement_refused", "database_unavailable"]


def test_accounts_that_await_their_bank_are_distinguished_from_accounts_that_it_refuses():
    opener = AccountOpener(Mock(coordinator=Mock(connected={"HDFC": True})), Mock(), Mock())
    opener._pending, opener._refused = {"HDFC": 1, "SBI": 1}, {("bob", "HDFC"): (5, Reason.MANAGED_BY_BANK)}
    found = [(warning.code, warning.subject) for warning in opener.warnings()]
    assert found == [("accounts_pending", "SBI"), ("account_refused", "HDFC")]
