"""Finds what has become of the entries of a bank statement, or what importing it would do.

Every function reads a page at a time, so that payments continue, and raises `RpcError` for an invalid request.
"""

import asyncio
import re
from collections import defaultdict
from collections.abc import AsyncGenerator, Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import date
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from interbank.money import PAYMENT_MAX
from interbank.names import format_transaction_id, split_account
from interbank.v1 import bank_statement_pb2 as pb
from interbank.v1.payment_pb2 import DeclineReason
from nodes.core.closed_loop.bank_transfers import (
    BankTransfer,
    State,
    StatementEntry,
    find_reversed,
    identify,
    may_retry,
    state_if_ignored,
    state_of,
)
from nodes.core.closed_loop.batches import account_of
from nodes.core.closed_loop.top_up import find_references, guess_references, reference_of
from nodes.core.models import Decision, Reason
from nodes.gateway.batch import ReadState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import check_field, parse_reason
from nodes.gateway.registry.people import read_owner_names
from nodes.gateway.services.bank_statements.codec import check_actor, entry_of, entry_to_proto, parse_statement
from nodes.gateway.services.bulk_funding.attempts import load_outcomes
from nodes.gateway.services.bulk_funding.preview import read_bank
from nodes.rpc.errors import FailedPrecondition, NotFound, Unavailable
from nodes.storage.copy import pages

ID_PATTERN = "[0-9a-f]{32}"
MISSING_MAX = 1000
"""The most missing transfers that are described one by one."""
_PAGE = 250
_HOLDERS_PAGE = 1000
_REVERSAL_DAYS = 60
"""The most days between a credit and a reversal that is paired with it."""
_COMPARER = ThreadPoolExecutor(1)
"""A comparison can take quadratic time and cannot be cancelled, so only one at a time competes with payments."""


class Item(NamedTuple):
    """An entry, and what is known about it. ``transfer`` is None for an entry that is never recorded."""

    entry: StatementEntry
    transfer: BankTransfer | None
    state: State
    outcome: Decision | None = None
    """The committed deposit, or else the latest decline."""
    stored: BankTransfer | None = None
    """The transfer's record in the database, if it has one."""

    @property
    def account(self) -> str:
        """The ``account`` of a `BankTransfer` in bank_statement.proto."""
        if self.outcome and self.state in (State.CREDITED, State.DECLINED):
            return account_of(self.outcome.transaction)
        return self.transfer.account if self.transfer and (self.stored or self.state is State.MATCHED) else ""

    @property
    def is_creditable(self) -> bool:
        """Whether an import may credit `account`, for the first time or after a decline."""
        if self.transfer and self.outcome and self.state is State.DECLINED:
            return may_retry(self.transfer, self.outcome)
        return self.state is State.MATCHED

    def updated(self, transfer: BankTransfer, outcome: Decision | None) -> "Item":
        """Return the item with another version of its transfer, or with another outcome."""
        return self._replace(transfer=transfer, outcome=outcome, state=state_of(transfer, outcome))


class Assessment(NamedTuple):
    """One item for each entry of a statement for ``iban``, the real account of ``bank``."""

    iban: str
    bank: str
    currency: str
    items: list[Item]
    missing: list[BankTransfer]
    """The recorded credits of the statement's period that the statement does not contain."""
    paired: list[BankTransfer]
    """The new records of the credits and reversals outside the statement that have just been paired."""


