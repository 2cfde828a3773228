"""Programs start without the libraries that they do not use."""

import subprocess
import sys

import pytest

from tests.support.running_cluster import environment


def run(*arguments):
    command = [sys.executable, *arguments]
    return subprocess.run(command, env=environment(), capture_output=True, text=True, check=True)


@pytest.mark.parametrize(
    ("node", "unused"), [("bank", {"rich.console", "pydantic"}), ("gateway", {"rich.console"})]
)
def test_a_node_imports_no_slow_library_that_it_does_not_use(node, unused):
    program = (
        "import atexit, runpy, sys\n"
        "atexit.register(lambda: print(*sys.modules, file=sys.stderr))\n"
        f"runpy.run_module('nodes.{node}')"
    )
    imported = set(run("-c", program, "--help").stderr.split())
    assert "structlog" in imported
    assert not imported & unused


def test_the_garbage_collector_and_rich_are_available_again_after_the_block():
    program = (
        "import gc\nfrom nodes.common.startup import quick_imports\n"
        "before = gc.get_threshold()\n"
        "with quick_imports(): pass\n"
        "import rich\nassert gc.get_threshold() == before"
    )
    run("-c", program)
