"""Judges a campaign: compares what clients were told with what the files contain.

It reads the database files of the stopped nodes and asks no running node: whatever a client was told must be
there. Most faults are found by the audit (`nodes.audit.checks`); rules about histories are added here. Each
check says how much it examined, since a check that saw nothing has proved nothing.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from itertools import chain
from pathlib import Path
from typing import NamedTuple
from uuid import UUID

from nodes.audit.checks import audit
from nodes.core.models import Outcome
from nodes.core.records import BankRecords, ClientReceipt, GatewayRecords, decision_from_row, entry_from_row
from nodes.storage.sqlite.reader import open_databases
from orchestrator.chaos.run.history import COMMITTED, DECLINED, OUTCOMES, REFUSED, UNKNOWN, Attempt, Look
from orchestrator.ops.audit import make_receipt

_ENDED = ("backoff", "exited", "fatal", "proxy-exited", "internal-error")
"""Events of a process, or a part of the supervisor, that ended without being told to."""
_BROKEN = re.compile("killed by chaos|killed by signal (9|15)|exit code 75|.*disk I/O error")
"""Exits explained by injected faults; any other is the process's own fault, such as that of a node that hung."""
_NO_MONEY, _NO_VOTE = "insufficient_funds", "bank_unavailable"
_SHOWN = 20

Line = Attempt | Look


class Evidence(NamedTuple):
    """Everything that is judged: the files, what clients recorded, and what did not finish in time.

    ``faults`` counts the planned faults; ``undone`` lists those that could not be injected, with the reason.
    ``is_all`` means that nobody else has ever paid in this cluster, so every record must come from these
    clients. ``poor`` is the only user who may lack the money for a payment. ``events`` are the supervisor's.
    """

    gateway: Path
    banks: Mapping[str, Path]
    lines: Sequence[Line]
    unfinished: Sequence[str] = ()
    faults: int = 0
    undone: Sequence[str] = ()
    is_all: bool = False
    poor: str = ""
    events: Sequence[Mapping[str, str]] = ()


class Check(NamedTuple):
    """One rule: its claim, how many things it examined, and what contradicts the claim."""

    name: str
    claim: str
    examined: int
    findings: tuple[str, ...]

    @property
    def is_passed(self) -> bool:
        """Whether nothing contradicts the claim."""
        return not self.findings


def judge(evidence: Evidence) -> list[Check]:
    """Return the results of all checks; raises `nodes.storage.sqlite.database.DatabaseError`."""
    attempts = [line for line in evidence.lines if isinstance(line, Attempt)]
    looks = [line for line in evidence.lines if isinstance(line, Look)]
    told = collect_told(attempts)
    found: defaultdict[str, list[str]] = defaultdict(list)
    with open_databases(evidence.gateway, dict(evidence.banks)) as (gateway, banks):
        report = audit(gateway, banks, told)
        for finding in report.findings_and_alarms:
            found[finding.check].append(str(finding))
        for bank in banks:
            found["never overspent"] += find_overspending(bank)
            found["holds"] += [
                f"still held: {hold.amount_minor} of {hold.debit_account} at {bank.name}" for hold in bank.holds
            ]
        found["asked"] = _find_unasked(gateway, attempts) if evidence.is_all else []
    examined = {
        "outcomes": len(told),
        "decisions": report.decisions,
        "entries": report.entries,
        "currencies": len(report.money),
        "all decisions": report.decisions if evidence.is_all else 0,
    }
    audited = [_check(name, claim, examined[what], found.pop(name, [])) for name, what, claim in _AUDITED]
    audited += [_check(name, "found by the audit", report.decisions, each) for name, each in found.items()]
    return [*audited, *_judge_histories(attempts, looks, evidence)]


_AUDITED = (
    ("receipt", "outcomes", "every outcome that a client was told is in the files"),
    ("atomicity", "decisions", "each payment happened at all of its banks, or at none"),
    ("exactly once", "entries", "no payment happened twice"),
    ("money", "currencies", "no money was made or lost"),
    ("never overspent", "entries", "no account was below zero after any entry"),
    ("double entry", "entries", "the balance of every account matches its journal"),
    ("holds", "entries", "nothing is held or in doubt"),
    ("chain", "decisions", "no record was altered"),
    ("checkpoint", "decisions", "no record is missing from the end of a file"),
    ("asked", "all decisions", "every recorded payment was requested by a client"),
)
"""Each check of the files: its name, what it examines, and its claim."""


def collect_told(attempts: Iterable[Attempt]) -> list[ClientReceipt]:
    """Return the final outcomes that clients were told, one for each payment."""
    told = {each.request.payment_id: each for each in attempts if each.outcome in OUTCOMES and not each.is_mutated}
    return [make_receipt(each.payer, each.request, Outcome[each.outcome.upper()]) for each in told.values()]


