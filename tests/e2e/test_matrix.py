"""The crash matrix at a few failpoints of different processes: each is reached, and the cluster recovers."""

import json

import pytest

from tests.support.running_cluster import call

pytestmark = pytest.mark.cluster
FAILPOINTS = ("bank.entry.before-commit", "client.sender.after-mark-sent", "supervisor.spawn.before-watch")


def test_every_crash_is_survived_without_lost_money_or_false_outcomes(tmp_path):
    patterns = [arg for name in FAILPOINTS for arg in ("--points", name)]
    done = call(tmp_path, "chaos", "matrix", "-o", "json", *patterns, within_s=110, TMPDIR=str(tmp_path))
    assert done.returncode == 0, done.stdout + done.stderr
    cases = json.loads(done.stdout)["cases"]
    assert {case["point"] for case in cases if case["is_hit"]} == set(FAILPOINTS)
    assert {case["action"] for case in cases} == {"kill", "full"}
    assert not list(tmp_path.iterdir())
