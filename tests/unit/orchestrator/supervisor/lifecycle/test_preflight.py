"""No node starts if accounts would be opened a second time, and other users get no access to the files."""

import os

import pytest
from click.testing import CliRunner

from interbank.blocking import run_without_loop
from nodes.common.errors import CommandError
from nodes.common.lock import cluster_lock
from nodes.storage.errors import DatabaseError
from orchestrator.admin.doctor import run_checks
from orchestrator.cli.lifecycle import down
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.paths import ClusterFolder
from orchestrator.supervisor.lifecycle.preflight import (
    nodes_with_lost_database,
    record_stores,
    require_databases,
    restrict_access,
)
from orchestrator.supervisor.lifecycle.up import prepare
from tests.support.in_process_cluster import InProcessCluster


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "users.json").write_text('{"users": []}')
    (tmp_path / "users.json").chmod(0o600)
    return ClusterFolder(tmp_path)


@pytest.fixture
def paid(folder):
    """Return the folder of a stopped cluster in which ICICI has paid HDFC, and SBI has no payments."""
    folder.state.mkdir()
    cluster = InProcessCluster(folder.state)
    for name in cluster.banks:
        run_without_loop(cluster.gateway.store.save_bank(name, "localhost:1"))
    cluster.pay(payer_bank="ICICI", payee_bank="HDFC")
    cluster.stop()
    return folder


def configure(folder, *banks, extra=""):
    lines = "".join(f"  {name}: {{address: 'localhost:{port}'}}\n" for port, name in enumerate(banks, 9000))
    folder.config.write_text(f"banks:\n{lines}{extra}")
    return load_config(folder.config)


def mode(path):
    return path.stat().st_mode & 0o7777


@pytest.mark.parametrize("lost", [None, "gateway", "ICICI"])
def test_a_bank_with_payments_cannot_be_renamed(paid, lost):
    if lost:
        paid.database(lost).unlink()
    with pytest.raises(CommandError, match=r"^ICICI has taken part in payments, but is not in .*: put it back.*$"):
        prepare(configure(paid, "HDFC", "ICICI2", "SBI"))
    assert not paid.has_certificates


def test_a_dry_run_reports_a_removed_bank_with_payments(paid, run):
    configure(paid, "HDFC", "SBI")
    code, _, stderr = run("up", "--dry-run")
    assert (code, "ICICI has taken part in payments" in stderr) == (1, True)


def test_a_bank_without_payments_can_be_removed(paid):
    prepare(configure(paid, "HDFC", "ICICI"))


def test_an_unreadable_database_is_left_for_its_node_to_report(paid):
    paid.database("gateway").write_bytes(b"no database" * 1000)
    prepare(configure(paid, "HDFC", "ICICI", "SBI"))


@pytest.mark.parametrize(("removed", "lost"), [("ICICI", ["ICICI"]), ("SBI", []), ("gateway", ["gateway"])])
def test_a_missing_database_is_lost_only_if_it_had_payments(paid, removed, lost):
    paid.database(removed).unlink()
    assert nodes_with_lost_database(configure(paid, "HDFC", "ICICI", "SBI")) == lost


def test_the_database_of_a_remote_bank_is_not_expected_here(paid):
    paid.database("ICICI").unlink()
    config = configure(paid, "HDFC", "SBI", extra="  ICICI: {address: 'localhost:1', runs: elsewhere}")
    assert nodes_with_lost_database(config) == []


@pytest.mark.parametrize("log", ["logs/transactions.json", "logs/commit-log.head", "commit-log/gateway/1.log"])
def test_accounts_are_not_opened_again_if_all_databases_are_gone(paid, run, log):
    configure(paid, "HDFC", "ICICI", "SBI")
    (paid.root / log).parent.mkdir(parents=True)
    (paid.root / log).write_text('{"sequence": 1}\n')
    moved = paid.state.rename(paid.root / "moved")
    code, _, stderr = run("up")
    assert (code, "there are no databases in " in stderr) == (1, True)
    assert not paid.state.exists(), "or `mv` would put the old folder inside it"
    moved.rename(paid.state)
    require_databases(load_config(paid.config))


def test_a_start_does_not_wait_for_a_commit_log_that_cannot_be_read(paid, tmp_path_factory, monkeypatch):
    monkeypatch.setattr("nodes.common.hung_disk.HUNG_AFTER_S", 0.01)
    (log := tmp_path_factory.mktemp("share") / "gateway").mkdir()
    os.mkfifo(log / "owner")
    config = configure(paid, "HDFC", extra=f"gateway: {{commit_log: '{log.parent}'}}")
    require_databases(config)
    record_stores(config)
    assert (log / "owner").is_fifo(), "a log whose owner is unknown is not claimed"
    (log / "owner").write_text("")


