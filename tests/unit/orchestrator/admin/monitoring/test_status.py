"""The status table and its exit code, for every state of a node."""

import json
import re
import sys
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from unittest.mock import Mock

import click
import pytest

from interbank.v1.operator_pb2 import GetStatusResponse
from nodes.control.node_status import Health, NodeSpec
from nodes.control.probes import _status_from_proto
from nodes.health.status import find_warnings, leaders, list_warnings
from nodes.telemetry.warning_codes import NodeWarning, WarningCode
from orchestrator.admin.monitoring.status import (
    exit_code,
    exit_code_of_start,
    hint,
    print_status,
    render_status,
    status_rows,
    summarize,
)
from tests.support.described import node, stopped
from tests.support.lazy_names import replace_everywhere

NOW = datetime(2026, 3, 1, 12, 0, 0, tzinfo=UTC)


class FrozenDatetime(datetime):
    @classmethod
    def now(cls, tz=None):
        return NOW.astimezone(tz)


@pytest.fixture
def frozen_time(monkeypatch):
    monkeypatch.setattr("nodes.health.status.datetime", FrozenDatetime)


def warned(code, subject=""):
    return {"warnings": [NodeWarning(WarningCode(code), "any text", subject)]}


def codes(nodes):
    return [(name, warning.code) for name, warning in find_warnings(nodes)]


def info(**fields):
    (row,) = status_rows([node(**fields)])
    return row["info"]


@pytest.mark.usefixtures("frozen_time")
def test_a_row_has_every_column():
    counters = {"net_due_minor": -1_240_000, "currency": "INR", "in_doubt": 0}
    (row,) = status_rows([node(counters=counters, certificate_ends_at="2027-03-01T11:00:00+00:00")])
    assert " ".join(row.values()) == (
        "HDFC bank RUNNING SERVING 41240 60051 00:12 0 1.0% 48 MB 364d localhost:60051 - net +12,400.00"
    )


@pytest.mark.parametrize("columns", [80, 100, 120])
def test_the_table_fits_the_terminal(monkeypatch, columns):
    nodes = [node("gateway", counters={"committed": 1204, "declined": 3}), node(), stopped("ICICI")]
    whole = render_status(nodes)
    monkeypatch.setenv("COLUMNS", str(columns))
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    fitted = render_status(nodes)
    assert max(len(click.unstyle(line)) for line in fitted) <= columns < len(click.unstyle(whole[1]))
    assert click.unstyle(fitted[0]).split()[0] == "NAME"
    assert "1,204 committed, 3 declined, 0 in doubt" in fitted[1]
    assert "PORT" in render_status(nodes, is_wide=True)[0]


def test_a_node_without_a_process_has_dashes():
    (row,) = status_rows([stopped("ICICI")])
    assert " ".join(row.values()) == "ICICI bank STOPPED DOWN - 60051 - 0 - - - localhost:60051 - "


@pytest.mark.parametrize(
    ("started_at", "uptime"),
    [
        ("2026-03-01T12:00:00.000Z", "00:00"),
        ("2026-03-01T11:00:01.000Z", "59:59"),
        ("2026-03-01T11:00:00.000Z", "1:00:00"),
        ("2026-02-26T07:55:55.000Z", "3d 04:04:05"),
        ("2026-03-01T12:00:09.000Z", "00:00"),
    ],
)
@pytest.mark.usefixtures("frozen_time")
def test_uptime_is_shown_to_the_second(started_at, uptime):
    (row,) = status_rows([node(started_at=started_at)])
    assert row["uptime"] == uptime


@pytest.mark.parametrize(
    ("fields", "health"),
    [({}, "SERVING"), ({"is_ready": False}, "NOT_SERVING"), ({"is_ready": False, "is_responding": False}, "DOWN")],
)
def test_a_node_that_is_not_ready_is_distinguished_from_an_unresponsive_one(fields, health):
    (row,) = status_rows([node(**fields)])
    assert row["health"] == health


