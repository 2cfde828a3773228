"""While the gateway is away, payments survive kill -9 of the shell, and are then sent once and in order.

Each test has its own payer, and so an outbox that no other test has used.
"""

import json
import os
import signal
import subprocess

import pytest

from tests.support.watching import wait_until

pytestmark = pytest.mark.cluster


class PipedShell:
    """A shell that is given lines one by one and can be killed."""

    def __init__(self, cluster, user):
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        words = "shell", "-u", user, "-o", "json", "--keep-going"
        self.process = cluster.begin(*words, password=f"{user}123", process_group=0, **pipes)
        assert self.read()["user"] == user

    def read(self):
        line = self.process.stdout.readline()
        assert line, f"the shell ended with {self.process.wait(10)}"
        return json.loads(line)

    def ask(self, line):
        self.process.stdin.write(line + "\n")
        self.process.stdin.flush()
        return self.read()

    def kill(self):
        self.process.kill()
        self.process.wait(10)
        self.process.stdin.close()
        self.process.stdout.close()


def test_payments_queued_while_the_gateway_is_away_are_sent_once_and_in_order(cluster):
    shell = PipedShell(cluster, "alice")
    before = cluster.shell_json("bob", "balance HDFC")["balances"][0]["posted_minor"]
    cluster.run("chaos", "pause", "gateway", "--hold")
    queued = [shell.ask(f"pay bob@HDFC {amount} from ICICI")["payment"] for amount in (1, 2, 3)]
    assert [item["state"] for item in queued] == ["unknown", "never_sent", "never_sent"]
    shell.kill()
    cluster.run("chaos", "kill", "gateway")
    wait_until(lambda: all(node["is_ready"] for node in cluster.nodes().values()), "all nodes ready")
    cluster.shell("alice", "outbox send")
    sent = cluster.shell_json("alice", "outbox ls")["outbox"]
    assert [item["payment_id"] for item in sent] == [item["payment_id"] for item in queued]
    assert [item["state"] for item in sent] == ["committed"] * 3
    history = cluster.shell_json("alice", "history")["payments"]
    assert [view["payment_id"] for view in history] == [item["payment_id"] for item in reversed(queued)]
    after = cluster.shell_json("bob", "balance HDFC")["balances"][0]["posted_minor"]
    assert after - before == 600


def test_a_shell_suspended_during_a_payment_blocks_no_other_shell_of_the_user(cluster):
    shell = PipedShell(cluster, "bob")
    cluster.run("chaos", "pause", "gateway", "--hold")
    assert shell.ask("pay charlie@SBI 1 from ICICI")["payment"]["state"] == "unknown"
    os.kill(shell.process.pid, signal.SIGTSTP)
    cluster.run("chaos", "resume", "gateway")
    assert cluster.shell_json("bob", "pay charlie@SBI 2 from ICICI")["payment"]["state"] == "committed"
    shell.kill()


def test_only_a_payment_that_was_never_sent_can_be_cancelled(cluster):
    shell = PipedShell(cluster, "charlie")
    cluster.run("chaos", "pause", "gateway", "--hold")
    sent, unsent = (shell.ask(f"pay bob@ICICI {amount} from ICICI")["payment"] for amount in (1, 2))
    assert shell.ask(f"outbox cancel {unsent['payment_id']}")["payment"]["state"] == "cancelled"
    assert "was sent" in shell.ask(f"outbox cancel {sent['payment_id']}")["error"]
    shell.kill()
    cluster.run("chaos", "resume", "gateway")
    wait_until(lambda: all(node["is_ready"] for node in cluster.nodes().values()), "all nodes ready")
    cluster.shell("charlie", "outbox send")
    states = {item["payment_id"]: item["state"] for item in cluster.shell_json("charlie", "outbox ls")["outbox"]}
    assert states == {sent["payment_id"]: "committed", unsent["payment_id"]: "cancelled"}
