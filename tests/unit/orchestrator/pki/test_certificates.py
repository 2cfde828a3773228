"""Certificates are created once, and replaced when their files are unusable."""

import ssl
from contextlib import suppress
from datetime import timedelta

import pytest
from cryptography import x509

from interbank.names import PeerKind
from interbank.tls import TlsFiles, load_tls
from nodes.common.errors import CommandError
from orchestrator.config.cluster_yaml import load_config
from orchestrator.pki import authority, certificates, revocation
from orchestrator.pki.certificates import ensure_certificates, list_certificates

CONFIG = """name: payments.test
gateway: {address: pay.example:1000}
banks:
  HDFC: {address: bank.example:1001}
  SBI: {address: pay.example:1002}
"""


@pytest.fixture
def folder(folder):
    folder.config.write_text(CONFIG)
    return folder


def ensure(folder):
    return [f"{change}" for change in ensure_certificates(load_config(folder.config))]


def hdfc(folder):
    files = TlsFiles(folder.ca_certificate, folder.certificate("HDFC"), folder.key("HDFC"))
    return load_tls(files, kind=PeerKind.BANK, name="HDFC")


def test_certificates_are_created_once(folder):
    assert len(ensure(folder)) == 9
    assert ensure(folder) == []
    assert hdfc(folder).identity.uri == "spiffe://payments.test/bank/HDFC"
    assert [row.problem for row in list_certificates(load_config(folder.config))] == [""] * 6


def test_keys_and_folders_are_private(folder):
    ensure(folder)
    for path in (folder.certs, *folder.certs.rglob("*")):
        if path.is_dir() or path.suffix == ".key":
            assert path.stat().st_mode & 0o077 == 0, path


def names_of(path):
    certificate = x509.load_pem_x509_certificate(path.read_bytes())
    return certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value


def test_a_leaf_has_exactly_one_uri_and_the_name_that_peers_check(folder):
    ensure(folder)
    for bank in ("HDFC", "SBI"):
        names = names_of(folder.certificate(bank))
        uris = names.get_values_for_type(x509.UniformResourceIdentifier)
        assert uris == [f"spiffe://payments.test/bank/{bank}"]
        assert f"{bank.lower()}.bank.payments.test" in names.get_values_for_type(x509.DNSName)


def test_a_bank_cannot_impersonate_the_gateway_to_clients_that_check_only_the_host(folder):
    """Most programs in other languages check only the host, and would send their passwords to such a bank."""
    ensure(folder)
    for host in ("pay.example", "localhost", "127.0.0.1"):
        assert accepts_server(folder, folder.certificate("gateway"), folder.key("gateway"), host)
        assert not accepts_server(folder, folder.certificate("SBI"), folder.key("SBI"), host)


def accepts_server(folder, certificate, key, host):
    """Return whether a client that calls ``host`` accepts a server with this certificate."""
    server_context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server_context.load_cert_chain(certificate, key)
    outgoing, incoming = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = ssl.create_default_context(cafile=folder.ca_certificate).wrap_bio(
        incoming, outgoing, server_hostname=host
    )
    server = server_context.wrap_bio(outgoing, incoming, server_side=True)
    for side in (client, server):
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    try:
        client.do_handshake()
    except ssl.SSLCertVerificationError:
        return False
    return True


def test_the_key_of_the_next_authority_is_made_private(folder):
    ensure(folder)
    folder.next_authority.write_bytes(folder.ca_key.read_bytes() + folder.ca_certificate.read_bytes())
    folder.next_authority.chmod(0o644)
    assert "ca/next.pem: could be read by others; access removed" in ensure(folder)


@pytest.mark.parametrize(
    ("damage", "expected"),
    [
        (lambda f: f.key("HDFC").unlink(), "bank/HDFC.crt: is invalid or lacks its key; replaced"),
        (lambda f: f.certificate("HDFC").write_text(""), "bank/HDFC.crt: is invalid"),
        (lambda f: f.key("HDFC").write_bytes(f.key("SBI").read_bytes()), "bank/HDFC.crt: is invalid"),
        (lambda f: f.token_key.unlink(), "gateway/token.key: missing; replaced"),
        (lambda f: f.token_key.write_text("x"), "gateway/token.key: does not hold a P-256 key"),
        (lambda f: f.key("HDFC").chmod(0o644), "bank/HDFC.key: could be read by others; access removed"),
    ],
)
def test_only_the_damaged_file_is_repaired_and_reported(folder, damage, expected):
    ensure(folder)
    before = folder.certificate("SBI").read_bytes()
    damage(folder)
    [change] = ensure(folder)
    assert expected in change
    assert hdfc(folder)
    assert folder.certificate("SBI").read_bytes() == before


def test_the_authoritys_key_is_needed_only_for_signing(folder):
    ensure(folder)
    folder.ca_key.unlink()
    assert ensure(folder) == []
    assert [row.problem for row in list_certificates(load_config(folder.config))] == [""] * 6


@pytest.mark.parametrize(
    "damage", [lambda f: f.ca_key.unlink(), lambda f: f.ca_key.write_bytes(f.key("SBI").read_bytes())]
)
def test_an_authority_whose_key_is_missing_is_not_replaced(folder, damage):
    """A new authority would lock out every bank and client on other hosts."""
    ensure(folder)
    before = folder.ca_certificate.read_bytes()
    damage(folder)
    folder.key("HDFC").unlink()
    with pytest.raises(CommandError) as raised:
        ensure(folder)
    assert "is missing or invalid, and is needed for HDFC.crt" in str(raised.value)
    assert folder.ca_certificate.read_bytes() == before
    # This is what the message says to do if the key is lost.
    folder.ca_certificate.unlink()
    ensure(folder)
    assert hdfc(folder)