@pytest.mark.parametrize(
    ("extra", "is_in_memory", "status"),
    [
        ("", False, "warn"),
        ("demo: true", False, "ok"),
        ("gateway: {commit_log: /dev/other-disk}", False, "ok"),
        ("gateway: {commit_log: /dev/other-disk}", True, "warn"),
    ],
)
def test_doctor_warns_if_one_disk_contains_both_the_databases_and_the_commit_log(
    folder, monkeypatch, extra, is_in_memory, status
):
    monkeypatch.setattr("orchestrator.admin.storage.disks.is_in_memory", lambda _: is_in_memory)
    configure(folder, "HDFC", extra=extra)
    assert next(result.status for result in run_checks(folder) if result.check == "commit log") == status


def test_world_readable_password_hashes_are_made_private(folder):
    config = configure(folder, "HDFC")
    config.users.chmod(0o644)
    assert list(restrict_access(config)) == [f"{config.users}: was world-readable; access removed"]
    assert mode(config.users) == 0o640


@pytest.mark.parametrize(("before", "after"), [(0o777, 0o775), (0o1777, 0o1777), (0o775, 0o775)])
def test_others_cannot_replace_cluster_yaml_or_users_json(folder, before, after):
    shared = folder.root / "shared"
    shared.mkdir()
    (folder.root / "users.json").rename(shared / "users.json")
    config = configure(folder, "HDFC", extra="users: shared/users.json")
    for directory in (folder.root, shared):
        directory.chmod(before)
    folder.config.chmod(0o666)
    assert len(list(restrict_access(config))) == (1 if before == after else 3)
    assert [mode(folder.root), mode(shared), mode(folder.config)] == [after, after, 0o664]


def test_the_folders_of_a_fresh_checkout_become_private_and_the_start_counts_as_the_first(folder):
    for directory in (folder.certs, folder.logs):
        directory.mkdir(mode=0o755)
        (directory / "README.md").write_text("")
    messages = []
    with cluster_lock(folder.state):
        prepare(configure(folder, "HDFC"), messages.append)
    assert messages == ["certificates: created in certs, with a new certificate authority"]
    assert [mode(folder.certs), mode(folder.logs), mode(folder.state)] == [0o700] * 3


def test_a_used_folder_that_others_can_enter_is_made_private_and_reported(folder):
    folder.logs.mkdir(mode=0o755)
    (folder.logs / "gateway.log").touch()
    changes = list(restrict_access(configure(folder, "HDFC")))
    assert (changes, mode(folder.logs)) == ([f"{folder.logs}: was accessible to others; access removed"], 0o700)


@pytest.mark.parametrize("is_link", [False, True])
def test_a_copy_of_the_folder_neither_starts_with_nor_wipes_the_commit_log_of_the_original(tmp_path, is_link):
    (log := tmp_path / "second-disk" / "gateway").parent.mkdir()
    original, copy = (ClusterFolder(tmp_path / name) for name in ("original", "copy"))
    for folder in (original, copy):
        folder.state.mkdir(parents=True)
        configure(folder, "HDFC", extra="" if is_link else f"gateway: {{commit_log: '{log.parent}'}}")
        if is_link:
            (folder.root / "commit-log").symlink_to(log.parent)
    record_stores(load_config(original.config))
    (log / "1.log").touch()
    require_databases(load_config(original.config))
    with pytest.raises(CommandError, match=f"belongs to the cluster in {original.root}"):
        require_databases(load_config(copy.config))
    for folder in (copy, original):
        assert CliRunner().invoke(down, ["--wipe", "--yes", "--file", str(folder.config)]).exit_code == 0
        assert (log / "1.log").exists() is (folder is copy)


def test_an_unreachable_database_prevents_only_the_first_start_of_its_bank(folder):
    url = "postgresql://sbi@localhost:1/sbi"
    config = configure(folder, "HDFC", extra=f"  SBI: {{address: 'localhost:9001', database: '{url}'}}\n")
    with pytest.raises(DatabaseError):
        prepare(config)
    folder.state.mkdir(exist_ok=True)
    record_stores(config)
    messages = []
    assert prepare(config, messages.append).nodes
    assert any(message.startswith("SBI: ") for message in messages)


@pytest.mark.slow
def test_a_node_with_data_in_a_file_does_not_start_on_an_empty_server(folder):
    folder.state.mkdir()
    folder.database("gateway").touch()
    require_databases(configure(folder, "HDFC"))
    with pytest.raises(CommandError, match=r"gateway\.db"):
        require_databases(
            configure(folder, "HDFC", extra="gateway: {database: 'postgresql://gateway@db/gateway'}")
        )


@pytest.mark.slow
def test_the_options_of_a_ledger_are_made_private(folder):
    (options := folder.root / "ledger.json").write_text("{}")
    options.chmod(0o644)
    folder.config.write_text(
        "banks: {HDFC: {address: 'localhost:1001', ledger: {connector: 'a:B', options_file: ledger.json}}}"
    )
    list(restrict_access(load_config(folder.config)))
    assert mode(options) == 0o640
