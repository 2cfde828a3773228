"""The gateway's recovery job needs no ledger if the commit log is provably complete, and otherwise refuses."""

import shutil
import time
from contextlib import suppress
from unittest.mock import patch

import pytest
from click.testing import CliRunner

from nodes.core.records import LogPosition
from nodes.security.hmac_keys import load_hmac_key
from nodes.security.trust_record import encode_trust_record
from nodes.storage.commit_log import Head
from orchestrator.cli.recovery_job import job
from orchestrator.config.cluster_yaml import load_config
from orchestrator.deploy.recovery import recovery_arguments
from orchestrator.pki.revocation import known_revocations, record_trust, resolve_identity, revoke_all
from orchestrator.recovery import in_place, replay
from orchestrator.supervisor.planner import node_command
from tests.support.in_process_cluster import complete
from tests.support.recovery_site import original as original
from tests.support.recovery_site import site as site


@pytest.fixture
def lost(site):
    site.suffer(gateway="lost")
    return site


def run_job(lost, *options):
    """Return the job's error message, or an empty string."""
    config, folder = load_config(lost.folder.config), lost.folder
    command = node_command(config, folder, *config.members_of("gateway"))
    arguments = recovery_arguments(config, "gateway", command, lost.root / "backups", folder.backup_key)
    error = CliRunner().invoke(job, [*arguments[arguments.index("gateway") :], *map(str, options)]).exception
    assert lost.paths["gateway"].exists() == (error is None), error
    return str(error or "")


@pytest.mark.parametrize("also_lost", [[], ["backups"]], ids=["a backup", "the log alone"])
def test_the_job_is_exact_and_a_repetition_replaces_nothing(lost, also_lost):
    lost.lose("logs", *also_lost)
    assert not run_job(lost)
    assert not run_job(lost)
    assert lost.contents() == lost.before
    assert not list(lost.folder.state.glob("gateway.db.before-*"))


def test_after_a_reboot_the_operator_must_provide_or_waive_the_ledgers(lost, monkeypatch):
    monkeypatch.setattr(replay, "boot_id", lambda: "another boot")
    assert "--without-ledgers" in run_job(lost)
    assert not run_job(lost, "--without-ledgers")
    assert lost.contents() == lost.before


def test_a_backup_alone_requires_a_choice_about_both_payments_and_access(lost):
    lost.lose("logs", "commit-log")
    assert "--without-ledgers" in run_job(lost, "--uncertain-access", "keep")
    assert "--uncertain-access" in run_job(lost, "--without-ledgers")
    assert not run_job(lost, "--without-ledgers", "--uncertain-access", "keep")


def test_an_old_export_is_refused_with_the_revocations_that_it_lacks(lost):
    config, exported = load_config(lost.folder.config), lost.folder.revoked.read_bytes()
    revoke_all(lost.folder, resolve_identity(config, "HDFC"))
    record_trust(config)
    revoked = known_revocations(lost.folder)
    lost.folder.revoked.write_bytes(exported)
    lost.folder.revoked.write_text(run_job(lost, "--uncertain-access", "keep").splitlines()[-1])
    assert known_revocations(lost.folder) == revoked
    assert not run_job(lost)


def test_deleting_the_logs_revocations_does_not_hide_that_the_export_is_old(site):
    folder = site.folder
    revoked = {resolve_identity(load_config(folder.config), "shell"): 1}
    record = encode_trust_record(load_hmac_key(folder.commit_log_key), folder.ca_certificate.read_bytes(), revoked)
    with site.running(), patch("asyncio.sleep", side_effect=EOFError), suppress(EOFError):
        site.log.trust_record = lambda: record
        complete(site.log.run(None))
    site.suffer(gateway="lost")
    (site.root / "commit-log/gateway/revocations").unlink()
    assert "cluster export" in run_job(site)


def test_a_job_that_was_exported_before_a_bank_joined_is_refused(lost):
    assert "SBI" in run_job(lost, "--banks", "HDFC,ICICI")


def test_a_replicas_report_must_be_authentic_and_recent(lost, monkeypatch):
    report = run_job(lost, "--replicas", 2, "--advertise", "other:1").split()[-1]
    forged = report[:-8] + report[-8:].swapcase().translate(str.maketrans("0123456789", "1234567890"))
    assert run_job(lost, "--replicas", 2, "--replica-head", forged)
    with monkeypatch.context() as patch:
        patch.setattr(in_place, "_REPORT_LIFETIME_S", 0)
        assert run_job(lost, "--replicas", 2, "--replica-head", report)
    assert run_job(lost, "--replicas", 3, "--replica-head", report, "--replica-head", report)
    assert not run_job(lost, "--replicas", 2, "--replica-head", report)


def test_a_mounted_log_of_another_replica_supplies_the_later_commits(site):
    behind = (site.root / "commit-log/gateway").rename(site.root / "behind")
    site.pay()
    before = site.contents()
    site.suffer(gateway="lost")
    shutil.rmtree(site.folder.logs)
    ahead = site.root / "commit-log/gateway"
    assert not run_job(site, "--replicas", 2, "--commit-log", behind, "--replica-log", ahead)
    assert site.contents() == before


@pytest.mark.parametrize("name", ["state/gateway.db-wal", "logs/recovery.lock", "commit-log/gateway/link"])
def test_the_job_follows_no_link_that_a_compromised_node_has_left(lost, name):
    key = lost.folder.backup_key.read_bytes()
    (lost.root / name).symlink_to(lost.folder.backup_key)
    assert name in run_job(lost)
    assert lost.folder.backup_key.read_bytes() == key


def test_a_job_without_backups_recognizes_a_replica_that_has_restarted_on_empty_volumes(lost):
    lost.lose("backups")
    blank = Head(LogPosition(timeline=time.time_ns() // 1000), "", is_original=True)
    report = in_place._encode_report("other:1", [blank], load_hmac_key(lost.folder.commit_log_key))
    options = "--replicas", 2, "--replica-head", report, "--without-ledgers"
    assert "--uncertain-access" in run_job(lost, *options)
    assert not run_job(lost, *options, "--uncertain-access", "keep")
    assert lost.contents() == lost.before
