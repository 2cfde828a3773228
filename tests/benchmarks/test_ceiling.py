"""The gateway that does nothing serves every kind of caller that `cluster bench` has."""

import subprocess
import sys

import pytest

from tests.support.running_cluster import ROOT, environment


@pytest.mark.cluster
def test_each_load_gets_responses_and_nothing_is_left_behind(tmp_path):
    command = [sys.executable, "-m", "tests.benchmarks.ceiling", "--for", "0.3"]
    env = environment(TMPDIR=str(tmp_path))
    done = subprocess.run(command, cwd=ROOT, env=env, capture_output=True, text=True, check=False, timeout=100)
    assert done.returncode == 0, done.stderr
    rows = [line.strip("| ").split(" | ") for line in done.stdout.splitlines()[2:]]
    assert [title.partition(",")[0] for title, *_ in rows] == ["one", "unary", "callers", "batch"]
    assert all(int(rate.replace(",", "")) > 0 for _, rate, *_ in rows)
    assert not list(tmp_path.iterdir())
