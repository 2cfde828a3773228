"""Client processes that pay from an outbox, as a shell does, and can be killed at any time.

Each process saves payments at random intervals, whether or not the gateway is up, and sends the payments that are
waiting. Its outbox serves as its history. The process reads the password from the first line of standard input.
When its input is closed, it stops saving payments, sends the remaining ones, and exits with code 0 if none is
left.
"""

import random
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from operator import not_
from pathlib import Path

import click

from interbank import ClientError, DeliveryError, Outbox, OutboxItem, OutboxSender, OutboxState
from nodes.common.waiting import poll, while_shrinking
from orchestrator.config.paths import ClusterFolder
from orchestrator.lab.harness.cluster import ClusterHandle
from orchestrator.lab.harness.workload import COMMITTED, DECLINED, REJECTED, UNKNOWN, Attempt, new_request
from orchestrator.supervisor.process import child_environment, module_command, open_output

_SAVES_PER_S = 8.0
_MAX_BACKLOG = 100
"""A busy machine may send more slowly than it saves, and the whole backlog must be sent in the end."""
_SEND_PATIENCE_S = 1.0
_RETRY_INTERVAL_S = 0.05


class OutboxClients:
    """Runs one client process for each of the ``users``. Each user pays between their own accounts."""

    def __init__(self, cluster: ClusterHandle, users: Sequence[str]) -> None:
        self._cluster = cluster
        self._users = users
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._errors: list[str] = []
        self._lock = threading.Lock()

    def start(self) -> None:
        """Start all processes."""
        for user in self._users:
            self._spawn(user)

    def kill(self, number: int) -> None:
        """Kill the process that ``number`` selects with SIGKILL, and restart it."""
        user = self._users[number % len(self._users)]
        with self._lock:
            with self._processes[user] as process:
                if process.poll() is not None:
                    self._errors.append(f"the client of {user} exited unexpectedly; see logs/{user}.stderr")
                process.kill()
            self._spawn(user)

    def stop(self) -> list[str]:
        """Let all processes send their backlog and exit; return a line for each one that failed at any time."""
        for process in self._processes.values():
            assert process.stdin is not None
            with suppress(BrokenPipeError):
                process.stdin.write(b"drain\n")
            process.stdin.close()
        failed = [user for user in self._processes if not self._drain(user)]
        return [*self._errors, *(f"{user} could not send everything in its outbox" for user in failed)]

    def close(self) -> None:
        """Kill the processes that are still running."""
        for process in self._processes.values():
            with process:
                process.kill()

    def attempts(self) -> list[Attempt]:
        """Return every payment in the outboxes with its final state. Call this after `stop`."""
        outboxes = (_open_outbox(self._cluster, user) for user in self._users)
        return [attempt_from_item(item) for outbox in outboxes for item in outbox.all_items()]

    def _drain(self, user: str) -> bool:
        outbox = _open_outbox(self._cluster, user)
        deadline = while_shrinking(lambda: len(outbox.waiting(user)))
        return poll(self._processes[user].poll, lambda code: code is not None, deadline=deadline) == 0

    def _spawn(self, user: str) -> None:
        folder = self._cluster.folder
        command = module_command("orchestrator.lab.harness.outbox_client", folder=folder.root, user=user)
        with open_output(folder.logs / f"{user}.stderr") as stderr:
            process = subprocess.Popen(command, 0, stdin=subprocess.PIPE, stderr=stderr, env=child_environment())
        assert process.stdin is not None
        process.stdin.write(self._cluster.password.encode() + b"\n")
        self._processes[user] = process


def attempt_from_item(item: OutboxItem) -> Attempt:
    """Return an outbox's record of a payment as an attempt, without times."""
    outcomes = {OutboxState.COMMITTED: COMMITTED, OutboxState.DECLINED: DECLINED}
    outcome = outcomes.get(item.state, REJECTED if item.state.is_final else UNKNOWN)
    detail = item.reason or ("" if outcome == COMMITTED else item.state.name.lower())
    [payment] = item.payments
    return Attempt(item.user, payment, 0.0, 0.0, outcome, detail)


def _open_outbox(cluster: ClusterHandle, user: str) -> Outbox:
    return Outbox(cluster.folder.state / f"outbox-{user}.db")


def _save_payments(outbox: Outbox, user: str, banks: Sequence[str], stopping: threading.Event) -> None:
    while not stopping.wait(random.expovariate(_SAVES_PER_S)):
        if len(outbox.waiting(user)) < _MAX_BACKLOG:
            payer_bank, payee_bank = random.sample(banks, 2)
            outbox.save(user, new_request(f"{user}@{payer_bank}", f"{user}@{payee_bank}", random.randint(1, 99)))


def _send_payments(cluster: ClusterHandle, outbox: Outbox, user: str, saver: threading.Thread) -> None:
    """Send payments until the saver has stopped and none is left; log in again after every error."""
    is_logged_in = False
    with cluster.connect() as client:
        sender = OutboxSender(outbox, client, user)
        while saver.is_alive() or outbox.waiting(user):
            try:
                if not is_logged_in:
                    cluster.log_in(client, user)
                is_logged_in = True
                sender.deliver_all(until=threading.Event(), patience_s=_SEND_PATIENCE_S)
            except ClientError, DeliveryError:
                is_logged_in = False
            time.sleep(_RETRY_INTERVAL_S)


@click.command()
@click.option(
    "--folder",
    type=click.Path(path_type=Path),
    required=True,
    help="The directory that contains the cluster's cluster.yaml.",
)
@click.option("--user", required=True, help="The name of the user who makes the payments.")
def main(folder: Path, user: str) -> None:
    """Queue random payments in a client's outbox and send them, until standard input is closed.

    The first line of standard input must be the user's password. The fault injection tests start this program to
    check that a client can be killed at any time without losing or repeating a payment.
    """
    cluster = ClusterHandle(ClusterFolder(folder), sys.stdin.readline().rstrip("\n"))
    outbox, stopping = _open_outbox(cluster, user), threading.Event()
    saver = threading.Thread(target=_save_payments, args=(outbox, user, list(cluster.config.banks), stopping))
    sender = threading.Thread(target=_send_payments, args=(cluster, outbox, user, saver), daemon=True)
    saver.start()
    sender.start()
    should_drain = bool(sys.stdin.read())  # not if the parent was killed: the cluster has ended with it
    has_crashed = not (saver.is_alive() and sender.is_alive())
    stopping.set()
    saver.join()
    if should_drain:
        poll(sender.is_alive, not_, deadline=while_shrinking(lambda: len(outbox.waiting(user))))
    sys.exit(1 if has_crashed or outbox.waiting(user) else 0)


if __name__ == "__main__":
    main()
