"""Builds the steps of the proposals about a bank statement's entries.

A proposal's description is logged, so payers' names and texts appear only in its steps.
"""

from interbank.v1.proposal_pb2 import ProposalStep
from nodes.bank_statements.transfers import describe_state
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.registry.people import read_owner_names
from nodes.gateway.services.bank_statements.outcomes import Item

_TEXT_MAX = 140
"""What a SEPA transfer can carry."""


def start_step(item: Item, action: str, account: str, currency: str) -> ProposalStep:
    """Return an entry's step, without a state. It shows no amount unless the entry is in ``currency``."""
    entry = item.entry
    note = " · ".join(filter(None, [entry.booking_date, entry.counterparty[:_TEXT_MAX], entry.text[:_TEXT_MAX]]))
    step = ProposalStep(action=action, account=account, note=note)
    if entry.currency == currency:
        step.amount_minor = entry.amount_minor if entry.is_credit else -entry.amount_minor
    return step


def explain(item: Item) -> str:
    """Return what has become of an entry."""
    return describe_state(item.state, item.outcome.reason if item.outcome else 0)


async def add_names(engine: PaymentEngine, steps: list[ProposalStep]) -> list[ProposalStep]:
    """Give each step the name of its account's owner, and return the steps."""
    names = await read_owner_names(engine, {step.account for step in steps})
    for step in steps:
        step.name = names[step.account]
    return steps
