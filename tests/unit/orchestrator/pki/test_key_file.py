"""The key file contains the secrets that cluster.yaml refers to, and a passphrase can protect it."""

import json
import re
import subprocess
from io import BytesIO, TextIOWrapper

import pytest

from nodes.common.errors import CommandError
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.paths import init_folder
from orchestrator.pki.certificates import ensure_certificates
from orchestrator.pki.key_file import read_key_file, read_plain_key_file, save_keys
from tests.support.tools import require_programs

CONFIG = """
gateway: {database: 'postgresql://u@db/gateway?sslkey=/etc/db.key', password_file: gateway.secret}
api: {database: 'postgresql://u@db/api', password_file: api.secret}
staff_oidc: {issuer: 'https://id.example', client_id: a, client_secret_file: staff.secret, ca: staff.crt}
banks:
  HDFC:
    address: localhost:1001
    oidc: {issuer: 'https://id.example', client_id: b, client_secret_file: hdfc.secret}
    ledger: {url: 'https://ledger.example', ca: ledger-ca.crt, certificate: ledger.crt, key: ledger.secret}
"""


@pytest.mark.slow
def test_every_credential_is_either_saved_or_reported_as_omitted(run, tmp_path):
    names = set(re.findall(r"[\w-]+\.(?:secret|crt)", CONFIG))
    for name in names:
        (tmp_path / name).write_text(name)
    (tmp_path / "cluster.yaml").write_text(CONFIG)
    config = load_config(tmp_path / "cluster.yaml")
    list(ensure_certificates(config))
    config.folder.ca_key.unlink()
    result = json.loads(run("keys", "save", "saved", "-o", "json").stdout)
    assert result["omitted"] == [str(config.folder.ca_key), "/etc/db.key"]
    assert names <= set(map(str, read_key_file(tmp_path / "saved")))


PASSPHRASE = "correct hörse ".encode()


@pytest.fixture
def config(tmp_path, monkeypatch):
    """Return a cluster with keys, whose user has no home directory."""
    require_programs("gpg")
    monkeypatch.setenv("HOME", str(tmp_path / "missing"))
    init_folder(tmp_path, has_web=False)
    config = load_config(tmp_path / "cluster.yaml")
    list(ensure_certificates(config))
    return config


@pytest.fixture
def type_in(monkeypatch):
    return lambda line: monkeypatch.setattr("sys.stdin", TextIOWrapper(BytesIO(line + b"\n")))


def test_a_name_that_ends_in_gpg_is_encrypted_and_its_passphrase_is_asked_for_once(config, run, tmp_path, type_in):
    type_in(PASSPHRASE)
    run("keys", "save", "plain")
    run("keys", "save", "keys.gpg")
    renamed = (tmp_path / "keys.gpg").rename(tmp_path / "renamed")
    for wrong in (b"", b"wrong", PASSPHRASE.strip()):
        type_in(wrong)
        with pytest.raises(CommandError, match="passphrase"):
            read_key_file(renamed)
    type_in(PASSPHRASE)
    assert read_key_file(renamed) == read_key_file(renamed) == read_key_file(tmp_path / "plain")
    assert not (tmp_path / "missing").exists()


def test_an_encrypted_file_is_replaced_only_with_its_passphrase(config, tmp_path):
    target = tmp_path / "keys.gpg"
    save_keys(config, target, PASSPHRASE)
    first = target.read_bytes()
    for passphrase in (b"another", None):
        with pytest.raises(CommandError):
            save_keys(config, target, passphrase)
    assert target.read_bytes() == first
    save_keys(config, target, PASSPHRASE)
    assert target.read_bytes() != first


@pytest.mark.parametrize("options", [[], ["--armor"]])
def test_a_file_that_was_encrypted_by_hand_opens_unless_it_is_damaged(config, tmp_path, type_in, options):
    plain, target = tmp_path / "keys.tar.gz", tmp_path / "by-hand"
    save_keys(config, plain)
    gpg = ["gpg", "--homedir", tmp_path, "--batch", "--no-autostart", "--s2k-count=65536", "--passphrase=secret"]
    subprocess.run([*gpg, *options, "--output", target, "--symmetric", plain], check=True)
    type_in(b"secret")
    assert read_plain_key_file(target) == plain.read_bytes()
    target.write_bytes(target.read_bytes()[:-50])
    type_in(b"secret")
    with pytest.raises(CommandError):
        read_plain_key_file(target)


def test_without_gpg_no_file_is_written(config, tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(CommandError, match="gpg"):
        save_keys(config, tmp_path / "keys.gpg", PASSPHRASE)
    assert not (tmp_path / "keys.gpg").exists()
    assert not config.folder.saved_keys_digest.exists()
