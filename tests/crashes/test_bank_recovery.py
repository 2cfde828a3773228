"""A client pays between HDFC and ICICI throughout, while SBI is in trouble and its recovery is interrupted."""

import math
import signal
import time
from contextlib import ExitStack, contextmanager
from subprocess import PIPE, STDOUT
from uuid import uuid4

import pytest

from interbank import PaymentOrder, PaymentResult
from interbank.blocking import run_without_loop
from nodes.bank.batch import Received, load_state, process_batch
from nodes.common.failpoints import Trigger, arm_failpoint, disarm_failpoint, fired_at_s
from nodes.control.client import send_command
from nodes.core.history.hash_chain import ChainHead
from nodes.core.models import DecisionMessage
from orchestrator.config.paths import ClusterFolder
from orchestrator.lab.harness.cluster import ClusterHandle
from tests.support.failpoints import held_at
from tests.support.load import Load
from tests.support.recovery import open_store
from tests.support.remote_bank import Host, move_sbi_elsewhere
from tests.support.replicated import ReplicatedCluster
from tests.support.running_cluster import DEADLINE_S, RunningCluster
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(400)]

RECOVER = "recover", "SBI", "--reason", "disk lost"
REBUILD_POINTS = [f"bank.recover.{stage}" for stage in ("staged", "page-applied", "before-swap", "after-swap")]
BANK_POINTS = ["bank.start.ledger-open", "bank.register.after-response"]
GATEWAY_POINTS = [
    "gateway.history.before-response",
    "gateway.readmit.before-commit",
    "gateway.readmit.after-commit",
]
PAYER, PAYEE = "alice@HDFC", "alice@ICICI"
PAYMENT_INTERVAL_S = 0.05


def balances(client):
    return {found.account: (found.posted_minor, found.available_minor) for found in client.balances().balances}


@contextmanager
def paying(cluster, *, retry=False):
    """Pay throughout the block. Every payment must commit, keep its answer, and move its money exactly once."""
    receipts = []

    def pay(load):
        order = PaymentOrder.create(PAYER, PAYEE, currency="INR", amount_minor=1)
        [answer] = alice.pay_many([order])
        assert isinstance(answer, PaymentResult), repr(answer)
        assert answer.outcome == "committed", answer
        receipts.append((order, answer.transaction_id))
        load.has_paid()
        time.sleep(PAYMENT_INTERVAL_S)

    with ClusterHandle(ClusterFolder(cluster.folder), "alice123").connect("alice", retry=retry) as alice:
        before = balances(alice)
        with Load(pay, begins_with=3) as load:
            yield load
            load.pay_more(3)
        assert not load.failures
        repeated = alice.pay_many(order for order, _ in receipts)
        assert [(answer.transaction_id, answer.outcome, answer.replayed) for answer in repeated] == [
            (transaction_id, "committed", True) for _, transaction_id in receipts
        ]
        moved = {PAYER: -len(receipts), PAYEE: len(receipts)}
        expected = {account: (before[account][0] + minor,) * 2 for account, minor in moved.items()}
        wait_until(lambda: expected.items() <= balances(alice).items(), f"the balances {expected}")


@contextmanager
def sbi_loses_nothing(cluster):
    """Require that after the block, SBI has the same balance and can capture an earlier authorization."""
    with cluster.client("charlie") as charlie, cluster.client("bob") as bob:
        assert bob.pay("bob@HDFC", "charlie@SBI", "3.00", "INR").outcome == "committed"
        authorization = charlie.authorize("charlie@SBI", "bob@HDFC", "1.00", "INR")
        before = balances(charlie)["charlie@SBI"]
        yield
        assert balances(charlie)["charlie@SBI"] == before
        assert bob.capture(authorization.transaction_id).outcome == "committed"


def assert_audit_is_clean(cluster):
    report = cluster.report("audit")
    assert report["is_clean"]
    assert not report["absent_banks"]


