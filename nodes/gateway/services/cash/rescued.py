"""Finds the deposits and withdrawals that may have lost their mark as cash (`nodes.core.closed_loop.cash_marks`).

The others need no mark: a cashier's always count as cash, a payout has its own record, and a deposit that credits
a bank transfer is never cash.
"""

from collections.abc import AsyncIterator, Collection, Sequence
from functools import partial

from interbank.names import format_transaction_id, parse_transaction_id
from interbank.sanitize import quote
from interbank.v1 import cash_pb2 as pb
from nodes.core.coordinator import PendingAttempt
from nodes.core.funding.batches import account_of
from nodes.core.funding.payout_ids import is_reserved_for_payouts
from nodes.core.models import LOST_MEMO, Decision, IdempotencyKey
from nodes.gateway.batch import ReadState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import PAGE_TOKEN_RULE, check_field, parse_actor, parse_reason
from nodes.gateway.registry.people import read_owner_names
from nodes.gateway.services.cash.drawers import signed_minor
from nodes.rpc.errors import NotFound, invalid_fields
from nodes.rpc.scans import start_scan
from nodes.storage.interface import GatewayStore

PAGE_TRANSACTIONS = 200
"""The size of a page, and the most transactions that one request marks."""
_STEP_DECISIONS = 20_000

_CashierChanges = Sequence[tuple[int, str, bool]]


async def scan_rescued(store: GatewayStore, banks: Collection[str], after: int) -> AsyncIterator[Decision]:
    """Yield those that follow a sequence number, newest first, from a store that no engine is using."""
    until, changes = (await store.chain_head()).last_sequence, await _read_cashier_changes(store)
    while until > after:
        found, until = await _read_step(store, banks, changes, after, until)
        for decision in found:
            yield decision


async def list_rescued(engine: PaymentEngine, page_token: str) -> pb.ListRescuedResponse:
    """Return a page of them, newest first. Raises `InvalidArgument`."""

    async def read(until: int, state: ReadState) -> tuple[list[Decision], int]:
        settings = await state.store.registry.newest_banks()
        banks = [bank.name for bank in (settings and settings.banks) or ()]
        return await _read_step(state.store, banks, changes, 0, until)

    until, has_time, found = engine.coordinator.last_sequence, start_scan(), list[Decision]()
    if page_token:
        is_number = page_token.isascii() and page_token.isdigit() and len(page_token) < 19
        check_field("page_token", is_number and int(page_token) <= until, PAGE_TOKEN_RULE)
        until = int(page_token)
    changes = await engine.read(lambda state: _read_cashier_changes(state.store))
    while until and len(found) < PAGE_TRANSACTIONS:
        step, until = await engine.read(partial(read, until))
        found += step
        if not has_time():
            break
    if len(found) > PAGE_TRANSACTIONS:
        found, until = found[:PAGE_TRANSACTIONS], found[PAGE_TRANSACTIONS].sequence
    return pb.ListRescuedResponse(transactions=await describe(engine, found), next_page_token=str(until or ""))


async def load_chosen(engine: PaymentEngine, request: pb.MarkCashRequest) -> list[Decision]:
    """Validate a request, and return its transactions. Raises `InvalidArgument` or `NotFound`."""

    async def read(state: ReadState) -> list[Decision]:
        store, chosen = state.store, []
        decisions, changes = await store.load_decisions(keys), await _read_cashier_changes(store)
        for key in keys:
            if decision := decisions.get(key):
                banks, sequence = decision.transaction.banks, decision.sequence
                if (await _read_step(store, banks, changes, sequence - 1, sequence))[0]:
                    chosen.append(decision)
                    continue
            raise NotFound(f"the rescued deposits and withdrawals do not include {format_transaction_id(*key)}")
        return chosen

    parse_actor(request.actor)
    parse_reason(request.reason)
    is_in_range = 0 < len(request.transaction_ids) <= PAGE_TRANSACTIONS
    check_field("transaction_ids", is_in_range, f"must name 1 to {PAGE_TRANSACTIONS} transactions")
    keys = [*dict.fromkeys(map(_parse_key, request.transaction_ids))]
    return await engine.read(read)


async def describe(engine: PaymentEngine, decisions: Sequence[Decision]) -> list[pb.RescuedTransaction]:
    """Return rescued transactions with their owners' names and their present marks."""
    sequences = [decision.sequence for decision in decisions]
    marks = await engine.read(lambda state: state.store.books.load_cash_marks(sequences))
    names = await read_owner_names(engine, {account_of(decision.transaction) for decision in decisions})
    described = []
    for decision in decisions:
        transaction, mark = decision.transaction, marks.get(decision.sequence)
        message = pb.RescuedTransaction(
            transaction_id=format_transaction_id(*transaction.key),
            account=account_of(transaction),
            name=names.get(account_of(transaction), ""),
            amount_minor=signed_minor(transaction),
            currency=transaction.currency,
            is_cash=bool(mark and mark.is_cash),
            marked_by=mark.actor if mark else "",
        )
        message.recorded_at.FromMicroseconds(decision.decided_at_us)
        described.append(message)
    return described


async def is_paid_in_cash(store: GatewayStore, record: Decision | PendingAttempt) -> bool:
    """Return whether staff have marked a transaction as cash, when they ordered it or after a recovery."""
    if isinstance(record, Decision) and record.transaction.memo == LOST_MEMO:
        return any(mark.is_cash for mark in (await store.books.load_cash_marks([record.sequence])).values())
    return record.transaction.is_cash


def _parse_key(transaction_id: str) -> IdempotencyKey:
    if (key := parse_transaction_id(transaction_id)) is None:
        raise invalid_fields(("transaction_ids", f"contains {quote(transaction_id)}, which is no transaction ID"))
    return key


async def _read_cashier_changes(store: GatewayStore) -> _CashierChanges:
    return await store.books.read_cashier_changes((await store.chain_head()).number)


async def _read_step(
    store: GatewayStore, banks: Collection[str], changes: _CashierChanges, after: int, until: int
) -> tuple[list[Decision], int]:
    """Return the newest of them in (after, until], and the sequence number up to which the next step reads."""
    after = max(after, until - _STEP_DECISIONS)
    found = await store.books.list_rescued(banks, after, until, PAGE_TRANSACTIONS)
    rest = found[-1].sequence - 1 if len(found) == PAGE_TRANSACTIONS else after
    return [decision for decision in found if _needs_mark(decision, changes)], rest


def _needs_mark(decision: Decision, changes: _CashierChanges) -> bool:
    owner, was_cashier = account_of(decision.transaction).partition("@")[0], False
    for follows, name, is_cashier in changes:
        if name == owner and follows < decision.sequence:
            was_cashier = is_cashier
    return not (was_cashier or is_reserved_for_payouts(decision.transaction.payment_id))
