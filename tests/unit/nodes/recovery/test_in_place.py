"""The gateway's recovery job, with no bank in reach. tests/e2e/test_recovery_jobs.py runs it beside banks."""

import shutil
from contextlib import suppress
from unittest.mock import patch

import pytest
from click.testing import CliRunner

from interbank import Unavailable
from interbank.blocking import run_without_loop
from nodes.security.hmac_keys import load_hmac_key
from nodes.security.trust_record import encode_trust_record
from orchestrator.cli.recovery_job import job
from orchestrator.config.cluster_yaml import load_config
from orchestrator.deploy.recovery import recovery_arguments
from orchestrator.pki.revocation import known_revocations, record_trust, resolve_identity, revoke_all
from orchestrator.supervisor.lifecycle.planner import node_command
from tests.support.recovery import log_location, logging_commits, open_store, read_truncations
from tests.support.recovery_site import original as original
from tests.support.recovery_site import site as site

pytestmark = pytest.mark.slow


@pytest.fixture
def lost(site):
    site.suffer(gateway="lost")
    return site


def run_job(lost, *options, consent="--yes", without_bank=""):
    """Return the job's error message, or an empty string."""
    config, folder = load_config(lost.folder.config), lost.folder
    command = node_command(config, folder, *config.members_of("gateway"))
    config = config.model_copy(
        update={"banks": {n: bank for n, bank in config.banks.items() if n != without_bank}}
    )
    arguments = recovery_arguments(config, "gateway", command, lost.root / "backups", folder.backup_key)
    arguments = [*arguments[arguments.index("-m") + 2 :], *map(str, options), *consent.split()]
    existed = lost.paths["gateway"].exists()
    with patch("orchestrator.cli.recovery_job.AdminClient", side_effect=Unavailable("it does not respond")):
        error = CliRunner().invoke(job, arguments).exception
    assert existed or lost.paths["gateway"].exists() == (error is None), error
    return str(error or "")


def start_gateway(site):
    """Start and stop the gateway's database and log, which raises an error if the database is stale."""
    key = load_hmac_key(site.folder.commit_log_key)
    with open_store(site.paths["gateway"]) as store, logging_commits(store, log_location(site.root), key) as log:
        run_without_loop(log.require_current(store))


@pytest.mark.parametrize("also_lost", [[], ["backups"]], ids=["a backup", "the log alone"])
def test_the_job_recovers_every_record_and_a_repetition_replaces_nothing(lost, also_lost):
    lost.lose(*also_lost)
    assert not run_job(lost)
    assert not run_job(lost)
    assert lost.contents() == lost.before
    assert not read_truncations(lost.paths["gateway"])
    assert not list(lost.folder.state.glob("gateway.db.before-*"))


def test_without_a_terminal_the_job_needs_consent(lost):
    assert "--yes" in run_job(lost, consent="")


def test_a_backup_alone_is_a_loss_that_must_be_accepted(lost):
    lost.lose("logs", "commit-log")
    assert "--accept-loss" in run_job(lost)
    assert not run_job(lost, "--accept-loss")
    assert len(read_truncations(lost.paths["gateway"])) == 1


def test_an_old_export_is_refused_with_the_revocations_that_it_lacks(lost):
    config, exported = load_config(lost.folder.config), lost.folder.revoked.read_bytes()
    revoke_all(lost.folder, resolve_identity(config, "HDFC"))
    record_trust(config)
    revoked = known_revocations(lost.folder)
    lost.folder.revoked.write_bytes(exported)
    lost.folder.revoked.write_text(run_job(lost, "--accept-loss").splitlines()[-1])
    assert known_revocations(lost.folder) == revoked
    assert not run_job(lost)


def test_deleting_the_logs_revocations_does_not_hide_that_the_export_is_old(site):
    folder = site.folder
    revoked = {resolve_identity(load_config(folder.config), "shell"): 1}
    record = encode_trust_record(load_hmac_key(folder.commit_log_key), folder.ca_certificate.read_bytes(), revoked)
    with site.running(), patch("asyncio.sleep", side_effect=EOFError), suppress(EOFError):
        site.log.trust_record = lambda: record
        run_without_loop(site.log.run(None))
    site.suffer(gateway="lost")
    (site.root / "commit-log/gateway/revocations").unlink()
    assert "cluster export" in run_job(site)
    assert not run_job(site, "--accept-loss")


def test_a_job_that_was_exported_before_a_bank_joined_is_refused(lost):
    assert "SBI" in run_job(lost, without_bank="SBI")


def test_a_mounted_log_of_another_replica_supplies_the_later_commits(site):
    behind = (site.root / "commit-log/gateway").rename(site.root / "behind")
    site.pay()
    before = site.contents()
    site.suffer(gateway="lost")
    shutil.rmtree(site.folder.logs)
    ahead = site.root / "commit-log/gateway"
    assert not run_job(site, "--replicas", 2, "--commit-log", behind, "--replica-log", ahead, "--accept-loss")
    assert site.contents() == before


@pytest.mark.parametrize("name", ["state/gateway.db-wal", "logs/recovery.lock", "commit-log/gateway/link"])
def test_the_job_follows_no_link_that_a_compromised_node_has_left(lost, name):
    key = lost.folder.backup_key.read_bytes()
    (lost.root / name).symlink_to(lost.folder.backup_key)
    assert name in run_job(lost)
    assert lost.folder.backup_key.read_bytes() == key


@pytest.mark.parametrize(
    "returned",
    ["commit-log/gateway/*", "commit-log/gateway/*.log", "state/gateway.db"],
    ids=["log", "segments", "database"],
)
def test_a_start_on_empty_volumes_does_not_outrank_the_files_that_return_later(site, tmp_path, returned):
    shipped = shutil.copytree(site.root, tmp_path / "shipped")
    site.suffer(gateway="lost")
    site.lose("logs", "commit-log")
    start_gateway(site)
    for file in shipped.glob(returned):
        shutil.copy(file, site.root / file.relative_to(shipped))
    assert not run_job(site, "--accept-loss")
    start_gateway(site)
    with open_store(site.paths["gateway"]) as store:
        assert run_without_loop(store.read_decisions(0, 99)) == site.before["gateway"]


def test_the_job_reads_and_shows_times_in_the_clusters_zone(site):
    site.folder.config.write_text(site.folder.config.read_text() + "time_zone: Europe/Berlin\n")
    assert "2027-01-03 00:00:50+01:00" in run_job(site, "--to", "2027-01-03 00:00:50")
    assert "2026-03-29 02:30:00+02:00" in run_job(site, "--to", "2026-03-29 02:30")