def test_a_reason_is_shown_instead_of_the_counters():
    counters = {"net_due_minor": 5, "currency": "INR"}
    assert info(reason="killed by signal 9", next_start_in_s=3.21) == "killed by signal 9; next start in 3.2 s"
    assert info(reason="the gateway is unavailable", counters=counters) == "the gateway is unavailable"
    assert info(counters=counters) == "net -0.05"
    assert info(counters={**counters, "net_due_minor": 0}) == "net 0.00"
    assert info() == ""


def test_a_bank_that_knows_no_currency_yet_owes_nothing_in_the_gateways():
    gateway = node("gateway", counters={"committed": 0, "declined": 0, "currency": "JPY"})
    assert status_rows([gateway, node(counters={"net_due_minor": 0, "currency": ""})])[1]["info"] == "net 0"


def test_the_gateways_row_counts_what_all_banks_hold_in_doubt():
    gateway = node("gateway", counters={"committed": 1204, "declined": 3})
    banks = [node("HDFC", counters={"in_doubt": 2}), node("SBI", counters={"in_doubt": 1})]
    assert status_rows([gateway, *banks])[0]["info"] == "1,204 committed, 3 declined, 3 in doubt"


def test_a_fault_is_shown_at_its_bank_and_counted_once():
    cut = {"id": "f1", "source": "HDFC", "target": "gateway", "text": "cut HDFC->gateway", "left_s": 12.4}
    slow = {"id": "f2", "source": "client", "target": "gateway", "text": "delay client->gateway", "left_s": 3}
    nodes = [node("gateway", faults=[cut, slow]), node("HDFC", faults=[cut]), node("SBI")]
    assert [row["info"] for row in status_rows(nodes)] == [
        "delay client->gateway (3 s left)",
        "cut HDFC->gateway (12 s left)",
        "",
    ]
    assert summarize(nodes) == "3 of 3 serving | 0 in doubt | faults: 2 active"
    assert hint(nodes) == "cluster chaos ls"


DOWN = {"is_ready": False, "state": "BACKOFF"}
OLD = {"counters": {"in_doubt": 1, "oldest_in_doubt_ms": 10_001}}
SOON = "2999-03-01T11:59:48.000Z"
YOUNG = {"counters": {"in_doubt": 1, "oldest_in_doubt_ms": 10_000}}


@pytest.mark.parametrize(
    ("gateway", "bank", "code"),
    [
        ({}, {}, 0),
        (DOWN, {}, 1),
        ({}, DOWN, 2),
        (DOWN, DOWN, 3),
        ({}, OLD, 4),
        (DOWN, OLD, 5),
        ({}, {**DOWN, **OLD}, 6),
        ({}, YOUNG, 0),
        ({}, {**OLD, "started_at": SOON}, 0),
        ({"started_at": SOON}, OLD, 0),
    ],
)
def test_the_exit_code_is_the_sum_of_all_problems(gateway, bank, code):
    assert exit_code([node("gateway", **gateway), node("HDFC", **bank)]) == code


