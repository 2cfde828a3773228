import os
import sys
from collections import namedtuple

import pytest

from orchestrator.cli.main import main
from tests.unit.orchestrator.cluster_of_fakes import LIMITS, Cluster


@pytest.fixture
def closed_at_end(request):
    """Return a function that returns its argument, and closes it when the test is over."""

    def keep(made):
        request.addfinalizer(made.close)
        return made

    return keep


@pytest.fixture
def make_cluster(tmp_path, closed_at_end):
    """Return a function that makes a cluster whose nodes behave as their flags say."""

    def make(folder=tmp_path, *, limits=LIMITS, **flags):
        return closed_at_end(Cluster(folder, {"gateway": [], "HDFC": [], **flags}, limits))

    return make


Ended = namedtuple("Ended", "code shown said")


@pytest.fixture
def run(monkeypatch, capsys, tmp_path):
    """Run `cluster` in this process; return its exit code, and what it wrote to stdout and stderr."""
    for name in [name for name in os.environ if name.startswith("CLUSTER_")]:
        monkeypatch.delenv(name)

    def run(*words, folder=tmp_path):
        monkeypatch.chdir(folder)
        monkeypatch.setattr(sys, "argv", ["cluster", *words])
        capsys.readouterr()
        with pytest.raises(SystemExit) as ended:
            main()
        return Ended(ended.value.code, *capsys.readouterr())

    return run
