"""The checker: the invariants that must hold regardless of the faults injected into a cluster.

The checks of a finished run compare the history with the databases of the stopped nodes. They return a `Verdict`
for each invariant, which includes the number of items examined, because a check that examined nothing proves
nothing.

The checks of a running cluster are meant to be used between two faults. They return a line for each violation.
"""

import json
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import chain, zip_longest
from operator import not_
from pathlib import Path
from typing import NamedTuple
from uuid import UUID

from interbank import Balance, ClientError
from interbank.deadlines import deadlines
from interbank.v1.account_pb2 import ListAccountsRequest
from interbank.v1.operator_pb2 import CreateSnapshotRequest
from nodes.audit.checks import AuditReport, audit
from nodes.common.errors import CommandError
from nodes.common.location import Location
from nodes.common.waiting import poll, while_shrinking
from nodes.control.codes import EventCode, ReasonCode
from nodes.core.history.records import BankRecords, GatewayRecords
from nodes.core.ledger import Account, post_to
from nodes.core.models import IdempotencyKey, Kind, Outcome
from nodes.core.process_names import GATEWAY
from nodes.core.settlement import Positions
from nodes.telemetry.archives import read_log
from nodes.wire.codec import positions_from_proto
from orchestrator.admin.client import connect_gateway
from orchestrator.admin.money.accounts import list_accounts
from orchestrator.admin.money.audit import make_receipt, read_stopped
from orchestrator.lab.harness import kinds
from orchestrator.lab.harness.checkout_model import CheckoutModel
from orchestrator.lab.harness.cluster import ClusterHandle
from orchestrator.lab.harness.workload import (
    COMMITTED,
    DECLINED,
    OUTCOMES,
    REJECTED,
    UNKNOWN,
    Attempt,
    History,
    ReadOp,
    Transaction,
)

_MAX_FINDINGS = 20
_EXIT_EVENTS = EventCode.BACKOFF, EventCode.FATAL, EventCode.PROXY_EXITED
"""The supervisor's events about a process that ended without a request to."""
_GATEWAYS_KINDS = Kind.EXPIRY, Kind.SETTLEMENT, Kind.OPEN, Kind.REQUEST_EXPIRY, Kind.TERMINATION
"""No client requests these."""
_INJECTED_EXITS = ReasonCode.KILLED_BY_CHAOS, ReasonCode.KILLED, ReasonCode.TEMPORARY_FAILURE


class Verdict(NamedTuple):
    """The result of checking one invariant: how many things were examined, and the violations."""

    name: str
    claim: str
    examined: int
    findings: tuple[str, ...]

    @property
    def is_passed(self) -> bool:
        """Whether the invariant holds."""
        return not self.findings


def verdict(name: str, claim: str, examined: int, findings: Iterable[str]) -> Verdict:
    """Return a verdict that lists the first findings and counts the others."""
    listed = list(findings)
    if len(listed) > _MAX_FINDINGS:
        listed[_MAX_FINDINGS:] = [f"and {len(listed) - _MAX_FINDINGS} more"]
    return Verdict(name, claim, examined, tuple(listed))


def all_findings(verdicts: Iterable[Verdict]) -> list[str]:
    """Return the findings of all verdicts."""
    return [finding for each in verdicts for finding in each.findings]


# -- a finished run -------------------------------------------------------------------


def check_audit(report: AuditReport, receipts: int = 0) -> list[Verdict]:
    """Return a verdict for each check of an audit that compared the records with ``receipts`` outcomes."""
    findings: defaultdict[str, list[str]] = defaultdict(list)
    for finding in report.findings_and_warnings:
        findings[finding.check].append(str(finding))
    claims = {
        "receipt": ("every acknowledged outcome is in the databases", receipts),
        "atomicity": ("each payment and each group happened at all of its banks, or at none", report.decisions),
        "exactly once": ("no payment happened twice", report.entries),
        "money": ("no money was created or lost", len(report.money)),
        "double entry": ("the balance of every account matches its journal", report.entries),
        "chain": ("no record was altered", report.decisions),
        "checkpoint": ("no record is missing from the end of a database", report.decisions),
    }
    claims |= dict.fromkeys(findings.keys() - claims, ("the audit reports nothing else", report.decisions))
    return [verdict(name, claim, examined, findings[name]) for name, (claim, examined) in claims.items()]


