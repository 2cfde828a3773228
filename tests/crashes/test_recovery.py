"""The loss and recovery of the nodes' databases under load, in short runs."""

import subprocess
import sys

import pytest

from tests.support.disks import Disk
from tests.support.running_cluster import ROOT, environment, require_postgres

pytestmark = [pytest.mark.release, pytest.mark.cluster, pytest.mark.timeout(600)]


@pytest.mark.parametrize("options", [[], ["--replicated"]], ids=["sqlite", "replicated"])
def test_a_recovery_loses_only_what_follows_its_end_and_a_truncated_log_is_noticed(tmp_path, options):
    Disk(tmp_path / "unused")  # This skips the test if no image file can be mounted.
    if options:
        require_postgres()
    command = [sys.executable, "-m", "tests.crashes.recovery", "--rounds=2", f"--scratch={tmp_path}"]
    done = subprocess.run(
        [*command, *options], cwd=ROOT, env=environment(), capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    results = [line.split(maxsplit=1) for line in done.stdout.splitlines()]
    assert ["ok", "nothing stays in doubt (2)"] in results
    assert ["ok", "those checks fail if the commit log is truncated (7)"] in results
    assert not list(tmp_path.iterdir())
