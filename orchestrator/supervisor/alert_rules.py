"""The rules that decide when a problem becomes an alert, and what its message says. They do no IO.

- An alert begins once its problem has been present for ``after_s`` in total, so a flapping problem counts too.
- It ends once the problem has been absent for five times as long. That period doubles with each further alert
  about the same problem, until the problem stays away for a day. This is known as flap damping.
- A message is built only from a `Problem`, which has no free text. The text of a warning may quote a user, a
  payment or the output of a job, and never reaches this module.
- A waiting proposal is announced, but is no problem: it has no end to report, and leaves the heartbeat alone.

All times are durations, so neither a change of the clock nor a restart can begin or end an alert.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple, Self

from nodes.health.status import IN_DOUBT, NOT_SERVING, UNBALANCED, Problem
from nodes.telemetry.warning_codes import WarningCode

START_FAILED = Problem("supervisor", "start_failed")
STATUS_UNKNOWN = Problem("supervisor", "status_unknown")

PROPOSAL_NOTICE = "WAITING A change needs a second operator. Open Proposals in the staff console."

_OUTBOX_LINES_MAX = 50
_QUIET_FACTOR = 5
_QUIET_MAX_S = 6 * 3600.0
_SHORT_MEMORY_FACTOR = 30
"""A problem that has caused no alert is forgotten after an absence of this many times ``after_s``."""
_LONG_MEMORY_S = 86_400.0

_CHECK_BACKUP_DISK = "Check that the backup disk is mounted and has room, and run `cluster backup`."
_CHECK_REPOSITORY = "Check the repository's storage and the network, and run `cluster ship`."
_WORDING: dict[str, tuple[str, str]] = {
    START_FAILED.code: ("the cluster cannot start", "Read the error in `journalctl -u payments`."),
    NOT_SERVING: ("it is down, or keeps crashing", "Find the cause in `cluster events`, and run `cluster up`."),
    IN_DOUBT: ("a payment is stuck in doubt", "Run `cluster indoubt ls`."),
    UNBALANCED: ("the ledgers do not balance", "Run `cluster audit` at once."),
    WarningCode.WEB_NOT_SERVING: ("it is down, or keeps crashing", "Find the cause in `cluster events`."),
    WarningCode.DISK_NEARLY_FULL: ("its disk is nearly full, so payments are refused", "Free some disk space."),
    WarningCode.GONE_BACK_IN_TIME: (
        "the server has gone back in time, so payments and payouts are stopped",
        "Run `cluster down`, and then `cluster recover --from-repository` to bring the lost records back, or"
        " `cluster recover --keep-local` to give them up.",
    ),
    WarningCode.SHORTFALL: ("the real money does not cover the balances", "Open Reconciliation in the console."),
    WarningCode.BANK_STATEMENT_OVERDUE: ("a bank statement is overdue", "Upload it under Top-ups in the console."),
    WarningCode.MONTH_UNSIGNED: (
        "a month has been unsigned for three weeks",
        "Open Reconciliation in the console.",
    ),
    WarningCode.DEBT_OVERDUE: ("a bank's debt has been open for a week", "Open Settlement in the console."),
    WarningCode.PAYOUT_OVERDUE: ("a payout has been open for a week", "Open Payouts in the console."),
    WarningCode.PAYOUT_UNRESOLVED: ("a payout has come back, or is in doubt", "Open Payouts in the console."),
    WarningCode.PAYOUT_MISMATCH: ("a statement contradicts a payout", "Open Top-ups in the console at once."),
    WarningCode.MAIL_FAILING: ("mail to members cannot be sent", "Run `cluster doctor`."),
    WarningCode.MAIL_POSTPONED: ("a mail to a member was postponed", "Read the cause in `cluster status`."),
    WarningCode.MAIL_REJECTED: ("a mail to a member was given up", "Open Users in the console."),
    WarningCode.MAIL_UNCONFIRMED: ("mail to members awaits your confirmation", "Run `cluster apply`."),
    WarningCode.DISK_FILLING: ("a disk will soon be full", "Enlarge that disk, or move something off it."),
    WarningCode.PUBLIC_URL_FAILING: ("a public URL does not work", "Check the reverse proxy and its certificate."),
    WarningCode.PUBLIC_CERTIFICATE_EXPIRING: ("a public certificate expires soon", "Renew it."),
    WarningCode.SETTINGS_DIFFER: (
        "its settings differ from cluster.yaml",
        "Unless you have edited that file, follow the incident guide for a stolen operator's key.",
    ),
    WarningCode.RESTART_NEEDED: ("an edit of cluster.yaml is not in force", "Restart the cluster."),
    WarningCode.START_WOULD_FAIL: ("the cluster would not start again", "Run `cluster doctor`."),
    WarningCode.PROVIDER_FAILING: ("a login provider does not work", "Run `cluster doctor`."),
    WarningCode.NOT_CONFINED: ("a console or the API can read every key", "Run `cluster doctor`."),
    WarningCode.BACKUPS_UNSCHEDULED: ("no backups are scheduled", "Add the section `backups` to cluster.yaml."),
    WarningCode.BACKUP_FAILED: ("the scheduled backup failed", _CHECK_BACKUP_DISK),
    WarningCode.BACKUP_MISSING: ("the last backup is missing", _CHECK_BACKUP_DISK),
    WarningCode.BACKUP_OVERDUE: ("a backup is overdue", _CHECK_BACKUP_DISK),
    WarningCode.AUDIT_FAILED: ("the records have failed an audit", "Run `cluster audit` at once."),
    WarningCode.AUDIT_INCOMPLETE: ("a bank has missed the full audit", "Run `cluster backup` when it is up."),
    WarningCode.REHEARSAL_FAILED: ("the rehearsal of a recovery failed", "Read the cause in `cluster status`."),
    WarningCode.OFFSITE_MISSING: ("there is no off-site copy", "Read the cause in `cluster status`."),
    WarningCode.REPOSITORY_CHECK_FAILED: ("the off-site copy may be damaged", "Run `cluster ship --check`."),
    WarningCode.SHIPMENT_FAILED: ("the off-site shipment failed", _CHECK_REPOSITORY),
    WarningCode.SHIPMENT_MISSING: ("the off-site copy is incomplete", _CHECK_REPOSITORY),
    WarningCode.SHIPMENT_OVERDUE: ("an off-site shipment is overdue", _CHECK_REPOSITORY),
    WarningCode.SAVED_KEYS_OUTDATED: ("the saved keys are out of date", "Run `cluster keys save FILE.gpg`."),
    WarningCode.ALERTS_FAILING: ("some alerts cannot be delivered", "Run `cluster alerts test`."),
    WarningCode.HEARTBEAT_FAILING: ("the heartbeat cannot be delivered", "Run `cluster alerts test`."),
}
"""A summary and a first step for the commonest problems. Any other is named by its code, and `status` advises."""


@dataclass(frozen=True, slots=True)
class History:
    """What is remembered of one problem."""

    present_s: float = 0.0
    """The total time for which the problem has been present since its last alert ended."""
    absent_s: float = 0.0
    """The time since the problem was last present."""
    is_firing: bool = False
    alerts: int = 0
    """How many alerts the problem has caused."""


def advance(history: History, *, is_present: bool, elapsed_s: float, after_s: float) -> History | None:
    """Return the history of a problem after one more check, or None if the problem can be forgotten."""
    if is_present:
        history = replace(history, present_s=history.present_s + elapsed_s, absent_s=0.0)
        if history.present_s >= after_s and not history.is_firing:
            return replace(history, is_firing=True, alerts=history.alerts + 1)
        return history
    history = replace(history, absent_s=history.absent_s + elapsed_s)
    if history.is_firing:
        quiet_s = min(_QUIET_FACTOR * after_s * 2 ** min(history.alerts - 1, 20), _QUIET_MAX_S)
        return replace(history, present_s=0.0, is_firing=False) if history.absent_s >= quiet_s else history
    if history.absent_s < _SHORT_MEMORY_FACTOR * after_s:
        return history
    return replace(history, present_s=0.0) if history.alerts and history.absent_s < _LONG_MEMORY_S else None


def review(
    histories: Mapping[Problem, History],
    present: Collection[Problem],
    silent_nodes: Collection[str],
    *,
    elapsed_s: float,
    after_s: float,
) -> dict[Problem, History]:
    """Return all histories after one more check. A node in ``silent_nodes`` cannot say that a problem is over."""
    result = {}
    for problem in dict.fromkeys((*histories, *present)):
        history: History | None = histories.get(problem, History())
        if history and (problem in present or problem.node not in silent_nodes):
            history = advance(history, is_present=problem in present, elapsed_s=elapsed_s, after_s=after_s)
        if history:
            result[problem] = history
    return result


def find_news(
    histories: Mapping[Problem, History], told: Collection[Problem], *, is_failing: bool
) -> tuple[list[Problem], list[Problem]]:
    """Return the alerts that have begun and those that have ended, for a service that knows of those in ``told``.

    A service that ``is_failing`` is not told so, because that message could arrive only once it is untrue.
    """
    firing = [problem for problem, history in histories.items() if history.is_firing]
    begun = [
        problem
        for problem in firing
        if problem not in told
        and not histories[problem].absent_s
        and not (is_failing and problem.code == WarningCode.ALERTS_FAILING)
    ]
    return begun, [problem for problem in told if problem not in firing]


def describe_subject(histories: Mapping[Problem, History], told: Collection[Problem]) -> str:
    """Return the subject of a message. A problem that has gone is not counted, even before its alert ends."""
    count = sum(problem in histories and not histories[problem].absent_s for problem in told)
    if count:
        return "1 problem needs attention" if count == 1 else f"{count} problems need attention"
    return "no problem is present now" if told else "all problems are resolved"


class Line(NamedTuple):
    """One line in the outbox of a service. ``begun`` is the alert whose beginning it announces, if any."""

    text: str
    begun: Problem | None = None
    is_notice: bool = False

    @classmethod
    def load(cls, saved: Any, told: Collection[Problem]) -> Self:
        """Return a line of the state file. Release 3.1 saved only its text."""
        if isinstance(saved, str):
            begun = next((alert for alert in told if saved.endswith(describe(alert, has_ended=False))), None)
            return cls(saved, begun, saved.endswith(PROPOSAL_NOTICE))
        text, begun, is_notice = saved
        return cls(text, begun and Problem(*begun), is_notice)


def shorten_outbox(lines: Sequence[Line], told: Collection[Problem]) -> list[Line]:
    """Return the newest lines of an outbox, and before them the beginning of each older alert that continues."""
    older = {line.begun: line for line in lines[:-_OUTBOX_LINES_MAX] if line.begun in told}
    return [*older.values(), *lines[-_OUTBOX_LINES_MAX:]]


@dataclass(frozen=True, slots=True)
class Notices:
    """What is remembered of the announcements of proposals."""

    announced_us: int = 0
    """The ``newest_proposal_us`` that the last announcement covered."""
    unannounced_s: float = 0.0
    """The time for which a newer proposal has been waiting."""
    pause_s: float = 0.0
    """The time until another announcement is allowed."""


def review_proposals(
    notices: Notices, newest_us: int | None, *, elapsed_s: float, after_s: float
) -> tuple[Notices, bool]:
    """Return the state after one more check, and whether to announce that proposals are waiting.

    ``newest_us`` is the gateway's ``newest_proposal_us``, or None if the gateway has not reported. A proposal is
    announced after ``after_s``, unless a colleague has accepted it by then. One announcement covers all proposals
    so far, and the next follows no sooner than five times ``after_s`` later.
    """
    notices = replace(notices, pause_s=max(0.0, notices.pause_s - elapsed_s))
    if newest_us is None:
        return notices, False
    if newest_us <= notices.announced_us:
        # Going back with the gateway keeps a clock that was once ahead from hiding later proposals.
        return replace(notices, announced_us=newest_us, unannounced_s=0.0), False
    if notices.unannounced_s + elapsed_s < after_s or notices.pause_s:
        return replace(notices, unannounced_s=notices.unannounced_s + elapsed_s), False
    return Notices(newest_us, pause_s=_QUIET_FACTOR * after_s), True


def describe(problem: Problem, *, has_ended: bool) -> str:
    """Return the line of a message that announces the beginning or the end of an alert."""
    summary, advice = _WORDING.get(problem.code, (problem.code.replace("_", " "), ""))
    text = f"{problem.node}: {summary}{f' ({problem.subject})' if problem.subject else ''} [{problem.code}]."
    return f"RESOLVED {text}" if has_ended else f"PROBLEM {text} {advice}".rstrip()
