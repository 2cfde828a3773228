"""Recoveries on the files of a stopped cluster, which are named after their nodes."""

import asyncio
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from interbank.blocking import run_without_loop
from nodes.bank.roll_forward import RolledLedger
from nodes.common.location import LogLocation
from nodes.core.heuristic import Resolution
from nodes.core.history.hash_chain import ChainHead, HashChain, PeerCheckpoint
from nodes.core.history.records import Recovery, encode_checkpoints
from nodes.core.history.replay import RecoveryError
from nodes.core.users.banks import Bank
from nodes.core.users.webhooks import Truncation
from nodes.gateway.logs.commit_log import CommitLog
from nodes.recovery.gateway import GatewayRecoveryResult
from nodes.recovery.replay import Heads
from nodes.recovery.result import RecoveryResult
from nodes.recovery.roll_forward import RecoveryOrder, recover_databases
from nodes.storage import database_at
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.interface import GatewayStore
from nodes.storage.registry_change import store_registry_change
from tests.support.credentials import COMMIT_LOG_KEY
from tests.support.in_process_cluster import BANKS
from tests.support.registry import declare, seed_registry


@contextmanager
def open_store(path: Path) -> Iterator[Any]:
    """Yield the store of the node that a file belongs to."""
    database = database_at(path)
    store = run_without_loop(database.open_gateway() if path.stem == "gateway" else database.open_bank(path.stem))
    try:
        yield store
    finally:
        run_without_loop(store.close())


def read_truncations(gateway: Path) -> list[Truncation]:
    """Return the recoveries that a gateway's file reports to webhook endpoints."""
    with open_store(gateway) as store:
        return list(run_without_loop(store.tables.truncations()))


def commit_resolution(store: GatewayStore, chain: HashChain, resolution: Resolution) -> None:
    """Store a heuristic decision without a decision on its payment."""
    chain.append([], resolution.at_us, [resolution.action])
    resolutions = [replace(resolution, entry=chain.head.number)]
    run_without_loop(store.commit(GatewayChanges(resolutions=resolutions, chain=chain.take_changes())))


def record_gateway_recovery(path: Path, **accepted: ChainHead) -> None:
    """Record a recovery that gives up everything after a gateway's file, except the ``accepted`` ledgers."""
    with open_store(path) as store:
        chain = HashChain(head := run_without_loop(store.chain_head()))
        seen = encode_checkpoints(PeerCheckpoint(bank, head.number, head.hash) for bank in BANKS)
        recovery = Recovery(head.number + 1, head.number, "eve", "host lost", 1, seen)
        for bank, bank_head in accepted.items():
            chain.add_checkpoint(bank, bank_head)
        chain.append([], 1, [recovery.action])
        run_without_loop(store.commit(GatewayChanges(recoveries=[recovery], chain=chain.take_changes())))


def declare_accounts(
    store: GatewayStore, opening_minor: Mapping[str, int], chain: HashChain | None = None
) -> None:
    """Make the registry say that these users, and no others, have an account at every bank."""
    known = {
        user.name: user.account_at(BANKS[0]) for user in run_without_loop(store.registry.read_users("", 2**31))
    }
    is_applied = run_without_loop(store.registry.newest_banks()) is not None
    if not is_applied or {name: each.opening_minor for name, each in known.items() if each} != opening_minor:
        users = [declare(name, accounts=dict.fromkeys(BANKS, minor)) for name, minor in opening_minor.items()]
        users += [declare(name) for name in known.keys() - opening_minor.keys()]
        run_without_loop(seed_registry(store, users, map(Bank, BANKS), chain))


def declare_in_file(gateway: Path, opening_minor: Mapping[str, int]) -> None:
    """Do the same in the gateway's file, if there is one."""
    if gateway.exists():
        with open_store(gateway) as store:
            declare_accounts(store, opening_minor)


def record_retirement(store: GatewayStore, bank: str, at_us: int, chain: HashChain | None = None) -> None:
    """Make the registry say that ``bank`` was retired."""
    settings = run_without_loop(store.registry.newest_banks())
    banks = tuple(other for other in settings.banks if other.name != bank)
    settings = replace(settings, banks=banks, retired=(bank,), at_us=at_us)
    run_without_loop(
        store_registry_change(store, chain or HashChain(run_without_loop(store.chain_head())), settings)
    )


def log_location(folder: Path) -> LogLocation:
    """Return where a gateway whose files are in ``folder`` has its commit log, as in a cluster's folder."""
    return LogLocation(folder / "commit-log" / "gateway", folder / "logs")


@contextmanager
def logging_commits(
    store: GatewayStore, location: LogLocation, key: bytes = COMMIT_LOG_KEY
) -> Iterator[CommitLog]:
    """Record the commits of a SQLite store, as a gateway does."""
    with closing(CommitLog(location, key)) as log:
        run_without_loop(log.require_current(store))
        run_without_loop(log.lead(store))
        yield log
    store.around_commit = None


def refuse_losses(plan: RecoveryResult) -> None:
    """Confirm a plan as --yes does."""
    if plan.losses:
        raise RecoveryError(f"{' '.join(plan.losses)} Pass --accept-loss")


def recover_files(paths: Mapping[str, Path], *logs: LogLocation, **options: Any) -> RecoveryResult:
    """Have eve recover whichever of the ``paths`` need it. The ``options`` are fields of `RecoveryOrder`."""
    options = {"heads": Heads(logs, COMMIT_LOG_KEY)} | options
    order = RecoveryOrder(actor="eve", reason="disk lost", reports=paths["gateway"].parent, **options)
    return asyncio.run(recover_databases({node: database_at(path) for node, path in paths.items()}, order))


def rebuild_gateway(paths: Mapping[str, Path], *logs: LogLocation, **options: Any) -> GatewayRecoveryResult | None:
    """Return the gateway's part of `recover_files`, or None if it is current."""
    result = recover_files(paths, *logs, **options)
    return None if result.resumed else result.gateway


def rebuild_bank(
    paths: Mapping[str, Path], bank: str, opening_minor: Mapping[str, int], **options: Any
) -> RolledLedger | None:
    """Return a bank's part of `recover_files` after `declare_in_file`, or None if its ledger is current."""
    declare_in_file(paths["gateway"], opening_minor)
    result = recover_files(paths, **options)
    return result.banks.get(bank) if bank in result.recovered else None