# -- kills ----------------------------------------------------------------------


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with RunningCluster(tmp_path_factory.mktemp("cluster"), is_test=True) as cluster:
        cluster.run("up")
        yield cluster


@contextmanager
def wiped(cluster, *, retry=False):
    """Destroy SBI's database under load. The block must recover the bank."""
    with paying(cluster, retry=retry) as load, sbi_loses_nothing(cluster):
        cluster.run("chaos", "wipe", "SBI")
        yield load
    assert_audit_is_clean(cluster)


def trigger_file(cluster, point):
    return ClusterFolder(cluster.folder).failpoint_file("SBI" if point.startswith("bank.") else "gateway")


@contextmanager
def killed_at(cluster, point, hit=1):
    path = trigger_file(cluster, point)
    arm_failpoint(path, Trigger(uuid4().hex, point, "kill", hit, until_s=math.inf))
    try:
        yield
        assert fired_at_s(path), f"no process has reached {point}"
    finally:
        disarm_failpoint(path)


@contextmanager
def recovery_held_at(cluster, point):
    """Provide a `cluster recover` that waits at ``point``. Unless the block kills the command, it must succeed."""
    with ExitStack() as stack:
        with held_at(trigger_file(cluster, point), point) as has_reached:
            command = stack.enter_context(cluster.begin(*RECOVER, stdout=PIPE, stderr=STDOUT))
            stack.callback(command.kill)
            wait_until(has_reached, point)
            yield command
        output, _ = command.communicate(timeout=DEADLINE_S)
        assert command.returncode in (0, -signal.SIGKILL), output


def halt(cluster, name):
    """Kill a process, and keep the supervisor from restarting it."""
    send_command(ClusterFolder(cluster.folder).control_socket, {"do": "halt", "node": name, "kill": True})
    wait_until(lambda: not cluster.nodes()[name].pid, f"the exit of {name}")


def kill_rebuild_at_each_stage(cluster):
    with wiped(cluster):
        for point in REBUILD_POINTS:
            with killed_at(cluster, point):
                cluster.run(*RECOVER, expect=1)
        assert cluster.report(*RECOVER)["was_readmitted"]


def test_a_recovery_can_be_repeated_after_the_rebuild_is_killed_at_each_stage(cluster):
    kill_rebuild_at_each_stage(cluster)


def test_a_recovery_can_be_repeated_after_the_command_is_killed_at_each_stage(cluster):
    with wiped(cluster) as load:
        for point in (*REBUILD_POINTS, "bank.start.ledger-open"):
            with recovery_held_at(cluster, point) as command:
                load.pay_more(3)
                command.kill()
                command.communicate(timeout=DEADLINE_S)  # The rebuild shares the pipe, so it must exit too.
        with recovery_held_at(cluster, "gateway.readmit.before-commit") as command:
            command.kill()
        assert not cluster.report(*RECOVER)["was_readmitted"]


@pytest.mark.parametrize("point", BANK_POINTS)
def test_a_recovery_outlasts_a_kill_of_the_rebuilt_bank(cluster, point):
    with wiped(cluster):
        # Otherwise, the wiped bank could reach the failpoint before the rebuilt bank does.
        halt(cluster, "SBI")
        with killed_at(cluster, point):
            cluster.run(*RECOVER)


@pytest.mark.parametrize("point", GATEWAY_POINTS)
def test_a_recovery_outlasts_a_kill_of_the_gateway(cluster, point):
    with wiped(cluster, retry=True), killed_at(cluster, point, hit=3 if "history" in point else 1):
        cluster.run(*RECOVER)


