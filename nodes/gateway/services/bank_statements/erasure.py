"""Erases the texts and names of old debits. Staff write a member's name and IBAN into a payment by hand."""

from datetime import UTC, datetime

from msgspec.structs import replace

from nodes.core.closed_loop.bank_transfers import DEBIT_TEXT_DAYS
from nodes.core.closed_loop.real_account import add_days
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.storage.gateway_tables import save_bank_transfers

_PAGE = 250


def last_erasable_date(now_us: int) -> str:
    """Return the last booking date of the debits that may no longer have a text or a name."""
    return add_days(datetime.fromtimestamp(now_us // 1_000_000, UTC).date().isoformat(), -DEBIT_TEXT_DAYS)


async def erase_debit_texts(engine: PaymentEngine, now_us: int) -> None:
    """Erase what is due, a page at a time. Call this only while the clock is trusted."""

    async def erase_page(state: GatewayState) -> bool:
        debits = await state.store.tables.bank_transfers.read_debits_with_text(last_erasable_date(now_us), _PAGE)
        if debits:
            await state.store.commit(save_bank_transfers([replace(it, text="", counterparty="") for it in debits]))
        return len(debits) == _PAGE

    while await engine.query(erase_page):
        pass
