"""Keeps the signatures that a step back may keep, and names those that a recovery loses."""

from datetime import tzinfo

from nodes.core.settlement import Windows
from nodes.gateway.services.reconciliation.signatures import keeps_books, name_window
from nodes.storage.gateway_changes import GatewayChanges, RowChange
from nodes.storage.gateway_tables import SIGNATURE
from nodes.storage.interface import GatewayStore


async def take_signatures_back(store: GatewayStore, latest: GatewayStore, at_us: int, zone: tzinfo) -> list[str]:
    """Give ``store`` the signatures that ``latest`` had at ``at_us``, and return a description of each other one.

    A later signature is dropped, because a thief may have made it, or it may cover discarded transactions.
    """
    then, now, lost = Windows(await store.windows()).closed, Windows(await latest.windows()).closed, []
    async for change in latest.tables.snapshot([SIGNATURE]):
        kept = []
        for signature in change.rows:
            if signature.signed_at_us <= at_us and signature.is_of(then.get(signature.number)):
                kept.append(signature)
            elif signature.is_of(now.get(signature.number)):
                name = await name_window(latest, now[signature.number], zone)
                lost.append(f"{name} at {signature.bank}, signed by {signature.signed_by}")
        await store.commit(GatewayChanges(rows=[RowChange(SIGNATURE, kept, is_cleared=change.is_cleared)]))
    return lost


async def list_unsigned(store: GatewayStore, zone: tzinfo) -> list[str]:
    """Return every period whose signature may have been in a lost part of the log, each bank's newest first.

    No ledger records a signature, so nothing shows which of these periods had one.
    """
    settings, head = await store.registry.newest_banks(), await store.chain_head()
    closed, unsigned = Windows(await store.windows()).closed, []
    following = 1 + max((window.number for window in closed.values() if not window.is_recovered), default=0)
    for bank in (settings and settings.banks) or ():
        signatures = await store.tables.signatures.of_bank(bank.name)
        if not (signatures or await keeps_books(store, bank.name, bank.iban, head.number)):
            continue
        signed = {signature.number for signature in signatures if signature.is_of(closed.get(signature.number))}
        unsigned.append(f"window {following} and any later one at {bank.name}")
        for window in reversed(closed.values()):
            if max(signed, default=0) < window.number < following and not window.is_recovered:
                unsigned.append(f"{await name_window(store, window, zone)} at {bank.name}")
    return unsigned
