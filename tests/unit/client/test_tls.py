"""An unusable certificate is reported with what to do, before anything starts."""

import json
import os
import socket
from concurrent.futures import ThreadPoolExecutor
from threading import Event
from types import SimpleNamespace

import grpc
import pytest
from cryptography.x509.oid import ExtendedKeyUsageOID

from interbank.names import PeerKind
from interbank.tls import CertificateError, check_key_permissions, dial, load_client_tls, load_tls, reload_tls
from tests.support.credentials import Authority

ON_A_CURVE_OF_112_BITS = (
    "ME4CAQAwEAYHKoZIzj0CAQYFK4EEAAYENzA1AgEBBA4HdnRuITB8yHRHBo7Pt6EgAx4ABL49QCwHrsfVaqtvlblwNchxBzPtKz1oNxzvnUE="
)


@pytest.fixture
def authority(tmp_path):
    return Authority(tmp_path)


@pytest.fixture
def files(authority):
    return authority.leaf(authority.identity(PeerKind.BANK, "HDFC"))


def load(files):
    return load_tls(files, kind=PeerKind.BANK, name="HDFC")


def test_a_valid_certificate_names_its_identity(files, authority):
    assert load(files).identity == authority.identity(PeerKind.BANK, "HDFC")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_pem_files_may_come_from_windows(files, encoding):
    expected = load(files)
    for path in (files.ca, files.certificate, files.key):
        path.write_text(path.read_text(), encoding, newline="\r\n")
    assert load(files) == expected


@pytest.mark.parametrize("missing", ["ca", "certificate", "key"])
def test_a_missing_file_is_reported_with_the_node_that_needs_it(files, missing):
    path = getattr(files, missing)
    path.unlink()
    with pytest.raises(
        CertificateError, match=rf"there is no file .*{path.name}: the bank HDFC needs (its own|the CA)"
    ):
        load(files)


@pytest.mark.parametrize("broken", ["ca", "certificate", "key"])
@pytest.mark.parametrize("content", [b"", b"-----BEGIN CERTIFICATE-----\nnonsense\n-----END CERTIFICATE-----\n"])
def test_a_malformed_file_is_named(files, broken, content):
    path = getattr(files, broken)
    path.write_bytes(content)
    with pytest.raises(CertificateError, match=path.name):
        load(files)


def test_a_key_that_others_can_read_is_rejected(files):
    files.key.chmod(0o644)
    with pytest.raises(CertificateError, match=r"can be read by others: chmod 600"):
        load(files)


def test_a_key_of_an_unknown_type_is_rejected(files):
    files.key.write_text(f"-----BEGIN PRIVATE KEY-----\n{ON_A_CURVE_OF_112_BITS}\n-----END PRIVATE KEY-----\n")
    with pytest.raises(CertificateError, match="not an unencrypted PEM private key"):
        load(files)


def test_a_key_of_another_certificate_is_rejected(files, authority):
    other = authority.leaf(authority.identity(PeerKind.BANK, "SBI"))
    files.key.write_bytes(other.key.read_bytes())
    with pytest.raises(CertificateError, match="is not the key of"):
        load(files)


def test_a_certificate_of_another_authority_is_rejected(files, tmp_path):
    other = Authority(tmp_path / "other")
    files.ca.write_bytes(other.ca.read_bytes())
    with pytest.raises(CertificateError, match="is not signed by"):
        load(files)


@pytest.mark.parametrize(("days", "expected"), [((-9, -2), "expired at"), ((2, 9), "is not valid before")])
def test_an_expired_or_not_yet_valid_certificate_is_rejected_with_the_date(authority, days, expected):
    files = authority.leaf(authority.identity(PeerKind.BANK, "HDFC"), days=days)
    with pytest.raises(CertificateError, match=expected):
        load(files)


@pytest.mark.parametrize(("kind", "name"), [(PeerKind.BANK, "SBI"), (PeerKind.CLIENT, "shell")])
def test_the_certificate_of_another_identity_is_rejected(authority, kind, name):
    with pytest.raises(
        CertificateError, match=rf"is the certificate of {kind.name.lower()}/{name}, not of bank HDFC"
    ):
        load(authority.leaf(authority.identity(kind, name)))


@pytest.mark.parametrize(
    "uris", [[], ["spiffe://payments.test/bank/HDFC", "spiffe://payments.test/gateway"], ["x:y"]]
)
def test_a_certificate_without_exactly_one_identity_is_rejected(authority, uris):
    files = authority.leaf(authority.identity(PeerKind.BANK, "HDFC"), uris=uris)
    with pytest.raises(CertificateError, match="does not have exactly one SPIFFE ID"):
        load(files)


