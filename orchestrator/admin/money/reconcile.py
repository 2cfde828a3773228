"""Reconciles a bank's own ledger with its node's records, and formats the result.

The bank's node performs the comparison.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from typing import NamedTuple

from interbank import ClientError
from interbank.connector import OWN_ACCOUNTS, UNAPPLIED
from interbank.money import format_money
from interbank.sanitize import escape_unprintable
from interbank.v1.bank_pb2 import ReconcileRequest, ReconcileResponse
from interbank.v1.operator_pb2 import GetStatusRequest
from nodes.audit.reconcile import Finding
from nodes.common.errors import CommandError
from nodes.core.own_ledger.participant import BACKLOG_AGE_MAX_US
from orchestrator.admin.client import AdminClient, connect_bank
from orchestrator.config.topology import ClusterConfig
from orchestrator.output.console import render_table
from orchestrator.output.formats import pluralize

_ATTEMPTS = 3
_TIMEOUT_S = 3600.0
"""The bank reads every transfer that it has ever made, and gives up on a ledger that stops answering."""


class Correction(NamedTuple):
    """The results of the comparisons before and after a correction."""

    before: ReconcileResponse
    after: ReconcileResponse

    @property
    def unapplied_minor(self) -> dict[str, int]:
        """The amount that the correction posted to `UNAPPLIED` instead of each customer's account.

        Amounts are in minor units, and are negative if `UNAPPLIED` was debited.
        """
        changes = Counter(_unapplied(self.after))
        changes.subtract(_unapplied(self.before))
        return {name: minor for name, minor in changes.items() if minor}


def compare_ledger(bank: AdminClient) -> ReconcileResponse:
    """Compare a bank's own ledger with its node's records. Raises `interbank.ClientError`."""
    return bank.call(ReconcileRequest(), _TIMEOUT_S)


def is_reconciled(found: ReconcileResponse) -> bool:
    """Return whether the ledger matches the node's records and the node has not stopped."""
    return not (found.difference_count or found.findings or found.stopped)


def correct_ledger(
    bank: AdminClient, confirm: Callable[[ReconcileResponse], None], *, actor: str, reason: str
) -> Correction:
    """Correct the differences between a bank's own ledger and its node, and then compare them again.

    ``confirm`` receives the differences first, and can raise an exception to cancel. Only the confirmed
    differences are corrected. Raises `CommandError` or `interbank.ClientError`.
    """
    found = compare_ledger(bank)
    if not (found.difference_count or found.stopped or _has_old_outbox(bank)):
        return Correction(found, found)
    # The differences can change even while the node is stopped, because an in-doubt payment may be decided or an
    # authorization may expire.
    for _ in range(_ATTEMPTS):
        confirm(found)
        request = ReconcileRequest(correct=True, actor=actor, reason=reason, digest=found.digest)
        found = bank.call(request, _TIMEOUT_S)
        if found.pending_corrections:
            raise CommandError(
                f"the ledger has not yet applied {pluralize(found.pending_corrections, 'correction')}: run"
                " `cluster status` to find the cause, and then run `cluster reconcile` again"
            )
        if found.is_corrected:
            return Correction(found, compare_ledger(bank))
    raise CommandError(
        "the differences keep changing, so none was corrected and the node remains stopped: try again"
    )


def _has_old_outbox(bank: AdminClient) -> bool:
    # A transfer for which the connector always fails does not count as a difference, but only a correction can
    # remove it from the outbox.
    return bank.call(GetStatusRequest()).bank.own_ledger.oldest_ms * 1000 >= BACKLOG_AGE_MAX_US


def audit_own_ledger(config: ClusterConfig, name: str) -> list[Finding]:
    """Reconcile a bank's own ledger and return the findings. An unreadable ledger also counts as a finding."""
    try:
        with connect_bank(config, name) as bank:
            found = compare_ledger(bank)
    except ClientError as error:
        return [Finding("own ledger", name, f"the ledger could not be reconciled: {error}")]
    messages = [f"the node has stopped, because {found.stopped}"] if found.stopped else []
    if found.difference_count:
        accounts = pluralize(found.difference_count, "account")
        messages.append(
            f"the ledger differs from the node's records in {accounts}: run `cluster reconcile {name}`"
        )
    return [Finding("own ledger", name, message) for message in (*messages, *found.findings)]