async def assess(engine: PaymentEngine, message: pb.BankStatement) -> Assessment:
    """Compare a statement with the recorded transfers and their deposits. New transfers get no account yet."""
    settings = await engine.read(lambda state: state.store.registry.newest_banks())
    statement = await asyncio.to_thread(parse_statement, message, settings)
    dates = sorted(entry.booking_date for entry in statement.entries if entry.is_booked)
    (first, last), recorded = (dates[0], dates[-1]) if dates else ("", ""), {}
    if dates:  # Usually nothing is recorded after the statement, but much is recorded before it.
        has_reversals = any(entry.undoes_transfer for entry in statement.entries)
        since = _add_days(first, -_REVERSAL_DAYS) if has_reversals else first
        recorded = await _read_period(engine, statement.iban, since, _add_days(last, _REVERSAL_DAYS))
    compare = partial(asyncio.get_running_loop().run_in_executor, _COMPARER)
    transfers = await compare(identify, statement, recorded.values())
    transfers = await _restore_zeros(engine, statement.bank, transfers, recorded.keys())
    taken_back = await compare(find_reversed, statement, transfers, recorded.values())
    transfers = [replace(it, is_reversed=True) if it and it.id in taken_back else it for it in transfers]
    outcomes, items = await read_outcomes(engine, [*filter(None, transfers)]), []
    for entry, transfer in zip(statement.entries, transfers, strict=True):
        if transfer:
            outcome, stored = outcomes.get(transfer.row_id), recorded.pop(transfer.id, None)
            items.append(Item(entry, transfer, state_of(transfer, outcome), outcome, stored))
        elif state := state_if_ignored(entry):
            items.append(Item(entry, None, state))
    missing = [
        transfer
        for transfer in recorded.values()
        if first <= transfer.booking_date <= last
        and not (
            transfer.is_reversal or transfer.is_foreign or transfer.is_dismissed or transfer.is_possible_duplicate
        )
    ]
    paired = [replace(recorded[key], is_reversed=True) for key in taken_back & recorded.keys()]
    return Assessment(statement.iban, statement.bank, statement.currency, items, missing, paired)


async def _restore_zeros(
    engine: PaymentEngine, bank: str, transfers: Sequence[BankTransfer | None], recorded_ids: Collection[str]
) -> list[BankTransfer | None]:
    """Give each new transfer the member's reference that its text contains without leading zeros, if there is one.

    This follows `identify`, so that it cannot change an ID.
    """

    def guess() -> dict[str, set[str]]:
        new = (transfer for transfer in transfers if transfer and transfer.id not in recorded_ids)
        return {
            transfer.id: guess_references(transfer.text) for transfer in new if not find_references(transfer.text)
        }

    guesses = await asyncio.get_running_loop().run_in_executor(_COMPARER, guess)
    accounts = await _find_accounts(engine, bank, set[str]().union(*guesses.values()))

    def restore(transfer: BankTransfer) -> BankTransfer:
        named = [reference for reference in guesses.get(transfer.id, ()) if reference in accounts]
        return replace(transfer, reference=named[0]) if len(named) == 1 else transfer

    return [transfer and restore(transfer) for transfer in transfers]


def _add_days(day: str, days: int) -> str:
    return date.fromordinal(
        min(max(1, date.fromisoformat(day).toordinal() + days), date.max.toordinal())
    ).isoformat()


async def match(engine: PaymentEngine, message: pb.BankStatement) -> Assessment:
    """Like `assess`, but give each unresolved transfer the account that its reference names."""
    assessment = await assess(engine, message)
    waiting = {
        index: item.transfer
        for index, item in enumerate(assessment.items)
        if item.transfer and item.state not in (State.CREDITED, State.DISMISSED) and _is_depositable(item.transfer)
    }
    references = {transfer.reference for transfer in waiting.values() if transfer.reference}
    accounts = await _find_accounts(engine, assessment.bank, references)
    for index, transfer in waiting.items():
        item, matched = assessment.items[index], replace(transfer, account=accounts.get(transfer.reference, ""))
        assessment.items[index] = item.updated(matched, item.outcome)
    return assessment


