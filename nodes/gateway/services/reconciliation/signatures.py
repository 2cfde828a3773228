"""Reads the stored signatures, and finds the windows that lack one (`nodes.core.closed_loop.signatures`)."""

from datetime import date, timedelta, tzinfo

from interbank.v1 import settlement_pb2
from nodes.common.clock import clock
from nodes.core.closed_loop.signatures import Signature, find_overdue
from nodes.core.models import BY_GATEWAY
from nodes.core.settlement import Window, find_last_day
from nodes.gateway.batch import GatewayState
from nodes.gateway.services.reconciliation.books import local_day
from nodes.presentation.reconciliation import month_of
from nodes.storage.interface import GatewayStore
from nodes.wire.codec import timestamp_to_proto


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
    windows = [(_find_last_day(window, zone), window) for window in closed.values() if window.until]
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


def name_window(window: Window, zone: tzinfo, last_date: str = "") -> str:
    """Return ``January 2027 (window 7)`` for a closed window that is a month, or else ``window 7``.

    See `month_of` for ``last_date``.
    """
    period = settlement_pb2.Window(
        opened_at=timestamp_to_proto(window.opened_at_us) if window.opened_at_us else None,
        closed_at=timestamp_to_proto(window.closed_at_us),
        closed_by=window.closed_by,
    )
    month = month_of(period, zone, last_date)
    return f"{month:%B %Y} (window {window.number})" if month else f"window {window.number}"


def _find_last_day(window: Window, zone: tzinfo) -> date:
    closed = local_day(window.closed_at_us, zone)
    opened = local_day(window.opened_at_us, zone) if window.opened_at_us else closed - timedelta(days=1)
    return find_last_day(opened, closed, is_scheduled=window.closed_by == BY_GATEWAY)
