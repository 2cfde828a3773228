"""The kills of a bank with its own ledger, in a short run."""

import subprocess
import sys

import pytest

from tests.support.running_cluster import ROOT, environment, require_postgres

pytestmark = [pytest.mark.release, pytest.mark.cluster, pytest.mark.timeout(600)]


def test_all_balances_are_exact_after_kills_and_a_changed_one_is_noticed(tmp_path):
    require_postgres()
    command = [sys.executable, "-m", "tests.crashes.own_ledger", "--kills=6", f"--scratch={tmp_path}"]
    done = subprocess.run(command, cwd=ROOT, env=environment(), capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    results = [line.split(maxsplit=1) for line in done.stdout.splitlines()[:-1]]
    assert sum(int(count) for count, name in results if name.startswith("kills of")) == 6
    assert ["ok", "that check fails if a balance is changed by one minor unit (5)"] in results
    assert not list(tmp_path.iterdir())
