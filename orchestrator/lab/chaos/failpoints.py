"""The registry of failpoints, and the code that injects a crash at a failpoint.

A failpoint is a named place in the code between two steps that affect the disk or another process. A crash at a
failpoint must not lose money or leave a client with an incorrect response. Names have the form
``process.operation.position``. The registry is ordered by the stages of a payment and of a process's lifecycle, so
that gaps are easy to see.

`nodes.common.failpoints` implements failpoints inside the processes, and `tests.crashes.scenarios` drives a
process to each failpoint. A test verifies that the registry matches the ``failpoint("...")`` calls in the source.
"""

import difflib
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from enum import Enum, StrEnum, auto
from fnmatch import fnmatchcase
from typing import NamedTuple
from uuid import uuid4

from nodes.common.errors import CommandError
from nodes.common.failpoints import Trigger, arm_failpoint, disarm_failpoint, fired_at_s
from nodes.common.waiting import Deadline, poll
from nodes.control.client import Nodes, SupervisorNotRunning, all_ready, fetch_nodes, fetch_supervisor
from nodes.core.process_names import GATEWAY
from orchestrator.config.topology import ClusterConfig, require_test_profile
from orchestrator.lab.harness.cluster import ClusterHandle

SHELL = "shell"
_RAISE_EXIT_TIMEOUT_S = 3.0
"""A process that has not exited this long after ``raise`` has handled the exception."""


class Scenario(StrEnum):
    """The activity that causes a process to reach a failpoint."""

    LOAD = "payments are being made"
    STREAM = "many payments are sent on one stream"
    RESTART = "the node is killed and restarted"
    STOP = "the node is shut down cleanly and restarted"
    BANK_KILLED = "the bank is killed, so its stream breaks and is opened again"
    GATEWAY_KILLED = "the gateway is killed, so its streams break and are opened again"
    BANK_PAUSED = "another bank is paused for longer than the payment timeout"
    LOGIN = "a user logs in and out"
    CONFLICT = "a bank asks about a transaction that the gateway cannot have started"
    MOVE = "a bank registers a different address"
    HEURISTIC = "an operator resolves a payment from a future epoch that is in doubt at a bank"
    LATE = "a bank receives an abort both before and after the prepare, and then a commit for an unknown payment"
    RECOVERY = "a bank loses its database, and is recovered while the gateway runs"
    ROTATION = "a node's certificate is rotated"
    FIRST_START = "a cluster starts for the first time"
    SHELL = "a user makes a payment in the shell"
    SHELL_LOCKED = "a shell makes a payment while another shell is sending from the same outbox"
    SHELL_SESSION = "a shell's session ends while a payment is waiting in the outbox"
    SHELL_EXPIRED = "a payment has waited in the outbox for more than a day"
    SHELL_OVERDUE = "a payment was sent a day ago, and its response never arrived"
    SHELL_CANCEL = "a queued payment is cancelled"
    UP = "a stopped cluster is started"
    DOWN = "the cluster is stopped"
    WIPE = "the cluster is stopped and wiped"


class Phase(Enum):
    """Where a failpoint lies relative to a database commit."""

    NONE = auto()
    WRITING = auto()
    COMMITTED = auto()


_DISK_ERRORS = {Phase.NONE: (), Phase.WRITING: ("full", "io-error"), Phase.COMMITTED: ("commit-then-error",)}


class Failpoint(NamedTuple):
    """One failpoint. ``description`` describes the state of the process when it reaches the failpoint."""

    name: str
    description: str
    scenario: Scenario = Scenario.LOAD
    phase: Phase = Phase.NONE

    @property
    def actions(self) -> tuple[str, ...]:
        """The actions that can be injected here. ``kill-twice`` is available only while a node is starting."""
        is_startup = self.name.startswith(("gateway.start.", "bank.start."))
        return ("kill", "raise", "sleep", *(["kill-twice"] if is_startup else []), *_DISK_ERRORS[self.phase])

    def processes(self, config: ClusterConfig) -> tuple[str, ...]:
        """Return the processes that can reach this failpoint, as `cluster chaos crash` names them."""
        banks, prefix = tuple(config.banks), self.name.partition(".")[0]
        shared = {"bank": banks, "node": (GATEWAY, *banks), "store": (GATEWAY, *banks, SHELL), "client": (SHELL,)}
        return shared.get(prefix, (prefix,))


