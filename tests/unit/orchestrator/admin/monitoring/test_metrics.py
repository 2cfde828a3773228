"""The metrics and their alert rules, read by Prometheus' own parser and by promtool."""

import re
import subprocess
from pathlib import Path

import pytest
import yaml
from prometheus_client import generate_latest
from prometheus_client.parser import text_string_to_metric_families

from interbank.v1.operator_pb2 import GetStatusResponse
from nodes.control.client import SupervisorTimeout
from nodes.control.node_status import Health
from nodes.control.probes import _status_from_proto
from nodes.telemetry.metrics import BUCKETS_MS
from nodes.telemetry.monitoring import METRICS, status_samples
from orchestrator import deploy
from orchestrator.admin.monitoring import metrics
from orchestrator.admin.monitoring.status import status_rows
from orchestrator.config.paths import ClusterFolder
from orchestrator.deploy.dashboard import dashboard
from tests.support.described import node, stopped
from tests.support.tools import require_programs

ALERTS = Path(deploy.__file__).with_name("alerts.yaml")
RULES = yaml.safe_load(ALERTS.read_text())["groups"][0]["rules"]
GATEWAY = GetStatusResponse(
    is_ready=True,
    replica={"is_leader": True, "leases_taken": 2},
    certificate={
        "not_after": {"seconds": 86_400},
        "authority_not_after": {"seconds": 90_000},
        "caller_expiries": {"client/till": 80_000},
    },
    coded_warnings=[{"text": "users.json is invalid"}],
    commit_log_lag_ms=1_500,
    disk_free_bytes=300,
    disk_size_bytes=1_000,
    last_backup_at={"seconds": 70_000},
    rejections=[{"identity": "client/till", "limit": "rate_limit", "count": 9}],
    gateway={
        "epoch": 4,
        "committed": 5,
        "declined": 2,
        "in_flight": 1,
        "banks": [{"name": "HDFC", "is_connected": True}, {"name": "SBI"}],
        "durations": [3, 0, 4, *[0] * (len(BUCKETS_MS) - 2)],
        "durations_sum_us": 13_500,
        "balance_check": "OK 38,000.00 INR",
        "balance_check_age_ms": 2_500,
        "currency": "INR",
        "net_debit_caps": [{"name": "HDFC", "limit_minor": 1_000, "used_minor": -30}],
        "daily_limits": [{"name": "alice", "limit_minor": 200, "used_minor": 180}],
        "users_near_daily_limit": 1,
        "declined_by_user_limit": 2,
    },
)
BANK = GetStatusResponse(
    is_ready=True,
    certificate={"not_after": {"seconds": 86_400}},
    bank={"in_doubt": 2, "oldest_in_doubt_ms": 1_500, "net_due_minor": -1_250, "currency": "INR"},
)
OWN_LEDGER = GetStatusResponse(
    is_ready=True,
    bank={"own_ledger": {"outbox": 3, "oldest_ms": 2_500, "error": "transfer: \x1b[2J", "redirected": 1}},
)


def supervised(name, status, **fields):
    """Return the supervisor's report on a process that has this status."""
    owner, role = name.partition("-")[0], "gateway" if name.startswith("gateway") else "bank"
    health = Health.from_check(_status_from_proto(status, role))
    ends_at = health.certificate["ends_at"]
    return node(name, node=owner, role=role, certificate_ends_at=ends_at, **vars(health) | fields)


@pytest.fixture
def scrape(monkeypatch, tmp_path):
    def scrape(*nodes):
        monkeypatch.setattr(metrics, "describe_nodes", lambda _: nodes)
        return generate_latest(metrics.ClusterCollector(ClusterFolder(tmp_path))).decode()

    return scrape


def samples(text, **labels):
    """Return the samples that have these labels, by their name and the values of their other labels."""
    return {
        " ".join([name.removeprefix("interbank_"), *(own[key] for key in own if key not in labels)]): value
        for family in text_string_to_metric_families(text)
        for name, own, value, *_ in family.samples
        if labels.items() <= own.items()
    }