async def match_import(engine: PaymentEngine, request: pb.ImportStatementRequest) -> tuple[Assessment, list[Item]]:
    """Like `match`, but check the accounts that the request names, and also return the items to credit."""
    check_actor(request.actor)
    assessment, due = await match(engine, request.statement), []
    for index, (item, entry) in enumerate(zip(assessment.items, request.statement.entries, strict=True)):
        # Staff may have assigned the other transfers to any account, and an import leaves them alone.
        if entry.account and not (item.outcome or item.state is State.DISMISSED):
            is_named = item.transfer is not None and entry.account == item.transfer.account
            check_field(
                f"statement.entries[{index}].account", is_named, "must be the one that the reference names"
            )
        if item.is_creditable and entry.account == item.account:
            due.append(item)
    return assessment, due


async def predict_declines(engine: PaymentEngine, bank: str, items: Sequence[Item]) -> dict[str, Reason]:
    """Return why the bank would now decline some of the creditable items, by ID. A bank that is down has none."""
    due = {item.transfer.id: item for item in items if item.transfer and item.is_creditable}
    if not due:
        return {}
    try:
        funds, room_minor = await read_bank(
            engine, bank, [item.account.partition("@")[0] for item in due.values()]
        )
    except Unavailable:
        return {}
    declines = {}
    for transfer_id, item in due.items():
        if item.account in funds and not funds[item.account].is_active:
            declines[transfer_id] = Reason.PAYEE_CANNOT_RECEIVE
        elif room_minor is not None and item.entry.amount_minor > room_minor:
            declines[transfer_id] = Reason.BALANCE_LIMIT_EXCEEDED
        elif room_minor is not None:
            room_minor -= item.entry.amount_minor
    return declines


async def read_items(engine: PaymentEngine, transfers: Sequence[BankTransfer]) -> list[Item]:
    """Return the items of recorded transfers."""

    async def read(page: list[BankTransfer], state: ReadState) -> list[Item]:
        return await _load_items(state, page)

    return [item for page in pages(transfers, _PAGE) for item in await engine.read(partial(read, page))]


def _is_depositable(transfer: BankTransfer) -> bool:
    return not transfer.is_foreign and 0 < transfer.amount_minor <= PAYMENT_MAX


async def _read_period(engine: PaymentEngine, iban: str, first: str, last: str) -> dict[str, BankTransfer]:
    async def read(after: tuple[str, str], state: ReadState) -> list[BankTransfer]:
        return await state.store.tables.bank_transfers.read_account(iban, after, last, _PAGE)

    recorded, after = dict[str, BankTransfer](), (first, "")
    while page := await engine.read(partial(read, after)):
        recorded |= {transfer.id: transfer for transfer in page}
        after = page[-1].booking_date, page[-1].id
    return recorded


async def _find_accounts(engine: PaymentEngine, bank: str, references: Collection[str]) -> dict[str, str]:
    """Return the account at ``bank`` of each reference that names exactly one."""
    found = defaultdict[str, list[str]](list)

    async def read(after: str, state: ReadState) -> str:
        users = await state.store.registry.read_holders(bank, after, _HOLDERS_PAGE)
        for account in (f"{user}@{bank}" for user in users):
            if (reference := reference_of(account)) in references:
                found[reference].append(account)
        return users[-1] if len(users) == _HOLDERS_PAGE else ""

    after = await engine.read(partial(read, "")) if references else ""
    while after:
        after = await engine.read(partial(read, after))
    return {reference: accounts[0] for reference, accounts in found.items() if len(accounts) == 1}


async def read_outcomes(engine: PaymentEngine, transfers: Sequence[BankTransfer]) -> dict[str, Decision]:
    """Return the committed deposit or else the latest decline of each transfer that has one, by row ID."""

    async def read(page: list[BankTransfer], state: ReadState) -> dict[str, Decision]:
        return await load_outcomes(state.store, [transfer.row_id for transfer in page])

    outcomes: dict[str, Decision] = {}
    for page in pages(transfers, _PAGE):
        outcomes |= await engine.read(partial(read, page))
    return outcomes


# -- recorded transfers -----------------------------------------------------------


