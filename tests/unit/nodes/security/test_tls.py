"""How a server loads its certificate and identifies its callers."""

import time

import pytest

from interbank.names import PeerKind
from nodes.common.errors import ConfigError, TransientError
from nodes.security.tls import load_server_tls, read_peer
from tests.support.credentials import Authority


@pytest.fixture
def authority(tmp_path):
    return Authority(tmp_path)


def peer_of(tls):
    return read_peer({"peer_spiffe_id": [tls.identity.uri.encode()], "x509_pem_cert": [tls.certificate_pem]})


@pytest.mark.parametrize(
    ("days", "kind", "error"),
    [
        ((-9, -2), PeerKind.GATEWAY, TransientError),
        ((2, 9), PeerKind.GATEWAY, TransientError),
        ((-1, 9), PeerKind.OPERATOR, ConfigError),
    ],
)
def test_only_a_certificate_outside_its_validity_is_a_transient_error(authority, days, kind, error):
    with pytest.raises(ConfigError) as caught:
        load_server_tls(authority.leaf(authority.identity(kind), days=days), kind=PeerKind.GATEWAY)
    assert type(caught.value) is error


def test_a_server_sees_the_identity_thumbprint_and_issuer_of_a_client(authority, tmp_path):
    tls = authority.tls(PeerKind.CLIENT, "shell")
    peer = peer_of(tls)
    assert (peer.identity, peer.thumbprint) == (tls.identity, tls.thumbprint)
    assert peer.is_signed_by_any(tls.ca_pem)
    assert not peer.is_signed_by_any(Authority(tmp_path / "other").ca.read_bytes())


@pytest.mark.parametrize(
    "uris", [[], [b"https://example.com"], [b"spiffe://payments.test/gateway", b"spiffe://payments.test/operator"]]
)
def test_a_caller_without_exactly_one_spiffe_id_has_no_identity(uris):
    assert read_peer({"peer_spiffe_id": uris, "x509_common_name": [b"gateway"]}).identity is None


def test_a_revocation_covers_only_older_certificates_of_that_identity(authority):
    tls = authority.tls(PeerKind.CLIENT, "shell")
    peer, now = peer_of(tls), int(time.time())
    assert peer.is_revoked({tls.identity: now})
    assert not peer.is_revoked({tls.identity: int(tls.not_before.timestamp())})
    assert not peer.is_revoked({authority.identity(PeerKind.CLIENT, "till"): now})