def check_databases(
    gateway_at: Location,
    banks_at: Mapping[str, Location],
    attempts: Sequence[Attempt],
    *,
    is_complete: bool,
    transaction_logs: Sequence[Path] = (),
    history: History | None = None,
) -> list[Verdict]:
    """Compare the databases of a stopped cluster with each other and with the acknowledged outcomes.

    Set ``is_complete`` if ``attempts`` contains every payment that was ever requested in this cluster. Each of the
    ``transaction_logs`` must list exactly the gateway's decisions. ``history`` contains the responses that the
    workers in `kinds` and `checkout` received, if those workers ran. Raises
    `nodes.storage.errors.DatabaseError`.
    """
    acknowledged = {a.request.payment_id: a for a in attempts if a.outcome in OUTCOMES and not a.is_conflict}
    receipts = [make_receipt(a.payer, a.request, Outcome[a.outcome.upper()]) for a in acknowledged.values()]
    told = history.transactions if history else []
    with read_stopped(gateway_at, banks_at) as (gateway, banks):
        report = audit(gateway, banks, receipts)
        # A bank with its own ledger has only net flows, which may be negative.
        overdrafts = [line for bank in banks if not bank.has_own_ledger for line in _overdrafts(bank)]
        holds = [f"still held: {h.amount_minor} of {h.debit_account} at {b.name}" for b in banks for h in b.holds]
        checkout = CheckoutModel(history.checkout, chain.from_iterable(gateway.decisions())) if history else None
        requested = checkout.requested_keys() if checkout else set()
        unrequested = list(_unrequested(gateway, attempts, told, requested)) if is_complete else []
        differences = [line for path in transaction_logs for line in _log_differences(gateway, path)]
        of_kinds = _check_kinds(gateway, history) if history else []
    logged = len(transaction_logs) * report.decisions
    traced = report.decisions if is_complete else 0
    return [
        *check_audit(report, len(receipts)),
        verdict("overdraft", "no account was below zero after any entry", report.entries, overdrafts),
        verdict("holds", "nothing is held or in doubt", report.entries, holds),
        verdict("requested", "every recorded payment was requested by a client", traced, unrequested),
        *[verdict("logs", "every replica's transactions.json is complete", logged, differences)] * bool(logged),
        *of_kinds,
        *(check_checkout(checkout) if checkout else []),
    ]


def check_checkout(model: CheckoutModel) -> list[Verdict]:
    """Return a verdict for each rule of payment requests and mandates."""
    checks = {
        "requests": (
            "a payment request ends at most once, and is paid on its original terms",
            ["create"],
            model.check_requests,
        ),
        "checkout": (
            "every response to a merchant or payer matches the records",
            ["create", "read", "approve", "charge"],
            model.check_responses,
        ),
        "cancellations": (
            "a cancellation reports how the request actually ended",
            ["cancel"],
            model.check_cancellations,
        ),
        "mandates": (
            "charges stay within their mandate's per-charge and per-period limits",
            ["charge"],
            model.check_limits,
        ),
        "revocations": (
            "no charge follows a revocation, and the banks are notified",
            ["revoke"],
            model.check_revocations,
        ),
        "checkout reasons": (
            "approvals and charges are declined only for valid reasons",
            ["approve", "charge"],
            model.check_declines,
        ),
    }
    return [
        verdict(name, claim, len(model.calls(*actions)), check())
        for name, (claim, actions, check) in checks.items()
    ]


def _check_kinds(gateway: GatewayRecords, history: History) -> list[Verdict]:
    told, model = history.transactions, kinds.Model(history.transactions)
    responses = kinds.check_responses(told, chain.from_iterable(gateway.decisions()))
    windows = kinds.check_windows(history.windows, chain.from_iterable(gateway.decisions()))
    rules = (
        "refunds never exceed their payment, an authorization ends only once, and limits and freezes are enforced"
    )
    return [
        verdict("kinds", "responses to the other kinds of transaction match the records", len(told), responses),
        verdict("rules", rules, len(model.transactions), model.check_rules()),
        verdict(
            "reasons",
            "the other kinds of transaction are declined only for valid reasons",
            len(model.transactions),
            model.check_declines(),
        ),
        verdict("windows", "every settlement window adds up, and was settled once", len(history.windows), windows),
    ]


