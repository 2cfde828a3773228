"""The codes of the supervisor's events and reasons, and of backup warnings. See docs/reference/status-codes.md.

Programs decide by these codes, and never by the accompanying text. The values are public, so never change one.
"""

from enum import StrEnum, auto


class ReasonCode(StrEnum):
    """Why a process is not serving."""

    NONE = ""
    # The process is running, or runs on another host.
    NOT_CHECKED = auto()
    NOT_READY = auto()
    OPENING_ACCOUNTS = auto()
    NO_RESPONSE = auto()
    CERTIFICATE_ERROR = auto()
    WRONG_PROCESS = auto()
    PAUSED = auto()
    # The process has exited.
    EXITED = auto()
    CONFIG_ERROR = auto()
    RECOVERY_NEEDED = auto()
    TEMPORARY_FAILURE = auto()
    CRASHED = auto()
    KILLED = auto()
    KILLED_BY_CHAOS = auto()
    HUNG = auto()
    START_TIMED_OUT = auto()
    SPAWN_FAILED = auto()
    START_LIMIT_REACHED = auto()


class EventCode(StrEnum):
    """The type of an event in the supervisor's log."""

    STARTED = "started"
    TERMINATED = "terminated"
    RUNNING = "running"
    STOPPING = "stopping"
    STOPPED = "stopped"
    BACKOFF = "backoff"
    FATAL = "fatal"
    READY = "ready"
    NOT_READY = "not-ready"
    KILLED = "killed"
    CHAOS = "chaos"
    PAUSED = "paused"
    RESUMED = "resumed"
    FAULT_INJECTED = "fault-injected"
    FAULT_HEALED = "fault-healed"
    SUPERVISOR_STARTED = "supervisor-started"
    SUPERVISOR_STOPPED = "supervisor-stopped"
    PARENT_EXITED = "parent-exited"
    HEALTH_CHECKER_EXITED = "health-checker-exited"
    INSPECTOR_EXITED = "inspector-exited"
    PROXY_EXITED = "proxy-exited"
    CONFINEMENT_OUTDATED = "confinement-outdated"
    FILE_RECREATED = "file-recreated"
    APPLIED = "applied"
    NOT_APPLIED = "not-applied"
    ALERT = "alert"
    CERTIFICATE_RENEWAL = "certificate-renewal"
    BACKUP = "backup"
    REHEARSAL = "rehearsal"
    SHIPMENT = "shipment"


class BackupWarning(StrEnum):
    """A problem that did not prevent a backup."""

    PREVIOUS_BACKUP_UNUSABLE = auto()
    BANK_ABSENT = auto()
    BANK_DISPUTED = auto()
    HISTORY_REPLACED = auto()
    HISTORY_REWRITTEN = auto()
    BACKUP_MISPLACED = auto()
    BACKUP_NOT_PRIVATE = auto()
    BACKUP_NOT_SYNCED = auto()
    BACKUP_BUILT_LOCALLY = auto()
    KEYS_NOT_SAVED = auto()
    NOT_PRUNED = auto()
