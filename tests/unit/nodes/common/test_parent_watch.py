"""A node ends when the process that started it is gone."""

import os
import subprocess
import sys

import pytest

from tests.support.processes import is_alive
from tests.support.timing import wait_until

_CHILD = """
import sys, threading
from nodes.common.process import exit_with_parent
exit_with_parent(int(sys.argv[1]))
print("ready", flush=True)
threading.Event().wait()
"""
_PARENT = f"""
import subprocess, sys, threading
command = [sys.executable, "-c", {_CHILD!r}, sys.argv[1]]
child = subprocess.Popen(command, pass_fds=[int(sys.argv[1])], stdout=subprocess.PIPE)
child.stdout.readline()
print(child.pid, flush=True)
threading.Event().wait()
"""


@pytest.fixture
def pipe():
    read_end, write_end = os.pipe()
    yield read_end, write_end
    os.close(read_end)


def test_a_process_exits_when_its_lifeline_closes(pipe):
    read_end, write_end = pipe
    command = [sys.executable, "-c", _CHILD, str(read_end)]
    with subprocess.Popen(command, pass_fds=[read_end], stdout=subprocess.PIPE) as child:
        assert child.stdout.readline() == b"ready\n"
        assert child.poll() is None
        os.close(write_end)
        assert child.wait(10) == 0


@pytest.mark.skipif(sys.platform != "linux", reason="the parent-death signal is Linux's")
def test_a_process_exits_when_its_parent_is_killed_even_if_the_lifeline_stays_open(pipe):
    read_end, write_end = pipe
    command = [sys.executable, "-c", _PARENT, str(read_end)]
    with subprocess.Popen(command, pass_fds=[read_end], stdout=subprocess.PIPE) as parent:
        child = int(parent.stdout.readline())
        parent.kill()
        parent.wait(10)
    try:
        wait_until(lambda: not is_alive(child), "the child has exited")
    finally:
        os.close(write_end)