def _overdrafts(bank: BankRecords) -> list[str]:
    """Replay a journal; return the first overdraft of each customer's account."""
    accounts: dict[str, Account] = {}
    overdrafts: dict[str, str] = {}
    for entry in (each for page in bank.entries() for each in page):
        if entry.outcome == Outcome.COMMITTED:
            names = entry.debit_account, entry.credit_account
            debit, credit = (accounts.setdefault(name, Account(name, entry.currency)) for name in names)
            post_to(debit, credit, entry)
            if debit.available < 0 and debit.is_customer:
                overdrafts.setdefault(
                    debit.name, f"{debit.name}@{bank.name} has {debit.available} after entry {entry.sequence}"
                )
    return list(overdrafts.values())


def _unrequested(
    gateway: GatewayRecords, attempts: Iterable[Attempt], told: Iterable[Transaction], others: set[IdempotencyKey]
) -> Iterator[str]:
    """Yield the recorded payments that no client requested, such as one that was retried under a new key."""
    requested = others | {(UUID(each.request.payment_id).bytes, each.payer) for each in attempts}
    requested |= {(UUID(each.payment_id).bytes, each.initiator) for each in told}
    for transaction in (each.transaction for page in gateway.decisions() for each in page):
        if transaction.key not in requested and transaction.kind not in _GATEWAYS_KINDS:
            yield f"payment {UUID(bytes=transaction.payment_id)} of {transaction.payer}"


def _log_differences(gateway: GatewayRecords, path: Path) -> Iterator[str]:
    """Yield the first line of a transactions.json that is missing, surplus, or not the decision of that number."""
    lines = map(json.loads, read_log(path))
    logged = ((line["sequence"], line["payment_id"], line["outcome"]) for line in lines)
    decided = (
        (each.sequence, str(UUID(bytes=each.transaction.payment_id)), each.outcome.name.lower())
        for page in gateway.decisions()
        for each in page
    )
    for line, decision in zip_longest(logged, decided):
        if line != decision:
            yield f"{path} has {line} where the database has {decision}"
            return


def check_history(
    attempts: Sequence[Attempt], reads: Sequence[ReadOp] = (), *, may_lack_funds: str, errors: Iterable[str] = ()
) -> list[Verdict]:
    """Check a history for internal consistency, without reading any database.

    Only payments of the user ``may_lack_funds`` may be declined for insufficient funds. ``errors`` lists the
    operations that failed to complete after the faults had ended.
    """
    conflicts = [each for each in attempts if each.is_conflict and each.outcome != UNKNOWN]
    payments = [each for each in attempts if not each.is_conflict]
    decided = [each for each in payments if each.outcome in OUTCOMES]
    unjustified = (
        describe_attempt(each)
        for each in payments
        if each.outcome in (DECLINED, REJECTED)
        and each.detail not in ("bank_unavailable", "other_leg_declined")
        and (each.detail, each.payer) != ("insufficient_funds", may_lack_funds)
    )
    accepted_conflicts = (describe_attempt(each) for each in conflicts if each.outcome != REJECTED)
    stale_reads = (
        f"{read.client}: {read.subject}: {read.value}, expected {read.minimum} to {read.maximum}"
        for read in reads
        if not read.is_consistent
    )
    last_attempts = {(each.client, each.request.payment_id, each.is_conflict): each for each in attempts}
    incomplete = [*errors, *(describe_attempt(each) for each in last_attempts.values() if each.outcome == UNKNOWN)]
    if not any(each.outcome == COMMITTED for each in decided):
        incomplete.append("no payment committed, so this run proves nothing")
    keys = len({each.request.payment_id for each in payments})
    return [
        verdict("finality", "an acknowledged outcome never changes", len(decided), _changed_outcomes(decided)),
        verdict(
            "declines", "payments fail only for insufficient funds or a missing vote", len(decided), unjustified
        ),
        verdict(
            "idempotency",
            "a different payment with a used idempotency key is rejected",
            len(conflicts),
            accepted_conflicts,
        ),
        verdict("reads", "clients read their own writes", len(reads), stale_reads),
        verdict("liveness", "after the faults have ended, every payment gets an outcome", keys, incomplete),
    ]


