"""The crash matrix over some points of each process: each is reached, and the cluster recovers from each."""

import json

import pytest

from tests.support.running_cluster import call

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(300)]
POINTS = (
    "gateway.decision.before-dispatch",
    "gateway.session.before-write",
    "bank.vote.before-send",
    "bank.entry.before-commit",
    "client.outbox.after-update",
    "supervisor.spawn.before-watch",
    "up.supervisor.before-plan",
)


def test_every_crash_is_survived_without_lost_money_or_false_outcomes(tmp_path):
    patterns = [word for point in POINTS for word in ("--points", point)]
    words = "chaos", "matrix", "--seed", "1", "-o", "json", *patterns
    done = call(tmp_path, *words, within_s=240)
    assert done.stdout, done.stderr
    found = json.loads(done.stdout)
    wrong = [row for row in found["rows"] if row["faults"] or not row["is_hit"]]
    assert (done.returncode, wrong, found["findings"]) == (0, [], []), json.dumps(wrong, indent=2)
    assert {row["point"] for row in found["rows"]} == set(POINTS)
    assert {row["action"] for row in found["rows"]} == {"kill", "full", "commit-then-error"}
    assert all(row["recovered_after_s"] > 0 for row in found["rows"])
