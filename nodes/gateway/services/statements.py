"""Account statements: the balance with which an account was opened, carried forward through the user's history.

A movement belongs to the period that has its time of decision, so consecutive statements join even if the clock
was set back. The history is read in blocks, between which payments continue. A full block never changes, so its
sum is cached: only a user's first statement in an epoch reads the whole history.

A bank with its own ledger has other business too, so its statements have no balances.
"""

from calendar import monthrange
from collections import Counter
from collections.abc import AsyncIterator, Collection, Iterable, Iterator
from contextlib import suppress
from datetime import date, datetime, time, timedelta, tzinfo
from typing import NamedTuple

from interbank.names import parse_time_zone
from interbank.v1 import bank_pb2
from interbank.v1 import feed_pb2 as pb
from nodes.common.clock import clock
from nodes.core.kinds import TRANSFERS
from nodes.core.models import Decision, IdempotencyKey, Transaction
from nodes.gateway.batch import ReadState
from nodes.gateway.codec import payment_to_proto, timestamp_to_proto
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.services.views import load_origins
from nodes.rpc.errors import invalid_fields

_BLOCK_SIZE = 500


class Period(NamedTuple):
    """The time from ``start_us``, inclusive, to ``end_us``, exclusive."""

    start_us: int
    end_us: int
    time_zone: str


class _Block(NamedTuple):
    """A user's decisions with sequences in (after, until], and their net effect on each account."""

    after: int
    until: int
    earliest_us: int
    latest_us: int
    net_minor: Counter[str]


class Statements:
    """Makes statements during one epoch."""

    def __init__(self, engine: PaymentEngine) -> None:
        self._engine = engine
        self._full_blocks: dict[str, list[_Block]] = {}

    async def read(
        self, user: str, accounts: Collection[bank_pb2.GetBalancesResponse], period: Period
    ) -> AsyncIterator[pb.GetStatementsResponse]:
        """Yield a part with the opening balance of each account, and then parts with its movements."""
        currencies = {each.account: each.currency for bank in accounts for each in bank.balances}
        balances = Counter({each.account: bank.opening_minor for bank in accounts for each in bank.balances})
        external = {each.account for bank in accounts if bank.has_own_ledger for each in bank.balances}
        for decision in await self._engine.read(lambda state: state.store.opens_of(user)):
            if decision.is_committed:
                balances[f"{user}@{decision.transaction.payee_bank}"] += decision.transaction.amount_minor

        def balance_of(account: str) -> int:
            return 0 if account in external else balances[account]

        def begin_part(account: str) -> pb.GetStatementsResponse:
            return pb.GetStatementsResponse(
                account=account,
                currency=currencies[account],
                time_zone=period.time_zone,
                start=timestamp_to_proto(period.start_us),
                end=timestamp_to_proto(period.end_us),
                opening_minor=balance_of(account),
                closing_minor=balance_of(account),
                has_own_ledger=account in external,
            )

        blocks = await self._summarize(user)
        for block in blocks:
            if block.latest_us < period.start_us:
                balances.update(block.net_minor)
            elif block.earliest_us < period.start_us:
                decisions = await self._read_block(user, block.after, block.until)
                balances.update(_net(user, [each for each in decisions if each.decided_at_us < period.start_us]))
        for account in currencies:
            yield begin_part(account)
        for block in blocks:
            if block.latest_us < period.start_us or block.earliest_us >= period.end_us:
                continue
            parts = {account: begin_part(account) for account in currencies}
            decisions = await self._read_block(user, block.after, block.until)
            origins = await self._load_origins(decisions)
            for decision, account, change in _changes(user, decisions):
                if account in parts and period.start_us <= decision.decided_at_us < period.end_us:
                    balances[account] += change
                    parts[account].closing_minor = balance_of(account)
                    parts[account].movements.add(
                        payment=payment_to_proto(decision, user, origins.get(decision.transaction.key)),
                        change_minor=change,
                        balance_minor=balance_of(account),
                    )
            for part in parts.values():
                if part.movements:
                    yield part

    async def _summarize(self, user: str) -> list[_Block]:
        """Return the blocks of the user's history up to the newest decision."""
        until, blocks = await self._engine.read(_last_sequence), [*self._full_blocks.get(user, ())]
        blocks = [block for block in blocks if block.until <= until]  # a concurrent statement may be further
        while decisions := await self._read_block(user, after := blocks[-1].until if blocks else 0, until):
            times_us = [decision.decided_at_us for decision in decisions]
            blocks.append(
                _Block(after, decisions[-1].sequence, min(times_us), max(times_us), _net(user, decisions))
            )
            if len(decisions) == _BLOCK_SIZE:
                self._full_blocks[user] = blocks.copy()
        return blocks

    async def _load_origins(self, decisions: list[Decision]) -> dict[IdempotencyKey, Transaction]:
        return await self._engine.read(
            lambda state: load_origins(state.store, [it.transaction for it in decisions])
        )

    async def _read_block(self, user: str, after: int, until: int) -> list[Decision]:
        decisions = await self._engine.read(lambda state: state.store.history_after(user, after, _BLOCK_SIZE))
        return [decision for decision in decisions if decision.sequence <= until]


async def _last_sequence(state: ReadState) -> int:
    return state.last_sequence


def _changes(user: str, decisions: Iterable[Decision]) -> Iterator[tuple[Decision, str, int]]:
    """Yield each change to the posted balance of one of the user's accounts."""
    for decision in decisions:
        transaction = decision.transaction
        if decision.is_committed and transaction.kind in TRANSFERS:
            if transaction.payer == user:
                yield decision, f"{user}@{transaction.payer_bank}", -transaction.amount_minor
            if transaction.payee == user:
                yield decision, f"{user}@{transaction.payee_bank}", transaction.amount_minor


def _net(user: str, decisions: Iterable[Decision]) -> Counter[str]:
    net_minor = Counter[str]()
    for _, account, change in _changes(user, decisions):
        net_minor[account] += change
    return net_minor


def parse_period(request: pb.GetStatementsRequest, default_zone: tzinfo) -> Period:
    """Return the period that a request names. Raises `InvalidArgument`."""
    try:
        zone = parse_time_zone(request.time_zone) if request.time_zone else default_zone
    except ValueError:
        raise invalid_fields(("time_zone", "must be an IANA name, such as Asia/Kolkata")) from None
    if request.first_date or request.last_date:
        first, last = _parse_date("first_date", request.first_date), _parse_date("last_date", request.last_date)
    else:
        first = datetime.fromtimestamp(clock.now_s(), zone).date().replace(day=1)
        last = first.replace(day=monthrange(first.year, first.month)[1])
    if last < first:
        raise invalid_fields(("last_date", "must not be before the first day"))
    # A midnight that occurs twice is the first, and one that is skipped is the moment at which clocks jump.
    start, end = (datetime.combine(day, time(), zone) for day in (first, last + timedelta(days=1)))
    return Period(int(start.timestamp()) * 1_000_000, int(end.timestamp()) * 1_000_000, str(zone))


def _parse_date(field: str, text: str) -> date:
    with suppress(ValueError):
        if (day := date.fromisoformat(text)).isoformat() == text and 1970 <= day.year < 9999:
            return day
    raise invalid_fields((field, "must be a date such as 2026-04-01, in the years 1970 to 9998"))