_S = Scenario

FAILPOINTS = (
    # -- the gateway: start and stop --------------------------------------------------
    Failpoint("gateway.start.before-parent-watch", "the gateway has parsed its options, but is not yet watching for its supervisor to exit", _S.RESTART),
    Failpoint("gateway.start.before-new-epoch", "the gateway has opened its database, but has not yet incremented the epoch", _S.RESTART),
    Failpoint("gateway.start.after-new-epoch", "the new epoch is durable, but the gateway is not serving yet", _S.RESTART),
    Failpoint("gateway.start.after-log-catch-up", "the gateway has started to bring its logs up to date, but is not serving yet", _S.RESTART),
    Failpoint("gateway.start.listening", "the gateway is listening, but is not connected to any bank yet", _S.RESTART),
    Failpoint("gateway.start.banks-connected", "the gateway is connected to the banks, but does not report that it is ready yet", _S.RESTART),
    Failpoint("gateway.stop.requested", "the gateway has been asked to shut down while payments are in flight", _S.STOP),
    Failpoint("gateway.stop.calls-drained", "all client calls have finished, but the streams to the banks are still open", _S.STOP),
    Failpoint("gateway.stop.streams-closed", "the streams to the banks are closed, but the database is still open", _S.STOP),
    Failpoint("gateway.stop.database-closed", "the database is closed, but the process has not exited", _S.STOP),
    # -- the gateway: sessions --------------------------------------------------------
    Failpoint("gateway.session.before-write", "a session is about to start or end, but the change has not been written", _S.LOGIN, Phase.WRITING),
    Failpoint("gateway.login.before-response", "a new session is durable, but the token has not been sent to the user", _S.LOGIN),
    Failpoint("gateway.logout.before-response", "a logout is durable, but has not been acknowledged to the client", _S.LOGIN),
    # -- the gateway: a payment -------------------------------------------------------
    Failpoint("gateway.pay.admitted", "a payment order has passed validation and access control, but the payment has not started"),
    Failpoint("gateway.pay-many.read", "a message with many payments has been read, but none of the payments has started", _S.STREAM),
    Failpoint("gateway.audit-log.before-write", "payments have been requested, but the requests are not in the audit log yet"),
    Failpoint("gateway.batch.collected", "the gateway has collected the events for a batch, but has not processed any"),
    Failpoint("gateway.prepare.before-send", "payments have started, but their prepares have not been sent to any bank"),
    Failpoint("gateway.prepare.sent-to-one", "the prepares have been sent to one bank, but not to the others"),
    Failpoint("gateway.vote.received", "one bank's votes have arrived, but have not been counted"),
    Failpoint("gateway.decision.before-write", "all banks have voted yes, but the decision has not been written", phase=Phase.WRITING),
    Failpoint("gateway.decline.before-write", "a bank has voted no, but the decision has not been written", phase=Phase.WRITING),
    Failpoint("gateway.decision.before-commit", "the decision has been written, but the database transaction has not been committed", phase=Phase.WRITING),
    Failpoint("gateway.decision.after-commit", "a batch without declines is durable, but the call to the database has not returned", phase=Phase.COMMITTED),
    Failpoint("gateway.decline.after-commit", "a batch with declines is durable, but the call to the database has not returned", phase=Phase.COMMITTED),
    Failpoint("gateway.decision.before-dispatch", "the decision is durable, but has not been sent to the clients or the banks"),
    Failpoint("gateway.decision.before-send", "the clients have been given their outcomes, but the decisions have not been queued for the banks"),
    Failpoint("gateway.decision.sent-to-one", "the decision has been sent to one bank, but not to the others"),
    Failpoint("gateway.decision.confirmed", "one bank has confirmed that it posted the payment, but the gateway has not recorded the confirmation"),
    Failpoint("gateway.commit-log.before-write", "the decisions are durable, but have not been written to the commit log"),
    Failpoint("gateway.commit-log.after-write", "the decisions are in the commit log, but have not been sent to any client or bank"),
    Failpoint("gateway.transaction-log.before-write", "the clients have been given their outcomes, but the payments have not been written to transactions.json"),
    Failpoint("gateway.transaction-log.after-write", "the payments have been written to transactions.json, but the batch has not finished"),
    Failpoint("gateway.pay.before-response", "the outcome is known, but the response has not been built yet"),
    Failpoint("gateway.pay-many.before-response", "the outcomes are known, but the response message has not been sent on the stream", _S.STREAM),
    Failpoint("gateway.timeout.expired", "a payment's deadline has passed, but the payment has not been declined yet", _S.BANK_PAUSED),
    # -- the gateway: banks -----------------------------------------------------------
    Failpoint("gateway.register.before-write", "a bank's new address has arrived, but is not saved", _S.MOVE, Phase.WRITING),
    Failpoint("gateway.register.before-connect", "a bank's address is durable, but the gateway has not connected to it", _S.BANK_KILLED),
    Failpoint("gateway.bank-stream.opened", "a bank has reported its in-doubt transactions, but the gateway has not processed the report", _S.BANK_KILLED),
    Failpoint("gateway.bank-stream.renewed", "a new stream to a bank is open, while the old stream is still carrying earlier messages", _S.ROTATION),
    Failpoint("gateway.bank-stream.lost", "the stream to a bank has closed, but the bank's pending payments have not been rejected yet", _S.BANK_KILLED),
    Failpoint("gateway.inquiry.received", "the gateway has received a bank's inquiry about in-doubt transactions, but has not answered it", _S.BANK_PAUSED),
    Failpoint("gateway.inquiry.before-response", "the response to a bank's inquiry is known, but not sent", _S.BANK_PAUSED),
    Failpoint("gateway.conflict.before-commit", "a conflict between two records is written, but not committed", _S.CONFLICT, Phase.WRITING),
    Failpoint("gateway.heuristic.before-commit", "a heuristic decision is written, but not committed", _S.HEURISTIC, Phase.WRITING),
    Failpoint("gateway.heuristic.after-commit", "a heuristic decision is durable, but has not been sent to any bank", _S.HEURISTIC, Phase.COMMITTED),
    # -- a bank: start and stop -------------------------------------------------------
    Failpoint("bank.start.before-parent-watch", "the bank has parsed its options, but is not yet watching for its supervisor to exit", _S.RESTART),
    Failpoint("bank.start.ledger-open", "the ledger is open, but the bank is not listening yet", _S.RESTART),
    Failpoint("bank.start.listening", "the bank is listening, but has not registered with the gateway", _S.RESTART),
    Failpoint("bank.stop.requested", "the bank has been asked to shut down while payments are in flight", _S.STOP),
    Failpoint("bank.stop.calls-drained", "the stream from the gateway is closed, but the database is still open", _S.STOP),
    Failpoint("bank.stop.database-closed", "the database is closed, but the process has not exited", _S.STOP),
    # -- a bank: a payment ------------------------------------------------------------
    Failpoint("bank.prepare.received", "prepares have arrived, but the bank has not processed any"),
    Failpoint("bank.decision.received", "decisions have arrived, but the bank has not processed any"),
    Failpoint("bank.batch.collected", "the bank has collected the events for a batch, but has not processed any"),
    Failpoint("bank.batch.before-write", "the results of a batch are known, but nothing is written", phase=Phase.WRITING),
    Failpoint("bank.hold.before-commit", "a hold has been written, but the database transaction has not been committed", phase=Phase.WRITING),
    Failpoint("bank.entry.before-commit", "a payment has been posted, but the database transaction has not been committed", phase=Phase.WRITING),
    Failpoint("bank.batch.after-commit", "a batch is durable, but the call to the database has not returned", phase=Phase.COMMITTED),
    Failpoint("bank.vote.before-send", "votes are durable, but not sent to the gateway"),
    Failpoint("bank.vote.after-send", "votes have been sent, but may never arrive"),
    Failpoint("bank.entry.before-confirm", "journal entries are durable, but not confirmed to the gateway"),
    Failpoint("bank.entry.after-confirm", "journal entries have been confirmed, but the message may never arrive"),
    Failpoint("bank.decision.without-hold", "a decision has arrived for a payment that has no hold at the bank", _S.LATE),
    Failpoint("bank.message.duplicate", "a message has arrived about a payment that is already in the journal", _S.LATE),
    Failpoint("bank.conflict.before-report", "a message conflicts with the bank's records, but the conflict has not been reported", _S.LATE),
    # -- a bank: the gateway ----------------------------------------------------------
    Failpoint("bank.gateway-stream.opened", "the gateway has opened a stream, but the bank has not reported its in-doubt transactions yet", _S.RESTART),
    Failpoint("bank.gateway-stream.lost", "the stream from the gateway has closed, but the bank has not reacted yet", _S.GATEWAY_KILLED),
    Failpoint("bank.register.before-send", "the bank is about to register with the gateway", _S.GATEWAY_KILLED),
    Failpoint("bank.register.after-response", "the gateway has accepted the bank's registration, but the bank has not recorded the response", _S.RESTART),
    Failpoint("bank.inquiry.before-send", "the bank is about to ask the gateway about its in-doubt transactions", _S.BANK_PAUSED),
    Failpoint("bank.inquiry.after-response", "the bank has received the decisions for its in-doubt transactions, but has not posted any", _S.BANK_PAUSED),
    # -- a bank: recovery -------------------------------------------------------------
    Failpoint("bank.recover.staged", "a copy of the ledger is in the staging area, but no decision has been applied to it", _S.RECOVERY),
    Failpoint("gateway.history.before-response", "a page of a bank's history has been read, but not sent", _S.RECOVERY),
    Failpoint("bank.recover.page-applied", "a page of decisions has been applied to the staged ledger", _S.RECOVERY),
    Failpoint("bank.recover.before-swap", "the staged ledger is complete, but has not replaced the database", _S.RECOVERY),
    Failpoint("bank.recover.after-swap", "the rebuilt ledger is in place, but the bank has not been started or readmitted", _S.RECOVERY),
    Failpoint("gateway.readmit.before-commit", "a rebuilt bank has reported its totals, but its recovery is not recorded", _S.RECOVERY),
    Failpoint("gateway.readmit.after-commit", "the recovery of a bank is durable, but the gateway has not connected to it", _S.RECOVERY),
    # -- any database: inside a commit ------------------------------------------------
    Failpoint("store.commit.before-fsync", "a commit is in the write-ahead log, but the log is not synced", phase=Phase.WRITING),
    Failpoint("store.commit.after-fsync", "a commit is durable, but SQLite has not returned", phase=Phase.COMMITTED),
    Failpoint("store.checkpoint.half-written", "a checkpoint has copied only some pages of the write-ahead log into the database", _S.STOP),
    Failpoint("store.checkpoint.before-fsync", "a checkpoint has copied all pages of the write-ahead log, but the database file is not synced", _S.STOP),
    Failpoint("store.checkpoint.after-fsync", "the checkpoint is durable, but the write-ahead log has not been restarted", _S.STOP),
    # -- the gateway or a bank --------------------------------------------------------
    Failpoint("node.certificate.before-swap", "a new certificate has been loaded and validated, but is not in use yet", _S.ROTATION),
    Failpoint("node.schema.before-commit", "the tables are created, but not committed", _S.FIRST_START, Phase.WRITING),
    # -- a client ---------------------------------------------------------------------
    Failpoint("client.payment.before-save", "a payment has been assigned its idempotency key, but has not been saved", _S.SHELL),
    Failpoint("client.outbox.before-save", "the outbox is open, but the payment has not been written to it", _S.SHELL, Phase.WRITING),
    Failpoint("client.outbox.after-save", "the payment is in the outbox, but the call has not returned", _S.SHELL, Phase.COMMITTED),
    Failpoint("client.payment.after-save", "the payment is saved, but the shell has not told the user", _S.SHELL),
    Failpoint("client.sender.waiting-for-lock", "the shell is waiting for the outbox lock while another shell is sending", _S.SHELL_LOCKED),
    Failpoint("client.sender.locked", "the shell holds the outbox lock, but has not read any payment yet", _S.SHELL),
    Failpoint("client.sender.before-mark-sent", "a payment is about to be sent, but still marked as never sent", _S.SHELL),
    Failpoint("client.outbox.before-update", "the outbox is open, but a payment's new state is not written", _S.SHELL, Phase.WRITING),
    Failpoint("client.outbox.after-update", "a payment's new state is written, but the call has not returned", _S.SHELL, Phase.COMMITTED),
    Failpoint("client.sender.after-mark-sent", "a payment is marked as sent, but has not been sent", _S.SHELL),
    Failpoint("client.pay.after-send", "a payment has been sent, but its response may never arrive", _S.SHELL),
    Failpoint("client.sender.before-record-outcome", "the outcome has arrived, but is not in the outbox", _S.SHELL),
    Failpoint("client.sender.after-record-outcome", "the outcome is in the outbox, but has not been shown to the user", _S.SHELL),
    Failpoint("client.session.renewed", "an expired session has been renewed while payments are waiting in the outbox", _S.SHELL_SESSION),
    Failpoint("client.sender.expired", "a payment has waited for too long, but is not marked as expired", _S.SHELL_EXPIRED),
    Failpoint("client.sender.overdue", "a payment that was sent over a day ago is about to be retried, to learn its outcome", _S.SHELL_OVERDUE),
    Failpoint("client.outbox.after-cancel", "a payment has been cancelled, but the shell has not told the user", _S.SHELL_CANCEL, Phase.COMMITTED),
    # -- the supervisor ---------------------------------------------------------------
    Failpoint("supervisor.start.lock-taken", "the supervisor has locked the cluster's directory, but has not read anything yet", _S.UP),
    Failpoint("supervisor.start.before-listen", "the supervisor has locked the cluster's directory, but does not accept commands yet", _S.UP),
    Failpoint("supervisor.start.listening", "the supervisor accepts commands, but has not started any node", _S.UP),
    Failpoint("supervisor.event.before-write", "a node event has occurred, but has not been written to the event log", _S.RESTART),
    Failpoint("supervisor.spawn.before-exec", "a node is about to be started", _S.RESTART),
    Failpoint("supervisor.spawn.before-watch", "a node has been started, but the supervisor is not yet watching for its exit", _S.RESTART),
    Failpoint("supervisor.spawn.started", "a node has been started, and the event is logged", _S.RESTART),
    Failpoint("supervisor.health-check.spawned", "the health checker has been started, but has not checked any node yet", _S.UP),
    Failpoint("supervisor.reap.before-wait", "a node has exited, but its process is not reaped", _S.RESTART),
    Failpoint("supervisor.reap.after-wait", "a node's process has been reaped, but the supervisor has not decided whether to restart it", _S.RESTART),
    Failpoint("supervisor.backoff.waiting", "the supervisor is about to wait for the back-off delay before it restarts a node", _S.RESTART),
    Failpoint("supervisor.stop.term-sent", "a node has been sent SIGTERM, but may not exit", _S.STOP),
    Failpoint("supervisor.down.requested", "the supervisor has been asked to shut down, but all nodes are still running", _S.DOWN),
    Failpoint("supervisor.down.gateway-stopped", "the gateway has stopped, but the banks are running", _S.DOWN),
    Failpoint("supervisor.down.nodes-stopped", "all nodes have stopped, but the supervisor still accepts commands", _S.DOWN),
    Failpoint("supervisor.down.socket-closed", "the control socket has been removed, but the supervisor still holds the lock on the directory", _S.DOWN),
    # -- the commands -----------------------------------------------------------------
    Failpoint("up.start.before-prepare", "`cluster up` holds the lock that excludes other starts, but has not created any file", _S.UP),
    Failpoint("up.file.before-fsync", "a file's new version is written to a temporary file, but not synced", _S.FIRST_START),
    Failpoint("up.file.before-rename", "a file's new version is complete in a temporary file, which has not been renamed yet", _S.FIRST_START),
    Failpoint("up.file.after-rename", "the new file has replaced the old file, but the directory is not synced", _S.FIRST_START),
    Failpoint("up.certificates.after-ca-key", "the certificate authority has a key, but no certificate", _S.FIRST_START),
    Failpoint("up.certificates.after-leaf-key", "a node has a key, but no certificate", _S.FIRST_START),
    Failpoint("up.start.after-prepare", "everything that the nodes need exists, but no supervisor has been started", _S.UP),
    Failpoint("up.supervisor.before-plan", "a supervisor has been started, but does not know which nodes to run", _S.UP),
    Failpoint("up.supervisor.after-plan", "a supervisor has received the list of nodes to run, but does not respond yet", _S.UP),
    Failpoint("down.stopped", "all processes have stopped, but `cluster down` has not told the user", _S.DOWN),
    Failpoint("down.half-wiped", "the certificates are deleted, but the databases and logs are not", _S.WIPE),
)  # fmt: skip


