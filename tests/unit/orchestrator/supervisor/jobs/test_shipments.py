"""The rules of the off-site copy: when the status warns, who may ship, and where the secrets come from."""

from dataclasses import replace

import pytest

from nodes.common.errors import CommandError, ConfigError
from orchestrator.backup.restic import Snapshot
from orchestrator.backup.ship import check_owner
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.paths import SANDBOX_MARKER, init_folder
from orchestrator.deploy.compose import export_compose
from orchestrator.deploy.systemd import export_systemd
from orchestrator.pki.offsite_keys import ensure_offsite_keys, read_address
from orchestrator.supervisor.jobs.schedule import JobRecord
from orchestrator.supervisor.jobs.shipments import ShipmentRecord, check_shipments

GOOD = ShipmentRecord(shipped_s=9950, done_s=9955, has_backup=True)


def configure(root, offsite):
    path, _ = init_folder(root, has_web=False)
    path.write_text(f"{path.read_text()}\nallow_demo_passwords: true\nbackups: {{offsite: '{offsite}'}}\n")
    return load_config(path)


@pytest.mark.parametrize(
    ("record", "job", "uptime_s", "code"),
    [
        (GOOD, JobRecord(), 5000, None),
        (GOOD, JobRecord(ended_s=9990, error="killed"), 5000, "shipment_failed"),
        (GOOD, JobRecord(ended_s=9900, error="repaired by hand"), 5000, None),
        (ShipmentRecord(), JobRecord(ended_s=9990, error="no restic"), 5000, "shipment_failed"),
        (ShipmentRecord(), JobRecord(), 30, "shipment_missing"),
        (ShipmentRecord(), JobRecord(), 5000, "shipment_missing"),
        (replace(GOOD, has_backup=False), JobRecord(), 5000, "shipment_missing"),
        (replace(GOOD, shipped_s=9000), JobRecord(), 5000, "shipment_overdue"),
        (replace(GOOD, shipped_s=9000), JobRecord(), 30, None),
        (replace(GOOD, backups_shipped_s=9000), JobRecord(), 5000, "shipment_overdue"),
        (replace(GOOD, log_gap="a segment is missing"), JobRecord(), 30, "shipment_missing"),
        (replace(GOOD, check_error="a bad pack"), JobRecord(), 0, "repository_check_failed"),
        (
            replace(GOOD, check_error="a bad pack"),
            JobRecord(0, 9990, "a bad pack"),
            5000,
            "repository_check_failed",
        ),
    ],
)
def test_each_problem_with_the_shipments_causes_one_warning(record, job, uptime_s, code):
    warnings = check_shipments(record, job, uptime_s=uptime_s, now_s=10_000)
    assert [warning.code for warning in warnings] == ([code] if code else [])


@pytest.mark.parametrize(
    ("host", "shipped_s", "recovered_s", "may_ship"),
    [
        pytest.param("cluster-dir-own", 9990, 0, True, id="its own repository"),
        pytest.param("server", 9990, 0, True, id="the repository of release 3.0"),
        pytest.param("cluster-dir-other", 10, 0, False, id="a copied directory"),
        pytest.param("cluster-dir-other", 5000, 4000, False, id="the original shipped after the recovery"),
        pytest.param("cluster-dir-other", 9800, 9900, False, id="the original may be idle"),
        pytest.param("cluster-dir-other", 5000, 9900, True, id="the original is gone"),
    ],
)
def test_only_the_owner_or_its_recovered_successor_ships(host, shipped_s, recovered_s, may_ship):
    snapshots = [Snapshot(shipped_s, "id", host, frozenset(["log"]))]
    assert (not check_owner(snapshots, "cluster-dir-own", recovered_s, 10_000)) == may_ship


def test_an_address_with_a_password_is_rejected_without_being_quoted(tmp_path):
    with pytest.raises(ConfigError) as caught:
        configure(tmp_path, "rest:https://me:hunter2@vault/")
    assert "env:NAME" in str(caught.value)
    assert "hunter2" not in str(caught.value)


def test_an_address_from_the_environment_is_remembered_until_the_file_replaces_it(tmp_path, monkeypatch):
    config = configure(tmp_path, "env:VAULT")
    keys = config.folder.offsite_keys
    with pytest.raises(CommandError, match="VAULT"):
        ensure_offsite_keys(config)
    monkeypatch.setenv("VAULT", "rest:https://first")
    ensure_offsite_keys(config)
    password = (keys / "password").read_text()
    monkeypatch.delenv("VAULT")
    ensure_offsite_keys(config)
    assert read_address(keys) == "rest:https://first"
    (keys / "environment").write_text("# A comment\nexport VAULT='rest:https://second'\n")
    ensure_offsite_keys(config)
    assert (read_address(keys), (keys / "password").read_text()) == ("rest:https://second", password)


def test_a_sandbox_has_no_repository(tmp_path):
    config = configure(tmp_path, "/mnt/vault")
    (tmp_path / SANDBOX_MARKER).touch()
    assert not config.offsite


def test_systemd_ships_with_a_timer_and_containers_refuse_the_setting(tmp_path):
    config = configure(tmp_path / "cluster", "/mnt/vault")
    with pytest.raises(CommandError, match=r"backups\.offsite"):
        export_compose(config, tmp_path / "compose", "image")
    export_systemd(config, tmp_path / "units", "python")
    assert " ship " in (tmp_path / "units/interbank-ship.service").read_text()
    assert "enable --now interbank-ship.timer" in (tmp_path / "units/install").read_text()
