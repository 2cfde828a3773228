"""The folder that a remote bank runs from."""

import os
from itertools import pairwise

import pytest

from nodes.common.errors import CommandError
from nodes.security.signing_keys import retired_keys_path
from orchestrator.config.cluster_yaml import load_config
from orchestrator.deploy.remote_host import export_bank
from orchestrator.pki.certificates import ensure_certificates
from orchestrator.supervisor.lifecycle.up import prepare

BANKS = "banks:\n  HDFC: {address: localhost:1001}\n  SBI: {address: 127.0.0.2:1002, runs: elsewhere}\n"


@pytest.fixture
def config(tmp_path):
    (tmp_path / "cluster.yaml").write_text(BANKS)
    (tmp_path / "users.json").write_text('{"users": []}')
    (tmp_path / "certs").mkdir()
    (tmp_path / "certs" / "README.md").touch()
    return load_config(tmp_path / "cluster.yaml")


def test_an_export_has_only_the_banks_own_files_and_relative_paths(config, tmp_path):
    prepare(config)
    script = export_bank(config, "SBI", tmp_path / "export").read_text()
    assert str(tmp_path) not in script
    for flag in ("--listen 127.0.0.2:1002", "--gateway localhost:50052", "--database state/SBI.db"):
        assert flag in script
    files = {path.name for path in (tmp_path / "export").rglob("*") if path.is_file()}
    assert files == {"start", "SBI.crt", "SBI.key", "ca.crt", "revoked.json"}
    assert (tmp_path / "export/state").is_dir()  # The operator copies an existing database into it.


def test_only_a_remote_bank_with_certificates_can_be_exported(config, tmp_path):
    with pytest.raises(
        CommandError,
        match="no bank or replica 'HDFC' with `runs: elsewhere`; the names with that setting are: SBI",
    ):
        export_bank(config, "HDFC", tmp_path / "export")
    with pytest.raises(CommandError, match="has no certificates yet"):
        export_bank(config, "SBI", tmp_path / "export")
    assert not (tmp_path / "export").exists()


def test_a_key_is_never_written_into_a_folder_or_file_that_others_control(config, tmp_path):
    prepare(config)
    shared = tmp_path / "shared"
    keys = shared / "certs" / "bank"
    keys.mkdir(parents=True)
    shared.chmod(0o777)
    with pytest.raises(CommandError, match="is writable by other users"):
        export_bank(config, "SBI", shared)
    shared.chmod(0o700)
    with (keys / f".SBI.key.{os.getpid()}.part").open("w+") as planted:
        export_bank(config, "SBI", shared)
        assert planted.read() == ""
    assert "PRIVATE KEY" in (keys / "SBI.key").read_text()


def test_a_remote_replica_gets_its_files_and_database_but_not_the_password(tmp_path):
    (tmp_path / "users.json").write_text('{"users": []}')
    (tmp_path / "db.password").write_text("hunter2")
    (tmp_path / "cluster.yaml").write_text(
        "gateway:\n"
        "  replicas: [a.example.org:1, {address: 'b.example.org:1', runs: elsewhere}]\n"
        "  database: postgresql://gateway@db/gateway\n"
        "  password_file: db.password\n"
        "banks: {HDFC: {address: 'a.example.org:2'}}\n"
    )
    config = load_config(tmp_path / "cluster.yaml")
    list(ensure_certificates(config))
    retired_keys_path(config.folder.token_key).write_text("[]")
    words = export_bank(config, "gateway-2", tmp_path / "export").read_text().split()
    flags = dict(pairwise(words))
    assert (flags["--database"], flags["--database-password-file"]) == (config.gateway.database, "db.password")
    for flag in ("--token-key", "--key", "--certificate", "--ca"):
        assert (tmp_path / "export" / flags[flag]).is_file()
    assert retired_keys_path(tmp_path / "export" / flags["--token-key"]).read_text() == "[]"
    assert list(tmp_path.glob("export/**/commit-log.key"))
    assert not list(tmp_path.glob("export/**/users.json"))
    assert not any(b"hunter2" in path.read_bytes() for path in tmp_path.glob("export/**/*.*"))


@pytest.mark.slow
@pytest.mark.parametrize(("options", "extra"), [([], set()), (["--with-ca-key"], {"ca.key"})])
def test_an_operator_gets_the_authoritys_key_only_on_request(config, run, tmp_path, options, extra):
    prepare(config)
    assert [run("export", "operator", target, *options).code for target in ("out", "out", "certs")] == [0, 0, 1]
    assert {path.name for path in tmp_path.glob("out/**/*.key")} == {"operator.key", "backup.key", *extra}
    assert run("up", "--force", "--dry-run", folder=tmp_path / "out").code == 1


@pytest.mark.slow
def test_a_bank_on_another_host_gets_a_firewall_that_admits_the_gateway(config, tmp_path):
    config.folder.config.write_text(BANKS.replace("127.0.0.2", "10.0.0.2") + "gateway: {address: 10.0.0.1:1000}")
    config = load_config(config.folder.config)
    list(ensure_certificates(config))
    script = export_bank(config, "SBI", tmp_path / "export")
    assert "10.0.0.1" in script.with_name("firewall").read_text()
    assert "--approvals" in script.read_text(), "only its own staff may approve a correction of its ledger"


@pytest.mark.slow
def test_an_export_deletes_the_key_of_an_earlier_export_but_never_the_banks_own(config, run, tmp_path):
    prepare(config)
    key = export_bank(config, "SBI", tmp_path / "export").parent / "certs/bank/SBI.key"
    assert (run("certs", "request", "SBI").code, run("certs", "sign", "SBI", "SBI.csr").code) == (0, 0)
    export_bank(config, "SBI", tmp_path / "export")
    assert not key.exists()
    (tmp_path / "SBI.key").rename(key)
    export_bank(config, "SBI", tmp_path / "export")
    assert key.exists()
