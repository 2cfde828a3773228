"""The courier processes of a campaign: started, killed, restarted, and told to finish."""

import subprocess
import threading
import time
from pathlib import Path

from interbank import Outbox, OutboxItem, OutboxState
from orchestrator.chaos.harness.driven import DrivenCluster
from orchestrator.chaos.run.history import COMMITTED, DECLINED, REFUSED, UNKNOWN, Attempt
from orchestrator.supervisor.process import child_environment, module_command, open_output

_OUTCOMES = {
    OutboxState.NEVER_SENT: UNKNOWN,
    OutboxState.UNKNOWN: UNKNOWN,
    OutboxState.COMMITTED: COMMITTED,
    OutboxState.DECLINED: DECLINED,
    OutboxState.REJECTED: REFUSED,
    OutboxState.EXPIRED: REFUSED,
    OutboxState.CANCELLED: REFUSED,
}


def courier_users(count: int) -> list[str]:
    """Return the users that couriers pay as."""
    return [f"offline-{number}" for number in range(count)]


class Couriers:
    """A group of couriers, each with its own user and outbox."""

    def __init__(self, cluster: DrivenCluster, users: list[str]) -> None:
        self.broken_off: list[str] = []
        """The users whose courier had exited before it was killed."""
        self._cluster = cluster
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._lock = threading.Lock()
        self._users = users

    def start(self) -> None:
        """Start all of them."""
        for user in self._users:
            self._spawn(user)

    def kill_one(self, number: int) -> None:
        """Kill one courier with signal 9 and restart it."""
        user = self._users[number % len(self._users)]
        with self._lock:
            with self._processes[user] as process:
                if process.poll() is not None:
                    self.broken_off.append(user)
                process.kill()
            self._spawn(user)

    def tell_to_finish(self) -> None:
        """Tell all couriers to save no more, deliver what is waiting, and exit."""
        for process in self._processes.values():
            assert process.stdin is not None
            process.stdin.close()

    def finish(self, until_s: float) -> list[str]:
        """Wait for all to exit; return the users with undelivered payments at ``until_s`` (monotonic clock)."""
        failed = [user for user, process in self._processes.items() if not self._has_finished(process, until_s)]
        self._processes.clear()
        return failed

    def kill(self) -> None:
        """Kill all couriers at once."""
        for process in self._processes.values():
            with process:
                process.kill()
        self._processes.clear()

    def outbox_path(self, user: str) -> Path:
        """Return the path of a user's outbox."""
        return self._cluster.folder.state / f"outbox-{user}.db"

    def attempts(self) -> list[Attempt]:
        """Return each payment in the outboxes, with what it came to; call it only while no courier runs."""
        return [read_item(item) for user in self._users for item in Outbox(self.outbox_path(user)).all_items()]

    def _spawn(self, user: str) -> None:
        folder = self._cluster.folder
        command = module_command(
            "orchestrator.chaos.run.courier",
            address=self._cluster.address,
            user=user,
            banks=",".join(self._cluster.config.banks),
            outbox=self.outbox_path(user),
            ca=folder.ca_certificate,
            certificate=folder.certificate("shell"),
            key=folder.key("shell"),
        )
        with open_output(folder.logs / f"{user}.stderr") as output:
            process = subprocess.Popen(
                command,
                stdin=subprocess.PIPE,
                stderr=output,
                env=child_environment(),
            )
        assert process.stdin is not None
        process.stdin.write(self._cluster.password.encode() + b"\n")
        process.stdin.flush()
        self._processes[user] = process

    @staticmethod
    def _has_finished(process: "subprocess.Popen[bytes]", until_s: float) -> bool:
        try:
            return process.wait(max(0.0, until_s - time.monotonic())) == 0
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
            return False


def read_item(item: OutboxItem) -> Attempt:
    """Return an outbox's record of a payment as an attempt, whose times are unknown."""
    reason = item.reason or item.state.name.lower()
    return Attempt(item.user, item.request, 0.0, 0.0, _OUTCOMES[item.state], reason)
