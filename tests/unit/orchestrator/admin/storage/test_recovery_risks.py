"""What `cluster status` says about the settings and keys on which a recovery depends, and what `init` refuses."""

import json
import re

import pytest
from click.testing import CliRunner

from nodes.common.errors import CommandError
from orchestrator.admin.monitoring.status import describe_nodes
from orchestrator.admin.storage.disks import explain_misplaced_backups
from orchestrator.admin.storage.recovery_risks import list_recovery_risks
from orchestrator.backup.restic import Restic
from orchestrator.cli.lifecycle import init
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.offsite_address import FORMS
from orchestrator.config.paths import ClusterFolder
from orchestrator.pki.certificates import ensure_certificates
from orchestrator.pki.key_file import save_keys
from tests.support.repositories import other_disk as other_disk
from tests.support.repositories import path_in_memory as path_in_memory
from tests.support.tools import require_programs

BANKS = "banks: {UNI: {address: 'localhost:7000'}}\n"
PUBLIC = "console: {address: 'localhost:1', public_url: 'https://pay.example'}\n"
UNDERSTOOD = (
    *("sftp:vault.example.com:payments", "sftp:me@vault:/srv/payments", "sftp://me@vault:2222//srv/payments"),
    *("s3:s3.example.org/campus", "s3:https://minio:9000/campus/pay", "rest:https://vault:8000/campus"),
    *("b2:bucket:path", "azure:container:/", "gs:bucket:/", "swift:container:/pay", "rclone:remote:path"),
)
NOT_UNDERSTOOD = (
    *("s3.example.org/campus", "vault", "../vault", "~/vault", "local:vault", "ftp:vault/pay", "me@vault:pay"),
    *("https://vault/pay", "S3:host/bucket", "s3:", "sftp:vault", "rest:vault/pay", "vault.example.com:pay"),
)


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.setattr("orchestrator.admin.storage.recovery_risks.has_restic", lambda: True)
    folder = ClusterFolder(tmp_path / "cluster")
    folder.root.mkdir()
    folder.config.write_text(BANKS)
    list(ensure_certificates(load_config(folder.config)))
    return folder


def risks(folder, settings=None):
    """Return the codes of the warnings. New ``settings`` are followed by `cluster keys save`."""
    if settings is not None:
        folder.config.write_text(BANKS + settings)
        save_keys(load_config(folder.config), folder.root.with_name("keys"))
    return [warning.code for warning in list_recovery_risks(load_config(folder.config))]


def run_init(root, address):
    options = "--name=Pay", "--currency=EUR", "--time-zone=UTC", "--bank=UNI", f"--offsite={address}"
    return CliRunner().invoke(init, [str(root), *options])


@pytest.mark.parametrize(
    ("settings", "codes"),
    [
        ("", []),
        (f"{PUBLIC}demo: true", []),
        (f"{PUBLIC}allow_demo_passwords: true", []),
        (PUBLIC, ["backups_unscheduled", "offsite_missing"]),
        ("alerts: {}", ["backups_unscheduled", "offsite_missing"]),
        ("backups: {}", ["offsite_missing"]),
        ("backups: {offsite: none}", []),
    ],
)
def test_a_cluster_in_service_needs_backups_and_an_off_site_copy(folder, settings, codes):
    assert risks(folder, settings) == codes


@pytest.mark.parametrize("address", [*UNDERSTOOD, *NOT_UNDERSTOOD])
def test_an_address_that_is_not_understood_warns_in_an_old_cluster_and_is_refused_for_a_new_one(
    folder, tmp_path, monkeypatch, address
):
    monkeypatch.setenv("VAULT", address)
    for number, setting in enumerate((address, "env:VAULT")):
        is_bad, root = address in NOT_UNDERSTOOD, tmp_path / str(number)
        assert risks(folder, f"backups: {{offsite: '{setting}'}}") == ["offsite_missing"] * is_bad
        done = run_init(root, setting)
        assert (bool(done.exit_code), root.exists(), FORMS in str(done.exception)) == (is_bad, not is_bad, is_bad)


def test_a_repository_on_any_of_the_clusters_disks_is_not_off_site(folder, tmp_path, other_disk, monkeypatch):
    monkeypatch.setattr("orchestrator.admin.storage.disks._MEMORY_TYPES", ())
    (other_disk / "link").symlink_to(tmp_path)
    for path in tmp_path / "not/mounted", f"local:{tmp_path}", other_disk / "link/vault":
        assert risks(folder, f"backups: {{offsite: '{path}'}}") == ["offsite_missing"]
    offsite = f"offsite: {other_disk}/vault"
    assert risks(folder, f"backups: {{{offsite}, directory: {other_disk}/backups}}") == ["offsite_missing"]
    assert risks(folder, f"backups: {{{offsite}}}\ngateway: {{commit_log: {other_disk}/log}}") == [
        "offsite_missing"
    ]
    assert risks(folder, f"backups: {{{offsite}}}") == []


def test_the_status_of_a_deployment_has_the_same_warnings(folder):
    risks(folder, "backups: {offsite: 's3:host/bucket'}")
    folder.saved_keys_digest.unlink()
    folder.state.mkdir(exist_ok=True)
    folder.deployment_marker.write_text('{"target": "systemd"}')
    assert {warning.code for warning in describe_nodes(folder)[0].warnings} == {
        "saved_keys_outdated",
        "shipment_missing",
    }


def test_a_repository_needs_restic_and_saved_credentials(folder, monkeypatch):
    folder.config.write_text(f"{BANKS}backups: {{offsite: none}}")
    assert risks(folder) == ["saved_keys_outdated"]
    assert risks(folder, "backups: {offsite: 's3:host/bucket'}") == []
    (folder.offsite_keys / "environment").write_text("AWS_ACCESS_KEY_ID=new\n")
    assert risks(folder) == ["saved_keys_outdated"]
    monkeypatch.setattr("orchestrator.admin.storage.recovery_risks.has_restic", lambda: False)
    assert risks(folder) == ["offsite_missing", "saved_keys_outdated"]


@pytest.mark.parametrize(
    "address",
    [
        *(
            f"rest:http://me:zq{odd}xj@localhost:1/"
            for odd in (" ", "/", "%", "#", "?", "@", "[", '"', "é", "%20")
        ),
        *("rest:http://me:zqxj", "rest:me:zqxj@localhost:1/", "sftp://me:zq[xj@localhost:1/a", "s3:me:zqxj@host/"),
    ],
)
def test_no_part_of_a_password_is_printed_or_written_into_a_new_cluster(tmp_path, address):
    require_programs("restic")
    (tmp_path / "repository.json").write_text(json.dumps({"env:VAULT": address}))
    (tmp_path / "password").write_text("a")
    with pytest.raises(CommandError) as caught:
        Restic(tmp_path, tmp_path / "cache").run("snapshots", timeout_s=3)
    done = run_init(tmp_path / "new", address)
    assert not re.search("zq|xj", f"{caught.value} {done.exception} {done.output}")
    assert not (tmp_path / "new").exists()


def test_nothing_in_memory_counts_as_a_copy(folder, tmp_path, path_in_memory, monkeypatch):
    monkeypatch.setattr("orchestrator.admin.storage.disks._find_device", lambda path: path)  # No disk is shared.
    (tmp_path / "link").symlink_to(path_in_memory)
    for path in path_in_memory, f"local:{path_in_memory}/not/created", tmp_path / "link/vault":
        assert risks(folder, f"backups: {{offsite: '{path}'}}") == ["offsite_missing"]
    assert explain_misplaced_backups(load_config(folder.config), path_in_memory)
