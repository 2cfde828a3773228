"""A new machine recovers with keys that were saved before a revocation, and even without any keys."""

import shutil

import pytest

from tests.support.running_cluster import call
from tests.support.timing import wait_until
from tests.support.tools import require_programs

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(300)]

RECOVER = "recover", "--yes"


def lose_machine(cluster):
    """Leave only the backups and the commit log."""
    cluster.run("down")
    for name in ("certs", "state", "logs"):
        shutil.rmtree(cluster.folder / name)
    for name in ("cluster.yaml", "users.json"):
        (cluster.folder / name).unlink()


def test_payments_and_revocations_survive_old_keys_rotated_keys_and_lost_keys(cluster, tmp_path_factory):
    def pay():
        cluster.shell("alice", "pay bob@HDFC 10 from ICICI")
        return cluster.shell_json("alice", "balance")

    require_programs("gpg")
    elsewhere, ca = tmp_path_factory.mktemp("elsewhere"), cluster.folder / "certs" / "ca"
    key_file, thief = str(elsewhere / "keys.tar.gz"), elsewhere / "thief"
    cluster_id, authority = (ca / "cluster-id").read_bytes(), (ca / "ca.crt").read_bytes()
    cluster.run("keys", "save", key_file)
    cluster.run("export", "operator", str(thief))
    assert call(thief, "backup", str(elsewhere / "backup")).returncode == 0
    assert call(thief, "user", "ls").returncode == 0
    cluster.run("backup")
    cluster.run("certs", "rotate", "operator", "--revoke")
    record = cluster.folder / "commit-log" / "gateway" / "revocations"
    wait_until(lambda: b"/operator" in record.read_bytes(), "the gateway records the revocation")
    balances = pay()

    lose_machine(cluster)
    cluster.run(*RECOVER, "--keys", key_file)
    cluster.run("up")
    assert cluster.shell_json("alice", "balance") == balances
    assert (ca / "ca.crt").read_bytes() == authority
    assert call(thief, "user", "ls").returncode != 0

    cluster.run("down")
    cluster.run("keys", "rotate")
    cluster.run("up")
    cluster.run("backup")
    balances = pay()

    lose_machine(cluster)
    cluster.run(*RECOVER, "--keys", key_file, expect=1)
    cluster.run(*RECOVER, expect=1)
    assert cluster.report(*RECOVER, "--unauthenticated")["is_full_audit"]
    cluster.run("up")
    assert cluster.shell_json("alice", "balance") == balances
    assert (ca / "cluster-id").read_bytes() == cluster_id
    assert (ca / "ca.crt").read_bytes() != authority

    cluster.run("keys", "save", f"{key_file}.gpg", stdin="a passphrase\n")
    cluster.run("down")
    shutil.rmtree(ca.parent)
    assert cluster.run("up", expect=None).returncode != 0
    cluster.run(*RECOVER, "--keys", f"{key_file}.gpg", stdin="another\n", expect=1)
    cluster.run(*RECOVER, "--keys", f"{key_file}.gpg", stdin="a passphrase\n")
    cluster.run("up")
    cluster.run("audit")
