"""The HMAC keys, the key file, and what a new machine makes of keys that were saved long ago."""

import shutil
import tarfile
from datetime import timedelta
from hashlib import sha256
from io import BytesIO

import pytest
from click.testing import CliRunner

from interbank.tls import load_revocations
from nodes.common.errors import CommandError
from nodes.common.files import atomic_write
from nodes.recovery.manifest import Backup, Manifest
from orchestrator.backup import configuration
from orchestrator.backup.configuration import copy_configuration, fill_directory
from orchestrator.backup.keys import find_keys
from orchestrator.cli.main import cluster
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.paths import ClusterFolder, init_folder
from orchestrator.deploy.remote_host import export_operator
from orchestrator.pki import authority, certificates
from orchestrator.pki.certificates import REVOKED, ensure_certificates, list_certificates
from orchestrator.pki.hmac_keys import require_backup_key
from orchestrator.pki.key_file import read_key_file, unsaved_keys_warning
from orchestrator.pki.revocation import record_trust
from orchestrator.supervisor.lifecycle.up import prepare

pytestmark = pytest.mark.slow

PROXY = "\noutgoing_proxy:\n  url: http://localhost:3128\n  credentials_file: proxy.secret\n"


class Machines:
    """A stopped cluster in ``old`` whose keys have been saved, and an empty directory ``new``."""

    def __init__(self, root):
        self.old, self.new = ClusterFolder(root / "old"), ClusterFolder(root / "new")
        self.key_file, self.backup = root / "keys.tar.gz", root / "backup"
        init_folder(self.old.root, has_web=False)
        self.new.root.mkdir()
        atomic_write(self.old.root / "proxy.secret", b"user:hunter2\n")
        self.configure(PROXY)
        self.config.commit_log("gateway").mkdir(parents=True)
        self.run("keys", "save", self.key_file)
        self.back_up()

    def configure(self, lines):
        self.old.config.write_text(self.old.config.read_text() + lines)
        self.config = load_config(self.old.config)
        list(ensure_certificates(self.config))

    def run(self, *arguments):
        arguments = [*map(str, arguments), "-f", str(self.old.config)]
        CliRunner().invoke(cluster, arguments, catch_exceptions=False, standalone_mode=False)

    def back_up(self):
        copy_configuration(self.config, ClusterFolder(self.backup))
        files = {path: path.read_bytes() for path in self.backup.rglob("*") if path.is_file()}
        digests = {str(path.relative_to(self.backup)): sha256(files[path]).hexdigest() for path in files}
        self.opened = Backup(self.backup, Manifest(0, None, {}, digests), is_authenticated=True)
        return b"".join(files.values())

    def ship_log(self):
        shutil.copytree(self.old.root / "commit-log", self.new.root / "commit-log")

    def fill(self, *, has_keys=True, **options):
        keys = find_keys(self.new, self.key_file if has_keys else None)
        return fill_directory(self.new, self.opened, keys, **options)

    def is_same(self, name):
        return (self.old.root / name).read_bytes() == (self.new.root / name).read_bytes()


