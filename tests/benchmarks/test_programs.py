"""The benchmarks that need no PostgreSQL run to their end and leave nothing behind."""

import subprocess
import sys

import pytest

from tests.support.running_cluster import ROOT, environment

pytestmark = pytest.mark.cluster


def run_benchmark(folder, name, *options):
    """Return the cells of the table that a benchmark prints."""
    command = [sys.executable, "-m", f"tests.benchmarks.{name}", *options]
    env = environment(TMPDIR=str(folder))
    done = subprocess.run(command, cwd=ROOT, env=env, capture_output=True, text=True, check=False, timeout=100)
    assert done.returncode == 0, done.stderr
    assert not list(folder.iterdir())
    return [line.strip("| ").split(" | ") for line in done.stdout.splitlines()[2:] if line.startswith("|")]


def test_the_empty_gateway_serves_every_call_style(tmp_path):
    rows = run_benchmark(tmp_path, "ceiling", "--for", "0.3")
    assert [title.partition(",")[0] for title, *_ in rows] == ["one", "unary", "callers", "batch"]
    assert all(int(rate.replace(",", "")) > 0 for _, rate, *_ in rows)
