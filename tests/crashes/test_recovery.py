"""The loss and recovery of the nodes' databases under load, in short runs."""

import subprocess
import sys

import pytest

from tests.support.running_cluster import ROOT, environment, require_postgres

pytestmark = [pytest.mark.release, pytest.mark.cluster, pytest.mark.timeout(600)]


@pytest.mark.parametrize(("rounds", "options"), [(2, []), (1, ["--replicated"])], ids=["sqlite", "replicated"])
def test_a_recovery_loses_nothing_acknowledged_and_a_truncated_log_is_noticed(tmp_path, rounds, options):
    if options:
        require_postgres()
    command = [sys.executable, "-m", "tests.crashes.recovery", f"--rounds={rounds}", f"--scratch={tmp_path}"]
    done = subprocess.run(
        [*command, *options], cwd=ROOT, env=environment(), capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    results = [line.split(maxsplit=1) for line in done.stdout.splitlines()]
    assert ["ok", f"each recovery is exact, and leaves no payment unknown ({rounds})"] in results
    assert ["ok", "those checks fail if the commit log is truncated (8)"] in results
    assert not list(tmp_path.iterdir())