@pytest.fixture
def machines(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(authority, "BACKDATE", timedelta(days=2))
        return Machines(tmp_path)


def problems(filled):
    return {row.name: row.problem for row in list_certificates(filled.config) if row.problem}


def test_a_backup_contains_no_secret(machines):
    old = machines.old
    atomic_write(old.certs / "ledger.json", b'{"password": "hunter2"}')
    atomic_write(old.certificate("HDFC"), old.certificate("HDFC").read_bytes() + old.key("HDFC").read_bytes())
    content = machines.back_up()
    for secret in (b"PRIVATE KEY", b"hunter2", *(path.read_bytes().strip() for path in old.hmac_keys)):
        assert secret not in content


def test_a_new_machine_gets_everything_back_except_the_token_key(machines):
    assert machines.key_file.stat().st_mode & 0o777 == 0o600
    assert problems(machines.fill()) == {}
    names = [path.relative_to(machines.old.root) for path in machines.old.certs.glob("*/*")]
    assert [name.name for name in names if not machines.is_same(name)] == ["token.key"]
    assert all(map(machines.is_same, ["cluster.yaml", "users.json", "proxy.secret"]))
    assert unsaved_keys_warning(machines.new) is None


def test_the_warning_returns_only_when_something_irreplaceable_changes(machines):
    machines.run("certs", "rotate")
    machines.run("certs", "rotate", "--tokens")
    for number, change in enumerate(
        [
            lambda: machines.run("certs", "rotate", "--ca"),
            lambda: machines.run("keys", "rotate"),
            lambda: atomic_write(machines.old.root / "proxy.secret", b"user:other\n"),
        ]
    ):
        assert unsaved_keys_warning(machines.old) is None
        change()
        assert unsaved_keys_warning(machines.old)
        machines.run("keys", "save", machines.key_file.with_name(str(number)))


def test_saving_replaces_no_file_except_an_earlier_copy_of_the_same_keys(machines):
    machines.run("keys", "save", machines.key_file)
    machines.run("keys", "rotate")
    for target in (machines.key_file, machines.old.config, machines.old.root / "backups" / "keys"):
        with pytest.raises(CommandError):
            machines.run("keys", "save", target)


def test_an_operator_receives_only_the_backup_key(machines):
    export_operator(machines.config, machines.new.root)
    assert require_backup_key(machines.new) == require_backup_key(machines.old)
    assert (machines.old.commit_log_key.exists(), machines.new.commit_log_key.exists()) == (True, False)


@pytest.mark.parametrize("lose", [lambda path: path.unlink(), lambda path: path.write_text("0" * 64)])
def test_a_lost_key_is_not_replaced_but_comes_back_from_the_key_file(machines, lose):
    old, key = machines.old, require_backup_key(machines.old)
    lose(old.backup_key)
    assert [change.path for change in ensure_certificates(machines.config)] == [old.backup_key]
    with pytest.raises(CommandError):
        require_backup_key(old)
    machines.new = old
    machines.fill()
    assert require_backup_key(old) == key


def test_a_key_that_was_rotated_does_not_come_back(machines):
    machines.run("keys", "rotate")
    machines.old.backup_key.unlink()
    machines.new = machines.old
    with pytest.raises(CommandError):
        machines.fill()


@pytest.mark.parametrize("source", [Machines.back_up, Machines.ship_log])
def test_revocations_after_the_keys_were_saved_stay_in_force(machines, source):
    stolen = machines.old.key("operator").read_bytes()
    machines.run("certs", "revoke", "HDFC")
    machines.run("certs", "rotate", "operator", "--revoke")
    source(machines)
    assert problems(machines.fill()) == {"HDFC": REVOKED}
    assert load_revocations(machines.new.revoked) == load_revocations(machines.old.revoked)
    assert machines.new.key("operator").read_bytes() != stolen


def test_an_old_copy_of_the_directory_learns_the_revocations_in_the_log(machines):
    outdated = machines.old.revoked.read_bytes()
    machines.run("certs", "revoke", "HDFC")
    machines.old.revoked.write_bytes(outdated)
    machines.new = machines.old
    assert problems(machines.fill()) == {"HDFC": REVOKED}


@pytest.mark.parametrize(
    ("withdrawal", "remedy"),
    [
        (("rotate", "operator", "--revoke"), lambda machines: machines.fill(has_keys=False)),
        (("rotate", "--ca"), lambda machines: machines.run("certs", "rotate", "--ca")),
    ],
    ids=["a revocation", "a new CA"],
)
def test_a_cluster_starts_on_an_old_copy_of_certs_only_once_the_stolen_certificate_is_withdrawn_again(
    machines, withdrawal, remedy
):
    old = machines.new = machines.old
    shutil.copytree(old.certs, copy := old.root / "copy")
    stolen = old.key("operator").read_bytes()
    machines.run("certs", *withdrawal)
    prepare(machines.config)
    if "--ca" in withdrawal:  # The procedure for a theft replaces the HMAC keys too.
        machines.run("keys", "rotate")
        record_trust(machines.config)
    shutil.rmtree(old.certs)
    copy.rename(old.certs)
    if "--revoke" in withdrawal:  # This rewrites the log's record.
        machines.run("certs", "rotate", "shell", "--revoke")
    with pytest.raises(CommandError):
        prepare(machines.config)
    remedy(machines)
    prepare(machines.config)
    assert old.key("operator").read_bytes() != stolen


def test_an_old_copy_of_the_directory_replaces_a_revoked_operators_certificate(machines):
    shutil.copytree(machines.old.root, machines.new.root, dirs_exist_ok=True)
    shutil.rmtree(machines.new.root / "commit-log")
    stolen = machines.old.key("operator").read_bytes()
    machines.run("certs", "rotate", "operator", "--revoke")
    machines.ship_log()
    filled = machines.fill()
    list(ensure_certificates(filled.config))
    assert problems(filled) == {}
    assert machines.new.key("operator").read_bytes() != stolen


def test_a_cluster_that_lost_only_its_certificates_gets_no_new_keys_and_keeps_its_users(machines):
    machines.run("certs", "revoke", "HDFC")
    old = machines.new = machines.old
    old.database("gateway").touch()
    machines.config.users.write_text(users := machines.config.users.read_text().replace("alice", "alicia"))
    shutil.rmtree(old.certs)
    with pytest.raises(CommandError, match="--keys"):
        list(ensure_certificates(machines.config))
    assert problems(machines.fill()) == {"HDFC": REVOKED}
    assert machines.config.users.read_text() == users


def test_an_edited_record_of_revocations_is_refused(machines):
    machines.run("certs", "revoke", "HDFC")
    record = machines.config.commit_log("gateway") / "revocations"
    record.write_bytes(record.read_bytes().replace(b"bank/HDFC", b"bank/HDFD"))
    machines.ship_log()
    with pytest.raises(CommandError, match="revocations"):
        machines.fill()


def test_expired_readmitted_and_added_certificates_are_issued_again(machines, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(certificates, "LEAF_LIFETIME", timedelta(seconds=-2))
        machines.run("certs", "rotate", "SBI")
    machines.run("keys", "save", machines.key_file)
    machines.run("certs", "rotate", "HDFC", "--revoke")
    machines.configure("clients: [till]\n")
    machines.back_up()
    assert problems(machines.fill()) == {}
    assert machines.new.key("till").exists()


@pytest.mark.parametrize("source", [Machines.back_up, Machines.ship_log])
def test_a_replaced_ca_is_never_trusted_again(machines, source):
    [replaced] = authority.load_trusted(machines.old)
    machines.run("certs", "rotate", "--ca")
    source(machines)
    assert problems(machines.fill()) == {}
    assert replaced not in authority.load_trusted(machines.new)
    assert machines.is_same("certs/ca/backup.key")


def test_keys_that_are_newer_than_the_backup_bring_the_new_ca(machines):
    key = require_backup_key(machines.old)
    machines.run("certs", "rotate", "--ca")
    machines.run("keys", "save", machines.key_file)
    assert problems(machines.fill()) == {}
    assert machines.is_same("certs/ca/ca.crt")
    assert require_backup_key(machines.new) == key


def test_without_keys_the_cluster_keeps_its_id_and_revocations_and_certifies_no_planted_key(machines):
    machines.run("certs", "revoke", "shell")
    machines.ship_log()
    atomic_write(machines.old.signing_request("operator"), b"planted")
    machines.back_up()
    with pytest.raises(CommandError, match="--keys"):
        machines.fill(has_keys=False)
    assert problems(machines.fill(has_keys=False, unauthenticated=True)) == {"shell": REVOKED}
    assert (machines.is_same("certs/ca/cluster-id"), machines.is_same("certs/ca/ca.crt")) == (True, False)
    assert not machines.new.signing_request("operator").exists()
    assert unsaved_keys_warning(machines.new)


def test_the_operators_cluster_yaml_is_kept_but_a_template_is_not(machines, tmp_path):
    init_folder(machines.new.root)
    assert machines.fill(into=ClusterFolder(tmp_path / "trial")).config.outgoing_proxy
    assert {path.name for path in machines.new.root.iterdir()} == {"cluster.yaml", "users.json"}
    adapted = machines.old.config.read_text().replace("3128", "8080")
    machines.new.config.write_text(adapted.replace("SBI", "AXIS"))
    with pytest.raises(CommandError, match="SBI"):
        machines.fill()
    machines.new.config.write_text(adapted)
    assert "8080" in machines.fill().config.outgoing_proxy.url


@pytest.mark.parametrize("name", ["users.json", "certs/gateway/gateway.key", "certs/ca/ca.crt"])
def test_an_interrupted_installation_can_be_repeated(machines, monkeypatch, name):
    def write(path, content):
        if path == machines.new.root / name:
            raise KeyboardInterrupt
        atomic_write(path, content)

    with monkeypatch.context() as patch:
        patch.setattr(configuration, "atomic_write", write)
        with pytest.raises(KeyboardInterrupt):
            machines.fill()
    assert machines.new.restoring.exists()
    for filled in (machines.fill(), machines.fill()):
        assert (problems(filled), filled.is_from_backup) == ({}, True)


def test_an_edited_users_file_is_refused(machines):
    users = machines.backup / "users.json"
    users.write_text(users.read_text().replace("alice", "mallory"))
    with pytest.raises(CommandError, match=r"users\.json"):
        machines.fill()


def test_a_damaged_hostile_or_foreign_key_file_is_refused(machines, tmp_path):
    intact, files = machines.key_file.read_bytes(), read_key_file(machines.key_file)
    flipped = [intact[:at] + bytes([intact[at] ^ 1]) + intact[at + 1 :] for at in (0, 100, 2000, len(intact) - 6)]
    hostile = BytesIO()
    with tarfile.open(fileobj=hostile, mode="w:gz") as archive:
        for name in files:
            archive.add(machines.old.root / name, str(name))
        archive.add(machines.old.config, "certs/../../escaped")
    foreign = Machines(tmp_path / "other").key_file.read_bytes()
    for content in (b"", intact[:-1], *flipped, hostile.getvalue(), foreign):
        machines.key_file.write_bytes(content)
        with pytest.raises(CommandError):
            machines.fill()
        assert not any(path.is_file() for path in machines.new.root.rglob("*"))
