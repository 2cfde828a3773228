"""Every crash point, one a line, in the order of a payment and of a process's life, so that gaps are easy to see.

A crash point lies between two steps that have an effect on disk or on another process. A crash there must
lose no money and leave nobody with a false answer. The name says which process crashes, in which operation,
and how far that has come. ``provoked_by`` says what brings a process to the point;
`orchestrator.chaos.matrix.provocations` carries that out.

A test compares this list with the source: every ``reach("...")`` is listed here, and nothing else.
"""

from enum import StrEnum
from typing import NamedTuple


class Provocation(StrEnum):
    """What brings a process to a point."""

    LOAD = "payments run, and some are declined"
    STREAM = "many payments are sent on one stream"
    RESTART = "the node is killed and restarted"
    STOP = "the node is shut down cleanly and restarted"
    BANK_KILLED = "the bank is killed, so its stream breaks and is opened again"
    GATEWAY_KILLED = "the gateway is killed, so its streams break and are opened again"
    BANK_FROZEN = "another bank is frozen for longer than a payment may take"
    LOGIN = "a user logs in and out"
    CONTRADICTION = "a bank asks about a transaction that no gateway can have begun"
    MOVE = "a bank registers at another address"
    RESOLUTION = "an operator settles a payment that a bank holds from a future epoch"
    LATE = "an abort arrives before its prepare, both more than once, and a commit for an unknown payment"
    ROTATION = "the certificates of all nodes are replaced"
    FIRST_START = "a cluster starts for the first time"
    SHELL = "a shell pays"
    SHELL_BEHIND = "a shell pays while another sends from the same outbox"
    SHELL_TOKEN = "a shell's login ends while a payment waits"
    SHELL_EXPIRED = "a payment has waited in the outbox for more than a day"
    SHELL_OVERDUE = "a payment was sent a day ago, and its answer never came"
    SHELL_CANCEL = "a queued payment is cancelled"
    UP = "a cluster that was down is started"
    DOWN = "the cluster is taken down"
    WIPE = "the cluster is taken down and wiped"


class Store(StrEnum):
    """Where a point lies relative to a store's commit, which determines the errors that can strike there."""

    NONE = "nothing"
    WRITING = "before the commit"
    COMMITTED = "after the commit"


class Point(NamedTuple):
    """One crash point."""

    name: str
    description: str
    provoked_by: Provocation = Provocation.LOAD
    store: Store = Store.NONE

    @property
    def process(self) -> str:
        """The process: gateway, bank, node (either), store (any database), client, supervisor, up or down."""
        return self.name.partition(".")[0]

    @property
    def actions(self) -> tuple[str, ...]:
        """The actions that are possible there."""
        errors = {Store.NONE: (), Store.WRITING: ("full", "io-error"), Store.COMMITTED: ("commit-then-error",)}
        return ("kill", "raise", "sleep", *(["kill-twice"] if self.is_of_start else []), *errors[self.store])

    @property
    def is_of_start(self) -> bool:
        """Whether a node passes this point at every start, so that it can crash here twice in a row."""
        return self.name.startswith(("gateway.start.", "bank.start."))


_P = Provocation