@pytest.mark.parametrize(
    ("gateway", "bank", "code"),
    [
        (warned("apply_rejected"), {}, 16),
        ({}, warned("file_unusable") | DOWN, 18),
        ({"counters": {"balance_check_error": "SBI is unavailable"}}, {}, 16),
        ({"counters": {"balance_check_error": "SBI is unavailable"}, "started_at": SOON}, {}, 0),
        ({"counters": {"balance_check_error": "SBI is unavailable"}}, DOWN, 2),
        (
            {"counters": {"balance_check": "PARTIAL", "unchecked_banks": ["SBI"], "unchecked_for_ms": 60_001}},
            {},
            16,
        ),
        (
            {"counters": {"balance_check": "PARTIAL", "unchecked_banks": ["SBI"], "unchecked_for_ms": 60_000}},
            {},
            0,
        ),
        (
            {
                "counters": {
                    "balance_check_error": "SBI is unavailable",
                    "balance_check": "OK",
                    "balance_check_age_ms": 60_001,
                }
            },
            {},
            16,
        ),
        (
            {
                "counters": {
                    "balance_check_error": "SBI is unavailable",
                    "balance_check": "OK",
                    "balance_check_age_ms": 60_001,
                }
            },
            {"started_at": SOON},
            0,
        ),
        (
            {
                "counters": {
                    "balance_check_error": "SBI is unavailable",
                    "balance_check": "OK",
                    "balance_check_age_ms": 60_000,
                }
            },
            {},
            0,
        ),
    ],
)
def test_warnings_have_an_exit_code_though_all_nodes_serve(gateway, bank, code):
    nodes = [node("gateway", **gateway), node("HDFC", **bank)]
    assert exit_code(nodes) == code
    assert len(list_warnings(nodes)) == code // 16


def test_a_remote_bank_is_reported_before_its_certificate_expires():
    def ends_in(days, **fields):
        return node(certificate_ends_at=(datetime.now(UTC) + timedelta(days=days, hours=1)).isoformat(), **fields)

    late = ends_in(28, state="REMOTE", pid=None)
    assert codes([late]) == [("HDFC", "renewal_overdue")]
    assert (exit_code([late]), hint([node("gateway"), late])) == (16, "cluster certs renew")
    assert not list_warnings([ends_in(5), ends_in(31, state="REMOTE", pid=None)])


def test_a_remote_bank_that_was_unavailable_when_the_gateways_key_was_revoked_is_reported():
    def knows(name, revoked, **fields):
        by_uri = {f"spiffe://payments.local/{path}": since for path, since in revoked.items()}
        return node(name, certificate={"revoked": by_uri}, **fields)

    gateway = knows("gateway", {"gateway": 20, "client/till": 30})
    behind = knows("HDFC", {"gateway": 10}, state="REMOTE", pid=None)
    assert codes([gateway, behind]) == [("HDFC", "revocations_outdated")]
    assert (exit_code([gateway, behind]), hint([gateway, behind])) == (16, "cluster certs renew")
    assert not list_warnings([gateway, knows("HDFC", {"gateway": 20}, state="REMOTE", pid=None)])


def test_the_summary_shows_whether_the_ledgers_balance():
    balanced = [node("gateway", counters={"balance_check": "OK 38,000.00 INR", "balance_check_failed": False})]
    assert summarize(balanced) == "1 of 1 serving | money OK 38,000.00 INR | 0 in doubt"
    assert exit_code(balanced) == 0
    failed = [
        node("gateway", counters={"balance_check": "FAILED: HDFC and SBI differ", "balance_check_failed": True})
    ]
    assert "money FAILED: HDFC and SBI differ" in summarize(failed)
    assert (exit_code(failed), hint(failed)) == (8, "cluster audit")


@pytest.mark.parametrize(
    ("gateway", "expected"),
    [
        ({"counters": {}}, ""),
        ({"counters": {"balance_check_error": "HDFC is unavailable"}}, "money unknown: HDFC is unavailable"),
        ({"counters": {"balance_check_error": "HDFC is unavailable"}, "started_at": SOON}, ""),
        (
            {
                "counters": {
                    "balance_check": "OK 1.00 INR",
                    "balance_check_error": "HDFC is unavailable",
                    "balance_check_age_ms": 60_001,
                }
            },
            "money OK 1.00 INR at the last check, unknown now: HDFC is unavailable",
        ),
        (
            {"counters": {"balance_check": "OK 1.00 INR"}, "is_responding": False},
            "money OK 1.00 INR at the last check, unknown now: the gateway does not respond",
        ),
        ({"state": "FATAL", "is_responding": False}, "money unknown: the gateway does not respond"),
        ({"state": "STOPPED", "is_responding": False}, ""),
    ],
)
def test_the_summary_shows_why_the_ledgers_cannot_be_checked(gateway, expected):
    assert summarize([node("gateway", **gateway)]) == " | ".join(
        filter(None, ["1 of 1 serving", expected, "0 in doubt"])
    )


