"""The inspector reports a problem that lasts, and never mistakes a check that it cannot make for a passed one."""

import time
from datetime import timedelta
from unittest.mock import Mock

import pytest

from interbank.v1.admin_pb2 import User
from nodes.telemetry.warning_codes import NodeWarning, WarningCode
from orchestrator.admin.monitoring import inspector, logins
from orchestrator.admin.monitoring.inspector import CHECKS, Check, CheckRunner
from orchestrator.config.cluster_yaml import load_config
from orchestrator.pki.certificates import ensure_certificates
from orchestrator.supervisor.inspections import InspectionMonitor
from orchestrator.supervisor.lifecycle.planner import make_plan
from tests.support.described import node, stopped

FOUND = NodeWarning(WarningCode.SETTINGS_DIFFER, "any text")
UP, DOWN = [node("gateway")], [stopped("gateway")]


@pytest.fixture
def config(tmp_path):
    (tmp_path / "cluster.yaml").write_text("banks: {A: {address: localhost:1}}\nconsole: {}")
    return load_config(tmp_path / "cluster.yaml")


@pytest.mark.parametrize(
    ("runs", "codes"),
    [
        ("found", []),
        ("found passed found", []),
        ("found found", ["settings_differ"]),
        ("found found passed", []),
        ("found found down", ["settings_differ"]),
        ("down down", []),
        ("raised", []),
        ("raised raised", ["check_failed"]),
        ("found found raised raised raised", ["settings_differ", "check_failed"]),
        ("raised raised passed", []),
    ],
)
def test_a_warning_needs_two_runs_and_ends_only_with_a_run_that_passes(runs, codes):
    def find(run, _):
        return {"found": [FOUND], "passed": []}[run]

    runner = CheckRunner(Check("it", find, 10, 1, needs_gateway=True))
    for run in runs.split():
        runner.run_once(lambda run=run: run, lambda run=run: DOWN if run == "down" else UP)
    assert [warning.code for warning in runner.list_warnings()] == codes


def test_a_check_that_hangs_is_a_warning(monkeypatch):
    def hang(*_):
        seen.extend(runner.list_warnings())
        return []

    monkeypatch.setattr(inspector, "_HUNG_AFTER_S", -1)
    seen, runner = [], CheckRunner(Check("it", hang, 10, 1))
    runner.run_once(lambda: None, list)
    assert ([warning.code for warning in seen], runner.list_warnings()) == (["check_failed"], [])


def test_an_inspector_that_falls_silent_is_a_warning(config, monkeypatch):
    monitor, later_s = InspectionMonitor(make_plan(config), print), time.monotonic() + 600
    assert not monitor.complete(UP[0]).warnings
    monkeypatch.setattr(time, "monotonic", lambda: later_s)
    assert monitor.complete(UP[0]).has_warning(WarningCode.CHECK_FAILED)


def find_codes(name, config):
    [check] = [check for check in CHECKS if name in check.name]
    return [warning.code for warning in check.find(config, UP)]


@pytest.mark.parametrize(("days", "codes"), [(31, []), (20, ["renewal_overdue"])])
def test_a_local_certificate_that_was_not_renewed_is_a_warning(config, monkeypatch, days, codes):
    monkeypatch.setattr("orchestrator.pki.certificates.LEAF_LIFETIME", timedelta(days=days))
    list(ensure_certificates(config))
    assert find_codes("certificates", config) == codes


@pytest.mark.parametrize(
    ("is_disabled", "codes"),
    [(True, []), (False, ["passkeys_unusable"])],
)
def test_a_user_whose_only_passkeys_are_for_another_host_is_a_warning(config, monkeypatch, is_disabled, codes):
    monkeypatch.setattr(
        logins, "list_users", listing := Mock(return_value=[User(name="ann", is_disabled=is_disabled)])
    )
    assert find_codes("passkeys", config) == codes
    listing.assert_called_once_with(config, only_unusable_passkeys=True, usable_hosts=["localhost"])
