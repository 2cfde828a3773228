"""Writes a synthetic history (`orchestrator.lab.bench.history`) into a stopped cluster, or extends its history.

`cluster bench` and ``make bench-growth`` use this program to measure the cost of a long history. The transactions
are processed by the banks' rules, as in a recovery, and are written through the nodes' stores and logs. The files
therefore pass an audit, and contain the small chain entries, peer checkpoints and settlement windows of a real
cluster. The only difference is that the database transactions are much larger, for speed.

The first customer in users.json acts as the merchant. Each customer uses only one of their accounts. With
``--closed-loop``, the users and their history come from `orchestrator.lab.bench.campus` instead.
"""

import asyncio
import random
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, closing
from functools import partial
from hashlib import sha256
from itertools import chain, product
from pathlib import Path

import click
from msgspec.structs import replace

from interbank.names import parse_time_zone
from nodes.bank.batch import BankState, load_state
from nodes.bank.roll_forward import OpeningAccounts, open_all_accounts
from nodes.common.errors import CommandError, ConfigError
from nodes.common.process import exit_with_parent
from nodes.common.progress import Progress
from nodes.core.history.hash_chain import HashChain
from nodes.core.history.replay import RecoveryError, replay
from nodes.core.models import BY_GATEWAY, Decision, Kind, Outcome, Reason, Transaction
from nodes.core.process_names import GATEWAY
from nodes.core.roles import Role
from nodes.core.settlement import Window
from nodes.core.users.changes import DeclaredUser
from nodes.core.users.registry import StoredPassword, User, UserAccount
from nodes.core.users.registry_log import RegistryChange
from nodes.gateway.batch import GatewayState, begin_epoch
from nodes.gateway.logs.commit_log import CommitLog
from nodes.gateway.logs.transaction_log import TransactionLog
from nodes.gateway.registry.opening import opening_of, with_opening_id
from nodes.gateway.services.settlement.schedule import Schedule
from nodes.storage import database_at
from nodes.storage.copy import pages
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.interface import GatewayStore
from nodes.storage.registry_change import changed_display_names, store_registry_change
from nodes.storage.registry_tables import RegistryWrites
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.topology import ClusterConfig
from orchestrator.config.users import read_users
from orchestrator.lab.bench import campus
from orchestrator.lab.bench.history import DAY_US, DURATION_US, NEEDLES_US, OLD_PAYMENTS_MAX, Batch, History
from orchestrator.lab.bench.statements import IBAN, Statements
from orchestrator.pki.hmac_keys import require_hmac_key
from orchestrator.supervisor.lifecycle import postgres

_COMMIT_SIZE = 20_000
"""The decisions in a database transaction."""
_WINDOW_SIZE_MIN = 1000
"""A window lasts a day, and until it has this many decisions, so that settlements do not dominate a history."""
_OPERATOR = "preload"


