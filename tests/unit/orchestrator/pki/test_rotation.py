"""Rotation waits for each step. Whatever crashes, every node can start from the files that are there."""

import time

import pytest

from interbank.tls import TlsFiles, load_tls
from nodes.security.signing_keys import key_id, load_token_keys
from orchestrator.config.config import load
from orchestrator.output.errors import CommandError
from orchestrator.pki.authority import is_changing, load_authority, load_trusted
from orchestrator.pki.certificates import ensure_certificates, find_fault, list_certificates, list_leaves
from orchestrator.pki.revocation import find_identity, revoke
from orchestrator.pki.rotation import (
    find_leaves,
    require_authority,
    revoke_older,
    rotate_authority,
    rotate_leaves,
    rotate_token_key,
)


class Nodes:
    """Nodes that accept everything at once, for ``steps`` steps. ``seen`` has what was waited for."""

    def __init__(self, folder, steps=100):
        self.folder = folder
        self.steps = steps
        self.seen = []

    def wait_shown(self, leaf, serial):
        self._wait(leaf.name)

    def wait_trusted(self, serials, *, elsewhere=False):
        self._wait(f"{len(serials)} elsewhere" if elsewhere else len(serials))

    def wait_token_key(self, name):
        self._wait(key_id(load_token_keys(self.folder.token_key).signing_key.public_key()) == name)

    def wait_revoked(self, identity, since):
        self._wait(f"{identity.path} revoked")

    def _wait(self, what):
        can_all_start(self.folder)
        self.steps -= 1
        if self.steps < 0:
            raise CommandError("a node does not answer")
        self.seen.append(what)


@pytest.fixture
def folder(folder):
    list(ensure_certificates(load(folder.config)))
    return folder


def can_all_start(folder):
    for leaf in list_leaves(load(folder.config)):
        kind = leaf.identity.kind
        load_tls(TlsFiles(folder.ca_certificate, leaf.certificate, leaf.key), kind=kind)


def serials(folder):
    return {row.name: row.serial for row in list_certificates(load(folder.config))}


def is_at_rest(folder):
    can_all_start(folder)
    signs = load_authority(folder)
    leaves = list_leaves(load(folder.config))
    return not is_changing(folder) and not any(find_fault(leaf, signs.certificate) for leaf in leaves)


def rotate(folder, nodes):
    config = load(folder.config)
    leaves = find_leaves(config, ())
    return list(rotate_leaves(leaves, require_authority(config), nodes))


def rotate_ca(folder, nodes):
    return list(rotate_authority(load(folder.config), nodes))


def test_every_leaf_is_replaced_and_waited_for(folder):
    before, nodes = serials(folder), Nodes(folder)
    assert len(rotate(folder, nodes)) == 5
    assert nodes.seen == ["gateway", "HDFC", "SBI", "operator", "shell"]
    after = serials(folder)
    assert [name for name in before if before[name] == after[name]] == ["ca"]
    assert is_at_rest(folder)


def test_one_leaf_can_be_replaced_alone(folder):
    before = serials(folder)
    config = load(folder.config)
    list(rotate_leaves(find_leaves(config, ["HDFC"]), require_authority(config), Nodes(folder)))
    assert [name for name in before if before[name] != serials(folder)[name]] == ["HDFC"]


def test_an_unknown_name_is_refused_with_the_known_ones(folder):
    with pytest.raises(CommandError, match="there is no certificate 'XX'; known certificates: gateway, HDFC, SBI"):
        find_leaves(load(folder.config), ["HDFC", "XX"])


def test_both_authorities_are_trusted_until_every_leaf_is_replaced(folder):
    before, nodes = serials(folder), Nodes(folder)
    rotate_ca(folder, nodes)
    assert nodes.seen == [2, "gateway", "HDFC", "SBI", "operator", "shell", 1]
    assert not set(before.values()) & set(serials(folder).values())
    assert is_at_rest(folder)


@pytest.mark.parametrize("steps", range(7))
def test_an_authority_change_resumes_after_a_failed_step(folder, steps):
    with pytest.raises(CommandError, match="a node does not answer"):
        rotate_ca(folder, Nodes(folder, steps))
    can_all_start(folder)
    began = {f"{each.serial_number:x}" for each in load_trusted(folder)}
    rotate_ca(folder, Nodes(folder))
    assert is_at_rest(folder)
    # It resumed, and did not start over: today's authority was trusted then, unless only the last wait was left.
    assert serials(folder)["ca"] in began or steps == 6


@pytest.mark.parametrize("go_on", [rotate_ca, lambda folder, _: list(ensure_certificates(load(folder.config)))])
@pytest.mark.parametrize("number", range(1, 20))
def test_an_authority_change_resumes_after_a_crash_at_any_write(folder, crash_at, number, go_on):
    with crash_at(number):
        rotate_ca(folder, Nodes(folder))
    can_all_start(folder)
    go_on(folder, Nodes(folder))
    assert is_at_rest(folder)


@pytest.mark.parametrize("number", range(1, 16))
def test_a_rotation_is_repaired_after_a_crash_at_any_write(folder, crash_at, number):
    with crash_at(number):
        rotate(folder, Nodes(folder))
    can_all_start(folder)
    list(ensure_certificates(load(folder.config)))
    assert is_at_rest(folder)
    assert all(leaf.key.read_bytes().count(b"BEGIN") == 1 for leaf in list_leaves(load(folder.config)))