def test_on_postgresql_a_recovery_outlasts_failovers_of_the_gateway_and_kills_of_the_rebuild(tmp_path):
    with ReplicatedCluster(tmp_path, is_test=True, lease_duration="5s") as cluster:
        cluster.run("up")
        # A clean stop stores the buffered checkpoint. Otherwise, the next leader might know only SBI's empty
        # chain, and the rebuilt ledger would need no readmission.
        cluster.run("restart", "gateway")
        with (
            wiped(cluster, retry=True) as load,
            killed_at(cluster, "gateway.readmit.after-commit"),
            recovery_held_at(cluster, "bank.recover.page-applied"),
        ):
            # The leader stays down for now, because it could otherwise regain its lease.
            halt(cluster, leader := cluster.leader("gateway"))
            wait_until(lambda: cluster.leader("gateway") not in (None, leader), "the failover")
            load.pay_more(3)
            send_command(cluster.config.folder.control_socket, {"do": "restart", "node": leader})
        kill_rebuild_at_each_stage(cluster)


# -- a remote bank --------------------------------------------------------------


def claim_that_the_gateway_lost_records(database):
    """Record an invented chain head of the gateway, with an altered proof, in a ledger that is otherwise valid."""
    with open_store(database) as store:
        state = run_without_loop(load_state("SBI", store))
        state.chain.add_checkpoint("gateway", ChainHead(10**9, 10**9, bytes(32)))
        state.chain.flush_checkpoints()
        abort = DecisionMessage(bytes(16), "charlie", 1, False)
        message = Received([], [], [abort], None, proof=b"\x7f" + run_without_loop(store.gateway_proof())[1:])
        run_without_loop(process_batch(state, [message], time.time_ns() // 1000, lambda _: None))


def settle(cluster, window):
    cluster.run("settlement", "close", str(window))
    cluster.run("settlement", "settle", str(window), "--reference", f"wire {window}")


def test_nobody_else_notices_that_a_remote_bank_loses_its_disk_recovers_lies_and_leaves(tmp_path_factory):
    host, former = Host(tmp_path_factory.mktemp("host")), Host(tmp_path_factory.mktemp("former"))

    def is_refused():
        gateway = ClusterHandle(ClusterFolder(cluster.folder), "").leader_status("gateway").gateway
        return "SBI" in gateway.diverged_banks

    with RunningCluster(tmp_path_factory.mktemp("cluster")) as cluster, ExitStack() as stack:
        stack.callback(host.stop)
        stack.callback(former.stop)
        move_sbi_elsewhere(cluster)
        cluster.run("up")
        host.copy(cluster)
        host.start()
        wait_until(lambda: not cluster.run("status", expect=None).returncode, "the accounts at SBI")
        with paying(cluster) as load:
            with sbi_loses_nothing(cluster):
                host.bank.kill()
                host.stop()
                host.folder.replace(former.folder)
                assert list(cluster.report("audit", expect=9)["absent_banks"]) == ["SBI"]
                cluster.run("backup")
                host.copy(cluster)
                host.recover()
                host.start()
                wait_until(is_refused, "the refusal of the rebuilt ledger")
                assert cluster.report(*RECOVER)["was_readmitted"]
            assert_audit_is_clean(cluster)

            host.stop()
            former.start()
            wait_until(is_refused, "the refusal of the former ledger")
            cluster.run(*RECOVER, expect=1)
            former.stop()
            host.start()
            wait_until(lambda: not is_refused() and cluster.nodes()["SBI"].is_ready, "the return of SBI")
            settle(cluster, 1)

            host.stop()
            claim_that_the_gateway_lost_records(host.folder / "state/SBI.db")
            host.start()
            wait_until(is_refused, "the refusal of the false claim")
            load.pay_more(3)
            settle(cluster, 2)
            cluster.run("backup")
            assert list(cluster.report("audit", expect=9)["absent_banks"]) == ["SBI"]

            cluster.run("retire", "SBI", "--reason", "expelled", "--leave-balances")
            settle(cluster, 3)
            cluster.run("backup")
        assert_audit_is_clean(cluster)
        wait_until(lambda: not cluster.run("status", expect=None).returncode, "a status without warnings")
        cluster.run("recover", "--rehearse")
