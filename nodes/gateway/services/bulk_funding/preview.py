"""Gathers the records and balances for `nodes.core.funding.batches`."""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Collection, Iterable, Sequence
from functools import partial
from itertools import batched, chain

from interbank.v1.payment_pb2 import ACCOUNT_STATUS_ACTIVE
from nodes.core.funding.batches import Batch, Funds, Row, account_of, respell_row_id, shorten
from nodes.core.models import Decision, Kind
from nodes.gateway.banks.connection import BankConnection
from nodes.gateway.batch import ReadState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.services.payments.attempts import Series, has_row_id, read_series
from nodes.gateway.services.payments.committed import scan_committed
from nodes.rpc.errors import RETRY_AFTER_S, FailedPrecondition, Unavailable, idempotency_conflict
from nodes.storage.copy import pages

_PAGE = 500
_BALANCES_PAGE = 1000
_SEQUENCE_MAX = 2**63 - 1


async def match_batch(engine: PaymentEngine, batch: Batch) -> dict[str, Series]:
    """Record in a batch what has become of its rows, and return the series of each account."""
    accounts, by_account = list(batch.by_account), dict[str, Series]()
    for some in batched(accounts, _PAGE):
        page = {account: Series.of_account(account, batch.kind, batch.key) for account in some}
        row_ids = (progress.row.row_id for account in page for progress in batch.by_account[account])
        by_row_id = {row_id: Series.of_row_id(row_id) for row_id in row_ids if row_id}
        spellings = {row_id: respell_row_id(row_id) for row_id in by_row_id}
        others = chain.from_iterable(spellings.values())
        respelled = {it: Series.of_row_id(it) for it in others if it not in batch.row_ids}
        await read_series(engine, [*page.values(), *by_row_id.values(), *respelled.values()])
        outcomes = {}
        for row_id, series in by_row_id.items():
            if outcome := _find_outcome(series, [respelled[it] for it in spellings[row_id] if it in respelled]):
                outcomes[row_id] = outcome
        for account, series in page.items():
            batch.match(account, series.attempts(), outcomes)
        by_account |= page
    return by_account


def _find_outcome(own: Series, respelled: Sequence[Series]) -> Decision | None:
    """Return a row ID's outcome, unless only another spelling of it is committed."""
    for series in own, *respelled:
        if (outcome := series.outcome()) and outcome.is_committed:
            return outcome
    return own.outcome()


def refuse_contradictions(batch: Batch) -> None:
    """Raise `FailedPrecondition` if `match_batch` has found a row that contradicts a committed transaction."""
    if error := next((progress.error for progress in batch.rows if progress.error), ""):
        raise idempotency_conflict("batch.rows", error)


async def refuse_lost_row_ids(engine: PaymentEngine, batch: Batch) -> None:
    """Raise `FailedPrecondition` if a row that `match_batch` has left may have lost or changed its row ID."""
    committed = defaultdict[str, list[Decision]](list)
    async for decision in _scan_similar(engine, [it.row for it in batch.rows if it.is_left]):
        if decision.transaction.kind is batch.kind and has_row_id(decision.transaction.payment_id):
            committed[account_of(decision.transaction)].append(decision)
    batch.doubt_copy(committed, engine.clock.now_us())
    for account, rows in batch.by_account.items():
        batch.doubt(account, committed[account])
        if error := next((progress.error for progress in rows if progress.error), ""):
            raise FailedPrecondition(error)


async def _scan_similar(engine: PaymentEngine, rows: Sequence[Row]) -> AsyncIterator[Decision]:
    """Yield the committed deposits and withdrawals that have the account of a row, and the amount of a row."""

    async def read(bank: str, until: int, state: ReadState) -> tuple[list[Decision], int]:
        books = state.store.books
        after = await books.find_funding_step(bank, 0, until)
        return await books.list_funding_of(bank, after, until, users[bank], amounts_minor), after

    users, amounts_minor = _group_by_bank(row.account for row in rows), {row.amount_minor for row in rows}
    for bank in users:
        until = _SEQUENCE_MAX
        while until:
            found, until = await engine.read(partial(read, bank, until))
            for decision in found:
                yield decision


def _group_by_bank(accounts: Iterable[str]) -> dict[str, list[str]]:
    users = defaultdict[str, list[str]](list)
    for account in accounts:
        user, _, bank = account.partition("@")
        users[bank].append(user)
    return users


