"""Writes a node's records into an empty store of any kind, for backup, restore, migration and recovery.

The hash chain is copied, not recomputed, so the copy passes an audit only if the original does.
It is complete only when the function returns. Sessions and the banks' addresses are not copied: users log in
again, and banks register again. Nor is the outbox of a bank with its own ledger, because that ledger moves on:
the copy does not vote until it has been reconciled.
"""

from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager
from datetime import UTC, tzinfo
from itertools import chain, islice
from typing import TypeVar

from nodes.core.hash_chain import ChainPage
from nodes.core.ledger import LedgerChanges
from nodes.core.outbox import detach
from nodes.core.records import GATEWAY, RECORDS_PAGE, BankRecords, Chain, GatewayRecords, RegistryRecords
from nodes.core.registry import current_users
from nodes.core.totals import Totals
from nodes.storage.gateway_tables import with_serial
from nodes.storage.interface import BankStore, Database, GatewayChanges, GatewayStore
from nodes.storage.registry import RegistryWrites

Item = TypeVar("Item")


def read_node(database: Database, node: str) -> AbstractContextManager[GatewayRecords | BankRecords]:
    """Read the database of ``node``, a bank's name or ``gateway``, without changing it."""
    return database.read_gateway() if node == GATEWAY else database.read_bank(node)


async def copy_node(records: GatewayRecords | BankRecords, database: Database, time_zone: tzinfo = UTC) -> None:
    """Create ``database`` with the records of any node. ``time_zone`` is the cluster's."""
    if isinstance(records, GatewayRecords):
        async with await database.open_gateway() as gateway:
            await copy_gateway(records, gateway, time_zone)
    else:
        async with await database.open_bank(records.name) as bank:
            await copy_bank(records, bank)


async def copy_gateway(records: GatewayRecords, store: GatewayStore, time_zone: tzinfo = UTC) -> None:
    """Write the gateway's records, and their totals, so that it need not read them all again when it starts."""
    if records.epoch:
        await store.begin_epoch(at_least=records.epoch)
    totals = Totals()
    for decisions in records.decisions():
        await store.commit(GatewayChanges(decisions))
        totals.replay(decisions, time_zone)
    for page in _chain_pages(records.chain):
        await store.commit(GatewayChanges(chain=page))
    for files in pages(records.files):
        await store.commit(GatewayChanges(files=files))
    others = records.contradictions, records.resolutions, records.recoveries
    await store.commit(GatewayChanges((), *others, windows=records.windows, totals=totals))
    await _copy_registry(records.registry, store)
    if records.position.timeline:  # The serial is 0, because the copy lacks some of the unchained tables.
        await store.commit(with_serial(GatewayChanges(), records.position.timeline, 0))


async def _copy_registry(records: RegistryRecords, store: GatewayStore) -> None:
    """Every account becomes pending. The gateway orders its opening again, and finds the recorded outcome."""
    for writes in chain(
        (RegistryWrites(changes=page) for page in pages(records.changes)),
        (RegistryWrites(users=page) for page in pages(records.users)),
        (RegistryWrites(accounts_of=page) for page in pages(current_users(records.users))),
        (RegistryWrites(passwords=dict(page)) for page in pages(records.passwords.items())),
    ):
        await store.commit(GatewayChanges(registry=writes))


async def copy_bank(records: BankRecords, store: BankStore) -> None:
    """Write a bank's records."""
    for entries in records.entries():
        await store.commit(LedgerChanges(entries=entries), ChainPage())
    for page in _chain_pages(records.chain):
        await store.commit(LedgerChanges(), page)
    outbox = detach() if records.has_own_ledger else {}
    await store.commit(LedgerChanges(records.accounts, records.holds, outbox=outbox), ChainPage())


def _chain_pages(records: Chain) -> Iterator[ChainPage]:
    yield from (ChainPage(entries=entries) for entries in pages(records.entries()))
    yield from (ChainPage(checkpoints=checkpoints) for checkpoints in pages(records.checkpoints()))


def pages(items: Iterable[Item]) -> Iterator[list[Item]]:
    """Yield the items in lists that are small enough for one commit."""
    remaining = iter(items)
    while page := list(islice(remaining, RECORDS_PAGE)):
        yield page
