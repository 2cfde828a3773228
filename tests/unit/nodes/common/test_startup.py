"""Programs start without the libraries that they do not use."""

import subprocess
import sys

from tests.support.running_cluster import environment


def run(*arguments):
    command = [sys.executable, *arguments]
    return subprocess.run(command, env=environment(), capture_output=True, text=True, check=True)


def test_a_bank_starts_without_importing_pydantic():
    program = (
        "import atexit, runpy, sys\n"
        "atexit.register(lambda: print(*sys.modules, file=sys.stderr))\n"
        "runpy.run_module('nodes.bank')"
    )
    imported = set(run("-c", program, "--help").stderr.split())
    assert "structlog" in imported
    assert "pydantic" not in imported


def test_the_garbage_collector_has_its_thresholds_again_after_the_block():
    program = (
        "import gc\nfrom nodes.common.startup import quick_imports\n"
        "before = gc.get_threshold()\n"
        "with quick_imports(): pass\n"
        "assert gc.get_threshold() == before"
    )
    run("-c", program)
