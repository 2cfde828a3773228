"""What must hold after any crash: each check returns a line for each violation."""

import time
from collections.abc import Iterable, Iterator

from interbank import Client, ClientError, Outbox, OutboxState
from nodes.core.models import Outcome
from nodes.core.settlement import check_positions, sum_paid_in
from nodes.wire.codec import clearing_from_proto
from orchestrator.chaos.matrix.ground import PAID_IN_MINOR, POOR, SHELL_USER, Ground
from orchestrator.chaos.matrix.load import NOT_VOTED, Told
from orchestrator.ops import audit as auditing
from orchestrator.ops.admin_client import connect_gateway
from orchestrator.ops.audit import make_receipt

IN_DOUBT_MAX_S = 5.0


def find_money_faults(ground: Ground, acknowledged: int) -> list[str]:
    """Return what is wrong with the money; call it while payments pause and nothing is in doubt.

    ``acknowledged`` is how many payments were reported to callers as committed.
    """
    with connect_gateway(ground.config) as gateway:
        totals, recorded = gateway.collect_totals(), gateway.status().gateway.committed
    faults = [f"{bank.bank}: {fault}" for bank in totals.banks for fault in bank.discrepancies]
    faults += [f"{bank} cannot be asked for its books" for bank in totals.unavailable_banks]
    positions = {bank.bank: clearing_from_proto(bank) for bank in totals.banks}
    faults += check_positions(positions)
    if sum_paid_in(positions) != {"INR": PAID_IN_MINOR}:
        faults.append(f"accounts were opened with {sum_paid_in(positions)}, not {PAID_IN_MINOR}")
    if recorded < acknowledged:
        faults.append(f"{acknowledged} payments were acknowledged, but only {recorded} are on record")
    return faults


def find_lingering(ground: Ground) -> list[str]:
    """Return what banks still hold in doubt some time after payments have paused."""
    ends_s = time.monotonic() + IN_DOUBT_MAX_S
    while True:
        with connect_gateway(ground.config) as gateway:
            totals = gateway.collect_totals()
        lingering = [f"{bank.bank} holds {bank.in_doubt} in doubt" for bank in totals.banks if bank.in_doubt]
        lingering += [f"{bank} cannot be asked" for bank in totals.unavailable_banks]
        if not lingering or time.monotonic() > ends_s:
            return lingering
        time.sleep(0.05)


def find_lies(told: Iterable[Told], clients: dict[str, Client]) -> Iterator[str]:
    """Yield answers that were false, or no longer hold when a payment is looked up by its id or sent again."""
    for each in told:
        client, payment_id = clients[each.user], each.request.payment_id
        known = each.result.outcome, each.result.reason
        if each.result.reason not in ("insufficient_funds" if each.user == POOR else "", NOT_VOTED):
            yield f"{each.user} was told {known} of {payment_id}, for no good reason"
        try:
            view = client.payment(payment_id)
            again = client.pay(each.request)
        except ClientError as error:
            yield f"{each.user} was told {known} of {payment_id}, but now: {error}"
            continue
        if (view.outcome, view.reason) != known:
            yield f"{each.user} was told {known} of {payment_id}, but on record is {view.outcome} {view.reason}"
        if (again.outcome, again.reason, again.replayed) != (*known, True):
            yield f"{each.user} was told {known} of {payment_id}, but when it was sent again: {again}"


def find_shell_faults(ground: Ground, memo: str, said: str, *, is_saved: bool) -> Iterator[str]:
    """Yield payments with ``memo`` that a crashed shell has lost, paid twice, left open or misreported.

    ``is_saved`` if the shell had saved its payment before the crash.
    """
    if "Traceback" in said:
        yield "a shell printed a traceback"
    items = [item for item in Outbox(ground.folder.outbox).items(SHELL_USER, 10_000) if item.request.memo == memo]
    with ground.connect(SHELL_USER) as client:
        paid = [view for view in client.payments(500).payments if view.memo == memo]
    ends = {view.payment_id: view.outcome for view in paid}
    if is_saved and not items:
        yield "the payment that the shell had saved is lost"
    if len(paid) > 1:
        yield f"one payment of the shell was made {len(paid)} times"
    for item in items:
        payment_id, state = item.request.payment_id, item.state
        if not state.is_final:
            yield f"the outbox still has {payment_id} as {state.name.lower()}"
        wanted = ends.pop(payment_id, None)
        if (state.name.lower() if state in (OutboxState.COMMITTED, OutboxState.DECLINED) else None) != wanted:
            yield f"the outbox has {payment_id} as {state.name.lower()}, the gateway as {wanted}"
    yield from (f"{payment_id} was made, but the outbox does not have it" for payment_id in ends)


def audit_files(ground: Ground, told: Iterable[Told]) -> list[str]:
    """Compare the files of a stopped cluster with each other and with everything that callers were told."""
    books = {bank: ground.folder.database(bank) for bank in ground.config.banks}
    records = [make_receipt(each.user, each.request, Outcome[each.result.outcome.upper()]) for each in told]
    return [str(finding) for finding in auditing.audit_files(ground.folder, books, records).findings_and_alarms]
