"""The codes of the warnings in a node's status. docs/reference/status-codes.md explains each code.

Programs decide by a warning's code. Its text is only for people, and may be reworded in any release.
"""

from dataclasses import dataclass
from enum import StrEnum, auto
from typing import Self

lazy from interbank.v1.operator_pb2 import GetStatusResponse

NEW_DISK_ADVICE = "With the package, `sudo cluster install` prepares a new disk"


class WarningCode(StrEnum):
    """A condition that needs an operator's attention. The values are public, so never rename a member."""

    UNKNOWN = auto()
    # Reported by any process.
    FILE_UNUSABLE = auto()
    LOG_UNWRITABLE = auto()
    CLOCK_WRONG = auto()
    CERTIFICATE_REVOKED = auto()
    CERTIFICATE_INVALID = auto()
    DISK_NEARLY_FULL = auto()
    DATABASE_UNAVAILABLE = auto()
    STATEMENT_REFUSED = auto()
    # Reported by the gateway.
    AUTHORITY_EXPIRING = auto()
    CLIENT_CERTIFICATE_EXPIRING = auto()
    BANK_CLOCK_WRONG = auto()
    DATABASE_DIVERGED = auto()
    DECISIONS_MISSING = auto()
    GONE_BACK_IN_TIME = auto()
    NOT_APPLIED = auto()
    ACCOUNTS_PENDING = auto()
    ACCOUNT_REFUSED = auto()
    CAP_NEARLY_REACHED = auto()
    SHORTFALL = auto()
    BANK_STATEMENT_OVERDUE = auto()
    MONTH_UNSIGNED = auto()
    DEBT_OVERDUE = auto()
    PAYOUT_OVERDUE = auto()
    PAYOUT_UNRESOLVED = auto()
    PAYOUT_MISMATCH = auto()
    MAIL_FAILING = auto()
    MAIL_POSTPONED = auto()
    MAIL_REJECTED = auto()
    MAIL_UNCONFIRMED = auto()
    COMMIT_LOG_BEHIND = auto()
    COMMIT_LOG_HUNG = auto()
    COMMIT_LOG_UNWRITABLE = auto()
    TRANSACTION_LOG_BEHIND = auto()
    TRANSACTION_LOG_UNWRITABLE = auto()
    # Reported by a bank.
    LEDGER_STOPPED = auto()
    LEDGER_FAILING = auto()
    LEDGER_BEHIND = auto()
    CEILING_NEARLY_REACHED = auto()
    # Reported only by `cluster bank status`.
    DEBT_OPEN = auto()
    DEBT_BLOCKED = auto()
    DEBT_REBILLED = auto()
    CLAIM_OVERDUE = auto()
    RECALL_WAITING = auto()
    IN_DOUBT_TOO_LONG = auto()
    NODE_NOT_SERVING = auto()
    GATEWAY_UNAVAILABLE = auto()
    # Added by the orchestrator.
    ALERTS_FAILING = auto()
    HEARTBEAT_FAILING = auto()
    APPLY_REJECTED = auto()
    BANK_DISCONNECTED = auto()
    WEB_NOT_SERVING = auto()
    REPLICA_NOT_SERVING = auto()
    TOKEN_KEY_DIFFERS = auto()
    BALANCE_CHECK_OVERDUE = auto()
    RENEWAL_OVERDUE = auto()
    REVOCATIONS_OUTDATED = auto()
    SETTINGS_DIFFER = auto()
    RESTART_NEEDED = auto()
    START_WOULD_FAIL = auto()
    UPGRADE_UNFINISHED = auto()
    PUBLIC_URL_FAILING = auto()
    PUBLIC_CERTIFICATE_EXPIRING = auto()
    DISK_FILLING = auto()
    PROVIDER_FAILING = auto()
    PASSKEYS_UNUSABLE = auto()
    NOT_CONFINED = auto()
    CHECK_FAILED = auto()
    BACKUPS_UNSCHEDULED = auto()
    BACKUP_FAILED = auto()
    BACKUP_MISSING = auto()
    BACKUP_OVERDUE = auto()
    AUDIT_FAILED = auto()
    AUDIT_INCOMPLETE = auto()
    REHEARSAL_FAILED = auto()
    OFFSITE_MISSING = auto()
    REPOSITORY_CHECK_FAILED = auto()
    SHIPMENT_FAILED = auto()
    SHIPMENT_MISSING = auto()
    SHIPMENT_OVERDUE = auto()
    SAVED_KEYS_OUTDATED = auto()

    @classmethod
    def _missing_(cls, _: object) -> Self:
        """Treat the code of a later release as `UNKNOWN`, which no command ever ignores."""
        return cls("unknown")


class DiskUse(StrEnum):
    """What the cluster writes to a disk. It is the subject of a warning about that disk."""

    DATABASES = "databases"
    LOGS = "logs"
    COMMIT_LOG = "commit log"
    BACKUPS = "backups"
    OFFSITE_COPY = "off-site copy"
    TEMPORARY_FILES = "temporary files"
    CONFIGURATION = "configuration"


@dataclass(frozen=True, slots=True)
class NodeWarning:
    """One warning. ``subject`` is the bank, client, setting or disk that it concerns, or is empty."""

    code: WarningCode
    text: str
    subject: str = ""


def add_warning(status: GetStatusResponse, code: WarningCode, text: str, subject: str = "") -> None:
    """Add a warning to ``status``, both with its code and as plain text."""
    status.coded_warnings.add(code=code, text=text, subject=subject)
    status.warnings.append(text)


def read_warnings(status: GetStatusResponse) -> list[NodeWarning]:
    """Return all warnings in ``status``."""
    return [NodeWarning(WarningCode(sent.code), sent.text, sent.subject) for sent in status.coded_warnings]


REAL_MONEY_WARNINGS = (
    WarningCode.SHORTFALL,
    WarningCode.BANK_STATEMENT_OVERDUE,
    WarningCode.MONTH_UNSIGNED,
    WarningCode.DEBT_OVERDUE,
    WarningCode.PAYOUT_OVERDUE,
    WarningCode.PAYOUT_UNRESOLVED,
    WarningCode.PAYOUT_MISMATCH,
)
"""The warnings for the treasurer, which say nothing about the health of the nodes."""
