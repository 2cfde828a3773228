"""Reads the stored signatures, and finds the windows that lack one (`nodes.core.closed_loop.signatures`)."""

from datetime import tzinfo

from nodes.common.clock import clock
from nodes.core.closed_loop.signatures import Signature, find_overdue
from nodes.core.settlement import Window
from nodes.gateway.batch import GatewayState
from nodes.gateway.services.payments.periods import read_last_day, read_month
from nodes.storage.interface import GatewayStore


async def load_signature(bank: str, number: int, state: GatewayState) -> Signature | None:
    """Return a bank's signature of a window, if it has one. Both arguments may be invalid."""
    if window := state.windows.closed.get(number):
        for signature in await state.store.tables.signatures.of_window(number):
            if signature.bank == bank and signature.is_of(window):
                return signature
    return None


async def load_signatures(bank: str, state: GatewayState) -> dict[int, Signature]:
    """Return a bank's signatures by the numbers of their windows."""
    stored, closed = await state.store.tables.signatures.of_bank(bank), state.windows.closed
    return {signature.number: signature for signature in stored if signature.is_of(closed.get(signature.number))}


async def precedes_signature(bank: str, number: int, state: GatewayState) -> bool:
    """Return whether a bank has signed a later window than ``number``."""
    return number < max(await load_signatures(bank, state), default=0)


async def list_overdue(bank: str, iban: str, state: GatewayState) -> list[Window]:
    """Return the windows that a bank should have signed by now, oldest first."""
    closed, zone = state.windows.closed, state.coordinator.time_zone
    signatures = await load_signatures(bank, state)
    windows = [
        (await read_last_day(state.store, window, zone), window) for window in closed.values() if window.until
    ]
    return [
        window
        for window in find_overdue(windows, signatures, clock.now_us())
        if signatures
        or await keeps_books(state.store, bank, iban, await state.store.books.find_closing_entry(window.number))
    ]


async def keeps_books(store: GatewayStore, bank: str, iban: str, entry: int) -> bool:
    """Return whether a bank had real money to account for by a chain entry, because of its IBAN or a cashier."""
    if await had_iban(store, iban, entry):
        return True
    names = {name for _, name, _ in await store.books.read_cashier_changes(entry)}
    return any(user.account_at(bank) for user in (await store.registry.load_users(names)).values())


async def had_iban(store: GatewayStore, iban: str, entry: int) -> bool:
    """Return whether a bank's present IBAN, which may be empty, had been configured by a chain entry."""
    change = await store.books.find_iban_change(iban) if iban else None
    return change is not None and change.entry <= entry


async def name_window(store: GatewayStore, window: Window, zone: tzinfo) -> str:
    """Return ``January 2027 (window 7)`` for a closed window that is a month, or else ``window 7``."""
    month = await read_month(store, window, zone)
    return f"{month:%B %Y} (window {window.number})" if month else f"window {window.number}"
