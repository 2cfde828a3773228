"""Today's `cluster recover` brings back a lost machine from the saved keys and the copies of each release."""

import json
import re
import shutil
import tarfile
from datetime import UTC, datetime
from pathlib import Path

import pytest
from cryptography import x509

from orchestrator.config.ports import reserve_port
from orchestrator.pki.key_file import read_key_file
from tests.compatibility import RECORDINGS
from tests.compatibility.lost_machine import (
    COPIES,
    ENCRYPTED_KEYS,
    EXPECTED,
    PASSPHRASE,
    PLAIN_KEYS,
    REPOSITORY,
    observe,
    pay,
    ship,
)
from tests.support.running_cluster import RunningCluster
from tests.support.tools import require_programs

KEY_FILES = [file for recording in RECORDINGS for file in sorted(recording.glob(f"lost-machine/{PLAIN_KEYS}*"))]


@pytest.mark.parametrize(
    ("release", "certificate"), [("2.0", "certs/gateway/gateway.crt"), ("3.1", "certs/ca/ca.crt")]
)
def test_the_recordings_include_expired_certificates(release, certificate):
    saved = read_key_file(Path(__file__).parent / release / "lost-machine" / PLAIN_KEYS)
    assert x509.load_pem_x509_certificate(saved[Path(certificate)]).not_valid_after_utc < datetime.now(UTC)


def case(keys):
    """Let CI take only the encrypted file of a release that has two, because their content is the same."""
    is_in_ci = keys.name == ENCRYPTED_KEYS or not keys.with_name(ENCRYPTED_KEYS).exists()
    return pytest.param(keys, id=f"{keys.parents[1].name}-{keys.name}", marks=pytest.mark.ci if is_in_ci else ())


@pytest.mark.slow
@pytest.mark.cluster
@pytest.mark.parametrize("keys", list(map(case, KEY_FILES)))
def test_the_saved_keys_bring_back_every_payment_on_a_new_machine(keys, tmp_path):
    with RunningCluster(tmp_path / "cluster") as cluster:
        shutil.rmtree(cluster.folder)
        with tarfile.open(keys.with_name(COPIES)) as archive:
            archive.extractall(cluster.folder)
        if has_repository := (cluster.folder / REPOSITORY).exists():
            require_programs("restic")
        if is_encrypted := keys.name == ENCRYPTED_KEYS:
            require_programs("gpg")
        passphrase = f"{PASSPHRASE}\n" if is_encrypted else ""
        cluster.run("recover", "--keys", str(keys), "--accept-loss", stdin=passphrase)
        if has_repository:
            ship(cluster, "--take-over", "--check")

        config = cluster.folder / "cluster.yaml"
        config.write_text(re.sub(r"(?<=localhost:)\d+", lambda _: str(reserve_port()), config.read_text()))
        cluster.run("up", "--wait", "60s")
        with cluster.client("alice") as alice:
            assert observe(alice) == json.loads(keys.with_name(EXPECTED).read_text())
            assert pay(alice, "after the backup").replayed
            new = pay(alice, "after the recovery")
            assert (new.outcome, new.replayed) == ("committed", False)
        cluster.run("audit")
