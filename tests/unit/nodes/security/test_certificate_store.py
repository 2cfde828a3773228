"""A process keeps only what its CA has signed, and nothing that it receives undoes a revocation."""

import json
import subprocess
import time

import pytest

from interbank.names import Identity, PeerKind
from nodes.common.errors import ConfigError
from nodes.common.files import atomic_write
from nodes.security import proofs
from nodes.security.certificate_store import CertificateStore, StoreConflict
from nodes.security.private_keys import generate_key, key_pem, signing_request
from nodes.security.proofs import prove, verify_proof
from tests.support.credentials import CLUSTER, Authority
from tests.support.stored_certificates import StoredCertificates
from tests.support.tools import require_programs

TILL, SHOP = (Identity(CLUSTER, PeerKind.CLIENT, name) for name in ("till", "shop"))


@pytest.fixture
def bank(tmp_path):
    return StoredCertificates(tmp_path)


def offer(bank, number, revoked):
    bank.store.accept_list(bank.tls, bank.authority.revocation_list(number, revoked))
    bank.reload_tls()


def renew(bank, **options):
    bank.store.install(
        bank.tls, bank.authority.sign(bank.store.create_request(bank.tls), bank.identity, **options)
    )
    bank.reload_tls()


def test_a_signed_list_is_enforced_together_with_the_unsigned_file(bank):
    bank.files.revoked.write_text(json.dumps({"revoked": [{"identity": SHOP.uri, "before": 5}]}))
    offer(bank, 1, {TILL: 7})
    assert bank.tls.revoked == {SHOP: 5, TILL: 7}


def test_an_older_unsigned_or_foreign_list_is_refused(bank, tmp_path):
    offer(bank, 5, {TILL: 7})
    for pem, error in [
        (bank.authority.revocation_list(4, {SHOP: 9}), "has the number 4, which is not newer than list 5"),
        (bank.authority.revocation_list(5, {SHOP: 9}), "has the number 5, which is not newer than list 5"),
        (b'{"revoked": []}', "is not signed: it must be an X.509 CRL"),
        (Authority(tmp_path / "other").revocation_list(6, {SHOP: 9}), "not signed by this cluster's authority"),
    ]:
        with pytest.raises((ValueError, StoreConflict), match=error):
            bank.store.accept_list(bank.tls, pem)
    assert bank.store.load().revoked == {TILL: 7}


def test_a_newer_list_withdraws_nothing_and_replaces_the_lists_that_it_covers(bank):
    offer(bank, 1, {TILL: 7})
    offer(bank, 2, {TILL: 3, SHOP: 9})
    assert bank.tls.revoked == {TILL: 7, SHOP: 9}
    offer(bank, 3, {TILL: 7, SHOP: 9})
    assert [each.number for each in bank.store.signed_lists(bank.tls)] == [3]


def test_what_a_replaced_authority_has_signed_no_longer_counts(bank):
    renew(bank)
    offer(bank, 2**100, {TILL: 7})
    bank.authority = Authority(bank.authority.folder)
    bank.authority.leaf(bank.identity)
    bank.reload_tls()
    offer(bank, 1, {SHOP: 9})
    assert (bank.tls.revoked, bank.tls.files.key) == ({SHOP: 9}, bank.files.key)


def test_a_damaged_list_stops_the_process_from_starting(bank):
    offer(bank, 1, {TILL: 7})
    path = bank.store.folder / "revoked.crl"
    path.write_bytes(path.read_bytes()[:100])
    with pytest.raises(ConfigError, match=r"revoked\.crl is damaged"):
        bank.store.load()


def test_openssl_verifies_and_prints_a_list(bank):
    require_programs("openssl")
    command = ["openssl", "crl", "-noout", "-text", "-CAfile", bank.authority.ca]
    done = subprocess.run(
        command, input=bank.authority.revocation_list(1, {TILL: 7}), capture_output=True, check=True
    )
    assert b"verify OK" in done.stderr
    assert TILL.uri.encode() in done.stdout


def test_a_renewed_certificate_outlasts_the_given_one_and_yields_to_a_later_export(bank):
    given = bank.tls
    renew(bank)
    renewed = bank.tls
    assert renewed.key_pem != given.key_pem
    assert b"PRIVATE" not in renewed.certificate_pem
    bank.authority.leaf(bank.identity, days=(-9, -1))
    assert bank.store.load() == renewed
    bank.authority.leaf(bank.identity, days=(-1, 400))
    assert bank.store.load().files.key == bank.files.key


