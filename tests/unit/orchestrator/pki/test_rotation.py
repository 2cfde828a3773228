"""Rotation waits for each step. Whatever crashes, every node can start from the files that are there."""

import time
from contextlib import nullcontext

import pytest

from interbank.tls import TlsFiles, load_tls
from nodes.common.errors import CommandError
from nodes.security.signing_keys import key_id, load_token_keys
from orchestrator.config.cluster_yaml import load_config
from orchestrator.pki import rotation
from orchestrator.pki.authority import is_rotating, load_authority, load_trusted
from orchestrator.pki.certificates import diagnose_leaf, ensure_certificates, list_certificates, list_leaves
from orchestrator.pki.revocation import resolve_identity, revoke_all
from orchestrator.pki.rotation import (
    NodeReport,
    Rollout,
    revoke_older,
    rotate_authority,
    rotate_leaves,
    rotate_token_key,
    select_leaves,
)

pytestmark = pytest.mark.slow


class FakeRollout:
    """Completes ``steps`` waits at once and fails the next. ``seen`` records what was awaited."""

    def __init__(self, folder, steps=100):
        self.folder = folder
        self.steps = steps
        self.seen = []

    def wait_served(self, leaf, serial):
        self._wait(leaf.name)

    def wait_trusted(self, serials, *, only_remote=False, only_local=False):
        self._wait(f"{len(serials)} elsewhere" if only_remote else len(serials))

    def wait_token_key(self, name):
        self._wait(key_id(load_token_keys(self.folder.token_key).signing_key.public_key()) == name)

    def wait_revoked(self, identity, since):
        self._wait(f"{identity.path} revoked")

    def _wait(self, what):
        assert_all_can_start(self.folder)
        self.steps -= 1
        if self.steps < 0:
            raise CommandError("a node does not answer")
        self.seen.append(what)


@pytest.fixture
def folder(folder):
    list(ensure_certificates(load_config(folder.config)))
    return folder


def assert_all_can_start(folder):
    for leaf in list_leaves(load_config(folder.config)):
        kind = leaf.identity.kind
        load_tls(TlsFiles(folder.ca_certificate, leaf.certificate, leaf.key), kind=kind)


def serials(folder):
    return {row.name: row.serial for row in list_certificates(load_config(folder.config))}


def is_consistent(folder):
    assert_all_can_start(folder)
    ca = load_authority(folder)
    leaves = list_leaves(load_config(folder.config))
    return not is_rotating(folder) and not any(diagnose_leaf(leaf, ca.certificate) for leaf in leaves)


def rotate(folder, rollout):
    config = load_config(folder.config)
    leaves = select_leaves(config, ())
    return list(rotate_leaves(config, leaves, rollout))


def rotate_ca(folder, rollout):
    return list(rotate_authority(load_config(folder.config), rollout))


def test_every_leaf_is_replaced_and_waited_for(folder):
    before, rollout = serials(folder), FakeRollout(folder)
    assert len(rotate(folder, rollout)) == 5
    assert rollout.seen == ["gateway", "HDFC", "SBI", "operator", "shell"]
    after = serials(folder)
    assert [name for name in before if before[name] == after[name]] == ["ca"]
    assert is_consistent(folder)


def test_one_leaf_can_be_replaced_alone(folder):
    before = serials(folder)
    config = load_config(folder.config)
    list(rotate_leaves(config, select_leaves(config, ["HDFC"]), FakeRollout(folder)))
    assert [name for name in before if before[name] != serials(folder)[name]] == ["HDFC"]


def test_an_unknown_name_is_rejected_with_the_known_ones(folder):
    with pytest.raises(CommandError, match="there is no certificate 'XX'; known certificates: gateway, HDFC, SBI"):
        select_leaves(load_config(folder.config), ["HDFC", "XX"])


def test_both_authorities_are_trusted_until_every_leaf_is_replaced(folder):
    before, rollout = serials(folder), FakeRollout(folder)
    rotate_ca(folder, rollout)
    assert rollout.seen == [2, "gateway", "HDFC", "SBI", "operator", "shell", 1]
    assert not set(before.values()) & set(serials(folder).values())
    assert is_consistent(folder)


@pytest.mark.parametrize("steps", [0, 1, 2, 6])
def test_an_authority_rotation_resumes_after_a_failed_step(folder, steps):
    with pytest.raises(CommandError, match="a node does not answer"):
        rotate_ca(folder, FakeRollout(folder, steps))
    assert_all_can_start(folder)
    before = {f"{each.serial_number:x}" for each in load_trusted(folder)}
    rotate_ca(folder, FakeRollout(folder))
    assert is_consistent(folder)
    # It did not start over: the current CA was already trusted, unless only the last wait was left.
    assert serials(folder)["ca"] in before or steps == 6