@pytest.mark.parametrize(
    ("usage", "kind", "name"),
    [
        (ExtendedKeyUsageOID.CLIENT_AUTH, PeerKind.BANK, "HDFC"),
        (ExtendedKeyUsageOID.SERVER_AUTH, PeerKind.BANK, "HDFC"),
        (ExtendedKeyUsageOID.SERVER_AUTH, PeerKind.CLIENT, "shell"),
    ],
)
def test_a_certificate_for_another_usage_is_rejected(authority, usage, kind, name):
    files = authority.leaf(authority.identity(kind, name), usages=[usage])
    with pytest.raises(CertificateError, match="needs the extended key usage"):
        load_tls(files, kind=kind, name=name)


def test_a_clients_certificate_need_not_be_for_servers(authority):
    files = authority.leaf(authority.identity(PeerKind.CLIENT, "shell"), usages=[ExtendedKeyUsageOID.CLIENT_AUTH])
    load_tls(files, kind=PeerKind.CLIENT)


def test_of_two_keys_in_a_file_the_matching_one_is_used(files, authority):
    own = files.key.read_bytes()
    other = authority.leaf(authority.identity(PeerKind.BANK, "SBI")).key.read_bytes()
    for both in (own + other, other + own):
        files.key.write_bytes(both)
        assert load(files).key_pem == own


def test_two_authorities_in_a_file_are_both_trusted_whichever_signed_the_certificate(files, authority, tmp_path):
    other = Authority(tmp_path / "other")
    own = authority.ca.read_bytes()
    for both in (own + other.ca.read_bytes(), other.ca.read_bytes() + own):
        authority.ca.write_bytes(both)
        assert set(load(files).authorities) == {authority.serial, other.serial}
        assert load(files).ca_pem.count(b"BEGIN CERTIFICATE") == 2


def test_a_certificate_and_its_key_match_at_every_moment_of_their_replacement(files, authority):
    identity = authority.identity(PeerKind.BANK, "HDFC")
    stop = Event()
    serials = set()

    def read():
        while not stop.is_set():
            serials.add(load(files).serial)

    with ThreadPoolExecutor(2) as pool:
        readers = [pool.submit(read) for _ in range(2)]
        for _ in range(50):
            authority.replace_leaf(identity, files)
        stop.set()
    assert not [reader.result() for reader in readers if reader.result()]
    assert len(serials) > 5


async def test_an_address_is_only_ever_dialed_as_a_host(tmp_path, monkeypatch):
    """A bank registers the address at which it is dialed, and must not be able to choose how."""
    monkeypatch.chdir(tmp_path)
    authority = Authority(tmp_path / "certs")
    with socket.socket(socket.AF_UNIX) as listening:
        listening.bind("1")
        listening.listen()
        listening.setblocking(False)
        tls, gateway = authority.tls(PeerKind.CLIENT, "shell"), authority.identity(PeerKind.GATEWAY)
        async with dial("unix:1", tls, gateway) as channel:
            with pytest.raises(grpc.aio.AioRpcError):
                await channel.unary_unary("/x/y")(b"", timeout=60)
        with pytest.raises(BlockingIOError):
            listening.accept()


@pytest.mark.parametrize(
    ("owner", "mode", "is_accepted"),
    [
        *((0, mode, True) for mode in (0o600, 0o640, 0o440)),
        *((0, mode, False) for mode in (0o644, 0o660, 0o444)),
        (1000, 0o400, True),
        (1000, 0o640, False),
    ],
)
def test_only_a_key_of_root_may_be_read_by_its_group(tmp_path, owner, mode, is_accepted):
    problem = check_key_permissions(tmp_path / "key", SimpleNamespace(st_uid=owner, st_mode=mode))
    assert (problem is None) is is_accepted
    assert is_accepted or ("chmod" in problem) is (owner == os.geteuid()), "only the owner can chmod"


@pytest.mark.parametrize("give", [str, lambda path: path.read_bytes(), lambda path: path.read_text()])
def test_a_clients_files_are_given_as_paths_or_as_their_content(authority, give):
    files = authority.leaf(authority.identity(PeerKind.CLIENT, "till"))
    tls = load_client_tls(None, None, [give(path) for path in files[:3]], None)
    assert (tls.identity.name, reload_tls(tls)) == ("till", tls)
    assert "PRIVATE" not in repr(tls)


def test_a_client_without_its_files_is_told_what_to_copy(tmp_path):
    with pytest.raises(CertificateError, match=r"ca\.crt: .* copy certs/ca/ca\.crt from the cluster's directory"):
        load_client_tls(str(tmp_path), "till", [None] * 3, None)


@pytest.mark.slow
def test_a_client_obeys_the_latest_revocation_in_its_directory_or_in_a_given_file(authority, tmp_path):
    files, gateway = (
        authority.leaf(authority.identity(PeerKind.CLIENT, "till")),
        authority.identity(PeerKind.GATEWAY),
    )
    (path := tmp_path / "certs/ca/revoked.json").parent.mkdir(parents=True)
    path.write_text(json.dumps({"revoked": [{"identity": gateway.uri, "before": at} for at in (9, 5)]}))
    for certs, revoked in (tmp_path / "certs", None), (None, path):
        assert load_client_tls(certs, "till", files[:3], revoked).revoked == {gateway: 9}
