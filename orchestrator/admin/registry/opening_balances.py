"""Tells the operator how much money an apply would create at each bank, and whether the bank can accept it."""

from collections import Counter

from interbank.money import format_money
from interbank.v1.operator_pb2 import BankStatus, GetStatusRequest
from orchestrator.admin.client import query_banks
from orchestrator.admin.registry.declared_users import UsersPlan
from orchestrator.admin.registry.users import list_users
from orchestrator.config.topology import ClusterConfig


def review_opening_balances(config: ClusterConfig, plan: UsersPlan) -> tuple[list[str], bool]:
    """Return a note for each bank at which ``plan`` funds new accounts, and whether a bank may refuse any."""
    totals_minor = _sum_by_bank(config, plan)
    if not totals_minor:
        return [], False
    banks = sorted(totals_minor)
    statuses, _ = query_banks(config, lambda node: node.call(GetStatusRequest()).bank, banks)
    notes, may_refuse = [], False
    for bank in banks:
        note = f"the new opening balances at {bank} add up to {format_money(totals_minor[bank], config.currency)}"
        if risk := _describe_risk(bank, statuses.get(bank), totals_minor[bank], config.currency):
            note, may_refuse = f"WARNING: {note}, but {risk}", True
        notes.append(note)
    return notes, may_refuse


def _sum_by_bank(config: ClusterConfig, plan: UsersPlan) -> Counter[str]:
    """Add up the opening balances of the changed users' accounts that are not open yet."""
    changed = {change.name for change in plan.changes}
    openings = {
        (user.name, bank): minor
        for user in plan.users
        if user.name in changed
        for bank, minor in user.accounts.items()
        if minor and bank in config.banks
    }
    if not openings:
        return Counter()
    for listed in list_users(config):
        for account in listed.accounts:
            if not account.is_pending:
                openings.pop((listed.name, account.bank), None)
    totals_minor: Counter[str] = Counter()
    for (_, bank), minor in openings.items():
        totals_minor[bank] += minor
    return totals_minor


def _describe_risk(bank: str, status: BankStatus | None, total_minor: int, currency: str) -> str:
    if status is None:
        return f"{bank} does not respond, so it may open the accounts later or refuse them"
    if status.HasField("ceiling_room_minor") and total_minor > status.ceiling_room_minor:
        room = format_money(status.ceiling_room_minor, currency)
        return f"its ceiling leaves room for only {room}, so it will refuse some accounts"
    return ""