@pytest.mark.parametrize(
    "resume", [rotate_ca, lambda folder, _: list(ensure_certificates(load_config(folder.config)))]
)
@pytest.mark.parametrize("number", [*range(1, 8), 18, 19])  # the writes in between repeat those of the first leaf
def test_an_authority_rotation_resumes_after_a_crash_at_any_write(folder, crash_at, number, resume):
    with crash_at(number):
        rotate_ca(folder, FakeRollout(folder))
    assert_all_can_start(folder)
    resume(folder, FakeRollout(folder))
    assert is_consistent(folder)


@pytest.mark.parametrize("number", range(1, 5))
def test_a_rotation_is_repaired_after_a_crash_at_any_write(folder, crash_at, number):
    with crash_at(number):
        rotate(folder, FakeRollout(folder))
    assert_all_can_start(folder)
    list(ensure_certificates(load_config(folder.config)))
    assert is_consistent(folder)
    assert all(leaf.key.read_bytes().count(b"BEGIN") == 1 for leaf in list_leaves(load_config(folder.config)))


@pytest.fixture
def with_sbi_elsewhere(folder):
    folder.config.write_text(
        folder.config.read_text().replace("localhost:1002", "localhost:1002, runs: elsewhere")
    )
    return folder


def test_the_old_authority_stays_until_a_bank_elsewhere_no_longer_needs_it(with_sbi_elsewhere):
    folder, rollout = with_sbi_elsewhere, FakeRollout(with_sbi_elsewhere)
    rotate_ca(folder, rollout)
    assert rollout.seen == [2, "gateway", "HDFC", "operator", "shell", "SBI", "SBI", "1 elsewhere", 1]


@pytest.mark.parametrize("steps", range(1, 8))
def test_the_old_authority_is_dropped_only_once_a_bank_elsewhere_confirms(with_sbi_elsewhere, steps):
    """Neither the next start nor the same command drops it, and the bank's new certificate is not reissued."""
    folder = with_sbi_elsewhere
    with pytest.raises(CommandError, match="a node does not answer"):
        rotate_ca(folder, FakeRollout(folder, steps))
    list(ensure_certificates(load_config(folder.config)))
    assert len(load_trusted(folder)) == 2
    issued = serials(folder)["SBI"]
    again = FakeRollout(folder, 0)
    with pytest.raises(CommandError, match="a node does not answer"):
        rotate_ca(folder, again)
    assert len(load_trusted(folder)) == 2
    assert serials(folder)["SBI"] == issued
    rollout = FakeRollout(folder)
    rotate_ca(folder, rollout)
    assert rollout.seen[-3:] == ["SBI", "1 elsewhere", 1]
    assert is_consistent(folder)


def test_an_unfinished_authority_rotation_is_listed_as_a_problem(folder):
    with pytest.raises(CommandError, match="a node does not answer"):
        rotate_ca(folder, FakeRollout(folder, 2))
    [ca, *_] = list_certificates(load_config(folder.config))
    assert ca.problem == "is being replaced: run `cluster certs rotate --ca` to complete the rotation"


def test_older_certificates_are_revoked_once_their_reissued_certificate_is_in_use(folder):
    config, rollout = load_config(folder.config), FakeRollout(folder)
    leaves = select_leaves(config, ["gateway"])
    list(rotate_leaves(config, leaves, rollout))
    list(revoke_older(folder, leaves, rollout))
    assert rollout.seen == ["gateway", "gateway revoked"]
    assert is_consistent(folder)


@pytest.mark.parametrize("name", ["gateway", "SBI"])
def test_a_reissued_certificate_stays_valid_after_a_second_revocation(folder, name):
    config, rollout = load_config(folder.config), FakeRollout(folder)
    for _ in range(2):
        leaves = select_leaves(config, [name])
        list(rotate_leaves(config, leaves, rollout))
        list(revoke_older(folder, leaves, rollout))
        assert is_consistent(folder)
    assert not list(ensure_certificates(config))


def test_a_revoked_certificate_is_rotated_only_by_name(folder):
    """Until then, the authority cannot be changed."""
    config = load_config(folder.config)
    revoke_all(folder, resolve_identity(config, "HDFC"))
    assert [leaf.name for leaf in select_leaves(config, ())] == ["gateway", "SBI", "operator", "shell"]
    with pytest.raises(CommandError, match="HDFC was revoked: first run `cluster certs rotate HDFC`"):
        rotate_ca(folder, FakeRollout(folder))
    list(rotate_leaves(config, select_leaves(config, ["HDFC"]), FakeRollout(folder)))
    rotate_ca(folder, FakeRollout(folder))
    assert is_consistent(folder)