def test_the_leader_reports_payments_durations_and_money(scrape):
    found = samples(scrape(supervised("gateway-2", GATEWAY)), node="gateway", replica="gateway-2")
    assert [value for name, value in found.items() if "_bucket" in name] == [3, 3, *[7] * (len(BUCKETS_MS) - 1)]
    expected = {
        "node_leader": 1,
        "node_leases_taken_total": 2,
        "warnings": 1,
        "disk_free_bytes": 300,
        "disk_size_bytes": 1_000,
        "last_backup_seconds": 70_000,
        "commit_log_lag_seconds": 1.5,
        "gateway_epoch": 4,
        "gateway_bank_connected HDFC": 1,
        "gateway_bank_connected SBI": 0,
        "rejected_requests_total client/till rate_limit": 9,
        "payments_total committed": 5,
        "payments_total declined": 2,
        "payments_in_flight": 1,
        "payment_seconds_bucket 0.001": 3,
        "payment_seconds_count": 7,
        "payment_seconds_sum": 0.0135,
        "money_conserved": 1,
        "money_conserved_age_seconds": 2.5,
        "net_debit_cap_minor HDFC": 1_000,
        "net_debit_cap_used_minor HDFC": -30,
        "daily_limit_used_max_ratio": 0.9,
        "users_near_daily_limit": 1,
        "limit_declines_total user": 2,
        "limit_declines_total net_debit_cap": 0,
    }
    assert {name: found.get(name) for name in expected} == expected
    assert not any("alice" in name for name in found)


def test_a_follower_reports_neither_payments_nor_money():
    found = {name: value for name, _, value in status_samples(GetStatusResponse(is_ready=True, replica={}))}
    assert found == {
        "node_ready": 1,
        "node_leader": 0,
        "node_leases_taken_total": 0,
        "warnings": 0,
        "node_clock_error_seconds": 0,
    }


@pytest.mark.parametrize("has_failed", [False, True])
def test_a_partial_check_never_reports_that_money_is_conserved(has_failed):
    partial = {"balance_check": "any", "unchecked_banks": ["SBI"], "unchecked_for_ms": 700_000}
    status = GetStatusResponse(gateway=partial | {"balance_check_failed": has_failed})
    assert [sample for sample in status_samples(status) if sample[0].startswith("money")] == [
        ("money_unchecked", {"bank": "SBI"}, 1),
        *[("money_conserved", {}, 0)] * has_failed,
        ("money_conserved_age_seconds", {}, 700),
    ]


@pytest.mark.parametrize(("check", "expected"), [("FAILED", [0]), ("", [])])
def test_lost_money_is_reported_and_nothing_before_the_first_check(check, expected):
    status = GetStatusResponse(gateway={"balance_check": check, "balance_check_failed": bool(check)})
    assert [value for name, _, value in status_samples(status) if name == "money_conserved"] == expected


def test_each_node_has_its_own_samples(scrape):
    text = scrape(supervised("HDFC", BANK, faults=[{"id": 1}], restarts=3), node("SBI", is_ready=False))
    assert samples(text, node="HDFC") == {
        "node_clock_error_seconds": 0,
        "node_ready": 1,
        "node_leader": 1,
        "node_restarts_total": 3,
        "node_memory_bytes": 48 * 2**20,
        "node_cpu_ratio": 0.0104,
        "node_certificate_expiry_seconds": 86_400,
        "node_faults": 1,
        "warnings": 0,
        "bank_connected": 0,
        "bank_in_doubt": 2,
        "bank_in_doubt_seconds": 1.5,
        "bank_in_doubt_minor": 0,
        "bank_net_due_minor": -1_250,
    }
    assert samples(text, node="SBI")["node_ready"] == 0


