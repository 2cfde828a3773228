"""Accepts a bank's rebuilt ledger, on an operator's request, while the other banks keep paying.

A rebuilt ledger has a new hash chain, so the handshake refuses it. The gateway starts no transaction with a
refused bank, and its running totals for that bank therefore stand still. The ledger is readmitted if:

    - it was rolled forward past the bank's newest commit and past the bank's previous recovery,
    - it owes each other bank, and has paid in, what the gateway's totals say, and
    - it holds no money for an attempt that has been committed.

A recovery of the stopped cluster makes the request in advance for a bank on another host (`order_rebuild`).

None of these checks reads the history. They catch mistakes, whereas the next audit compares every entry, and also
catches a bank that lies about its totals. This module contains no networking code, so the simulator can run it.
"""

import time
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from interbank.money import format_amount
from nodes.core.history.hash_chain import ChainHead, HashChain, PeerCheckpoint
from nodes.core.history.records import REBUILD_ORDERED, Recovery, encode_checkpoints, is_rebuild_order
from nodes.core.models import AttemptKey
from nodes.core.settlement import Clearing
from nodes.core.totals import Totals
from nodes.core.validation import format_payment_id
from nodes.gateway.batch import GatewayState, ReadState
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.interface import GatewayStore

_DIFFERENCES_SHOWN_MAX = 10
_USERS_PAGE = 200


class LedgerSummary(NamedTuple):
    """What a bank reports. ``checkpoint`` is its newest one of the gateway, and ``clearing`` is by currency."""

    head: ChainHead
    checkpoint: PeerCheckpoint | ChainHead | None
    clearing: Mapping[str, Clearing]
    in_doubt: Sequence[AttemptKey]


class LedgerDiffers(Exception):
    """The ledger does not follow from the gateway's records. The message lists the differences."""


class BankBusy(Exception):
    """The bank's history may still change, so the ledger cannot be compared yet."""


async def readmit(  # noqa: PLR0913
    state: GatewayState,
    bank: str,
    ledger: LedgerSummary,
    actor: str,
    reason: str,
    now_us: int,
    *,
    opened_minor: range = range(1),
) -> Recovery:
    """Record the recovery of ``bank`` together with its new chain head. Call this only from a `Query`.

    ``opened_minor`` contains the possible sums of the opening balances that have no decision (`sum_openings`).
    Raises `LedgerDiffers` or `BankBusy`, and then changes nothing.
    """
    coordinator, chain, store = state.coordinator, state.chain, state.store
    if coordinator.connected.get(bank) or any(bank in pending.banks for pending in coordinator.in_flight.values()):
        raise BankBusy(f"the gateway has not finished its transactions with the former process of {bank}")
    settings = await store.registry.newest_banks()
    currency = settings.currency if settings else min(ledger.clearing, default="")
    differences = [
        *await _check_age(state, bank, ledger),
        *_compare_totals(ledger.clearing, await _expected_clearing(state, bank), currency, opened_minor),
        *await _check_holds(state, ledger.in_doubt),
    ]
    if differences:
        raise LedgerDiffers("; ".join(differences[:_DIFFERENCES_SHOWN_MAX]))
    return await _record(store, chain, bank, ledger.head, actor=actor, reason=reason, now_us=now_us)


async def order_rebuild(store: GatewayStore, bank: str, actor: str, reason: str) -> None:
    """Make a stopped gateway refuse every existing ledger of ``bank``, and readmit the next rebuilt one by itself.

    The order lasts until another checkpoint of the bank is stored. Repeating it replaces the actor and the reason.
    """
    await record_ledger(store, bank, REBUILD_ORDERED, actor, reason)


async def record_ledger(store: GatewayStore, bank: str, head: ChainHead, actor: str, reason: str) -> None:
    """Record at a stopped gateway that a bank's ledger was rebuilt, and that its chain now ends in ``head``."""
    chain, now_us = HashChain(await store.chain_head()), time.time_ns() // 1000
    await _record(store, chain, bank, head, actor=actor, reason=reason, now_us=now_us)


async def find_orders(store: GatewayStore) -> dict[str, Recovery]:
    """Return the records of `order_rebuild` that no readmission has followed yet, by bank."""
    newest = {recovery.node: recovery for recovery in await store.recoveries()}
    return {bank: order for bank, order in newest.items() if is_rebuild_order(await store.newest_checkpoint(bank))}