@pytest.fixture
def with_sbi_elsewhere(folder):
    folder.config.write_text(
        folder.config.read_text().replace("localhost:1002", "localhost:1002, runs: elsewhere")
    )
    return folder


def test_the_old_authority_stays_until_a_bank_elsewhere_no_longer_needs_it(with_sbi_elsewhere):
    folder, nodes = with_sbi_elsewhere, Nodes(with_sbi_elsewhere)
    rotate_ca(folder, nodes)
    assert nodes.seen == [2, "gateway", "HDFC", "operator", "shell", "SBI", "SBI", "1 elsewhere", 1]


@pytest.mark.parametrize("steps", range(1, 8))
def test_the_old_authority_is_dropped_only_once_a_bank_elsewhere_confirms(with_sbi_elsewhere, steps):
    """Neither the next start nor the same command drops it, and the bank's new certificate is not reissued."""
    folder = with_sbi_elsewhere
    with pytest.raises(CommandError, match="a node does not answer"):
        rotate_ca(folder, Nodes(folder, steps))
    list(ensure_certificates(load(folder.config)))
    assert len(load_trusted(folder)) == 2
    made = serials(folder)["SBI"]
    again = Nodes(folder, 0)
    with pytest.raises(CommandError, match="a node does not answer"):
        rotate_ca(folder, again)
    assert len(load_trusted(folder)) == 2
    assert serials(folder)["SBI"] == made
    nodes = Nodes(folder)
    rotate_ca(folder, nodes)
    assert nodes.seen[-3:] == ["SBI", "1 elsewhere", 1]
    assert is_at_rest(folder)


def test_an_unfinished_authority_change_is_listed_as_a_fault(folder):
    with pytest.raises(CommandError, match="a node does not answer"):
        rotate_ca(folder, Nodes(folder, 2))
    [ca, *_] = list_certificates(load(folder.config))
    assert ca.fault == "is being replaced: `cluster certs rotate --ca` completes that"


def test_older_certificates_are_revoked_once_their_successor_is_in_use(folder):
    config, nodes = load(folder.config), Nodes(folder)
    leaves = find_leaves(config, ["gateway"])
    list(rotate_leaves(leaves, require_authority(config), nodes))
    list(revoke_older(folder, leaves, nodes))
    assert nodes.seen == ["gateway", "gateway revoked"]
    assert is_at_rest(folder)


@pytest.mark.parametrize("name", ["gateway", "SBI"])
def test_a_successor_stays_valid_after_a_second_revocation(folder, name):
    config, nodes = load(folder.config), Nodes(folder)
    for _ in range(2):
        leaves = find_leaves(config, [name])
        list(rotate_leaves(leaves, require_authority(config), nodes))
        list(revoke_older(folder, leaves, nodes))
        assert is_at_rest(folder)
    assert not list(ensure_certificates(config))


def test_a_revoked_certificate_is_rotated_only_by_name(folder):
    """Until then, the authority cannot be changed."""
    config = load(folder.config)
    revoke(folder, find_identity(config, "HDFC"))
    assert [leaf.name for leaf in find_leaves(config, ())] == ["gateway", "SBI", "operator", "shell"]
    with pytest.raises(CommandError, match="HDFC was revoked: first `cluster certs rotate HDFC`"):
        rotate_ca(folder, Nodes(folder))
    list(rotate_leaves(find_leaves(config, ["HDFC"]), require_authority(config), Nodes(folder)))
    rotate_ca(folder, Nodes(folder))
    assert is_at_rest(folder)


def test_rotation_needs_an_authority(folder):
    folder.ca_key.unlink()
    with pytest.raises(CommandError, match=r"is needed for new certificates: put it back"):
        rotate(folder, Nodes(folder))
    folder.ca_certificate.unlink()
    with pytest.raises(CommandError, match=r"\(missing\): put back a copy.* `cluster down`, then `cluster up`"):
        rotate(folder, Nodes(folder))


def test_a_retired_token_key_is_accepted_until_its_logins_expire(folder):
    old = load_token_keys(folder.token_key).signing_key.public_key()
    nodes = Nodes(folder)
    began = time.time()
    list(rotate_token_key(folder, 5.0, nodes))
    list(rotate_token_key(folder, 10_000.0, nodes))
    keys = load_token_keys(folder.token_key)
    assert nodes.seen == [True, True]
    assert keys.retired[0].public_key == old
    # At most as long as a login lives, plus a minute for a gateway that is slow to load the new key.
    assert [round((key.until - began) / 60) for key in keys.retired] == [1, 61]
    list(rotate_token_key(folder, 0.0, nodes))
    assert load_token_keys(folder.token_key).retired == ()


@pytest.mark.parametrize("number", [1, 2])
def test_a_crash_during_a_token_key_rotation_keeps_every_login_valid(folder, crash_at, number):
    old = load_token_keys(folder.token_key).signing_key.public_key()
    with crash_at(number):
        list(rotate_token_key(folder, 60.0, Nodes(folder)))
    keys = load_token_keys(folder.token_key)
    assert old in [keys.signing_key.public_key(), *(key.public_key for key in keys.retired)]
    assert is_at_rest(folder)