def test_rotation_needs_an_authority(folder):
    folder.ca_key.unlink()
    with pytest.raises(CommandError, match=r"is needed for new certificates: put it back"):
        rotate(folder, FakeRollout(folder))
    folder.ca_certificate.unlink()
    with pytest.raises(
        CommandError, match=r"\(missing\): restore the file.* `cluster down` and then `cluster up`"
    ):
        rotate(folder, FakeRollout(folder))


def test_a_retired_token_key_is_accepted_until_its_tokens_expire(folder):
    old = load_token_keys(folder.token_key).signing_key.public_key()
    rollout = FakeRollout(folder)
    before = time.time()
    list(rotate_token_key(folder, 5.0, rollout))
    list(rotate_token_key(folder, 10_000.0, rollout))
    keys = load_token_keys(folder.token_key)
    assert rollout.seen == [True, True]
    assert keys.retired[0].public_key == old
    # At most as long as a token is valid, plus a minute for a gateway that is slow to load the new key.
    assert [round((key.until - before) / 60) for key in keys.retired] == [1, 61]
    list(rotate_token_key(folder, 0.0, rollout))
    assert load_token_keys(folder.token_key).retired == ()


@pytest.mark.parametrize("number", [1, 2])
def test_a_crash_during_a_token_key_rotation_keeps_every_token_valid(folder, crash_at, number):
    old = load_token_keys(folder.token_key).signing_key.public_key()
    with crash_at(number):
        list(rotate_token_key(folder, 60.0, FakeRollout(folder)))
    keys = load_token_keys(folder.token_key)
    assert old in [keys.signing_key.public_key(), *(key.public_key for key in keys.retired)]
    assert is_consistent(folder)


def rollout_with(folder, monkeypatch, nodes, served):
    monkeypatch.setattr(rotation, "served_serial", lambda *_: served)
    reports = [NodeReport(**{"address": "localhost:1", "pid": 7, "certificate": {}} | node) for node in nodes]
    return Rollout(load_config(folder.config), lambda: reports, timeout_s=0.0)


@pytest.mark.parametrize(
    ("served", "node", "is_done"),
    [
        ("new", {"certificate": {"serial": "new"}}, True),
        ("old", {"certificate": {"serial": "old"}, "pid": None}, True),
        ("old", {"certificate": {"serial": "new"}}, False),
        ("new", {"certificate": {"serial": "old"}}, False),
        ("new", {"certificate": {}}, False),
        ("new", {"certificate": {"serial": "new", "has_stale_streams": True}}, False),
    ],
)
def test_a_running_node_is_awaited_while_it_uses_its_old_certificate(folder, monkeypatch, served, node, is_done):
    rollout = rollout_with(folder, monkeypatch, [{"name": "gateway", **node}], served)
    [gateway] = select_leaves(load_config(folder.config), ["gateway"])
    timeout = pytest.raises(CommandError, match="gateway does not use its new certificate after 0 s")
    with nullcontext() if is_done else timeout:
        rollout.wait_served(gateway, "new")


@pytest.mark.parametrize(
    ("nodes", "expected"),
    [
        ([], "SBI runs elsewhere, and only a running cluster can check it: run `cluster up`"),
        ([{"name": "SBI", "pid": None}], "run `cluster export SBI`"),
    ],
    ids=["the cluster is down", "it does not answer"],
)
def test_a_bank_elsewhere_is_awaited_even_if_it_is_unavailable(with_sbi_elsewhere, monkeypatch, nodes, expected):
    rollout = rollout_with(with_sbi_elsewhere, monkeypatch, nodes, None)
    gateway, sbi = select_leaves(load_config(with_sbi_elsewhere.config), ["gateway", "SBI"])
    with pytest.raises(CommandError, match=expected):
        rollout.wait_served(sbi, "new")
    with pytest.raises(CommandError, match=expected):
        rollout.wait_trusted({"an authority"})
    rollout.wait_served(gateway, "new")


def test_every_replica_is_awaited_and_a_remote_one_gets_a_hint(folder, monkeypatch):
    folder.config.write_text(
        "banks:\n  SBI:\n    database: postgresql://sbi@db/sbi\n"
        "    replicas: [localhost:1, {address: 'localhost:2', runs: elsewhere}]\n"
    )
    [sbi] = select_leaves(load_config(folder.config), ["SBI"])
    for serials, error in ((("old", "new"), "SBI-1 does not use"), (("new", "old"), "`cluster export SBI-2`")):
        nodes = [{"name": f"SBI-{n}", "certificate": {"serial": each}} for n, each in enumerate(serials, 1)]
        with pytest.raises(CommandError, match=error):
            rollout_with(folder, monkeypatch, nodes, "new").wait_served(sbi, "new")