POINTS = (
    # -- the gateway: its life ------------------------------------------------------
    Point("gateway.start.before-parent-watch", "the flags are read, but the process is not tied to its supervisor yet", _P.RESTART),
    Point("gateway.start.before-new-epoch", "the books are open, but the epoch is still that of the last run", _P.RESTART),
    Point("gateway.start.after-new-epoch", "the new epoch is on disk, but nothing is served yet", _P.RESTART),
    Point("gateway.start.after-log-catch-up", "transactions.json is complete, but nothing is served yet", _P.RESTART),
    Point("gateway.start.listening", "it listens, but is not connected to any bank yet", _P.RESTART),
    Point("gateway.start.banks-connected", "it is connected to the banks, but does not report itself ready yet", _P.RESTART),
    Point("gateway.stop.requested", "it was told to stop while payments are in flight", _P.STOP),
    Point("gateway.stop.calls-drained", "all calls from clients have ended, but the streams to the banks are open", _P.STOP),
    Point("gateway.stop.streams-closed", "the streams to the banks are closed, but the books are open", _P.STOP),
    Point("gateway.stop.database-closed", "the books are closed, but the process has not exited", _P.STOP),
    # -- the gateway: logins --------------------------------------------------------
    Point("gateway.session.before-write", "a login begins or ends, but nothing is on disk yet", _P.LOGIN, Store.WRITING),
    Point("gateway.login.before-response", "a login is on disk, but its user does not have the token", _P.LOGIN),
    Point("gateway.logout.before-response", "the end of a login is on disk, but its user has not been told", _P.LOGIN),
    # -- the gateway: a payment -----------------------------------------------------
    Point("gateway.pay.admitted", "a payment request is valid and authorized, but the payment has not begun"),
    Point("gateway.pay-many.read", "a message with many payments has been read, but none has begun", _P.STREAM),
    Point("gateway.audit-log.before-write", "payments were requested, but the audit log does not say so yet"),
    Point("gateway.batch.collected", "a turn has collected its events, but processed none"),
    Point("gateway.prepare.before-send", "payments have begun, but no bank has heard of them"),
    Point("gateway.prepare.sent-to-one", "one bank has been sent its prepares, the others have not"),
    Point("gateway.vote.received", "the votes of one bank have arrived, but are not counted"),
    Point("gateway.decision.before-write", "all votes are yes, but the decision is not written", store=Store.WRITING),
    Point("gateway.decline.before-write", "a vote is no, but the decision is not written", store=Store.WRITING),
    Point("gateway.decision.before-commit", "the decision is written, but not committed", store=Store.WRITING),
    Point("gateway.decision.after-commit", "a turn with commits only is on disk, but the program does not know that yet", store=Store.COMMITTED),
    Point("gateway.decline.after-commit", "a turn with declines is on disk, but nobody has been told", store=Store.COMMITTED),
    Point("gateway.decision.before-dispatch", "the decision is on disk, but nobody has been told"),
    Point("gateway.decision.before-send", "the callers have been told, but no message to the banks is queued"),
    Point("gateway.decision.sent-to-one", "one bank has been sent the decision, the others have not"),
    Point("gateway.decision.confirmed", "one bank has confirmed that it posted, but that is not recorded"),
    Point("gateway.transaction-log.before-write", "the callers have been told, but transactions.json lacks the payments"),
    Point("gateway.transaction-log.after-write", "transactions.json has the payments, but the turn has not ended"),
    Point("gateway.pay.before-response", "the outcome is known, but the response does not exist yet"),
    Point("gateway.pay-many.before-response", "outcomes are known, but the message with them is not sent", _P.STREAM),
    Point("gateway.timeout.expired", "a payment's deadline has passed, but nothing is decided", _P.BANK_FROZEN),
    # -- the gateway: banks ---------------------------------------------------------
    Point("gateway.register.before-write", "a bank's new address has arrived, but is not saved", _P.MOVE, Store.WRITING),
    Point("gateway.register.before-connect", "a bank's address is on disk, but the gateway has not connected to it", _P.BANK_KILLED),
    Point("gateway.bank-stream.opened", "a bank has reported what it holds in doubt, but the gateway has not processed that", _P.BANK_KILLED),
    Point("gateway.bank-stream.renewed", "a new stream to a bank is open, while the old one still carries earlier messages", _P.ROTATION),
    Point("gateway.bank-stream.lost", "the stream to a bank has ended, but payments there are not refused yet", _P.BANK_KILLED),
    Point("gateway.inquiry.received", "a bank has asked about payments that it holds in doubt", _P.BANK_FROZEN),
    Point("gateway.inquiry.before-response", "the answer to a bank's inquiry is known, but not sent", _P.BANK_FROZEN),
    Point(
        "gateway.conflict.before-commit",
        "a contradiction between two records is written, but not committed",
        _P.CONTRADICTION,
        Store.WRITING,
    ),
    Point("gateway.heuristic.before-commit", "an operator's decision is written, but not committed", _P.RESOLUTION, Store.WRITING),
    Point("gateway.heuristic.after-commit", "an operator's decision is on disk, but nobody has been told", _P.RESOLUTION, Store.COMMITTED),
    # -- a bank: its life -----------------------------------------------------------
    Point("bank.start.before-parent-watch", "the flags are read, but the process is not tied to its supervisor yet", _P.RESTART),
    Point("bank.start.before-provisioning", "the books are open, but new accounts do not exist yet", _P.RESTART),
    Point("bank.accounts.before-commit", "new accounts are written, but not committed", _P.FIRST_START, Store.WRITING),
    Point("bank.accounts.after-commit", "new accounts are on disk, but nothing is served yet", _P.FIRST_START, Store.COMMITTED),
    Point("bank.start.listening", "it listens, but has not registered with the gateway", _P.RESTART),
    Point("bank.stop.requested", "it was told to stop while payments are in flight", _P.STOP),
    Point("bank.stop.calls-drained", "the gateway's stream is closed, but the books are open", _P.STOP),
    Point("bank.stop.database-closed", "the books are closed, but the process has not exited", _P.STOP),
    # -- a bank: a payment ----------------------------------------------------------
    Point("bank.prepare.received", "prepares have arrived, but none is processed"),
    Point("bank.decision.received", "decisions have arrived, but none is processed"),
    Point("bank.batch.collected", "a turn has collected its events, but processed none"),
    Point("bank.batch.before-write", "the results of a turn are known, but nothing is written", store=Store.WRITING),
    Point("bank.hold.before-commit", "a hold for a payment is written, but not committed", store=Store.WRITING),
    Point("bank.entry.before-commit", "a payment is posted, but not committed", store=Store.WRITING),
    Point("bank.batch.after-commit", "a turn is on disk, but the program does not know that yet", store=Store.COMMITTED),
    Point("bank.vote.before-send", "votes are on disk, but not sent to the gateway"),
    Point("bank.vote.after-send", "votes have been sent, but may never arrive"),
    Point("bank.entry.before-confirm", "payments are posted on disk, but not confirmed to the gateway"),
    Point("bank.entry.after-confirm", "posted payments have been confirmed, but the message may never arrive"),
    Point("bank.decision.without-hold", "a decision has arrived for a payment that the bank does not hold", _P.LATE),
    Point("bank.message.duplicate", "a message has arrived about a payment that is already in the journal", _P.LATE),
    Point("bank.conflict.before-report", "a message contradicts the bank's records, but that is not reported", _P.LATE),
    # -- a bank: the gateway --------------------------------------------------------
    Point("bank.gateway-stream.opened", "the gateway has opened a stream, but has not heard what the bank holds in doubt", _P.RESTART),
    Point("bank.gateway-stream.lost", "the gateway's stream has ended, but the bank has not reacted", _P.GATEWAY_KILLED),
    Point("bank.register.before-send", "it is about to register with the gateway", _P.GATEWAY_KILLED),
    Point("bank.register.after-response", "the gateway has registered it, but the bank has not noted that", _P.RESTART),
    Point("bank.inquiry.before-send", "it is about to ask about payments that it holds in doubt", _P.BANK_FROZEN),
    Point("bank.inquiry.after-response", "it has the gateway's answer about payments in doubt, but has posted none", _P.BANK_FROZEN),
    # -- any store: inside a commit ---------------------------------------------------
    Point("store.commit.before-fsync", "a commit is in the write-ahead log, but the log is not synced", store=Store.WRITING),
    Point("store.commit.after-fsync", "a commit is on disk, but SQLite has not returned", store=Store.COMMITTED),
    Point("store.checkpoint.half-written", "some pages of the write-ahead log are copied into the database", _P.STOP),
    Point("store.checkpoint.before-fsync", "all pages of the write-ahead log are copied into the database, which is not synced", _P.STOP),
    Point("store.checkpoint.after-fsync", "the database has everything from the write-ahead log, which has not been restarted", _P.STOP),
    # -- the gateway or a bank ------------------------------------------------------
    Point("node.certificate.before-swap", "a new certificate is loaded and valid, but not in use", _P.ROTATION),
    Point("node.schema.before-commit", "the tables are created, but not committed", _P.FIRST_START, Store.WRITING),
    # -- a client -------------------------------------------------------------------
    Point("client.payment.before-save", "a payment has its id, but is not saved", _P.SHELL),
    Point("client.outbox.before-save", "the outbox is open, but the payment is not in it", _P.SHELL, Store.WRITING),
    Point("client.outbox.after-save", "the payment is written to the outbox, but the program does not know that yet", _P.SHELL, Store.COMMITTED),
    Point("client.payment.after-save", "the payment is saved, but the user has not been told", _P.SHELL),
    Point("client.sender.waiting-for-lock", "another shell is sending, and this one waits for its turn", _P.SHELL_BEHIND),
    Point("client.sender.locked", "no other shell can send now, but no payment has been looked at", _P.SHELL),
    Point("client.sender.before-mark-sent", "a payment is about to be sent, but still marked as never sent", _P.SHELL),
    Point("client.outbox.before-update", "the outbox is open, but a payment's new state is not written", _P.SHELL, Store.WRITING),
    Point("client.outbox.after-update", "a payment's new state is written, but the program does not know that yet", _P.SHELL, Store.COMMITTED),
    Point("client.sender.after-mark-sent", "a payment is marked as sent, but has not been sent", _P.SHELL),
    Point("client.pay.after-send", "a payment has been sent, but its answer has not arrived, and perhaps never will", _P.SHELL),
    Point("client.sender.before-record-outcome", "the outcome has arrived, but is not in the outbox", _P.SHELL),
    Point("client.sender.after-record-outcome", "the outcome is in the outbox, but the user has not been told", _P.SHELL),
    Point("client.session.renewed", "an expired login has been renewed while payments wait", _P.SHELL_TOKEN),
    Point("client.sender.expired", "a payment has waited for too long, but is not marked as expired", _P.SHELL_EXPIRED),
    Point("client.sender.overdue", "a payment that was sent over a day ago is about to be sent again, to learn its outcome", _P.SHELL_OVERDUE),
    Point("client.outbox.after-cancel", "a payment is cancelled, but the user has not been told", _P.SHELL_CANCEL, Store.COMMITTED),
    # -- the supervisor -------------------------------------------------------------
    Point("supervisor.start.lock-taken", "it has locked the cluster's folder, but read nothing", _P.UP),
    Point("supervisor.start.before-listen", "it has locked the cluster's folder, but does not accept commands", _P.UP),
    Point("supervisor.start.listening", "it accepts commands, but has started no node", _P.UP),
    Point("supervisor.event.before-write", "something has happened to a node, but is not in the log", _P.RESTART),
    Point("supervisor.spawn.before-exec", "a node is about to be started", _P.RESTART),
    Point("supervisor.spawn.before-watch", "a node has been started, but nothing would notice its exit", _P.RESTART),
    Point("supervisor.spawn.started", "a node has been started, and the log says so", _P.RESTART),
    Point("supervisor.health-check.spawned", "the prober has been started, but checks no node yet", _P.UP),
    Point("supervisor.reap.before-wait", "a node has exited, but its process is not reaped", _P.RESTART),
    Point("supervisor.reap.after-wait", "a node's process is reaped, but nothing is decided about a restart", _P.RESTART),
    Point("supervisor.backoff.waiting", "a node is about to wait for its next start", _P.RESTART),
    Point("supervisor.stop.term-sent", "a node has been sent SIGTERM, but may not exit", _P.STOP),
    Point("supervisor.down.requested", "it was told to stop the cluster, but all nodes are running", _P.DOWN),
    Point("supervisor.down.gateway-stopped", "the gateway has stopped, but the banks are running", _P.DOWN),
    Point("supervisor.down.nodes-stopped", "all nodes have stopped, but it still accepts commands", _P.DOWN),
    Point("supervisor.down.socket-closed", "its socket is gone, but it still holds the lock on the folder", _P.DOWN),
    # -- the commands ---------------------------------------------------------------
    Point("up.start.before-prepare", "no other `up` can start the cluster, but no file has been created", _P.UP),
    Point("up.file.before-fsync", "a file's new version is written to a temporary file, but not synced", _P.FIRST_START),
    Point("up.file.before-rename", "a file's new version is complete in a temporary file", _P.FIRST_START),
    Point("up.file.after-rename", "the new file has replaced the old one, but the folder is not synced", _P.FIRST_START),
    Point("up.certificates.after-ca-key", "the certificate authority has a key, but no certificate", _P.FIRST_START),
    Point("up.certificates.after-leaf-key", "a node has a key, but no certificate", _P.FIRST_START),
    Point("up.start.after-prepare", "everything that the nodes need exists, but no supervisor has been started", _P.UP),
    Point("up.supervisor.before-plan", "a supervisor has been started, but does not know which nodes to run", _P.UP),
    Point("up.supervisor.after-plan", "a supervisor has its plan, but does not answer yet", _P.UP),
    Point("down.stopped", "everything has stopped, but the user has not been told", _P.DOWN),
    Point("down.half-wiped", "the certificates are deleted, but the books and logs are not", _P.WIPE),
)  # fmt: skip