def _find_unasked(gateway: GatewayRecords, attempts: Iterable[Attempt]) -> list[str]:
    """Return recorded payments that no client asked for, such as one repeated under another id."""
    asked = {(UUID(each.request.payment_id).bytes, each.payer) for each in attempts}
    decided = (decision_from_row(row).payment for page in gateway.decisions() for row in zip(*page, strict=True))
    return [
        f"payment {UUID(bytes=payment.payment_id)} of {payment.payer}"
        for payment in decided
        if payment.key not in asked
    ]


def find_overspending(bank: BankRecords) -> list[str]:
    """Fold a journal entry by entry; return the customers' accounts that were ever below zero."""
    balances: dict[str, int] = {}
    found: dict[str, str] = {}
    for row in chain.from_iterable(zip(*page, strict=True) for page in bank.entries()):
        sequence, entry = row[0], entry_from_row(row)
        if entry.outcome != Outcome.COMMITTED:
            continue
        balances[entry.debit_account] = balances.get(entry.debit_account, 0) - entry.amount_minor
        balances[entry.credit_account] = balances.get(entry.credit_account, 0) + entry.amount_minor
        left = balances[entry.debit_account]
        if left < 0 and not entry.debit_account.startswith("@"):
            said = f"{entry.debit_account}@{bank.name} has {left} after entry {sequence}"
            found.setdefault(entry.debit_account, said)
    return list(found.values())


def _judge_histories(attempts: list[Attempt], looks: list[Look], evidence: Evidence) -> list[Check]:
    mutated = [attempt for attempt in attempts if attempt.is_mutated and attempt.outcome != UNKNOWN]
    sent = [attempt for attempt in attempts if not attempt.is_mutated]
    ended = [attempt for attempt in sent if attempt.outcome in OUTCOMES]
    idle = "no client was ever told that a payment was committed, so this run proves nothing"
    done = evidence.faults - len(evidence.undone)
    return [
        _check("stable", "an outcome that a client was told never changes", len(ended), _find_changes(ended)),
        _check(
            "reasons",
            "payments fail only for lack of money or of a vote",
            len(ended),
            [
                f"{_describe(each)} was {each.outcome}: {each.detail}"
                for each in sent
                if each.outcome in (DECLINED, REFUSED)
                and each.detail != _NO_VOTE
                and (each.detail, each.payer) != (_NO_MONEY, evidence.poor)
            ],
        ),
        _check(
            "bodies",
            "a different payment under a used id is always refused",
            len(mutated),
            [f"{_describe(each)} was {each.outcome}" for each in mutated if each.outcome != REFUSED],
        ),
        _check(
            "reads",
            "what clients read is consistent with what they were told",
            len(looks),
            [
                f"{each.client}: {each.what}: {each.found}, not {each.at_least} to {each.at_most}"
                for each in looks
                if not each.is_consistent
            ],
        ),
        _check(
            "ended",
            "once all faults have ended, every payment gets an outcome",
            len({each.request.payment_id for each in sent}),
            [
                *evidence.unfinished,
                *_find_unended(attempts),
                *([] if any(each.outcome == COMMITTED for each in ended) else [idle]),
            ],
        ),
        _check(
            "alive",
            "no process failed except by an injected fault",
            sum(event["event"] == "started" for event in evidence.events),
            [
                f"{event['node'] or 'supervisor'}: {event['text']}"
                for event in evidence.events
                if event["event"] in _ENDED and not _BROKEN.match(event["text"])
            ],
        ),
        # A fault may be impossible at its time, for example without a supervisor. If all were, nothing was tested.
        _check("broken", "the scheduled faults were injected", done, [] if done else evidence.undone),
    ]


def _find_changes(ended: Iterable[Attempt]) -> list[str]:
    first: dict[str, Attempt] = {}
    changes = []
    for attempt in ended:
        before = first.setdefault(attempt.request.payment_id, attempt)
        if (before.outcome, before.detail) != (attempt.outcome, attempt.detail):
            changes.append(
                f"{_describe(attempt)} was {before.outcome} {before.detail} to {before.client},"
                f" then {attempt.outcome} {attempt.detail}"
            )
    return changes


def _find_unended(attempts: Iterable[Attempt]) -> list[str]:
    last = {(each.client, each.request.payment_id, each.is_mutated): each for each in attempts}
    return [f"{_describe(each)}: {each.detail}" for each in last.values() if each.outcome == UNKNOWN]


def _describe(attempt: Attempt) -> str:
    return f"{attempt.client}: payment {attempt.request.payment_id}"


def _check(name: str, claim: str, examined: int, findings: Sequence[str]) -> Check:
    shown = list(findings[:_SHOWN])
    if len(findings) > _SHOWN:
        shown.append(f"and {len(findings) - _SHOWN} more")
    return Check(name, claim, examined, tuple(shown))
