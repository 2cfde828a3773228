"""The cost of a load is read at one moment, however slowly nodes answer."""

import os
import subprocess
import time
from types import SimpleNamespace

import psutil
import pytest

from orchestrator.chaos.bench.meter import Meter
from orchestrator.output.errors import CommandError


def make_meter(**nodes):
    meter = Meter.__new__(Meter)
    meter._nodes = nodes
    return meter


def test_cpu_time_is_read_before_any_node_is_asked():
    """Otherwise, the work that a node does while others are being asked is missing from the cost."""
    process = psutil.Process()

    def answer_late():
        ends_s = time.process_time() + 0.1
        while time.process_time() < ends_s:
            pass
        return SimpleNamespace(pid=process.pid, role="gateway", commits=7)

    spent_s = time.process_time()
    reading = make_meter(gateway=(process, SimpleNamespace(status=answer_late))).read(process.pid)["gateway"]
    assert reading.cpu_s < spent_s + 0.05
    assert (reading.role, reading.commits) == ("gateway", 7)


def test_a_node_that_has_ended_is_named():
    with subprocess.Popen(["sleep", "3600"]) as node:
        process = psutil.Process(node.pid)
        node.kill()
    with pytest.raises(CommandError, match="HDFC ended during the load"):
        make_meter(HDFC=(process, None)).read(os.getpid())
