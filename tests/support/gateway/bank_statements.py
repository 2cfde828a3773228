"""Bank statements for the real account of HDFC."""

from msgspec.structs import replace

from nodes.core.closed_loop.real_account import AccountCheck
from nodes.core.funding.top_up import reference_of
from nodes.storage.gateway_tables import ACCOUNT_CHECK, save_rows
from nodes.storage.registry_change import store_registry_change

IBAN = "DE89370400440532013000"


def transfer(user="alice", amount_minor=20, day=5, **fields):
    """Return the fields of a booked credit with the reference of a user's account at HDFC."""
    usual = {"booking_date": f"2027-01-{day:02}", "amount_minor": amount_minor, "currency": "INR"}
    usual |= {"is_credit": True, "is_booked": True, "counterparty": "Erika Muster"}
    return usual | {"text": f"for lunch {reference_of(f'{user}@HDFC')}"} | fields


def statement_of(*entries, opening_minor=0, **fields):
    """Return the fields of a statement that adds up. ``fields`` replace those of its only part."""
    booked = [entry for entry in entries if entry["is_booked"] and entry["currency"] == "INR"]
    total_minor = sum(entry["amount_minor"] * (1 if entry["is_credit"] else -1) for entry in booked)
    part = {"name": "statement.xml", "entry_count": len(entries), "currency": "INR"}
    part |= {"opening_balance_minor": opening_minor, "closing_balance_minor": opening_minor + total_minor}
    return {"iban": IBAN, "entries": entries, "parts": [part | fields]}


async def give_iban(state):
    """Make `IBAN` the real account of HDFC."""
    settings = await state.store.registry.newest_banks()
    banks = tuple(replace(bank, iban=IBAN) if bank.name == "HDFC" else bank for bank in settings.banks)
    await store_registry_change(state.store, state.chain, replace(settings, banks=banks))


async def vouch_for_account(state):
    """Let the runs of HDFC start on any day, until the recorded balance changes."""
    account = await state.store.tables.real_accounts.load(IBAN)
    check = AccountCheck(IBAN, "2999-12-31", "dave", bool(account), account.balance_minor if account else 0)
    await state.store.commit(save_rows({ACCOUNT_CHECK: [check]}))
