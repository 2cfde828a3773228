"""The CA signs a request for its own name and a strong key, and takes nothing else from it."""

import shutil
import subprocess
from datetime import timedelta
from pathlib import Path

import pytest
import yaml
from cryptography import x509

from interbank.names import PeerKind
from interbank.tls import CertificateError, TlsFiles, certificate_identity, is_revoked, load_revocations, load_tls
from nodes.common.errors import CommandError
from nodes.security.private_keys import signing_request
from orchestrator.backup.configuration import copy_configuration
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.paths import ClusterFolder
from orchestrator.deploy.remote_host import export_operator
from orchestrator.pki import certificates
from orchestrator.pki.authority import load_authority
from orchestrator.pki.certificates import ensure_certificates, require_local_keys
from orchestrator.pki.revocation import resolve_identity, revoke_all
from orchestrator.pki.rotation import select_leaves
from orchestrator.pki.signing_requests import create_request, sign_request
from orchestrator.pki.x509 import get_extension, load_certificate, valid_from
from tests.support.tools import require_programs

P256 = "-newkey ec -pkeyopt ec_paramgen_curve:P-256"


@pytest.fixture
def config(folder):
    config = load_config(folder.config)
    list(ensure_certificates(config))
    return config


def openssl_request(directory, options):
    require_programs("openssl")
    command = f"openssl req -new -nodes -keyout own.key -out own.csr {options}"
    subprocess.run(command.split(), cwd=directory, capture_output=True, check=True)
    return directory / "own.key", directory / "own.csr"


def sign(config, request, name="SBI"):
    [leaf] = select_leaves(config, [name])
    sign_request(config, leaf, load_authority(config.folder), request, request.with_suffix(".crt"))
    return request.with_suffix(".crt")


def load_sbi(folder, key):
    files = TlsFiles(folder.ca_certificate, folder.certificate("SBI"), key, folder.revoked)
    return load_tls(files, kind=PeerKind.BANK, name="SBI")


@pytest.mark.parametrize("options", [P256, "-newkey rsa:2048 -outform DER"])
def test_a_request_from_openssl_gets_a_leaf_whatever_it_asks_for(config, tmp_path, options):
    key, request = openssl_request(tmp_path, f"{options} -subj /O=Evil/CN=sbi -addext basicConstraints=CA:TRUE")
    certificate = load_certificate(sign(config, request))
    assert certificate.subject.rfc4514_string() == "CN=SBI"
    assert not get_extension(certificate, x509.BasicConstraints).ca
    load_sbi(config.folder, key)
    assert not config.folder.key("SBI").exists()


@pytest.mark.parametrize(
    ("options", "error"),
    [
        (f"{P256} -subj /CN=HDFC", "it is for 'HDFC', not for SBI"),
        (f"{P256} -subj /O=SBI", "it is for '', not for SBI"),
        (f"{P256} -subj /CN=SBI -addext subjectAltName=DNS:gateway.payments.test", "it is for 'gateway.payments"),
        ("-newkey rsa:1024 -subj /CN=SBI", "its key must be P-256, P-384, or RSA with at least 2048 bits"),
        ("-newkey ec -pkeyopt ec_paramgen_curve:P-224 -subj /CN=SBI", "its key must be P-256"),
    ],
)
def test_a_request_for_another_name_or_a_weak_key_changes_nothing(config, tmp_path, options, error):
    _, request = openssl_request(tmp_path, options)
    with pytest.raises(CommandError, match=f"own.csr was not signed: {error}"):
        sign(config, request)
    load_sbi(config.folder, config.folder.key("SBI"))
    assert not request.with_suffix(".crt").exists()


def test_an_altered_request_is_refused(config, tmp_path):
    key, request = openssl_request(tmp_path, f"{P256} -subj /CN=ABC -outform DER")
    request.write_bytes(request.read_bytes().replace(b"ABC", b"SBI"))
    with pytest.raises(CommandError, match="its signature is invalid"):
        sign(config, request)
    with pytest.raises(CommandError, match="it is not a certificate signing request"):
        sign(config, key)


def test_the_folder_renews_the_certificate_for_the_same_key_and_does_not_run_the_node(
    config, tmp_path, monkeypatch
):
    key, request = create_request("SBI", tmp_path / "host")
    with monkeypatch.context() as patch:
        patch.setattr(certificates, "LEAF_LIFETIME", timedelta(days=3))
        sign(config, request)
    first = load_sbi(config.folder, key)
    assert [change.path.name for change in ensure_certificates(config)] == ["SBI.crt"]
    assert load_sbi(config.folder, key).not_after > first.not_after
    assert not list(ensure_certificates(config))
    with pytest.raises(CommandError, match="SBI has its key on another host"):
        require_local_keys(config)
    with pytest.raises(CommandError, match=r"SBI\.key exists"):
        create_request("SBI", tmp_path / "host")


def test_only_a_new_key_readmits_a_revoked_node(config, tmp_path):
    _, stolen = create_request("SBI", tmp_path / "old")
    sign(config, stolen)
    revoke_all(config.folder, resolve_identity(config, "SBI"))
    assert "stays revoked until you run `cluster certs sign SBI`" in str(*ensure_certificates(config))
    with pytest.raises(CommandError, match="its key belongs to a revoked certificate"):
        sign(config, stolen)
    key, request = create_request("SBI", tmp_path / "new")
    sign(config, request)
    assert not load_sbi(config.folder, key).is_revoked


def request_with(key, name):
    """Write a request for ``name`` with the key in a file."""
    request = key.with_name(f"as-{name}.csr")
    request.write_bytes(signing_request(key.read_bytes(), name))
    return request


def revoke(config, name):
    revoke_all(config.folder, resolve_identity(config, name))


