"""Turns a copy of the earlier history into a new timeline, and recognizes a database that was made so."""

from collections.abc import Sequence

from nodes.core.history.records import LogPosition
from nodes.core.history.step_back import Repair
from nodes.core.settlement import Windows
from nodes.gateway.batch import cancelled_debts
from nodes.recovery.access import end_sessions
from nodes.recovery.gateway import WENT_BACK_NOTE, GatewayRecovery, read_time, record_gateway
from nodes.recovery.manifest import Backup
from nodes.recovery.point_in_time.effects import StepBack
from nodes.recovery.point_in_time.history import END_OF_BACKUP, Histories
from nodes.recovery.point_in_time.registry import take_registry_settings_back, take_registry_users_back
from nodes.recovery.point_in_time.tables import TABLE_RULES, Source
from nodes.recovery.point_in_time.withdrawals import repeat_withdrawals
from nodes.recovery.replay import next_timeline, raise_epoch
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.gateway_tables import with_serial
from nodes.storage.interface import Database, GatewayStore
from nodes.storage.registry_tables import RegistryWrites


async def step_back(
    store: GatewayStore,
    latest: GatewayStore,
    banks: Sequence[str],
    backup: Backup,
    to_us: int,
    order: GatewayRecovery,
) -> StepBack:
    """Turn ``store``, which continues ``backup`` up to ``to_us``, into a new timeline. Raises `RecoveryError`."""
    end, position = await store.chain_head(), await latest.tables.position()
    result = StepBack(ends_at_us=await read_time(store, end))
    windows = Windows(await store.windows())
    kept = set(await cancelled_debts(store, windows))
    result.unsettled_debts = [debt for debt in await cancelled_debts(latest, windows) if debt not in kept]
    for window in {window.number: window for window in await latest.windows()}.values():
        if window.number not in windows.closed:
            result.reopened_debts += window.debts()
        elif window.entry > end.number:
            result.unsettled_windows.append(window.number)
    await raise_epoch(store, position.epoch)
    await record_gateway(store, order, dict.fromkeys(banks, position.head))
    blocked = await repeat_withdrawals(store, latest, end.last_sequence, result)
    await take_registry_users_back(store, latest, blocked, order, result)
    await take_registry_settings_back(store, latest, banks, order.actor, result)
    saved_at_us = backup.manifest.created_at_us
    at_us = saved_at_us if to_us == END_OF_BACKUP else to_us
    for table, rule in TABLE_RULES.items():
        if not isinstance(rule, Source):
            await rule(Histories(store, latest, at_us, end.last_sequence, saved_at_us, order, result), table)
    await end_sessions(store, order.actor)
    result.repairs = {repair: sorted({*result.repairs[repair]}) for repair in Repair if repair in result.repairs}
    note = RegistryWrites(notes={WENT_BACK_NOTE: str((await store.tables.position()).epoch)})
    timeline = next_timeline(order.heads, position, goes_back=True)
    await store.commit(with_serial(GatewayChanges(registry=note), timeline, 0))
    return result


async def find_step_back(gateway: Database) -> LogPosition | None:
    """Return the position of a database that is the result of a step back, unless a gateway has started on it."""
    async with await gateway.open_gateway() as store:
        position = await store.tables.position()
        return position if await store.registry.note(WENT_BACK_NOTE) == str(position.epoch) else None