def test_the_summary_counts_serving_nodes_and_transactions_in_doubt():
    assert summarize([node("gateway"), node(**DOWN)]) == "1 of 2 serving | 0 in doubt"
    assert summarize([node(**OLD)]) == "1 of 1 serving | 1 in doubt (oldest 10 s)"


@pytest.mark.parametrize(
    ("fields", "command"),
    [
        ({}, "cluster shell"),
        (OLD, "cluster indoubt ls"),
        ({"is_ready": False} | OLD, "cluster events -f"),
        ({"is_ready": False}, "cluster events -f"),
        ({"is_ready": False, "state": "FATAL"}, "cluster up"),
        ({"is_ready": False, **warned("certificate_revoked")}, "cluster certs rotate HDFC"),
        (
            {"is_ready": False, "is_responding": False, "state": "REMOTE"},
            "HDFC is down: ask its staff to start it",
        ),
        ({"is_ready": False, "state": "REMOTE"}, "cluster events -f"),
    ],
)
def test_the_hint_is_the_command_that_helps(fields, command):
    assert hint([node("gateway"), node(**fields)]) == command
    assert hint([stopped("HDFC")]) == "cluster up"


def test_a_node_that_exited_or_was_refused_because_of_its_database_needs_a_recovery():
    recover, diverged = "cluster down && cluster recover", warned("database_diverged")
    assert hint([node("gateway", state="FATAL"), node(state="FATAL", reason_code="recovery_needed")]) == recover
    assert hint([node("gateway", **diverged), node(is_ready=False)]) == recover
    assert hint([node("gateway"), node(**diverged)]) != recover


def test_a_deployment_is_not_told_to_run_a_recovery_that_would_refuse():
    gateway = node("gateway", state="DEPLOYED", **warned("database_diverged"))
    assert hint([gateway, node(state="DEPLOYED")]).endswith("#recover-a-deployment")


def test_one_bank_is_recovered_without_stopping_the_others():
    recover, refusing = "cluster recover SBI", node("gateway", **warned("database_diverged", "SBI"))
    exited = node("SBI", state="FATAL", reason_code="recovery_needed")
    assert hint([node("gateway"), node("HDFC"), exited]) == recover
    assert hint([refusing, node("HDFC"), node("SBI", is_ready=False)]) == recover


def replica(number, *, leads=False, **fields):
    place = {"is_leader": leads, "leader_address": ""}
    return replace(node("gateway", replica=place, **fields), name=f"gateway-{number}")


def test_a_node_with_one_serving_replica_needs_attention_but_is_not_down():
    assert exit_code([replica(1, is_ready=False), replica(2, leads=True)]) == 16
    assert exit_code([replica(1, is_ready=False), replica(2, is_ready=False)]) == 1


def test_a_ready_follower_does_not_hide_a_leader_that_cannot_serve():
    assert exit_code([replica(1), replica(2, leads=True, is_ready=False)]) == 1


def test_the_counters_are_the_leaders_not_the_last_ones_of_a_frozen_leader():
    frozen = replica(2, is_responding=False, is_ready=False, counters={"balance_check": "WRONG"})
    leader = replica(1, leads=True, counters={"balance_check": "balanced"})
    frozen = replace(frozen, replica=None)
    assert "money balanced" in summarize([frozen, leader, replica(3)])


def test_a_replica_whose_token_key_differs_from_the_leaders_is_named():
    nodes = [replica(1, certificate={"token_key": "1"}), replica(2, leads=True), replica(3)]
    assert codes(nodes) == [("gateway-1", "token_key_differs")]