async def preview_batch(engine: PaymentEngine, batch: Batch) -> None:
    """Like `match_batch`, and also check that the banks would accept the rows. Raises `RpcError`."""
    funds, rooms_minor = await _read_banks(engine, batch)
    await match_batch(engine, batch)
    with_row_ids, removed = defaultdict[str, list[Decision]](list), defaultdict[str, list[Decision]](list)
    # No key leads to the accounts that were removed from the file, or to the row IDs that it has lost.
    async for decision in scan_committed(engine, batch.kind):
        transaction = decision.transaction
        if (account := account_of(transaction)) in batch.by_account:
            if has_row_id(transaction.payment_id):
                with_row_ids[account].append(decision)
        elif transaction.payment_id.startswith(Series.of_account(account, batch.kind, batch.key).prefix):
            removed[account].append(decision)
    for account, decisions in removed.items():
        batch.match(account, decisions[::-1], {})
    batch.doubt_copy(with_row_ids, engine.clock.now_us())
    for number, account in enumerate(batch.by_account, 1):
        batch.check(account, funds.get(account))
        batch.doubt(account, with_row_ids[account])
        if not number % _PAGE:
            await asyncio.sleep(0)  # Let payments continue.
    for bank, room_minor in rooms_minor.items():
        batch.check_ceiling(bank, room_minor)
    left = dict.fromkeys(progress.row.account for progress in batch.rows if progress.is_left)
    if batch.kind is Kind.WITHDRAWAL and (floats := await find_floats(engine, left)):
        batch.warnings.append(f"these balances are cashiers' floats, so do not pay them out: {shorten(floats)}")


async def find_floats(engine: PaymentEngine, accounts: Collection[str]) -> list[str]:
    """Return those of the accounts whose owners are cashiers."""

    async def read(page: list[str], state: ReadState) -> list[str]:
        users = await state.store.registry.load_users({account.partition("@")[0] for account in page})
        cashiers = {name for name, user in users.items() if user.merchant and user.merchant.is_cashier}
        return [account for account in page if account.partition("@")[0] in cashiers]

    return [account for page in pages(accounts, _PAGE) for account in await engine.read(partial(read, page))]


async def _read_banks(engine: PaymentEngine, batch: Batch) -> tuple[dict[str, Funds], dict[str, int]]:
    """Return the funds of the batch's accounts and, for deposits, the room under each bank's ceiling."""
    users, funds, rooms_minor = _group_by_bank(batch.by_account), dict[str, Funds](), dict[str, int]()
    for bank in sorted(users.keys() & {*engine.banks.connections, *engine.banks.unregistered()}):
        found, room_minor = await read_bank(engine, bank, users[bank])
        funds |= found
        if batch.kind is Kind.DEPOSIT and room_minor is not None:
            rooms_minor[bank] = room_minor
        elif batch.kind is Kind.DEPOSIT:
            batch.warnings.append(f"the ceiling of {bank} cannot be checked, so it may decline some rows")
    return funds, rooms_minor


async def read_bank(engine: PaymentEngine, bank: str, users: Sequence[str]) -> tuple[dict[str, Funds], int | None]:
    """Return the funds of one or more users by account, and the room under the ceiling if the bank reports it.

    Raises `Unavailable`, or `FailedPrecondition` for a bank with its own ledger.
    """
    try:
        connection = engine.banks.connections[bank]
        facts = await connection.get_balances(users[0])
        if facts.has_own_ledger:
            raise FailedPrecondition(f"{bank} has its own ledger: remove its rows, and enter them there")
        funds = await _read_funds(connection, users)
    except KeyError, ConnectionError:  # A bank has no connection until it has registered.
        raise Unavailable(f"{bank} is unavailable", retry_after_s=RETRY_AFTER_S) from None
    return funds, facts.ceiling_room_minor if facts.HasField("ceiling_room_minor") else None


async def _read_funds(connection: BankConnection, users: Collection[str]) -> dict[str, Funds]:
    """Return the funds of at least these users, reading only the pages of accounts that contain one of them."""
    funds, read_until = {}, ""
    for user in sorted(users):
        if user <= read_until:
            continue
        own = (await connection.get_balances(user)).balances
        following = (await connection.list_balances(user, _BALANCES_PAGE)).balances
        for balance in (*own, *following):
            is_active = balance.status == ACCOUNT_STATUS_ACTIVE
            funds[balance.account] = Funds(is_active, balance.posted_minor, balance.available_minor)
        if len(following) < _BALANCES_PAGE:
            break
        read_until = following[-1].account.partition("@")[0]
    return funds