async def _load_items(state: ReadState, transfers: Sequence[BankTransfer]) -> list[Item]:
    outcomes = await load_outcomes(state.store, [transfer.row_id for transfer in transfers])
    return [
        Item(entry_of(transfer), transfer, state_of(transfer, outcome), outcome, transfer)
        for transfer in transfers
        for outcome in [outcomes.get(transfer.row_id)]
    ]


async def find_item(engine: PaymentEngine, transfer_id: str) -> Item | None:
    """Return the recorded transfer with this ID, or None."""

    async def read(state: ReadState) -> list[Item]:
        transfer = await state.store.tables.bank_transfers.load(transfer_id)
        return await _load_items(state, [transfer] if transfer else [])

    return next(iter(await engine.read(read)), None) if re.fullmatch(ID_PATTERN, transfer_id) else None


async def page_open_items(
    engine: PaymentEngine, after: tuple[str, str] = ("", "")
) -> AsyncGenerator[list[Item], None]:
    """Yield the open transfers after a booking date and an ID, oldest first. Some may have been credited."""

    async def read(start: tuple[str, str], state: ReadState) -> list[Item]:
        return await _load_items(state, await state.store.tables.bank_transfers.read_open(start, _PAGE))

    while page := await engine.read(partial(read, after)):
        yield page
        after = position_of(page[-1])


def position_of(item: Item) -> tuple[str, str]:
    """Return the place of a recorded transfer in the unmatched list."""
    assert item.transfer is not None
    return item.transfer.booking_date, item.transfer.id


async def check_resolution(engine: PaymentEngine, request: pb.ResolveTransferRequest) -> tuple[Item, str]:
    """Return the transfer to resolve, and the canonical account to credit, which is empty for a dismissal.

    The transfer may already have been resolved in the requested way, but not in another way.
    """
    check_actor(request.actor)
    parse_reason(request.reason)
    item, account = await find_item(engine, request.id), ""
    if item is None or (transfer := item.transfer) is None:
        raise NotFound("no imported statement contains this transfer")
    if request.account:
        user, bank = split_account(request.account) or ("", "")
        owners = await engine.read(lambda state: state.store.registry.load_users([user]))
        exists = bank == transfer.bank and user in owners and bool(owners[user].account_at(bank))
        check_field("account", exists, f"must be an account at {transfer.bank}, which has received the transfer")
        if transfer.is_reversal or not _is_depositable(transfer):
            raise FailedPrecondition("this entry can never be credited: dismiss it once you have dealt with it")
        if item.state is State.REVERSED and not request.despite_reversal:
            raise FailedPrecondition("a reversal has taken this transfer back: open it again under Top-ups")
        account = f"{user}@{bank}"
    if item.state is State.CREDITED and item.account != account:
        raise FailedPrecondition(f"this transfer has already been credited to {item.account}")
    if item.state is State.DISMISSED and account:
        raise FailedPrecondition("this transfer has already been dismissed")
    return item, account


# -- responses ------------------------------------------------------------------


async def encode_items(engine: PaymentEngine, items: Sequence[Item], bank: str = "") -> list[pb.BankTransfer]:
    """Return the items as messages. ``bank`` is the bank of the entries that are never recorded."""
    names, messages = await read_owner_names(engine, {item.account for item in items}), []
    for page in pages(items, _PAGE):
        messages += [_encode_item(item, names[item.account], bank) for item in page]
        await asyncio.sleep(0)
    return messages


def _encode_item(item: Item, name: str, bank: str) -> pb.BankTransfer:
    message = pb.BankTransfer(
        id=item.transfer.id if item.transfer else "",
        entry=entry_to_proto(item.entry, item.account),
        state=pb.BankTransferState.ValueType(item.state),
        name=name,
        bank=item.transfer.bank if item.transfer else bank,
        is_recorded=item.stored is not None,
    )
    if item.outcome and item.state is State.CREDITED:
        message.transaction_id = format_transaction_id(*item.outcome.transaction.key)
    elif item.outcome and item.state is State.DECLINED:
        message.reason = DeclineReason.ValueType(item.outcome.reason)
    return message
