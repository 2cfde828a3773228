"""The crash matrix at a few failpoints of different processes: each is reached, and the cluster recovers."""

import json
import subprocess
import sys

import pytest

from tests.support.running_cluster import DEADLINE_S, environment

pytestmark = [pytest.mark.release, pytest.mark.cluster]
FAILPOINTS = ("bank.entry.before-commit", "client.sender.after-mark-sent", "supervisor.spawn.before-watch")


def test_every_crash_is_survived_without_lost_money_or_false_outcomes(tmp_path):
    patterns = [arg for name in FAILPOINTS for arg in ("--points", name)]
    command = sys.executable, "-m", "tests.crashes.matrix", "-o", "json", *patterns
    env = environment(TMPDIR=str(tmp_path))
    done = subprocess.run(
        command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=DEADLINE_S, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    cases = json.loads(done.stdout)["cases"]
    assert {case["point"] for case in cases if case["is_hit"]} == set(FAILPOINTS)
    assert {case["action"] for case in cases} == {"kill", "full"}
    assert not list(tmp_path.iterdir())
