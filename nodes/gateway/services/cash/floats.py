"""The size of a cashier's float. The cash in her drawer is that size minus her balance."""

from nodes.core.models import Decision, Kind
from nodes.core.users.registry import User
from nodes.gateway.services.payments.committed import find_committed
from nodes.storage.interface import GatewayStore
from nodes.storage.search import terms


async def load_float_minor(store: GatewayStore, cashier: User, bank: str, until: int) -> int:
    """Return the size of the float in a cashier's account at ``bank``, as of the sequence number ``until``.

    For an earlier time, pass the user's record of that time. `Merchant.float_minor` applies to the user's first
    account. Without it, the size is the account's initial balance, or else its first deposit, or else 0. A closed
    account has no float.
    """
    async for decision in find_committed(
        store, terms.by_user(cashier.name, bank), {Kind.CLOSE}, range(until, 0, -1)
    ):
        if (decision.transaction.payer, decision.transaction.payer_bank) == (cashier.name, bank):
            return 0
    if cashier.merchant and cashier.merchant.float_minor and bank == float_bank(cashier):
        return cashier.merchant.float_minor
    provision = await find_provision(store, cashier.name, bank, until)
    return provision.transaction.amount_minor if provision else 0


async def find_provision(store: GatewayStore, name: str, bank: str, until: int) -> Decision | None:
    """Return the decision that has put the first money into an account: its opening, or else a deposit."""
    for decision in await store.opens_of(name):
        opening = decision.transaction
        if decision.is_committed and opening.payee_bank == bank and opening.amount_minor:
            return decision if decision.sequence <= until else None
    async for decision in find_committed(store, terms.by_user(name, bank), {Kind.DEPOSIT}, range(1, until + 1)):
        if (decision.transaction.payee, decision.transaction.payee_bank) == (name, bank):
            return decision
    return None


def float_bank(cashier: User) -> str:
    """Return the bank of the account to which `Merchant.float_minor` applies, or an empty string."""
    return cashier.accounts[0].bank if cashier.accounts else ""
