"""What the session's commands return, for `rendering`."""

from dataclasses import dataclass

from interbank import ActiveSession, Balances, OutboxItem, PaymentView, SessionInfo
from orchestrator.shell.statement import Period, Statement


@dataclass(frozen=True, slots=True)
class LoggedIn:
    """The user is logged in; the ``waiting`` payments will be sent."""

    session: SessionInfo
    waiting: tuple[OutboxItem, ...]


@dataclass(frozen=True, slots=True)
class NamedOnly:
    """The gateway is unavailable: this user's payments are saved, and sent once it accepts the login."""

    user: str


@dataclass(frozen=True, slots=True)
class LoggedOut:
    """The login has ended; the ``waiting`` payments are sent after the next one."""

    user: str
    waiting: tuple[OutboxItem, ...]


@dataclass(frozen=True, slots=True)
class PasswordChanged:
    """The user has a new password, and all other logins have ended."""

    user: str


@dataclass(frozen=True, slots=True)
class LoggedInAt:
    """The user's active logins."""

    logins: tuple[ActiveSession, ...]


@dataclass(frozen=True, slots=True)
class Sent:
    """The current state of a payment, final or waiting; ``trouble`` says what it waits for."""

    item: OutboxItem
    trouble: str = ""


@dataclass(frozen=True, slots=True)
class Listed:
    """Payments, latest first, from the point of view of ``user``; ``has_more`` if there are older ones."""

    user: str
    payments: tuple[PaymentView, ...]
    has_more: bool = False


@dataclass(frozen=True, slots=True)
class Stated:
    """The movements on each account in a period."""

    period: Period
    statements: tuple[Statement, ...]


@dataclass(frozen=True, slots=True)
class Outboxed:
    """Outbox items. ``was_sent`` if the command was to send them; ``trouble`` says why some still wait."""

    items: tuple[OutboxItem, ...]
    was_sent: bool = False
    trouble: str = ""


Result = (
    LoggedIn | NamedOnly | LoggedOut | PasswordChanged | LoggedInAt | Balances | Sent | Listed | Stated | Outboxed
)