def test_a_stopped_cluster_is_distinguished_from_an_unresponsive_supervisor(scrape, monkeypatch, tmp_path):
    def time_out(_):
        raise SupervisorTimeout(1)

    down = samples(scrape(stopped("gateway")))
    assert (down["supervisor_responding"], down["node_ready gateway"]) == (1, 0)
    monkeypatch.setattr(metrics, "describe_nodes", time_out)
    text = generate_latest(metrics.ClusterCollector(ClusterFolder(tmp_path))).decode()
    assert samples(text) == {"supervisor_responding": 0}


def promtool(*arguments, stdin=""):
    require_programs("promtool")
    done = subprocess.run(["promtool", *arguments], input=stdin, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_the_state_of_an_own_ledger_reaches_the_metrics_and_the_status(scrape):
    bank = supervised("COOP", OWN_LEDGER)
    assert 'interbank_own_ledger_outbox_seconds{node="COOP"} 2.5' in scrape(bank)
    assert 'interbank_own_ledger_failing{node="COOP"} 1.0' in scrape(bank)
    assert status_rows([bank])[0]["info"] == "own ledger failing, outbox 3 (oldest 2.5 s), 1 unapplied"
    assert "\x1b" not in bank.counters["own_ledger"]["error"]


def test_promtool_finds_nothing_wrong_with_the_metrics(scrape):
    promtool("check", "metrics", stdin=scrape(supervised("gateway-1", GATEWAY), supervised("HDFC", BANK)))


def test_the_nodes_serve_every_metric_that_is_described_or_that_an_alert_names():
    partial = GetStatusResponse(gateway={"balance_check": "PARTIAL", "unchecked_banks": ["SBI"]})
    amounts = ("net", "open_window", "debts", "claims", "cap", "cap_used")
    member = GetStatusResponse(bank={"position": {f"{name}_minor": "1" for name in amounts}})
    statuses = GATEWAY, BANK, OWN_LEDGER, partial, member
    served = {name for status in statuses for name, _, _ in status_samples(status)}
    named = {name for rule in RULES for name in re.findall(r"interbank_(\w+)", rule["expr"])}
    assert named - served == {"supervisor_responding"}
    assert set(METRICS) - served == {"payment_seconds"}  # a histogram's samples have suffixes


def test_each_query_of_the_dashboard_finds_data_in_what_the_nodes_serve(tmp_path):
    series = [
        {"series": f"interbank_{name}{{{', '.join(pairs)}}}", "values": f"{float(value)}+{abs(float(value))}x10"}
        for status in (GATEWAY, OWN_LEDGER)
        for name, labels, value in status_samples(status)
        if (
            pairs := [
                f'{k}="{v}"' for k, v in {"cluster": "c", "node": status.WhichOneof("detail"), **labels}.items()
            ]
        )
    ]
    queries = [
        target["expr"].replace("$cluster", "c").replace("$__rate_interval", "5m")
        for panel in dashboard()["panels"]
        for target in panel["targets"]
    ]
    found = [{"labels": "{}", "value": 1}]
    cases = [{"expr": f"count({each}) > bool 0", "eval_time": "10m", "exp_samples": found} for each in queries]
    tests = [{"interval": "1m", "input_series": series, "promql_expr_test": cases}]
    (tmp_path / "tests.yaml").write_text(yaml.safe_dump({"tests": tests}))
    promtool("test", "rules", str(tmp_path / "tests.yaml"))


EXPIRIES = [f"{31 * 86_400}x10"], [f"{29 * 86_400}x10"]
LIMITS = "interbank_net_debit_cap_minor", "interbank_disk_size_bytes"
# For each alert: a metric, and its values for two processes, by the minute, when all is well and when it is not.
CASES = {
    "NoLeader": ("interbank_node_leader", ["0x10", "1x8 0 1"], ["0x10", "1x7 0x2"]),
    "NoReadyReplica": ("interbank_node_ready", ["0x10", "1x9 0"], ["0x10", "0x10"]),
    "ProcessDown": ("up", ["1x10", "1x9 0"], ["1x10", "0x10"]),
    "LeaseFlapping": ("interbank_node_leases_taken_total", ["9x5 0 1x3", "0x5 1x4"], ["0x7 1+1x2", "0x7 1+1x2"]),
    "BankDisconnected": ("interbank_gateway_bank_connected", ["0x4 stale", "_x5 1x5"], ["0x10"]),
    "InDoubtTooLong": ("interbank_bank_in_doubt_seconds", ["2x10"], ["0x8 30 90"]),
    "ClockWrong": ("interbank_node_clock_error_seconds", ["0x9 90"], ["0x8 -3600 -3600"]),
    "BankClockWrong": ("interbank_gateway_bank_clock_error_seconds", ["0x9 90"], ["0x8 90 90"]),
    "BalanceCheckFailed": ("interbank_money_conserved", ["1x10"], ["1x9 0"]),
    "BalanceCheckOverdue": ("interbank_money_conserved_age_seconds", ["5x10"], ["5+60x10"]),
    "OwnLedgerStopped": ("interbank_own_ledger_stopped", ["0x10"], ["0x9 1"]),
    "OwnLedgerFailing": ("interbank_own_ledger_failing", ["0x8 1 1"], ["1x10"]),
    "OwnLedgerBehind": ("interbank_own_ledger_outbox_seconds", ["2x10"], ["0x8 30 90"]),
    "OwnLedgerUnapplied": ("interbank_own_ledger_unapplied_total", ["3x4 stale", "_x5 3x5"], ["3x8 4 4"]),
    "NetDebitCapNearlyUsed": ("interbank_net_debit_cap_used_minor", ["-900x5 799x4"], ["0x9 800"]),
    "CertificateExpiring": ("interbank_node_certificate_expiry_seconds", *EXPIRIES),
    "ClientCertificateExpiring": ("interbank_client_certificate_expiry_seconds", *EXPIRIES),
    "AuthorityExpiring": ("interbank_authority_expiry_seconds", *EXPIRIES),
    "ProxyCertificateExpiring": ("envoy_server_days_until_first_cert_expiring", ["31x10"], ["29x10"]),
    "DiskFillingUp": ("interbank_disk_free_bytes", ["150x8 10 10"], ["149x10"]),
    "BackupOverdue": ("interbank_last_backup_seconds", ["-999999x10", "-86400x10"], ["-172800x10"]),
    "CommitLogBehind": ("interbank_commit_log_lag_seconds", ["0x10", "60x10"], ["61x10"]),
    "NeedsAttention": ("interbank_warnings", ["0x8 1 1"], ["1x10"]),
}


@pytest.mark.slow
def test_each_alert_fires_for_its_fault_and_not_for_an_ordinary_failover(tmp_path):
    assert [rule["alert"] for rule in RULES] == [f"Interbank{name}" for name in CASES]
    tests = [
        {
            "name": f"{name}, expecting {count}",
            "input_series": [
                {"series": f'{each}{{job="interbank", node="HDFC", instance="{number}"}}', "values": values}
                for number, own in enumerate(series)
                for each, values in ((metric, own), *((limit, "1000x10") for limit in LIMITS))
            ],
            "promql_expr_test": [
                {
                    "expr": f'count(ALERTS{{alertname="Interbank{name}", alertstate="firing"}}) or vector(0)',
                    "eval_time": "10m",
                    "exp_samples": [{"labels": "{}", "value": count}],
                }
            ],
            "interval": "1m",
        }
        for name, (metric, *cases) in CASES.items()
        for count, series in enumerate(cases)
    ]
    (tmp_path / "tests.yaml").write_text(yaml.safe_dump({"rule_files": [str(ALERTS)], "tests": tests}))
    promtool("test", "rules", str(tmp_path / "tests.yaml"))
