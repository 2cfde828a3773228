import os
import sys
from collections import namedtuple

import pytest

from orchestrator.cli.main import main
from tests.support.lazy_names import bind_lazy_names

CommandResult = namedtuple("CommandResult", "code stdout stderr")


@pytest.fixture(scope="session", autouse=True)
def _bound_names():
    """Keep a lazy name from being bound to one test's replacement for the rest of the session."""
    bind_lazy_names()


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