class _Writer:
    """Applies batches to the nodes' states, and commits many batches at once."""

    def __init__(
        self,
        gateway: GatewayState,
        banks: Mapping[str, BankState],
        log: TransactionLog,
        statements: Statements | None,
    ) -> None:
        self._gateway, self._banks, self._log, self._statements = gateway, banks, log, statements
        self._decisions: list[Decision] = []
        self._windows: list[Window] = []

    async def write(
        self,
        batches: Iterable[Batch],
        progress: Progress,
        first_us: int,
        next_close_us: Callable[[int], int] | None,
    ) -> None:
        """Decide and commit ``batches``. ``progress`` counts the microseconds since ``first_us``.

        With ``next_close_us``, the windows close on that schedule, instead of being settled every day.
        """
        windows, totals = self._gateway.windows, self._gateway.coordinator.totals
        window, reported_us = windows.current(totals), first_us
        close_us = next_close_us(window.opened_at_us or first_us) if next_close_us else 0
        for batch in batches:
            is_full = totals.sequence - window.after >= _WINDOW_SIZE_MIN
            if next_close_us:
                if batch.at_us >= close_us:
                    self._close(close_us, BY_GATEWAY)
                    close_us = next_close_us(batch.at_us)
            elif is_full and batch.at_us - window.opened_at_us >= DAY_US:
                await self._settle(batch.at_us)
                window = windows.current(totals)
            await self._decide(batch)
            if len(self._decisions) >= _COMMIT_SIZE:
                await self._commit()
                progress.advance(batch.at_us - reported_us)
                reported_us = batch.at_us
        await self._commit()

    async def _decide(self, batch: Batch) -> None:
        """Add one chain entry at the gateway, and one at each bank that takes part."""
        gateway, at_us = self._gateway, batch.at_us
        coordinator, decisions = gateway.coordinator, []
        by_bank: dict[str, list[Decision]] = {}
        for sequence, (transaction, reason) in enumerate(batch.transactions, gateway.chain.head.last_sequence + 1):
            outcome, banks = Outcome.DECLINED if reason else Outcome.COMMITTED, transaction.banks
            times_us = at_us, at_us, at_us if banks else 0, at_us if banks else 0
            decisions.append(
                decision := Decision(sequence, coordinator.epoch, transaction, outcome, reason, *times_us)
            )
            for name in banks:
                by_bank.setdefault(name, []).append(decision)
        for name in by_bank:
            gateway.chain.add_checkpoint(name, self._banks[name].chain.head)
        gateway.chain.append(decisions, at_us)
        coordinator.totals.replay(decisions, coordinator.time_zone)
        self._decisions += decisions
        for name, own in by_bank.items():
            bank = self._banks[name]
            participant = bank.participant
            if missing := participant.missing_accounts([decision.transaction for decision in own]):
                participant.ledger.cache(await bank.store.load_accounts(missing))
            for decision in own:
                replay(participant, decision, None)
            bank.chain.add_checkpoint(GATEWAY, gateway.chain.head)
            bank.chain.append(participant.ledger.uncommitted_entries[-len(own) :], at_us)

    async def _settle(self, at_us: int) -> None:
        """Close the open window, and settle its debts."""
        window = self._close(at_us, _OPERATOR)
        settlements = [
            debt.settlement(sha256(repr(debt).encode()).digest()[:16], _OPERATOR, "") for debt in window.debts()
        ]
        if settlements:
            await self._decide(Batch(at_us, [(settlement, Reason.NONE) for settlement in settlements]))
        self._record(replace(window, settled_at_us=at_us, settled_by=_OPERATOR), at_us)

    def _close(self, at_us: int, actor: str) -> Window:
        current = self._gateway.windows.current(self._gateway.coordinator.totals)
        return self._record(replace(current, closed_at_us=at_us, closed_by=actor), at_us)

    def _record(self, window: Window, at_us: int) -> Window:
        self._gateway.chain.append([], at_us, [window.action])
        window = replace(window, entry=self._gateway.chain.head.number)
        self._gateway.windows.record(window)
        self._windows.append(window)
        return window

    async def _commit(self) -> None:
        gateway = self._gateway
        changes = GatewayChanges(self._decisions, chain=gateway.chain.take_changes(), windows=self._windows)
        await gateway.store.commit(replace(changes, totals=gateway.coordinator.totals))
        if self._statements:
            await gateway.store.commit(self._statements.take_changes(self._decisions))
        self._log.append(self._decisions)
        for bank in self._banks.values():
            await bank.store.commit(bank.participant.ledger.take_changes(), bank.chain.take_changes())
        self._decisions, self._windows = [], []


def _openings(customers: Sequence[DeclaredUser], currency: str, at_us: int) -> Iterator[Batch]:
    """Yield the transactions that the gateway would order, so that it finds them decided at its first start."""
    openings = (
        (with_opening_id(opening_of(customer.name, bank, opening_minor, currency), 0), Reason.NONE)
        for customer in customers
        for bank, opening_minor in customer.accounts.items()
    )
    return (Batch(at_us, page) for page in pages(openings))


async def _sample_refundable(
    store: GatewayStore, merchant: str, last_sequence: int, size: int
) -> list[Transaction]:
    """Return up to ``size`` of the merchant's sales from all over the history that have no refund."""
    sales = []
    for after in random.Random(last_sequence).sample(range(last_sequence), min(size, last_sequence)):
        [decision] = await store.read_decisions(after, after + 1)
        sale = decision.transaction
        if decision.is_committed and sale.kind is Kind.PAYMENT and sale.payee == merchant and sale.key_text:
            sales.append(sale)
    refunded = await store.load_follow_ons([sale.key for sale in sales])
    return [sale for sale in sales if sale.key not in refunded and not sale.key_text.startswith("needle")]


