"""The size of a cashier's float. The cash in her drawer is that size minus her balance."""

from collections.abc import AsyncIterator

from nodes.core.models import Decision, Kind
from nodes.core.users.registry import User
from nodes.storage.interface import GatewayStore
from nodes.storage.search import terms
from nodes.storage.search.reader import search

_STEP_DECISIONS = 100


async def load_float_minor(store: GatewayStore, cashier: User, bank: str, until: int) -> int:
    """Return the size of the float in a cashier's account at ``bank``, as of the sequence number ``until``.

    For an earlier time, pass the user's record of that time. `Merchant.float_minor` applies to the user's first
    account. Without it, the size is the account's initial balance, or else its first deposit, or else 0. A float
    that was withdrawn in order to close the account has the size 0.
    """
    if await _is_dissolved(store, cashier.name, bank, until):
        return 0
    if cashier.merchant and cashier.merchant.float_minor and bank == float_bank(cashier):
        return cashier.merchant.float_minor
    for decision in await store.opens_of(cashier.name):
        opening = decision.transaction
        if decision.is_committed and opening.payee_bank == bank and opening.amount_minor:
            return opening.amount_minor if decision.sequence <= until else 0
    async for decision in _find(store, terms.by_user(cashier.name, bank), Kind.DEPOSIT, range(1, until + 1)):
        if (decision.transaction.payee, decision.transaction.payee_bank) == (cashier.name, bank):
            return decision.transaction.amount_minor
    return 0


def float_bank(cashier: User) -> str:
    """Return the bank of the account to which `Merchant.float_minor` applies, or an empty string."""
    return cashier.accounts[0].bank if cashier.accounts else ""


async def _is_dissolved(store: GatewayStore, name: str, bank: str, until: int) -> bool:
    newest = await store.history(name, until + 1, 1)
    if not newest or newest[0].transaction.kind is not Kind.WITHDRAWAL:
        return False
    # The index does not list closures by user, so only those since the withdrawal are read.
    async for decision in _find(store, terms.by_bank(bank), Kind.CLOSE, range(newest[0].sequence, until + 1)):
        if (decision.transaction.payer, decision.transaction.payer_bank) == (name, bank):
            return True
    return False


async def _find(
    store: GatewayStore, clause: terms.Clause, kind: Kind, sequences: range
) -> AsyncIterator[Decision]:
    """Yield the committed decisions of one kind that ``clause`` may select, in the order of ``sequences``."""
    query = terms.Query((clause,), terms.categories_where(lambda it: it.is_committed and it.kind is kind))
    while sequences:
        found, sequences = await search(store, query, sequences, _STEP_DECISIONS)
        for decision in found:
            yield decision
