"""What `cluster bank status` shows. The bank's node and the gateway each know a part, and either may be down."""

from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, field
from datetime import UTC
from typing import Any

from interbank import ClientError, OutcomeUnknown, Unavailable
from interbank.money import format_amount
from interbank.sanitize import escape_unprintable
from interbank.tls import Tls
from interbank.v1.member_bank_pb2 import GetBankStatusRequest, GetBankStatusResponse, OpenDebt
from interbank.v1.operator_pb2 import BankPosition, GetOwnStatusRequest, GetStatusResponse
from nodes.common.local_time import format_local
from nodes.health.status import IN_DOUBT_LIMIT_S
from nodes.telemetry.warning_codes import NodeWarning, WarningCode, read_warnings
from orchestrator.admin.bank.client import BankClient
from orchestrator.admin.connection import NodeConnection
from orchestrator.output.console import fit_terminal, render_table
from orchestrator.output.formats import pluralize

_TAKEOVER_S = 5.0
"""How long to wait for a replica of the gateway to take over, which needs nobody's attention."""


@dataclass
class BankStatus:
    """The answers of the bank's node and of the gateway. Either is None if it could not be obtained."""

    bank: str
    node: GetStatusResponse | None = None
    gateway: GetBankStatusResponse | None = None
    warnings: list[NodeWarning] = field(default_factory=list)

    @property
    def currency(self) -> str:
        """The currency of all amounts. A node learns it only from its first transaction."""
        if self.gateway:
            return self.gateway.currency
        return self.node.bank.currency if self.node else ""


def fetch_status(gateway: str, node_addresses: Sequence[str], tls: Tls) -> BankStatus:
    """Ask the gateway, and the bank's node if its addresses are known. Each failure becomes a warning."""
    status = BankStatus(tls.identity.name)
    if node_addresses:
        _ask_node(status, node_addresses, tls)
    try:
        with BankClient(gateway, tls, _TAKEOVER_S if "," in gateway else 0) as client:
            status.gateway = client.call(GetBankStatusRequest())
    except ClientError as error:
        status.warnings.append(NodeWarning(WarningCode.GATEWAY_UNAVAILABLE, f"the position is unknown: {error}"))
    else:
        for warning in status.gateway.warnings:
            status.warnings.append(NodeWarning(WarningCode(warning.code), warning.text, warning.subject))
    return status


def _ask_node(status: BankStatus, addresses: Sequence[str], tls: Tls) -> None:
    """Add the status of the bank's leader, or else that of any replica that answers."""
    problem = f"it does not respond at {', '.join(addresses)}"
    for address in addresses:
        try:
            with NodeConnection(address, tls, peer=tls.identity) as client:
                status.node = client.call(GetOwnStatusRequest()).status
        except Unavailable, OutcomeUnknown:
            continue
        except ClientError as error:
            problem = str(error)
            continue
        if status.node.HasField("bank"):
            break
        if status.node.replica.leader_address not in ("", *addresses):  # The directory is one replica's.
            return _ask_node(status, [status.node.replica.leader_address, *addresses], tls)
    node = status.node
    if not (node and node.is_ready):
        problem = node.not_ready_reason if node else problem
        status.warnings.append(NodeWarning(WarningCode.NODE_NOT_SERVING, f"the node is not serving: {problem}"))
    if node:
        status.warnings += read_warnings(node)
    if node and node.bank.oldest_in_doubt_ms > IN_DOUBT_LIMIT_S * 1000:
        text = (
            f"a transaction has been in doubt for {node.bank.oldest_in_doubt_ms // 1000} s, and its money is held"
            " until the gateway's decision arrives: tell the operator if this lasts"
        )
        status.warnings.append(NodeWarning(WarningCode.IN_DOUBT_TOO_LONG, text))
    return None


# -- for scripts ----------------------------------------------------------------


def status_to_json(status: BankStatus) -> dict[str, Any]:
    """Return the document that docs/reference/bank-commands.md describes. What is unknown is null."""
    node, gateway = status.node, status.gateway
    return {
        "bank": status.bank,
        "currency": status.currency or None,
        "node": _node_to_json(node) if node else None,
        "is_connected": gateway.is_connected if gateway else None,
        "position": _position_to_json(gateway.position) if gateway else None,
        "debts": list(map(_debt_to_json, gateway.debts)) if gateway else None,
        "claims": list(map(_debt_to_json, gateway.claims)) if gateway else None,
        "warnings": list(map(asdict, status.warnings)),
    }


