"""A revocation covers every existing certificate, and only an explicit rotation issues a new one."""

import json
import time

import pytest

from interbank.names import Identity, PeerKind
from interbank.tls import CertificateError, TlsFiles, load_revocations, load_tls
from nodes.common.errors import CommandError
from orchestrator.config.cluster_yaml import load_config
from orchestrator.pki import revocation
from orchestrator.pki.authority import load_authority
from orchestrator.pki.certificates import ensure_certificates, issue_leaf, list_certificates, list_leaves
from orchestrator.pki.revocation import resolve_identity, revoke_all

GATEWAY = Identity("payments.test", PeerKind.GATEWAY)


@pytest.fixture
def folder(folder):
    ensure(folder)
    return folder


def ensure(folder):
    return [f"{change}" for change in ensure_certificates(load_config(folder.config))]


def hdfc(folder):
    files = TlsFiles(folder.ca_certificate, folder.certificate("HDFC"), folder.key("HDFC"), folder.revoked)
    return load_tls(files, kind=PeerKind.BANK, name="HDFC")


def revoke_hdfc(folder):
    return revoke_all(folder, resolve_identity(load_config(folder.config), "HDFC"))


def reissue(folder, name="HDFC"):
    [leaf] = [leaf for leaf in list_leaves(load_config(folder.config)) if leaf.name == name]
    issue_leaf(leaf, load_authority(folder))


def problems(folder):
    return {row.name: row.problem for row in list_certificates(load_config(folder.config)) if row.problem}


def test_up_does_not_replace_a_revoked_certificate(folder):
    revoke_hdfc(folder)
    assert hdfc(folder).is_revoked
    assert problems(folder) == {"HDFC": "was revoked"}
    assert ensure(folder) == [
        "bank/HDFC.crt: was revoked; stays revoked until you run `cluster certs rotate HDFC`"
    ]
    assert hdfc(folder).is_revoked


@pytest.mark.parametrize("deleted", [["key"], ["certificate"], ["key", "certificate"]])
def test_up_readmits_nobody_because_the_revoked_files_were_deleted(folder, deleted):
    revoke_hdfc(folder)
    for kind in deleted:
        getattr(folder, kind)("HDFC").unlink()
    assert ensure(folder) == [
        "bank/HDFC.crt: was revoked; stays revoked until you run `cluster certs rotate HDFC`"
    ]
    reissue(folder)
    assert not hdfc(folder).is_revoked
    assert not problems(folder)


def test_a_lost_certificate_of_the_gateway_is_replaced_though_older_ones_were_revoked(folder):
    revoke_all(folder, GATEWAY)
    folder.certificate("gateway").unlink()
    assert ensure(folder) == ["gateway/gateway.crt: missing; replaced"]


def test_a_lost_revocation_list_is_reported(folder):
    revoke_hdfc(folder)
    folder.revoked.unlink()
    assert ensure(folder) == [
        "ca/revoked.json: was missing: revoked certificates are accepted until you repeat `cluster certs revoke`"
    ]
    assert not hdfc(folder).is_revoked


def test_a_revocation_without_the_earlier_ones_is_rejected_since_it_would_undo_them(folder):
    folder.revoked.unlink()
    with pytest.raises(CertificateError, match="restore it from a backup"):
        revoke_hdfc(folder)
    assert not folder.revoked.exists()


def test_each_reissued_certificate_is_valid_and_all_before_it_are_revoked(folder):
    """Even within one second, though certificates count in whole seconds."""
    times = []
    for _ in range(2):
        times.append(revoke_hdfc(folder))
        assert hdfc(folder).is_revoked
        reissue(folder)
        assert not hdfc(folder).is_revoked
        assert problems(folder) == {}
    assert times == sorted(set(times))
    assert ensure(folder) == []


def test_a_certificate_issued_by_hand_can_be_revoked(folder):
    identity = resolve_identity(load_config(folder.config), "client/till")
    before = revoke_all(folder, identity)
    revoke_hdfc(folder)
    assert load_revocations(folder.revoked)[identity] == before
    assert len(load_revocations(folder.revoked)) == 2


def test_a_configured_client_is_revoked_by_its_name_alone(folder):
    folder.config.write_text(f"{folder.config.read_text()}clients: [till]\n")
    ensure(folder)
    revoke_all(folder, resolve_identity(load_config(folder.config), "TILL"))
    assert ensure(folder) == [
        "client/till.crt: was revoked; stays revoked until you run `cluster certs rotate till`"
    ]


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("gateway", "without a certificate of the gateway: use `cluster certs rotate gateway --revoke`"),
        ("Operator", "`cluster certs rotate operator --revoke`"),
        ("axis", r"no certificate 'axis' in this cluster \(HDFC, SBI, shell\)"),
        ("../x", "is not the name of a bank or client"),
        ("bank/..%2f", "is not the name of a bank or client"),
        ("", "is not the name of a bank or client"),
    ],
)
def test_other_names_cannot_be_revoked(folder, name, expected):
    with pytest.raises(CommandError, match=expected):
        resolve_identity(load_config(folder.config), name)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "{}",
        "[]",
        '{"revoked": 5}',
        '{"revoked": [{}]}',
        '{"revoked": [{"identity": "spiffe://payments.test/bank/HDFC", "before": "now"}]}',
        '{"revoked": [{"identity": "spiffe://payments.test/bank/HDFC", "before": true}]}',
        '{"revoked": [{"identity": "HDFC", "before": 5}]}',
        '{"revoked": [{"identity": 5, "before": 5}]}',
        '{"revoked": ""}',
        '{"revoked": [{"identity": "spiffe://payments.test/bank/HDFC", "before": 5}], "revoked": []}',
        "[" * 100_000,
    ],
)
def test_an_invalid_revocation_list_is_rejected_and_not_overwritten(folder, text):
    folder.revoked.write_text(text)
    with pytest.raises(CertificateError, match=r"revoked.json is not a list of revocations"):
        ensure(folder)
    assert folder.revoked.read_text() == text


def test_of_two_rows_for_one_identity_the_later_time_counts(folder):
    rows = [{"identity": "spiffe://payments.test/bank/HDFC", "before": before} for before in (2_000, 1_000)]
    folder.revoked.write_text(json.dumps({"revoked": rows}))
    assert list(load_revocations(folder.revoked).values()) == [2_000]


def test_a_rotation_does_not_wait_for_a_revocation_from_the_future(folder, monkeypatch):
    """Otherwise, it would hang without a message until that time."""
    ahead = time.time() + 6 * 3600
    with monkeypatch.context() as patch:
        patch.setattr(revocation.time, "time", lambda: ahead)
        revoke_all(folder, GATEWAY)
    with pytest.raises(CommandError, match=r"gateway was revoked as of .*: check this machine's clock"):
        reissue(folder, "gateway")