async def _record(  # noqa: PLR0913
    store: GatewayStore, chain: HashChain, bank: str, head: ChainHead, *, actor: str, reason: str, now_us: int
) -> Recovery:
    superseded = encode_checkpoints(filter(None, [await store.newest_checkpoint(bank)]))
    recovery = Recovery(chain.head.number + 1, chain.head.number, actor, reason, now_us, superseded, bank)
    chain.replace_checkpoint(bank, head)
    chain.append([], now_us, [recovery.action])
    await store.commit(GatewayChanges(recoveries=[recovery], chain=chain.take_changes()))
    return recovery


async def sum_openings(bank: str, after: str, state: ReadState) -> tuple[int, int, str]:
    """Sum the opening balances at ``bank`` that have no decision, for a page of the users who follow ``after``.

    A ledger from before release 3.0.1 may have opened pending accounts without a decision. Returns the
    sums without and with the pending accounts, in minor units, and the page's last name (empty at the end).
    """
    users = await state.store.registry.read_users(after, _USERS_PAGE)
    pending = set(await state.store.registry.read_pending(bank, after, _USERS_PAGE))
    funded = {user.name: it.opening_minor for user in users if (it := user.account_at(bank)) and it.opening_minor}
    for opening in await state.store.opens_of(*funded):
        if opening.is_committed and opening.transaction.payee_bank == bank:
            funded.pop(opening.transaction.payee, None)
    least_minor = sum(opening_minor for name, opening_minor in funded.items() if name not in pending)
    most_minor = sum(funded.values())
    return least_minor, most_minor, users[-1].name if users else ""


async def _check_age(state: GatewayState, bank: str, ledger: LedgerSummary) -> list[str]:
    """Equal totals are not enough, because a payment within the bank changes none of them."""
    checkpoint = ledger.checkpoint
    entry = await state.store.chain_entry(checkpoint.number) if checkpoint else None
    if not (checkpoint and entry and entry.hash == checkpoint.hash):
        return ["it has not been rolled forward from this gateway"]
    if entry.last_sequence < (newest := state.coordinator.totals.newest.get(bank, 0)):
        return [f"it ends at decision {entry.last_sequence:,}, but the bank's newest commit is number {newest:,}"]
    return [
        f"it is older than the recovery by {recovery.actor}"
        for recovery in await state.store.recoveries()
        if recovery.node == bank and recovery.entry > entry.number
    ][-1:]


async def _expected_clearing(state: GatewayState, bank: str) -> Clearing:
    # The running totals lack a heuristic commit if another attempt of the same transaction has the decision.
    totals, heuristic = state.coordinator.totals, Totals()
    resolved = {attempt.key for attempt, commit in state.coordinator.resolved.items() if commit}
    for decision in (await state.store.load_decisions(resolved)).values():
        if not decision.is_committed:
            heuristic.add(decision.transaction)
    due_to = totals.due_to(bank)
    due_to.update(heuristic.due_to(bank))
    return Clearing(totals.paid_in.get(bank, 0) + heuristic.paid_in.get(bank, 0), due_to)


def _compare_totals(
    clearing: Mapping[str, Clearing], expected: Clearing, currency: str, opened_minor: range
) -> Iterator[str]:
    def contrast(found_minor: int, due_minor: int) -> str:
        return f"{format_amount(found_minor, currency)} instead of {format_amount(due_minor, currency)} {currency}"

    for other, position in clearing.items():
        if other != currency and (position.paid_in or any(position.due_to.values())):
            yield f"it contains money in {other}"
    found = clearing.get(currency, Clearing(0, {}))
    if found.paid_in - expected.paid_in not in opened_minor:
        yield f"its paid-in total is {contrast(found.paid_in, expected.paid_in + opened_minor[-1])}"
    for other in sorted({*found.due_to, *expected.due_to}):
        if (found_minor := found.due_to.get(other, 0)) != (due_minor := expected.due_to.get(other, 0)):
            yield f"it owes {other} {contrast(found_minor, due_minor)}"


async def _check_holds(state: GatewayState, in_doubt: Sequence[AttemptKey]) -> list[str]:
    """Any other hold is released when the bank connects, or awaits an operator's heuristic decision."""
    decisions = await state.store.load_decisions([attempt.key for attempt in in_doubt])
    return [
        f"it has not posted payment {format_payment_id(attempt.payment_id)} of {attempt.initiator}"
        for attempt in in_doubt
        if state.coordinator.in_doubt_status(attempt, decisions.get(attempt.key)).commit
    ]