def _node_to_json(node: GetStatusResponse) -> dict[str, Any]:
    is_leader = node.HasField("bank")
    return {
        "is_ready": node.is_ready,
        "version": node.version,
        "certificate_expires_at": node.certificate.not_after.ToJsonString(),
        "has_own_ledger": node.bank.HasField("own_ledger") if is_leader else None,
        "in_doubt": node.bank.in_doubt if is_leader else None,
        "in_doubt_minor": node.bank.in_doubt_minor if is_leader else None,
        "oldest_in_doubt_ms": node.bank.oldest_in_doubt_ms if is_leader else None,
    }


def _position_to_json(position: BankPosition) -> dict[str, Any]:
    return {
        "net_minor": int(position.net_minor),
        "open_window": position.open_window,
        "open_window_minor": int(position.open_window_minor),
        "debts_minor": int(position.debts_minor),
        "claims_minor": int(position.claims_minor),
        "cap_minor": int(position.cap_minor) if position.cap_minor else None,
        "cap_used_minor": int(position.cap_used_minor),
        "recalls_to_answer": position.recalls_to_answer,
    }


def _debt_to_json(debt: OpenDebt) -> dict[str, Any]:
    return {
        "window": debt.window,
        "other_bank": debt.other_bank,
        "amount_minor": int(debt.amount_minor),
        "closed_at": debt.closed_at.ToJsonString(),
        "obstacle": debt.obstacle,
        "is_rebilled": debt.is_rebilled,
    }


# -- for people -----------------------------------------------------------------


def describe_status(status: BankStatus) -> Iterator[str]:
    """Yield the lines of the summary, of the open debts and claims, and of the warnings."""
    yield from render_table(_summary_rows(status))
    if status.gateway and (status.gateway.debts or status.gateway.claims):
        yield ""
        yield from render_table(_debt_rows(status.gateway))
    if status.warnings:
        yield ""
        yield from fit_terminal(f"! {escape_unprintable(warning.text)}" for warning in status.warnings)


def _summary_rows(status: BankStatus) -> Iterator[tuple[str, str]]:
    def money(minor: int | str) -> str:
        return f"{format_amount(int(minor), status.currency)} {status.currency}".rstrip()

    def net(minor: str) -> str:
        if int(minor) < 0:
            return f"owes {money(-int(minor))}"
        return f"is owed {money(minor)}" if int(minor) else "owes nothing"

    yield "Bank", status.bank
    yield "Node", _describe_node(status)
    if status.gateway:
        position = status.gateway.position
        yield "Position", net(position.net_minor)
        yield "Open window", f"{position.open_window}, in which it {net(position.open_window_minor)}"
        yield "Open debts", money(position.debts_minor)
        yield "Open claims", money(position.claims_minor)
        if position.cap_minor:
            cap_minor, used_minor = int(position.cap_minor), max(0, int(position.cap_used_minor))
            share = f" ({100 * used_minor // cap_minor}%)" if cap_minor else ""
            yield "Cap", f"{money(used_minor)} of {money(cap_minor)} used{share}"
        else:
            yield "Cap", "none"
        yield "Recalls", f"{position.recalls_to_answer or 'none'} to answer"
    else:
        yield "Position", "unknown"
    if status.node and status.node.HasField("bank"):
        ledger = status.node.bank
        held = f"{money(ledger.in_doubt_minor)} in {pluralize(ledger.in_doubt, 'transaction')}"
        yield "In doubt", held if ledger.in_doubt else "nothing"
    else:
        yield "In doubt", "unknown"


def _describe_node(status: BankStatus) -> str:
    if node := status.node:
        parts = ["serving" if node.is_ready else "not serving"]
        if node.bank.HasField("own_ledger"):
            parts.append(f"{pluralize(node.bank.own_ledger.outbox, 'transfer')} waiting for its own ledger")
        return ", ".join(parts)
    return "connected to the gateway" if status.gateway and status.gateway.is_connected else "not serving"


def _debt_rows(status: GetBankStatusResponse) -> Iterator[Sequence[str]]:
    yield "WINDOW", "CLOSED", "DEBTOR", "CREDITOR", "AMOUNT", "WAITS FOR"
    debts = [(debt, status.bank, debt.other_bank, "your payment, and its confirmation") for debt in status.debts]
    claims = [(claim, claim.other_bank, status.bank, "your confirmation, once paid") for claim in status.claims]
    for debt, debtor, creditor, step in sorted(debts + claims, key=lambda row: row[0].window):
        amount = format_amount(int(debt.amount_minor), status.currency)
        note = " (may include amounts that were billed before)" if debt.is_rebilled else ""
        closed = format_local(debt.closed_at.ToDatetime(UTC))
        yield str(debt.window), closed, debtor, creditor, amount, (debt.obstacle or step) + note