@pytest.mark.parametrize(
    ("used_minor", "limit_minor", "text"),
    [
        (799, 1000, "7.99 used of the net debit cap of 10.00 (79 %)"),
        (-500, 1000, "0.00 used of the net debit cap of 10.00 (0 %)"),
        (500, 0, "5.00 used of the net debit cap of 0.00"),
    ],
)
def test_the_use_of_a_cap_has_a_line(used_minor, limit_minor, text):
    caps = [{"name": "HDFC", "used_minor": used_minor, "limit_minor": limit_minor}]
    assert f"HDFC: {text}" in render_status(
        [node("gateway", counters={"currency": "INR", "net_debit_caps": caps})]
    )


def test_a_node_that_is_down_keeps_its_place():
    nodes = [node("HDFC"), stopped("ICICI"), node("SBI")]
    assert leaders(nodes) == nodes


def linked(*, is_connected, connected_at=0.0):
    """Return a gateway that was checked at the time 100, and a bank that believes itself to be connected."""
    banks = [] if is_connected is None else [{"name": "HDFC", "is_connected": is_connected}]
    bank = node(counters={"gateway_is_connected": True}, connected_at=connected_at)
    return [node("gateway", counters={"banks": banks}, checked_at=100.0), bank]


@pytest.mark.parametrize("is_connected", [False, None])
def test_a_bank_to_which_the_gateway_has_no_connection_is_down_although_it_serves(is_connected):
    nodes = linked(is_connected=is_connected, connected_at=90.0)
    assert exit_code(nodes) == 2
    assert codes(nodes) == [("gateway", "bank_disconnected")]
    assert summarize(nodes).startswith("2 of 2 serving | cannot pay HDFC")


@pytest.mark.parametrize(("is_connected", "connected_at"), [(True, 90.0), (False, 100.5)])
def test_a_link_is_not_broken_if_it_is_connected_or_newer_than_the_gateways_report(is_connected, connected_at):
    nodes = linked(is_connected=is_connected, connected_at=connected_at)
    assert (exit_code(nodes), list_warnings(nodes)) == (0, [])


@pytest.mark.parametrize("code", WarningCode)
def test_every_warning_fails_status_and_only_those_about_the_nodes_fail_a_start(code):
    nodes = [node("gateway", **warned(code, "HDFC"))]
    assert exit_code(nodes) == 16
    assert exit_code_of_start(nodes, ["SBI"]) == (
        0
        if code in ("commit_log_behind", "transaction_log_behind")
        or code in ("settings_differ", "restart_needed", "start_would_fail", "check_failed", "disk_filling")
        or code.startswith(("public_", "provider_", "passkeys_", "mail_"))
        or code.startswith(
            ("backup_", "audit_", "rehearsal_", "alerts_", "heartbeat_", "shipment_", "saved_keys_")
        )
        or code in ("backups_unscheduled", "offsite_missing", "repository_check_failed", "not_confined")
        or code == "upgrade_unfinished"
        or code in ("shortfall", "bank_statement_overdue", "month_unsigned", "debt_overdue")
        or code.startswith("payout_")
        else 16
    )


@pytest.mark.parametrize(
    ("warning", "code"), [("accounts_pending", 0), ("database_diverged", 0), ("account_refused", 16)]
)
def test_a_start_does_not_wait_for_a_remote_bank_to_open_its_accounts_or_to_rebuild(warning, code):
    assert exit_code_of_start([node("gateway", **warned(warning, "SBI"))], ["SBI"]) == code


@pytest.mark.parametrize(("connected_for_s", "code"), [(1, 0), (100, 16)])
def test_a_slow_start_does_not_fail_for_lack_of_a_balance_check(connected_for_s, code):
    gateway = node("gateway", counters={"balance_check_error": "no bank is available"})
    bank = node("HDFC", connected_at=1000.0, checked_at=1000.0 + connected_for_s)
    assert exit_code_of_start([gateway, bank], []) == code


