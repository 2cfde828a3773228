"""The exit codes of commands whose operations succeed in part, or receive no response."""

from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from interbank import FailedPrecondition, OutcomeUnknown, Unavailable
from interbank.v1.account_pb2 import ListAccountsResponse
from orchestrator.admin.doctor import CheckResult
from orchestrator.config.paths import init_folder
from tests.support.fake_admin import FakeAdmin
from tests.support.lazy_names import replace_everywhere


def checks(*statuses):
    return [CheckResult("disk", status, "") for status in statuses]


def settlement(due_minor, absent=()):
    return Mock(positions={"HDFC": {"INR": Mock(due_to={"SBI": due_minor})}}, absent=absent, to_json=dict)


def gateway_without(*banks):
    return nullcontext(FakeAdmin(ListAccounts=lambda _: ListAccountsResponse(unavailable_banks=banks)))


@pytest.mark.parametrize(
    ("command", "operation", "results"),
    [
        ("doctor", "doctor.run_checks", {0: checks("ok", "warn"), 1: checks("warn", "fail", "ok")}),
        ("indoubt ls", "money.in_doubt.list_in_doubt", {0: ([], {}), 1: ([], {"SBI": "down"})}),
        ("account ls", "client.connect_gateway", {0: gateway_without(), 1: gateway_without("SBI")}),
        ("settlement positions", "money.settlement.current_settlement", {0: settlement(0), 8: settlement(1)}),
        ("settlement positions", "money.settlement.current_settlement", {9: settlement(1, {"SBI": "down"})}),
        (
            "apply",
            "registry.apply.apply_overwrite",
            {1: FailedPrecondition("refused"), 7: OutcomeUnknown("lost")},
        ),
        ("apply", "registry.apply.apply_overwrite", {7: Unavailable("down"), 130: KeyboardInterrupt()}),
        ("status", "monitoring.status.describe_nodes", {64: Unavailable("down"), 130: KeyboardInterrupt()}),
    ],
)
def test_the_exit_code_reports_the_worst_result(run, tmp_path, monkeypatch, command, operation, results):
    init_folder(tmp_path)
    assert run(*command.split(), "--unknown").code == (64 if command == "status" else 2)
    for code, result in results.items():
        replace_everywhere(monkeypatch, f"orchestrator.admin.{operation}", Mock(side_effect=[result]))
        assert run(*command.split(), "-o", "json").code == code
