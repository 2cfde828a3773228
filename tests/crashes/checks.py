"""The checks that only the crash matrix makes. They return a line for each violation."""

from collections.abc import Sequence

from interbank import ClientError, OutboxItem, OutboxState, PaymentView
from interbank.deadlines import deadlines
from interbank.v1.operator_pb2 import CollectTotalsRequest
from nodes.core.settlement import check_positions, sum_paid_in
from orchestrator.admin.client import connect_gateway
from orchestrator.lab.harness.checker import describe_attempt, snapshot_positions
from orchestrator.lab.harness.cluster import ClusterHandle
from orchestrator.lab.harness.workload import Attempt, Worker


def check_money(cluster: ClusterHandle, paid_in_minor: int) -> list[str]:
    """Check that each ledger balances, that the banks agree on their positions, and that they hold the total."""
    positions = snapshot_positions(cluster)
    with connect_gateway(cluster.config) as gateway:
        totals = gateway.call(CollectTotalsRequest(), deadlines.slow_call_s)
    findings = [f"{bank.bank}: {line}" for bank in totals.banks for line in bank.discrepancies]
    findings += [f"{bank} does not report its totals" for bank in totals.unavailable_banks]
    findings += check_positions(positions)
    if (paid_in := sum_paid_in(positions)) != {cluster.config.currency: paid_in_minor}:
        findings.append(f"the accounts were opened with {paid_in}, not {paid_in_minor}")
    return findings


def check_replay(attempt: Attempt, worker: Worker) -> list[str]:
    """Check that an acknowledged outcome still holds, when the payment is looked up and when it is retried."""
    try:
        recorded = worker.call(lambda client: client.payment(attempt.request.payment_id))
        retried = worker.call(lambda client: client.send(attempt.request))
    except ClientError as error:
        return [f"{describe_attempt(attempt)}, but now: {error}"]
    findings = []
    if (recorded.outcome, recorded.reason) != (attempt.outcome, attempt.detail):
        findings.append(f"{describe_attempt(attempt)}, but is recorded as {recorded.outcome} {recorded.reason}")
    if (retried.outcome, retried.reason, retried.replayed) != (attempt.outcome, attempt.detail, True):
        findings.append(f"{describe_attempt(attempt)}, but a retry returned {retried}")
    return findings


def check_outbox(items: Sequence[OutboxItem], recorded: Sequence[PaymentView], *, was_saved: bool) -> list[str]:
    """Check that the single payment of a crashed shell is not lost, duplicated, pending or misreported.

    ``items`` are the payment's records in the outbox, and ``recorded`` are its records at the gateway.
    """
    findings = []
    if was_saved and not items:
        findings.append("the payment that the shell had saved is lost")
    if len(recorded) > 1:
        findings.append(f"one payment of the shell was made {len(recorded)} times")
    outcomes = {view.payment_id: view.outcome for view in recorded}
    for item in items:
        payment_id, state = item.request.payment_id, item.state.name.lower()
        outcome = outcomes.pop(payment_id, None)
        if not item.state.is_final:
            findings.append(f"the outbox still has {payment_id} as {state}")
        if (state if item.state in (OutboxState.COMMITTED, OutboxState.DECLINED) else None) != outcome:
            findings.append(f"the outbox has {payment_id} as {state}, the gateway as {outcome}")
    return [*findings, *(f"{payment_id} was made, but the outbox does not have it" for payment_id in outcomes)]