@pytest.mark.parametrize("first", ["SBI", "shell"])
@pytest.mark.parametrize("is_replaced_first", [False, True])
def test_a_revoked_key_is_never_signed_again_under_any_name(config, tmp_path, first, is_replaced_first):
    key, request = create_request(first, tmp_path / "stolen")
    sign(config, request, first)
    if is_replaced_first:
        sign(config, create_request(first, tmp_path / "second")[1], first)
    revoke(config, first)
    sign(config, create_request(first, tmp_path / "third")[1], first)
    for name in (first, "HDFC", "operator"):
        with pytest.raises(CommandError, match="its key belongs to a revoked certificate"):
            sign(config, request_with(key, name), name)
        assert not key.with_name(f"as-{name}.crt").exists()


def test_a_revoked_key_that_the_folder_made_before_it_kept_a_record_is_not_signed(config, tmp_path):
    stolen = Path(shutil.copy(config.folder.key("SBI"), tmp_path))
    config.folder.issued_keys.unlink()
    revoke(config, "SBI")
    config.folder.certificate("SBI").unlink()
    with pytest.raises(CommandError, match="its key belongs to a revoked certificate"):
        sign(config, request_with(stolen, "SBI"))


def test_a_key_that_was_revoked_under_another_name_is_not_renewed(config, tmp_path, monkeypatch):
    key, request = create_request("SBI", tmp_path / "shared")
    monkeypatch.setattr(certificates, "LEAF_LIFETIME", timedelta(days=10))
    sign(config, request)
    sign(config, request_with(key, "HDFC"), "HDFC")
    revoke(config, "SBI")
    before = config.folder.certificate("HDFC").read_bytes()
    assert any(
        "its key was revoked, so it is not renewed" in change.reason for change in ensure_certificates(config)
    )
    with pytest.raises(CommandError, match="its key belongs to a revoked certificate"):
        certificates.issue_leaf(*select_leaves(config, ["HDFC"]), load_authority(config.folder))
    assert config.folder.certificate("HDFC").read_bytes() == before
    assert {"SBI", "HDFC"}.isdisjoint(leaf.name for leaf in select_leaves(config, []))


def test_a_revocation_names_the_other_holders_of_the_key(config, tmp_path, run):
    key, request = create_request("SBI", tmp_path / "shared")
    sign(config, request)
    sign(config, request_with(key, "HDFC"), "HDFC")
    printed = run("certs", "revoke", "SBI").stderr
    assert "`cluster certs sign SBI` issues a new certificate" in printed
    assert "HDFC also uses a revoked key, but still has access" in printed


@pytest.mark.parametrize(
    "copy", [copy_configuration, lambda config, to: export_operator(config, to.root, with_ca_key=True)]
)
def test_a_backup_and_an_operators_folder_know_the_revoked_keys(config, tmp_path_factory, copy):
    _, stolen = create_request("SBI", tmp_path_factory.mktemp("old"))
    sign(config, stolen)
    revoke(config, "SBI")
    sign(config, create_request("SBI", tmp_path_factory.mktemp("new"))[1])
    config.users.touch()
    copy(config, target := ClusterFolder(tmp_path_factory.mktemp("copy")))
    with pytest.raises(CommandError, match="its key belongs to a revoked certificate"):
        sign(load_config(target.config), stolen)


def test_a_damaged_record_of_keys_stops_signing_but_no_revocation(config, tmp_path):
    config.folder.issued_keys.write_text("[{")
    revoke(config, "SBI")
    assert certificates.is_leaf_revoked(*select_leaves(config, ["SBI"]))
    with pytest.raises(CertificateError, match=r"issued\.json is damaged"):
        sign(config, create_request("SBI", tmp_path / "new")[1])


def test_the_folder_keeps_its_own_key_when_another_operator_gets_a_certificate(config, tmp_path):
    folder, (key, request) = config.folder, create_request("operator", tmp_path / "laptop")
    load_tls(TlsFiles(folder.ca_certificate, sign(config, request, "operator"), key), kind=PeerKind.OPERATOR)
    assert not list(ensure_certificates(config))
    assert folder.key("operator").exists()


def is_revoked_now(folder, certificate):
    return is_revoked(load_revocations(folder.revoked), certificate_identity(certificate), valid_from(certificate))


@pytest.mark.parametrize(
    ("name", "revokes"), [("SBI", True), ("till", True), ("gateway", False), ("shell", False)]
)
def test_signing_revokes_the_keys_that_the_operator_has_held_for_somebody_else(
    config, tmp_path, run, name, revokes
):
    folder = config.folder
    folder.config.write_text(yaml.safe_dump(yaml.safe_load(folder.config.read_text()) | {"clients": ["till"]}))
    list(ensure_certificates(config := load_config(folder.config)))
    held = [load_certificate(folder.certificate(name))]
    held.append(certificates.issue_leaf(*select_leaves(config, [name]), load_authority(folder)))
    signed = []
    for host in ("first", "second"):  # such as two replicas, of which neither may revoke the other
        _, request = create_request(name, tmp_path / host)
        for _ in range(2):
            assert run("certs", "sign", name, str(request)).code == 0
            signed.append(load_certificate(request.with_suffix(".crt")))
    assert [is_revoked_now(folder, certificate) for certificate in held] == [revokes, revokes]
    assert not any(is_revoked_now(folder, certificate) for certificate in signed)
    assert not list(ensure_certificates(config))


def test_a_request_with_the_key_that_the_operator_holds_is_refused_and_revokes_nothing(config, tmp_path):
    exported = Path(shutil.copy(config.folder.key("SBI"), tmp_path))
    with pytest.raises(CommandError, match="signing would revoke"):
        sign(config, request_with(exported, "SBI"))
    assert not load_sbi(config.folder, config.folder.key("SBI")).is_revoked
