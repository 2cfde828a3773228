"""How each node is started, and which nodes are not started here."""

import os

import pytest

from orchestrator.config.accounts import ensure_accounts
from orchestrator.config.config import load
from orchestrator.config.folder import ClusterFolder
from orchestrator.deploy.export import export_bank
from orchestrator.output.errors import CommandError
from orchestrator.pki.authority import stage_next, trust_next
from orchestrator.pki.certificates import ensure_certificates, list_certificates
from orchestrator.supervisor.plan import read_plan, write_plan
from orchestrator.supervisor.planning import make_plan
from orchestrator.supervisor.preparing import prepare, refresh

BANKS = "banks:\n  HDFC: {address: localhost:1001}\n  SBI: {address: 127.0.0.2:1002, runs: elsewhere}\n"


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "cluster.yaml").write_text(BANKS)
    (tmp_path / "users.json").write_text('{"users": []}')
    return ClusterFolder(tmp_path)


def test_a_bank_elsewhere_is_in_the_plan_without_a_command(folder):
    plan = read_plan(write_plan(make_plan(load(folder.config))))
    assert [(launch.name, bool(launch.command)) for launch in plan.launches] == [
        ("gateway", True),
        ("HDFC", True),
        ("SBI", False),
    ]


def test_an_exported_bank_is_started_with_relative_paths(folder, tmp_path):
    config = load(folder.config)
    ensure_accounts(config)
    list(ensure_certificates(config))
    start = export_bank(config, "SBI", tmp_path / "parcel").read_text()
    assert str(tmp_path) not in start
    for flag in ("--listen 127.0.0.2:1002", "--gateway localhost:50052", "--database state/SBI.db"):
        assert flag in start


def test_only_a_bank_elsewhere_that_has_certificates_can_be_exported(folder, tmp_path):
    with pytest.raises(CommandError, match="no bank 'HDFC' with `runs: elsewhere`; known banks elsewhere: SBI"):
        export_bank(load(folder.config), "HDFC", tmp_path / "parcel")
    with pytest.raises(CommandError, match="has no certificates yet"):
        export_bank(load(folder.config), "SBI", tmp_path / "parcel")
    assert not (tmp_path / "parcel").exists()


def test_a_key_is_never_exported_into_a_folder_or_file_that_others_control(folder, tmp_path):
    config = load(folder.config)
    ensure_accounts(config)
    list(ensure_certificates(config))
    shared = tmp_path / "shared"
    keys = shared / "certs" / "bank"
    keys.mkdir(parents=True)
    shared.chmod(0o777)
    with pytest.raises(CommandError, match="can be changed by others"):
        export_bank(config, "SBI", shared)
    shared.chmod(0o700)
    with (keys / f".SBI.key.{os.getpid()}.part").open("w+") as planted:
        export_bank(config, "SBI", shared)
        assert planted.read() == ""
    assert "PRIVATE KEY" in (keys / "SBI.key").read_text()


def test_world_readable_password_hashes_are_made_private(folder):
    users = folder.root / "users.json"
    users.chmod(0o644)
    said = []
    prepare(load(folder.config), said.append)
    assert users.stat().st_mode & 0o777 == 0o640
    assert f"{users}: could be read by everybody; access removed" in said


def test_new_certificates_are_reported_together_and_repaired_ones_by_name(folder):
    said, later = [], []
    prepare(load(folder.config), said.append)
    (folder.certs / "bank/SBI.crt").unlink()
    prepare(load(folder.config), later.append)
    assert [line for line in said if line.startswith("certificates")] == [
        "certificates: created in certs, with their own authority"
    ]
    assert later == ["certificates: bank/SBI.crt: missing; replaced"]


@pytest.mark.parametrize(("mode", "then"), [(0o777, 0o775), (0o1777, 0o1777), (0o775, 0o775)])
def test_a_world_writable_folder_is_closed_to_others(folder, mode, then):
    folder.root.chmod(mode)
    folder.config.chmod(0o666)
    said = []
    prepare(load(folder.config), said.append)
    assert [folder.root.stat().st_mode & 0o7777, folder.config.stat().st_mode & 0o777] == [then, 0o664]
    assert [line for line in said if "changed by everybody" in line] == [
        f"{path}: could be changed by everybody; access removed"
        for path in (folder.root, folder.config)
        if path == folder.config or mode != then
    ]


def test_the_folder_of_a_users_file_elsewhere_is_closed_to_others_too(folder):
    """They could put a file of their own in its place, with passwords that they know."""
    shared = folder.root / "shared"
    shared.mkdir()
    shared.chmod(0o777)
    (folder.root / "users.json").rename(shared / "users.json")
    folder.config.write_text(f"users: shared/users.json\n{BANKS}")
    prepare(load(folder.config))
    assert shared.stat().st_mode & 0o777 == 0o775


def test_an_added_bank_gets_a_certificate_during_an_authority_change(folder):
    """With a bank elsewhere, the change may take days: it ends once somebody has copied the new files there."""
    prepare(load(folder.config))
    stage_next(load(folder.config))
    trust_next(folder)
    folder.config.write_text(f"{BANKS}  AXIS: {{address: localhost:1003}}\n")
    config = load(folder.config)
    assert ("AXIS", "certificates: bank/AXIS.crt: missing; replaced") in list(refresh(config))
    assert [row.problem for row in list_certificates(config) if row.name != "ca"] == [""] * 6


@pytest.mark.parametrize("left", [None, '{"HDFC": "local'])
def test_a_running_cluster_gets_a_missing_or_damaged_bank_list_back(folder, left):
    config = load(folder.config)
    prepare(config)
    whole = folder.bank_list.read_text()
    folder.bank_list.unlink() if left is None else folder.bank_list.write_text(left)
    assert [*refresh(config)] == [("gateway", "banks.json: the list of banks was missing or damaged; replaced")]
    assert folder.bank_list.read_text() == whole


def test_a_lost_token_key_is_replaced_while_the_cluster_runs_but_no_lost_authority(folder):
    config = load(folder.config)
    prepare(config)
    folder.token_key.unlink()
    folder.ca_certificate.unlink()
    token_key, authority = refresh(config)
    assert token_key == ("gateway", "certificates: gateway/token.key: missing; replaced")
    assert folder.token_key.exists()
    assert "ca.crt cannot be used (missing): put back a copy" in authority[1]
