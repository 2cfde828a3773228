"""A node refuses new payments while its disk is nearly full, exits if it is full, and resumes by itself."""

import os
import shutil
import subprocess
import time
from pathlib import Path

import grpc
import pytest

from interbank.v1.payment_pb2 import OUTCOME_COMMITTED
from nodes.common.failpoints import Trigger, arm_failpoint
from nodes.common.process import EXIT_TEMPFAIL
from tests.support.running_nodes import DEADLINE_S, RunningNodes
from tests.support.statuses import warning_codes
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


@pytest.fixture
def nodes(tmp_path):
    with RunningNodes(tmp_path) as nodes:
        yield nodes


def spawn_with_full_disk(nodes, name, point):
    path = nodes.folder / "failpoints" / name
    arm_failpoint(path, Trigger("1", point, "full", hit=1, until_s=time.time() + 60))
    return nodes.spawn(name, "--failpoints", str(path))


@pytest.mark.ci
@pytest.mark.parametrize(
    ("name", "at_startup", "in_flight"),
    [
        ("gateway", "gateway.start.before-new-epoch", "gateway.decision.before-commit"),
        ("HDFC", "bank.start.ledger-open", "bank.hold.before-commit"),
    ],
)
def test_a_full_disk_makes_a_node_exit_with_a_clear_message_at_startup_and_later(
    nodes, name, at_startup, in_flight
):
    assert spawn_with_full_disk(nodes, name, at_startup).wait(DEADLINE_S) == EXIT_TEMPFAIL
    message = f"error: database or disk is full, at {at_startup}\n"
    assert nodes.stderr(name) == message
    others = {"gateway", "HDFC", "ICICI"} - {name}
    for other in others:
        nodes.spawn(other)
    failing = spawn_with_full_disk(nodes, name, in_flight)
    for each in (name, *others):
        nodes.wait_ready(each)
    with nodes.client() as caller:
        request = caller.request("bob@ICICI", 1, payer="alice@HDFC")
        paying = caller.stub.Pay.future(request, timeout=DEADLINE_S, metadata=caller.metadata)
        assert failing.wait(DEADLINE_S) == EXIT_TEMPFAIL
        paying.cancel()
    assert nodes.stderr(name).startswith(f"{message}fatal: FullError: ")
    nodes.start(name)


@pytest.fixture
def small_disk(tmp_path):
    """Mount a file system of 64 MiB, in the mount namespace of a process that ends with the test."""
    (mount_point := tmp_path / "disk").mkdir()
    script = f"mount -t tmpfs -o size=64m none {mount_point} && echo mounted && cat"
    command = ["unshare", "--mount", "sh", "-c", script]
    if not shutil.which("unshare"):
        pytest.skip("needs unshare")
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        if not holder.stdout.readline():
            pytest.skip("needs the right to mount a file system")
        yield holder.pid, mount_point


@pytest.mark.parametrize("name", ["gateway", "HDFC"])
def test_a_node_whose_disk_is_nearly_full_refuses_new_payments_until_there_is_space(nodes, small_disk, name):
    pid, mount_point = small_disk
    inside = ["nsenter", f"--target={pid}", "--mount"]
    nodes.seed(name)
    shutil.copy(nodes.location(name), f"/proc/{pid}/root{mount_point}/node.db")
    nodes.spawn(name, f"--database={mount_point / 'node.db'}", prefix=inside)
    nodes.start(*{"gateway", "HDFC", "ICICI", "SBI"} - {name})
    nodes.wait_ready(name)
    filler = Path(f"/proc/{pid}/root{mount_point}/filler")

    def leave_free(mib):
        filler.unlink(missing_ok=True)
        with filler.open("wb") as file:
            os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(filler).free - mib * 2**20)

    def try_to_pay():
        try:
            return "paid" if caller.pay("bob@HDFC", 1).outcome == OUTCOME_COMMITTED else "declined"
        except grpc.RpcError as error:
            return f"{error.code().name}: {error.details()}"

    with nodes.client() as caller:
        wait_until(lambda: try_to_pay() == "paid", "a payment")
        earlier = caller.pay("bob@HDFC", 1)
        leave_free(5)
        refusal = f"UNAVAILABLE: {name} is short of disk space; the payment was not started"
        wait_until(lambda: try_to_pay().startswith(refusal), "a refusal")
        assert "disk_nearly_full" in warning_codes(nodes.status(name))
        assert caller.pay("bob@HDFC", 1, payment_id=earlier.payment_id).decided_at == earlier.decided_at
        if name == "HDFC":
            assert caller.pay("charlie@SBI", 1).outcome == OUTCOME_COMMITTED
        report = nodes.audit()
        assert (report.findings, report.in_doubt) == ([], 0)
        filler.unlink()
        wait_until(lambda: try_to_pay() == "paid", "a payment")
    assert (nodes.processes[name].poll(), list(nodes.status(name).warnings)) == (None, [])
