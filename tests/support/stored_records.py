"""Records for the tests of stores, and commits that extend the hash chain as a node does."""

from enum import IntEnum
from itertools import count
from types import UnionType
from typing import get_args, get_origin

from msgspec import Struct
from msgspec.structs import fields, replace

from nodes.core.heuristic import Resolution
from nodes.core.history.hash_chain import HashChain
from nodes.core.ledger import Entry, Hold, Ledger, LedgerChanges
from nodes.core.models import Decision, Outcome, Reason, Transaction
from nodes.storage.gateway_changes import GatewayChanges

ID = bytes(range(16))
HOLD = Hold(ID, "alice", 3, "alice", "@ICICI/INR", 400, "INR", 7)
PAID = Entry(ID, "alice", 3, 0, Outcome.COMMITTED, Reason.NONE, 9, "alice", "@ICICI/INR", 400, "INR")
DECLINED = Entry(ID, "alice", 2, 0, Outcome.DECLINED, Reason.INSUFFICIENT_FUNDS, 8)
"""`commit_ledger` gives entries their sequences."""
RESOLVED = Resolution(b"x" * 16, "alice", 9, True, "eve", "restored", 5)


def decision(sequence, outcome=Outcome.COMMITTED, **changed):
    payment = Transaction(bytes([sequence]) * 16, "alice", "HDFC", "bob", "ICICI", 100, "INR", "")
    reason = Reason.NONE if outcome is Outcome.COMMITTED else Reason.INSUFFICIENT_FUNDS
    return Decision(sequence, 1, replace(payment, **changed), outcome, reason, 5, 6)


def filled(record, **given):
    """Return a record whose fields all have distinct values other than their defaults, as far as types allow."""
    numbers = count(100)

    def value(annotation, default=None):
        if isinstance(annotation, UnionType):
            return value(get_args(annotation)[0], default)
        if get_origin(annotation) is tuple:
            return tuple(map(value, get_args(annotation)))
        if issubclass(annotation, Struct):
            return annotation(*(value(field.type, field.default) for field in fields(annotation)))
        if issubclass(annotation, IntEnum):
            return next((member for member in reversed(annotation) if member is not default), default)
        number = next(numbers)
        simple = {bool: not default, int: number, str: f"téxt {number}", bytes: bytes([number]) * 16}
        return simple[annotation]

    return replace(value(record), **given)


async def commit_gateway(store, decisions=(), *, contradictions=(), resolutions=(), checkpoints=None):
    chain, stored = HashChain(await store.chain_head()), []
    for node, head in (checkpoints or {}).items():
        chain.add_checkpoint(node, head)
    for resolution in resolutions:
        chain.append([], 0, [resolution.action])
        stored.append(replace(resolution, entry=chain.head.number))
    if decisions:
        chain.append(decisions, 0)
    await store.commit(GatewayChanges(decisions, contradictions, stored, chain=chain.take_changes()))


async def commit_ledger(store, *, accounts=(), holds=(), released=(), entries=()):
    """Commit a batch, and return its entries with their sequences."""
    chain = HashChain(await store.chain_head())
    entries = [replace(entry, sequence=n) for n, entry in enumerate(entries, chain.head.last_sequence + 1)]
    if entries:
        chain.append(entries, 0)
    await store.commit(LedgerChanges(accounts, holds, released, entries), chain.take_changes())
    return entries


async def open_accounts(store, **opening_minor):
    ledger = Ledger(await store.own_accounts())
    for user, amount_minor in opening_minor.items():
        ledger.open_account(user, "INR", amount_minor, now_us=1)
    changes = ledger.take_changes()
    return await commit_ledger(store, accounts=changes.accounts, entries=changes.entries)
