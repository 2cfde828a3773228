"""Lists the latest payments, newest first, with the same fields as the lines of transactions.json."""

import json
from collections import deque
from collections.abc import Iterator
from itertools import islice
from typing import Any

from interbank.deadlines import deadlines
from interbank.v1.operator_pb2 import FoundPayment, SearchPaymentsRequest
from nodes.common.progress import show_waiting
from nodes.core.models import Kind, Outcome, Reason
from nodes.presentation.settlement import accounts_as_paid
from nodes.telemetry.archives import list_files, read_lines
from nodes.telemetry.logs import format_time
from orchestrator.admin.client import AdminClient, connect_gateway
from orchestrator.config.paths import ClusterFolder
from orchestrator.config.topology import ClusterConfig


def read_latest(folder: ClusterFolder, count: int, user: str = "") -> list[dict[str, Any]]:
    """Return at most ``count`` payments from the transaction log, only those from or to ``user`` if given."""
    # Each replica writes a complete log, but that of a stopped one lacks the end.
    log = max(folder.transaction_logs(), key=lambda path: path.stat().st_mtime, default=None)
    needle = f'"{user}@'.encode() if user else b""
    lines: list[bytes] = []
    for file in reversed(list_files(log) if log else []):
        complete = (line for line in read_lines(file, needle) if line.endswith(b"}\n"))
        lines += reversed(deque(complete, maxlen=count - len(lines)))
        if len(lines) == count:
            break
    payments = [json.loads(line) for line in lines]
    for payment in payments:
        if "debtor" in payment:  # A line from before release 4.0 has the creditor as the payer.
            payment.update(payer=f"@{payment['debtor']}", payee=f"@{payment['creditor']}")
    return payments


def fetch_latest(config: ClusterConfig, count: int, user: str = "", reference: str = "") -> list[dict[str, Any]]:
    """Return the latest payments as `read_latest` does, but query the gateway instead of reading the log.

    The results omit the epoch and the terms of follow-ons. If ``user`` is given, they come from that user's
    history, which does not include declined payments to the user. A ``reference`` selects the payments whose
    receipts show it. Raises `ClientError`.
    """
    with connect_gateway(config) as gateway, show_waiting("searching the payments"):
        request = SearchPaymentsRequest(user=user, short_reference=reference, page_size=min(count, 500))
        return list(map(_to_line, islice(search_payments(gateway, request), count)))


def search_payments(gateway: AdminClient, request: SearchPaymentsRequest) -> Iterator[FoundPayment]:
    """Yield the decisions that ``request`` selects, newest first."""
    for page in gateway.pages(request, deadlines.slow_call_s):
        yield from page.payments


def _to_line(found: FoundPayment) -> dict[str, Any]:
    payment = found.payment
    payer, payee = accounts_as_paid(payment)
    line = {
        "sequence": found.sequence,
        "transaction_id": payment.transaction_id,
        "payment_id": payment.payment_id,
        "kind": Kind(payment.kind).name.lower(),
        "payer": payer,
        "payee": payee,
        "amount_minor": payment.amount_minor,
        "currency": payment.currency,
        "outcome": Outcome(payment.outcome).name.lower(),
        "reason": Reason(payment.reason).name.lower() if payment.reason else None,
        "created_at": format_time(payment.created_at.ToMicroseconds()),
        "decided_at": format_time(payment.decided_at.ToMicroseconds()),
    }
    if Kind(payment.kind) is Kind.SETTLEMENT:
        line["debtor"], line["creditor"] = payer.partition("@")[2], payee.partition("@")[2]
    return line