@pytest.mark.parametrize(
    ("nodes", "code"),
    [
        ([node("api", role="api", is_ready=False)], "web_not_serving"),
        ([replica(1, is_ready=False), replica(2, leads=True)], "replica_not_serving"),
        ([node("gateway", counters={"balance_check_error": "any text"})], "balance_check_overdue"),
    ],
)
def test_a_warning_that_no_process_reports_itself_has_a_code(nodes, code):
    assert codes(nodes) == [(nodes[0].name, code)]


def test_the_json_output_has_each_warning_as_text_and_with_its_code(capsys):
    print_status([node("gateway", reason_code="not_ready", **warned("accounts_pending", "SBI"))], "json", 16)
    document = json.loads(capsys.readouterr().out)
    assert document["coded_warnings"] == [
        {"name": "gateway", "code": "accounts_pending", "text": "any text", "subject": "SBI"}
    ]
    assert (document["warnings"], document["nodes"][0]["warnings"]) == (["gateway: any text"], ["any text"])
    assert document["nodes"][0]["reason_code"] == "not_ready"


def test_what_a_deployed_console_does_not_report_is_unknown_and_not_zero():
    health = Health.from_check(_status_from_proto(GetStatusResponse(is_ready=True), "console"))
    console = health.describe(NodeSpec("console", "console", "localhost:1", []), "DEPLOYED")
    assert (status_rows([console])[0]["cert"], hint([console])) == ("unknown", "cluster audit")
    assert {console.disk_free_bytes, console.clock_error_s, console.restarts, console.rss_bytes} == {None}


def test_a_gateway_that_was_never_backed_up_has_no_backup_date():
    status = GetStatusResponse(last_backup_at={"seconds": 0})
    assert Health.from_check(_status_from_proto(status, "gateway")).last_backup_at is None


@pytest.mark.parametrize(("connected_at", "code"), [(100.0, 0), (90.0, 0), (89.0, 4), (0.0, 4)])
def test_a_slow_start_gives_a_bank_time_to_resolve_old_transactions_after_it_connects(connected_at, code):
    nodes = [node("gateway"), node("HDFC", checked_at=100.0, connected_at=connected_at, **OLD)]
    assert (exit_code(nodes), exit_code_of_start(nodes, [])) == (4, code)


@pytest.mark.slow
def test_the_summary_has_the_oldest_transaction_in_doubt_and_counts_no_replica_twice():
    leader = replace(node(replica={"is_leader": True}, counters={"in_doubt": 2}), name="HDFC-1")
    frozen = replace(
        node(is_responding=False, counters={"in_doubt": 2, "oldest_in_doubt_ms": 99_000}), name="HDFC-2"
    )
    assert summarize([leader, frozen, node("SBI", **OLD)]).endswith("| 3 in doubt (oldest 10 s)")


@pytest.mark.slow
def test_every_user_near_a_daily_limit_is_shown_in_the_clusters_currency():
    limits = [{"name": name, "used_minor": 90, "limit_minor": 120} for name in ("alice", "bob")]
    lines = render_status([node("gateway", counters={"currency": "JPY", "daily_limits": limits})])
    assert [re.findall(r"^\w+|\d+", line) for line in lines[2:-1]] == [
        [name, "90", "120", "75"] for name in ("alice", "bob")
    ]


@pytest.mark.slow
def test_watching_on_a_terminal_shows_the_latest_status(run, tmp_path, monkeypatch):
    (tmp_path / "cluster.yaml").touch()
    reports = Mock(side_effect=[[node("HDFC")], [node("SBI")], KeyboardInterrupt()])
    replace_everywhere(monkeypatch, "orchestrator.admin.monitoring.status.describe_nodes", reports)
    monkeypatch.setattr("orchestrator.cli.monitoring._WATCH_INTERVAL_S", 0)
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    code, stdout, _ = run("status", "-w", "-o", "wide")
    assert (code, "SBI" in stdout, "ADDRESS" in stdout) == (130, True, True)