def get_failpoint(name: str) -> Failpoint:
    """Return the failpoint of that name. Raises `CommandError`, which suggests similar names."""
    by_name = {point.name: point for point in FAILPOINTS}
    if name not in by_name:
        similar = difflib.get_close_matches(name, by_name, cutoff=0.5)
        hint = f"; did you mean {' or '.join(similar)}" if similar else ""
        raise CommandError(
            f"there is no failpoint {name[:60]!r}{hint}; run `cluster chaos points` to list all failpoints"
        )
    return by_name[name]


def match_failpoints(patterns: Sequence[str]) -> list[Failpoint]:
    """Return the failpoints whose names match any of the globs. Raises `CommandError` if there are none."""
    matches = [point for point in FAILPOINTS if any(fnmatchcase(point.name, each) for each in patterns)]
    if not matches:
        raise CommandError(
            f"no failpoint matches {' or '.join(patterns)}; run `cluster chaos points` to list all failpoints"
        )
    return matches


@dataclass(frozen=True, slots=True)
class Crash:
    """The ``action`` to perform when ``process`` reaches ``point`` for the ``hit``-th time."""

    process: str
    point: Failpoint
    action: str = "kill"
    hit: int = 1
    sleep_s: float = 2.0


class CrashResult(NamedTuple):
    """The result of `inject_crash`. ``recovered_after_s`` is set only for a node that serves again."""

    is_hit: bool
    is_recovered: bool
    message: str
    recovered_after_s: float | None = None


