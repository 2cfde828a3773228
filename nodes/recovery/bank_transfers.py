"""Keeps the list of unmatched transfers in step with the deposits that a recovery has kept."""

from msgspec.structs import replace

from nodes.core.bank_transfers import State, state_of
from nodes.gateway.queries.funding import load_outcomes
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.gateway_tables import BANK_TRANSFER, save_bank_transfers
from nodes.storage.interface import GatewayStore


async def copy_bank_transfers(store: GatewayStore, latest: GatewayStore) -> None:
    """Give ``store`` all transfers of ``latest``, because the real bank does not go back in time."""
    async for change in latest.tables.snapshot([BANK_TRANSFER]):
        await store.commit(GatewayChanges(rows=[change]))


async def reopen_bank_transfers(store: GatewayStore) -> None:
    """Return each transfer whose deposit is not in ``store`` to the unmatched list, unless it was dismissed."""
    async for change in store.tables.snapshot([BANK_TRANSFER]):
        closed = [transfer for transfer in change.rows if not transfer.is_open]
        outcomes = await load_outcomes(store, [transfer.row_id for transfer in closed])
        if reopened := [
            replace(transfer, is_open=True)
            for transfer in closed
            if state_of(transfer, outcomes.get(transfer.row_id)) not in (State.CREDITED, State.DISMISSED)
        ]:
            await store.commit(save_bank_transfers(reopened))