async def _plan(
    store: GatewayStore, customers: Sequence[DeclaredUser], currency: str, payments: int, now_us: int
) -> tuple[int, Iterator[Batch]]:
    """Return the time at which the new payments begin, and their batches."""
    merchant, *others = [
        (customer.name, [*customer.accounts][number % len(customer.accounts)])
        for number, customer in enumerate(customers)
    ]
    if last_sequence := (await store.chain_head()).last_sequence:
        [newest] = await store.read_decisions(last_sequence - 1, last_sequence)
        size = min(OLD_PAYMENTS_MAX, payments // 20)
        refundable = await _sample_refundable(store, customers[0].name, last_sequence, size)
        history = History(merchant, others, currency, last_sequence, refundable)
        return newest.decided_at_us, history.batches(payments, newest.decided_at_us, now_us)
    history, first_us = History(merchant, others, currency), now_us - DURATION_US
    return first_us, chain(
        _openings(customers, currency, first_us),
        history.needles(first_us + 1),
        history.batches(payments, first_us + NEEDLES_US, now_us),
    )


async def _plan_closed_loop(  # noqa: PLR0913
    config: ClusterConfig,
    gateway: GatewayState,
    bank: BankState,
    statements: Statements,
    *,
    population: campus.Population,
    payments: int,
    now_us: int,
) -> tuple[int, Iterator[Batch]]:
    """Do the same as `_plan` for a closed loop. For a new history, also add its users to the registry."""
    store, first_us = gateway.store, now_us - campus.duration_us(payments)
    password_hash = read_users(config)[0].password_hash
    users = list(campus.users(population, password_hash, first_us))
    if last_sequence := gateway.chain.head.last_sequence:
        [newest] = await store.read_decisions(last_sequence - 1, last_sequence)
        accounts = await bank.store.load_accounts([user.name for user in users])
        history = campus.Campus(
            population, config.currency, {it.name: it.posted for it in accounts}, last_sequence, statements
        )
        return newest.decided_at_us, history.batches(payments, newest.decided_at_us, now_us, _monthly(config))
    for page in pages(users):
        passwords = {user.name: StoredPassword(password_hash) for user in page}
        change = RegistryChange(0, _OPERATOR, "members", first_us)
        await store_registry_change(store, gateway.chain, change, page, passwords)
    names = campus.display_names(population)
    rows = await changed_display_names(store, names, first_us, {user: f"{user}@campus.example" for user in names})
    opened = [(user.name, campus.BANK) for user in users]
    await store.commit(GatewayChanges(registry=RegistryWrites(opened=opened, display_names=rows)))
    holders = [DeclaredUser(user.name, user.role, "", {campus.BANK: 0}) for user in users]
    history = campus.Campus(population, config.currency, {}, 0, statements)
    return first_us, chain(
        _openings(holders, config.currency, first_us),
        history.needle(first_us),
        history.batches(payments, first_us, now_us, _monthly(config)),
    )


async def _load_statements(config: ClusterConfig, store: GatewayStore, payments: int, now_us: int) -> Statements:
    account, zone = await store.tables.real_accounts.load(IBAN), parse_time_zone(config.time_zone)
    first_us = now_us - campus.duration_us(payments)
    return Statements(account, campus.BANK, config.currency, zone, first_us=first_us, end_us=now_us)


def _monthly(config: ClusterConfig) -> Callable[[int], int]:
    return partial(Schedule(close_every="month").next_close_us, time_zone=parse_time_zone(config.time_zone))


async def _list_payees(store: GatewayStore, names: Iterable[str], banks: Sequence[str], at_us: int) -> None:
    """Add users without credentials to the registry, for accounts that all ``banks`` have already opened."""
    hash_chain, accounts = HashChain(await store.chain_head()), tuple(map(UserAccount, banks))
    for page in pages(names):
        users = [User(name, Role.CUSTOMER, "", "", accounts=accounts) for name in page]
        await store_registry_change(store, hash_chain, RegistryChange(0, "preload", "payees", at_us), users)
        await store.commit(GatewayChanges(registry=RegistryWrites(opened=list(product(page, banks)))))


async def _preload(
    config: ClusterConfig, payees: int, payments: int, population: campus.Population | None
) -> None:
    now_us = time.time_ns() // 1000
    empty = OpeningAccounts(config.currency, {f"payee-{number}": 0 for number in range(payees)})
    async with AsyncExitStack() as files:
        banks = {}
        for name in config.banks:
            store = await files.enter_async_context(await database_at(config.database(name)).open_bank(name))
            banks[name] = await load_state(name, store)
            await open_all_accounts(banks[name], empty, now_us - DURATION_US)
        customers = [user for user in read_users(config) if user.accounts]
        if population and not (campus.BANK in banks and read_users(config)):
            raise CommandError(f"a closed loop needs the bank {campus.BANK}, and a user in {config.users}")
        if payments and not population and len(customers) < 3:
            raise CommandError(f"{config.users} needs a merchant and two more customers with accounts")
        gateway = await files.enter_async_context(await database_at(config.database(GATEWAY)).open_gateway())
        key = require_hmac_key(config.folder, config.folder.commit_log_key)
        commit_log = files.enter_context(closing(CommitLog(config.commit_logs()[0], key)))
        await commit_log.require_current(gateway)
        await commit_log.lead(gateway)
        await _list_payees(gateway, empty.opening_minor, list(banks), now_us - DURATION_US)
        if not payments:
            return
        log_file = config.folder.transaction_log(config.members_of(GATEWAY)[0].name)
        log = files.enter_context(closing(TransactionLog(log_file)))
        await log.open(gateway)
        state = await begin_epoch(gateway, parse_time_zone(config.time_zone), timeout_ms=0)
        statements = await _load_statements(config, gateway, payments, now_us) if population else None
        if population and statements:
            first_us, batches = await _plan_closed_loop(
                config,
                state,
                banks[campus.BANK],
                statements,
                population=population,
                payments=payments,
                now_us=now_us,
            )
        else:
            first_us, batches = await _plan(gateway, customers, config.currency, payments, now_us)
        with Progress(f"writing {payments:,} payments", now_us - first_us) as progress:
            schedule = _monthly(config) if population else None
            await _Writer(state, banks, log, statements).write(batches, progress, first_us, schedule)


@click.command()
@click.option(
    "--config",
    "path",
    type=click.Path(path_type=Path),
    required=True,
    help="The path of the cluster's configuration file, cluster.yaml.",
)
@click.option(
    "--payments",
    type=click.IntRange(0),
    default=0,
    help="The number of synthetic payments to add. By default, none are added.",
)
@click.option(
    "--payees",
    type=click.IntRange(0),
    default=0,
    help="The number of empty accounts to open at each bank. They are named payee-0, payee-1, and so on. By"
    " default, none are opened.",
)
@click.option(
    "--closed-loop",
    type=(click.IntRange(2), click.IntRange(1)),
    metavar="MEMBERS STALLS",
    help="Write the history of a campus with that many members and stalls, instead of a shop's. They get the"
    " password of the first user in users.json.",
)
@click.option(
    "--lifeline-fd",
    type=int,
    help="The file descriptor of a pipe inherited from the parent process. This program exits when the pipe is"
    " closed, so that it does not outlive its parent.",
)
def main(
    path: Path, payments: int, payees: int, lifeline_fd: int | None, closed_loop: tuple[int, int] | None
) -> None:
    """Add a synthetic history of payments to a stopped cluster, for use in benchmarks.

    Never run this program on a cluster that has real accounts.
    """
    exit_with_parent(lifeline_fd)
    try:
        config = load_config(path)
        for folder in (config.folder.state, config.folder.logs):
            folder.mkdir(mode=0o700, exist_ok=True)
        with postgres.running(config):
            asyncio.run(
                _preload(config, payees, payments, campus.Population(*closed_loop) if closed_loop else None)
            )
    except (CommandError, ConfigError, RecoveryError) as error:
        raise click.ClickException(str(error)) from error


if __name__ == "__main__":
    main()
