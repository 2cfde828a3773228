"""`cluster recover` beside a supervisor, and when it is terminated."""

import subprocess
import sys

import psutil

from orchestrator.supervisor.lock import file_lock
from tests.support.watching import is_alive, wait_until

RECOVER = "from orchestrator.cli.recover import _run; _run(['sleep', '60'])"


def test_no_books_are_rebuilt_while_a_supervisor_starts_or_ends(run, tmp_path):
    (tmp_path / "cluster.yaml").write_text("banks: {HDFC: {address: localhost:1001}}")
    with file_lock(tmp_path / "state" / "supervisor.lock"):
        assert "the cluster is up" in run("recover", "HDFC", "--reason", "lost").said


def test_nothing_is_rebuilt_after_the_command_was_terminated():
    """Otherwise the gateway of the next `up` waits for its file."""
    with subprocess.Popen([sys.executable, "-c", RECOVER], stderr=subprocess.DEVNULL) as command:
        parent = psutil.Process(command.pid)
        wait_until(parent.children, "it begins")
        [rebuilding] = parent.children()
        command.terminate()
    wait_until(lambda: not is_alive(rebuilding), "it ends", within_s=30)