def _changed_outcomes(decided: Iterable[Attempt]) -> Iterator[str]:
    first_attempts: dict[str, Attempt] = {}
    for attempt in decided:
        first = first_attempts.setdefault(attempt.request.payment_id, attempt)
        if (first.outcome, first.detail) != (attempt.outcome, attempt.detail):
            received = f"{first.outcome} {first.detail}".rstrip()
            yield f"{describe_attempt(attempt)}, but {first.client} had received {received}"


def describe_attempt(attempt: Attempt) -> str:
    """Return who made an attempt and how it ended, as the start of a finding."""
    detail = f" ({attempt.detail})" if attempt.detail else ""
    return f"{attempt.client}: payment {attempt.request.payment_id} was {attempt.outcome}{detail}"


def check_exits(events: Sequence[Mapping[str, str]]) -> Verdict:
    """Check the supervisor's events for processes that crashed or hung by themselves, even if they recovered."""
    crashes = (
        f"{event['node'] or 'supervisor'}: {event['text']}"
        for event in events
        if event["event"] in _EXIT_EVENTS and event.get("reason_code") not in _INJECTED_EXITS
    )
    starts = sum(event["event"] == EventCode.STARTED for event in events)
    return verdict("crashes", "no process failed except by an injected fault", starts, crashes)


def check_injections(scheduled: int, skipped: Sequence[str]) -> Verdict:
    """Check that at least one scheduled fault was injected, because otherwise the run tested nothing."""
    injected = scheduled - len(skipped)
    return verdict("faults", "the scheduled faults were injected", injected, [] if injected else skipped)


# -- a running cluster ----------------------------------------------------------------


def check_in_doubt(cluster: ClusterHandle) -> list[str]:
    """Check that no bank has in-doubt transactions, waiting while their number falls. Stop the payments first."""
    counts: dict[str, int] = {}

    def check_banks() -> list[str]:
        findings = []
        for name in cluster.config.banks:
            try:
                status = cluster.leader_status(name)
                counts[name] = status.bank.in_doubt
                if not status.HasField("bank"):
                    findings.append(f"{name} has no leader")
                elif in_doubt := status.bank.in_doubt:
                    findings.append(f"{name} still has {in_doubt} transactions in doubt")
            except (ClientError, CommandError) as error:
                findings.append(f"{name} does not report its status: {error}")
        return findings

    return poll(check_banks, not_, deadline=while_shrinking(lambda: sum(counts.values())))


def check_balances(cluster: ClusterHandle, history: History) -> Verdict:
    """Compare the accounts used by `kinds` with the model, allowing time for expiries. Stop the workers first."""
    model, count = kinds.Model(history.transactions), len(kinds.OPENING_MINOR) * len(cluster.config.banks)

    def compare() -> list[str]:
        try:
            found = [
                each
                for user in kinds.OPENING_MINOR
                for each in list_accounts(gateway, ListAccountsRequest(user=user)).accounts
            ]
        except ClientError as error:
            return [f"the accounts cannot be listed: {error}"]
        missing = [f"only {len(found)} of {count} accounts are listed"] * (len(found) < count)
        return [*missing, *model.check_balances(map(Balance.from_proto, found))]

    with connect_gateway(cluster.config) as gateway:
        findings = poll(compare, not_)
    return verdict("balances", "balances, reservations and statuses follow from the responses", count, findings)


def count_committed(cluster: ClusterHandle) -> int:
    """Return how many transactions the gateway has recorded as committed, including those that open accounts."""
    return cluster.leader_status(GATEWAY).gateway.committed


def check_recorded(acknowledged: int, recorded: int) -> list[str]:
    """Check that no acknowledged commit is lost. More may be recorded, since a response can be lost."""
    return [f"{acknowledged} payments were acknowledged, but only {recorded} are recorded"] * (
        recorded < acknowledged
    )


def snapshot_positions(cluster: ClusterHandle) -> Positions:
    """Return the banks' positions in a consistent snapshot. Raises `CommandError` if a bank stays unavailable."""

    def take_snapshot() -> Positions:
        with suppress(ClientError):
            return positions_from_proto(gateway.call(CreateSnapshotRequest(), deadlines.slow_call_s).banks)
        return {}

    with connect_gateway(cluster.config) as gateway:
        positions = poll(take_snapshot)
    if not positions:
        raise CommandError("could not take a consistent snapshot of the banks: see `cluster status`")
    return positions