def test_up_on_a_clients_host_leaves_the_clients_certificate_alone(folder):
    ensure(folder)
    kept = {folder.ca_certificate, folder.certificate("shell"), folder.key("shell")}
    for path in folder.certs.rglob("*.*"):
        if path not in kept:
            path.unlink()
    before = {path: path.read_bytes() for path in kept}
    with pytest.raises(CommandError, match=r"the authority.s key, is missing"):
        ensure(folder)
    assert {path: path.read_bytes() for path in kept} == before


def test_each_configured_client_gets_its_own_certificate(folder):
    ensure(folder)
    folder.config.write_text(f"{CONFIG}clients: [till]\n")
    assert ensure(folder) == ["client/till.crt: missing; replaced"]
    files = TlsFiles(folder.ca_certificate, folder.certificate("till"), folder.key("till"))
    assert load_tls(files, kind=PeerKind.CLIENT, name="till").identity.uri == "spiffe://payments.test/client/till"


def test_a_removed_client_is_reported_until_it_is_revoked(folder):
    """Its certificate is valid for a year, wherever it was copied."""
    folder.config.write_text(f"{CONFIG}clients: [till]\n")
    ensure(folder)
    folder.key("till").unlink()
    folder.config.write_text(CONFIG)
    expected = (
        "is still accepted, although cluster.yaml has no such client: run `cluster certs revoke client/till`"
    )
    assert ensure(folder) == [f"client/till.crt: {expected}"]
    revocation.revoke_all(folder, revocation.resolve_identity(load_config(folder.config), "client/till"))
    assert ensure(folder) == []


def test_without_the_authoritys_key_expiring_certificates_are_reported(folder, monkeypatch):
    monkeypatch.setattr(certificates, "LEAF_LIFETIME", timedelta(days=5))
    ensure(folder)
    folder.ca_key.unlink()
    changes = ensure(folder)
    assert len(changes) == 5
    assert all(
        f"; to renew it, put {folder.ca_key} back and run `cluster certs renew`" in change for change in changes
    )


def test_a_certificate_about_to_expire_is_renewed_and_an_expired_one_is_listed(folder, monkeypatch):
    monkeypatch.setattr(certificates, "LEAF_LIFETIME", timedelta(days=5))
    ensure(folder)
    assert any(change.startswith("bank/HDFC.crt: expires on ") for change in ensure(folder))
    monkeypatch.setattr(certificates, "LEAF_LIFETIME", timedelta(minutes=-1))
    ensure(folder)
    problems = {row.name: row.problem for row in list_certificates(load_config(folder.config))}
    assert problems["HDFC"].startswith("expired on ")
    monkeypatch.undo()
    ensure(folder)
    assert hdfc(folder)


def test_a_changed_address_or_name_needs_a_new_certificate(folder):
    ensure(folder)
    folder.config.write_text(CONFIG.replace("pay.example", "other.example"))
    assert ensure(folder) == ["gateway/gateway.crt: was issued for another name or address; replaced"]
    folder.config.write_text(CONFIG.replace("payments.test", "shop.test"))
    assert len(ensure(folder)) == 6


@pytest.mark.parametrize("number", [*range(1, 7), 13])
def test_a_crash_at_any_write_is_repaired(folder, crash_at, number):
    with crash_at(number):
        ensure(folder)
    ensure(folder)
    assert hdfc(folder)
    assert ensure(folder) == []


def test_an_expired_authority_is_listed_and_replaced(folder, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(authority, "AUTHORITY_LIFETIME", timedelta(minutes=-1))
        ensure(folder)
    assert list_certificates(load_config(folder.config))[0].problem.startswith("expired on ")
    assert len(ensure(folder)) == 6
    assert hdfc(folder)


def test_an_authority_that_is_not_yet_valid_is_kept(folder, monkeypatch):
    """The clock may be wrong, as after a boot without the time. A new authority would lock out all other hosts."""
    with monkeypatch.context() as patch:
        patch.setattr(authority, "BACKDATE", timedelta(days=-1))
        authority.install_new_authority(load_config(folder.config))
    kept = folder.ca_certificate.read_bytes()
    with pytest.raises(CommandError, match="check this machine's clock"):
        ensure(folder)
    assert folder.ca_certificate.read_bytes() == kept


def test_only_certificates_of_nodes_may_serve(folder):
    ensure(folder)
    for path, count in ((folder.certificate("HDFC"), 2), (folder.certificate("operator"), 1)):
        certificate = x509.load_pem_x509_certificate(path.read_bytes())
        uses = certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
        assert len(uses) == count
        assert x509.oid.ExtendedKeyUsageOID.CLIENT_AUTH in uses


def test_a_certificate_from_the_future_is_replaced_without_waiting(folder, monkeypatch):
    ensure(folder)
    waits = []
    monkeypatch.setattr(certificates.time, "sleep", waits.append)
    monkeypatch.setattr(certificates, "valid_from", lambda _: int(certificates.time.time()) + 3600)
    leaf = next(each for each in certificates.list_leaves(load_config(folder.config)) if each.name == "HDFC")
    certificates.issue_leaf(leaf, authority.load_authority(folder))
    assert waits == [0.0]