def validate_crash(config: ClusterConfig, crash: Crash) -> None:
    """Raise `CommandError` unless the cluster has failpoints enabled and the crash is possible."""
    require_test_profile(config, "failpoints")
    name, processes, actions = crash.point.name, crash.point.processes(config), crash.point.actions
    if nodes := [member.node for member in config.members if member.node != crash.process == member.name]:
        raise CommandError(
            f"specify {nodes[0]} instead of a replica: a failpoint fires in the first replica that reaches it"
        )
    if crash.process in config.nodes and config.nodes[crash.process].database:
        actions = tuple(each for each in actions if each not in _DISK_ERRORS[crash.point.phase])  # SQLite's errors
    if crash.process not in processes:
        raise CommandError(
            f"{crash.process} never reaches {name}; the processes that reach it are: {', '.join(processes)}"
        )
    if crash.action not in actions:
        raise CommandError(
            f"{crash.action} is not possible at {name}; the possible actions are: {', '.join(actions)}"
        )
    with suppress(SupervisorNotRunning):
        if not fetch_supervisor(config.folder.control_socket)["is_test"]:
            raise CommandError(
                "the cluster was started without `profile: test` and has no failpoints; "
                "run `cluster down`, then `cluster up`"
            )


@contextmanager
def armed(cluster: ClusterHandle, crash: Crash, expires_s: float) -> Iterator[Callable[[], float | None]]:
    """Arm the failpoint until the block exits, for at most ``expires_s`` seconds.

    Yields a function that returns the time at which the failpoint fired, in seconds since 1970, or None if it has
    not fired.
    """
    path = cluster.folder.failpoint_file(crash.process)
    arm_failpoint(
        path,
        Trigger(str(uuid4()), crash.point.name, crash.action, crash.hit, time.time() + expires_s, crash.sleep_s),
    )
    try:
        yield lambda: fired_at_s(path)
    finally:
        disarm_failpoint(path)


