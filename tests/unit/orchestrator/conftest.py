import os
import sys
from collections import namedtuple

import pytest

from orchestrator.cli.main import main
from tests.support.fake_cluster import POLICY, FakeCluster


@pytest.fixture
def closed_at_end(request):
    """Return a function that returns its argument, and closes it when the test is over."""

    def keep(made):
        request.addfinalizer(made.close)
        return made

    return keep


@pytest.fixture
def make_cluster(tmp_path, closed_at_end):
    """Return a factory of `FakeCluster`s with a gateway and HDFC; keywords add nodes or set their flags."""

    def make(folder=tmp_path, *, policy=POLICY, **flags):
        return closed_at_end(FakeCluster(folder, {"gateway": [], "HDFC": [], **flags}, policy))

    return make


CommandResult = namedtuple("CommandResult", "code stdout stderr")


@pytest.fixture
def run(monkeypatch, capsys, tmp_path):
    """Run `cluster` in this process; return its exit code, and what it wrote to stdout and stderr."""
    for name in [name for name in os.environ if name.startswith("CLUSTER_")]:
        monkeypatch.delenv(name)

    def run(*args, folder=tmp_path):
        monkeypatch.chdir(folder)
        monkeypatch.setattr(sys, "argv", ["cluster", *args])
        capsys.readouterr()
        with pytest.raises(SystemExit) as exited:
            main()
        return CommandResult(exited.value.code, *capsys.readouterr())

    return run
