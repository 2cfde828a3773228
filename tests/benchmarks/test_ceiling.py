"""The gateway that does nothing serves every kind of caller that `cluster bench` has."""

import os
import subprocess
import sys

import pytest


@pytest.mark.cluster
def test_each_load_gets_its_payments_answered_and_nothing_is_left(tmp_path):
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path), "TMPDIR": str(tmp_path)}
    command = [sys.executable, "-m", "tests.benchmarks.ceiling", "--for", "1"]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=True, timeout=100)
    rows = [line.split(" | ") for line in done.stdout.splitlines()[2:]]
    assert [title.split()[1].rstrip(",") for title, *_ in rows] == ["one", "unary", "callers", "batch"]
    assert all(int(rate.replace(",", "")) > 0 for _, rate, *_ in rows)
    assert not list(tmp_path.iterdir())