def describe_differences(found: ReconcileResponse, currency: str) -> Iterator[str]:
    """Yield the reason why the node has stopped, a table of the corrections needed, and the other findings."""
    if found.stopped:
        yield escape_unprintable(f"The node has stopped, because {found.stopped}.")
    if found.differences:
        rows = [(name, _signed(minor, currency)) for name, minor in _differences(found).items()]
        yield from render_table([("ACCOUNT", "CORRECTION"), *rows])
    if (omitted := found.difference_count - len(found.differences)) > 0:
        yield f"and {omitted:,} more accounts"
    yield from (escape_unprintable(f"finding: {each}") for each in found.findings)


def describe_plan(found: ReconcileResponse, currency: str) -> Iterator[str]:
    """Yield the differences, and what a correction may leave for the institution to do."""
    yield from describe_differences(found, currency)
    yield from describe_unapplied(_unapplied(found), currency)
    if amounts := [minor for name, minor in _differences(found).items() if name not in OWN_ACCOUNTS]:
        credit = format_money(sum(minor for minor in amounts if minor > 0), currency)
        debit = format_money(-sum(minor for minor in amounts if minor < 0), currency)
        yield (
            f"WARNING: the customers shown are credited {credit} and debited {debit}. If an account refuses its"
            f" correction, {UNAPPLIED} takes its place, and the institution must settle with that customer."
        )
    if found.findings:
        yield "WARNING: a finding that remains after the correction can be repaired only by the institution."


def describe_reconciliation(name: str, found: ReconcileResponse, currency: str) -> Iterator[str]:
    """Yield the differences, the balances of the internal accounts, and a summary as the last line."""
    yield from describe_differences(found, currency)
    balances = found.own_balances_minor
    rows = [(each, format_money(balances[each], currency) if each in balances else "-") for each in OWN_ACCOUNTS]
    yield from render_table([("INTERNAL ACCOUNT", "BALANCE"), *rows])
    yield from describe_unapplied(_unapplied(found), currency)
    if is_reconciled(found):
        verdict = "the ledger agrees with the node"
    elif found.difference_count or found.stopped:
        verdict = f"NOT RECONCILED: see `cluster reconcile {name} --correct --reason WHY`"
    else:
        verdict = "NOT RECONCILED: only the institution that runs the ledger can repair this"
    counts = f"{pluralize(found.transfers, 'transfer')} | {pluralize(found.difference_count, 'difference')}"
    yield f"{name}: {counts} | {verdict}"


def describe_unapplied(unapplied_minor: dict[str, int], currency: str) -> Iterator[str]:
    """Yield a line for each customer whose account has refused a transfer."""
    for name, minor in sorted(unapplied_minor.items()):
        amount, verb = format_money(abs(minor), currency), "received" if minor > 0 else "paid"
        yield escape_unprintable(f"{UNAPPLIED} has {verb} {amount} in place of {name}")


def reconciliation_to_json(name: str, found: ReconcileResponse, currency: str) -> dict[str, object]:
    """Return the document that `cluster reconcile -o json` prints."""
    return {
        "bank": name,
        "is_reconciled": is_reconciled(found),
        "stopped": found.stopped,
        "transfers": found.transfers,
        "currency": currency,
        "difference_count": found.difference_count,
        "differences_minor": _differences(found),
        "findings": list(found.findings),
        "own_balances_minor": dict(sorted(found.own_balances_minor.items())),
        "unapplied_minor": _unapplied(found),
    }


def correction_to_json(name: str, correction: Correction, currency: str) -> dict[str, object]:
    """Return the JSON document for the state after a correction, including the amounts that were corrected."""
    return reconciliation_to_json(name, correction.after, currency) | {
        "corrected_minor": _differences(correction.before),
        "newly_unapplied_minor": correction.unapplied_minor,
    }


def _differences(found: ReconcileResponse) -> dict[str, int]:
    return {each.account: int(each.missing_minor) for each in found.differences}


def _unapplied(found: ReconcileResponse) -> dict[str, int]:
    return {name: int(minor) for name, minor in sorted(found.unapplied_minor.items())}


def _signed(minor: int, currency: str) -> str:
    return ("+" if minor > 0 else "") + format_money(minor, currency)