def inject_crash(cluster: ClusterHandle, crash: Crash, timeout_s: float) -> CrashResult:
    """Arm a crash that `validate_crash` accepts, wait up to ``timeout_s`` for it, then wait for the recovery."""
    process, point = crash.process, crash.point
    is_node = process in cluster.config.addresses
    starts = _count_starts(cluster, process) if is_node else 0
    with armed(cluster, crash, timeout_s) as fired_at_s:
        disarmed_s = time.monotonic() + timeout_s
        crashed_at_s = poll(
            fired_at_s, lambda at_s: at_s or time.monotonic() >= disarmed_s, deadline=Deadline(timeout_s)
        )
    if crashed_at_s is None:
        message = (
            f"{process} did not reach {point.name} within {timeout_s:g} s; this failpoint is reached when"
            f" {point.scenario}"
        )
        return CrashResult(False, False, message)
    reached = f"{process} reached {point.name} ({point.description}): {crash.action}"
    if not is_node:
        hint = "; run `cluster up` to start the supervisor and its nodes again" if process == "supervisor" else ""
        return CrashResult(True, True, reached + hint)

    deadline = Deadline(_RAISE_EXIT_TIMEOUT_S if crash.action == "raise" else None)
    if crash.action == "sleep":
        time.sleep(crash.sleep_s)
    elif not poll(lambda: _count_starts(cluster, process) > starts, deadline=deadline):
        if crash.action == "raise":
            return CrashResult(True, True, f"{reached} made one call fail, and the process is still running")
        return CrashResult(True, False, f"{reached}; it was not restarted")
    if not all_ready(nodes := cluster.poll(lambda: _processes(cluster, process), all_ready)):
        reason = next(node.reason for node in nodes if not node.is_ready)
        return CrashResult(True, False, f"{reached}; it did not resume serving: {reason}")
    after_s = time.time() - crashed_at_s
    return CrashResult(True, True, f"{reached}; it serves again after {after_s:.2f} s", after_s)


def _count_starts(cluster: ClusterHandle, name: str) -> int:
    return sum(node.starts for node in _processes(cluster, name))


def _processes(cluster: ClusterHandle, name: str) -> Nodes:
    if nodes := [node for node in fetch_nodes(cluster.folder.control_socket) if node.node == name]:
        return nodes
    raise CommandError(f"{name} is in cluster.yaml, but not in the running cluster; run `cluster down`, then `up`")
