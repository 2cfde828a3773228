"""Records all that a lost machine leaves behind: the saved keys, and the off-site repository."""

import hashlib
import json
import tarfile
from pathlib import Path

from tests.support.restic_keys import cheapen_key
from tests.support.running_cluster import RunningCluster

PLAIN_KEYS, ENCRYPTED_KEYS, COPIES, EXPECTED = "test-keys", "test-keys.gpg", "copies.tar.gz", "expected.json"
PASSPHRASE = "only for tests"
REPOSITORY = "offsite"
_ADDRESS = f"/proc/self/cwd/{REPOSITORY}"
"""The key file contains the repository's absolute path. This one leads into the cluster's directory, anywhere."""
_NOTICE = f"""\
The private keys and passwords in this folder are **test keys**. They belong to a cluster that existed only for
this recording, and they protect nothing. Never use them for a real cluster.

The passphrase of `{ENCRYPTED_KEYS}` is `{PASSPHRASE}`.
"""


def record_lost_machine(target: Path, scratch: Path) -> None:
    """Write the recording into the new directory ``target``. One payment is in the backup, and one in the log."""
    target.mkdir(parents=True)
    with RunningCluster(scratch, has_sbi=False) as cluster:
        cluster.run("up", "--wait", "60s")
        with cluster.client("alice") as alice:
            assert pay(alice, "before the backup").outcome == "committed"
            with (scratch / "cluster.yaml").open("a") as config:  # Until now, the supervisor would have shipped.
                config.write(f"backups: {{offsite: {_ADDRESS}}}\n")
            cluster.run("backup")
            assert pay(alice, "after the backup").outcome == "committed"
            expected = observe(alice)
        cluster.run("down")
        cluster.run("keys", "save", str(target / PLAIN_KEYS))
        cluster.run("keys", "save", str(target / ENCRYPTED_KEYS), stdin=f"{PASSPHRASE}\n")
        ship(cluster)
    cheapen_key(scratch / REPOSITORY, (scratch / "certs/offsite/password").read_bytes().strip())
    _remove_creator(scratch / REPOSITORY)
    with tarfile.open(target / COPIES, "w:gz") as archive:
        archive.add(scratch / REPOSITORY, REPOSITORY, filter=_without_owner)
    (target / EXPECTED).write_text(json.dumps(expected, indent=2) + "\n")
    (target / "README.md").write_text(_NOTICE)


def pay(alice, key):
    return alice.pay("alice@ICICI", "bob@HDFC", "1.25", "INR", idempotency_key=key)


def observe(alice):
    payments = [[payment.transaction_id, payment.amount_minor, payment.outcome] for payment in alice.history()]
    return {"payments": payments, "balance": str(alice.balances("ICICI").balances[0].posted)}


def ship(cluster: RunningCluster, *options: str) -> None:
    """Run `cluster ship`, whose restic also runs in the directories that it copies."""
    for directory in "backups", "commit-log":
        (cluster.folder / directory / REPOSITORY).symlink_to(f"../{REPOSITORY}")
    cluster.run("ship", *options)


def _remove_creator(repository: Path) -> None:
    """Remove the names of the host and the user from the key file of restic, whose name is its hash."""
    [file] = repository.glob("keys/*")
    content = json.dumps(json.loads(file.read_bytes()) | {"hostname": "", "username": ""}).encode()
    file.unlink()
    file.with_name(hashlib.sha256(content).hexdigest()).write_bytes(content)


def _without_owner(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
    return member