def test_an_export_that_has_missed_a_revocation_does_not_replace_the_certificate_from_after_it(bank):
    revoked_at = int(time.time()) - 3 * 86400
    bank.authority.replace_leaf(bank.identity, bank.files, since=revoked_at)
    bank.store.folder.mkdir()
    (renewed := bank.store.folder / "renewed.pem").touch(mode=0o600)
    renewed.write_bytes(bank.files.key.read_bytes() + bank.files.certificate.read_bytes())
    offer(bank, 1, {bank.identity: revoked_at})
    bank.authority.leaf(bank.identity, days=(-1, 400))
    assert bank.store.load().files.key == renewed


def test_only_a_certificate_for_its_own_name_and_key_from_its_authority_is_installed(bank, tmp_path):
    request, before = bank.store.create_request(bank.tls), bank.tls
    for pem, error in [
        (bank.authority.sign(request, Identity(CLUSTER, PeerKind.BANK, "SBI")), "does not belong to bank/HDFC"),
        (bank.authority.sign(signing_request(key_pem(generate_key()), "HDFC"), bank.identity), "signing request"),
        (Authority(tmp_path / "other").sign(request, bank.identity), "not signed by this cluster's authority"),
        (bank.authority.sign(request, bank.identity, days=(-9, -1)), "has expired"),
        (
            bank.authority.sign(request, bank.identity, days=(-1, 2)),
            "in use is preferred to the new one, because it expires later",
        ),
        (b"text", "is not in PEM format"),
    ]:
        with pytest.raises((ValueError, StoreConflict), match=error):
            bank.store.install(bank.tls, pem)
    assert bank.store.load() == before


def test_a_revoked_process_makes_no_request(bank):
    offer(bank, 1, {bank.identity: int(time.time())})
    with pytest.raises(StoreConflict, match="bank/HDFC was revoked"):
        renew(bank)


def test_a_process_without_a_certificate_store_runs_and_says_why_it_keeps_nothing(bank):
    bank.store = CertificateStore(bank.files, None, PeerKind.BANK, "HDFC")
    bank.reload_tls()
    with pytest.raises(StoreConflict, match="without --certificate-store: export the deployment again"):
        offer(bank, 1, {TILL: 7})


def test_a_proof_holds_only_for_its_signer_and_statement_while_recent_and_not_revoked(bank, monkeypatch):
    till = bank.authority.tls(PeerKind.CLIENT, "till")
    proof = prove(till, b"this")
    verify_proof(proof, b"this", TILL, bank.tls)
    with pytest.raises(ValueError, match="the signature was not made by client/till"):
        verify_proof(proof, b"that", TILL, bank.tls)
    with pytest.raises(ValueError, match="the certificate does not belong to client/shop"):
        verify_proof(proof, b"this", SHOP, bank.tls)
    with monkeypatch.context() as patch:
        patch.setattr(proofs.clock, "real_s", lambda: proof.signed_at + 301)
        with pytest.raises(ValueError, match="is not recent"):
            verify_proof(proof, b"this", TILL, bank.tls)
    offer(bank, 1, {TILL: int(time.time())})
    with pytest.raises(ValueError, match="was revoked"):
        verify_proof(proof, b"this", TILL, bank.tls)


def test_a_key_that_an_interrupted_renewal_left_behind_is_never_certified(bank):
    interrupted = bank.store.create_request(bank.tls)
    bank.store.create_request(bank.tls)
    with pytest.raises(ValueError, match="signing request"):
        bank.store.install(bank.tls, bank.authority.sign(interrupted, bank.identity))


def test_a_console_that_now_serves_only_customers_deletes_its_renewed_key_for_staff(tmp_path):
    authority = Authority(tmp_path)
    own, staff = (
        authority.leaf(authority.identity(PeerKind.CLIENT, name)) for name in ("customer-console", "console")
    )
    renewed = tmp_path / "store/renewed.pem"
    atomic_write(renewed, staff.key.read_bytes() + staff.certificate.read_bytes())
    assert CertificateStore(own, renewed.parent, PeerKind.CLIENT).load().identity.is_customer_console
    assert not renewed.exists()
