"""Account statements, which are computed from an account's opening balance and the user's history.

A movement belongs to the period that contains the time of its decision. Consecutive statements therefore join
without gaps or overlaps, even if the clock was set back. The balances and totals come from the stored daily
turnover (`nodes.storage.turnover`). A statement therefore reads only the decisions of the UTC days that overlap
its period, one page at a time.

The statements of a bank with its own ledger contain no balances, because its accounts also change through activity
that the gateway does not see.
"""

from calendar import monthrange
from collections.abc import AsyncIterator, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import date, datetime, time, timedelta, tzinfo
from functools import partial
from typing import NamedTuple

from interbank.names import parse_time_zone
from interbank.v1 import bank_pb2
from interbank.v1 import feed_pb2 as pb
from nodes.common.clock import clock
from nodes.core.models import Decision
from nodes.core.users.banks import Bank
from nodes.gateway.batch import ReadState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.registry.directory import AccountDetails, describe_accounts
from nodes.gateway.services.payments.payout_labels import label_payouts
from nodes.gateway.services.payments.views import encode_payments, find_person_names
from nodes.rpc.errors import DataLoss, invalid_fields
from nodes.storage.turnover import DAY_US, MOVEMENT_KINDS, Turnover
from nodes.wire.codec import timestamp_to_proto

_PAGE_SIZE = 250


class Period(NamedTuple):
    """A statement period from ``start_us`` (inclusive) to ``end_us`` (exclusive), in Unix microseconds."""

    start_us: int
    end_us: int
    time_zone: str

    def contains(self, at_us: int) -> bool:
        """Return whether a time is within the period."""
        return self.start_us <= at_us < self.end_us


@dataclass
class _Account:
    """The figures of one account's statement. All of its movements are within ``sequences``."""

    name: str
    currency: str
    has_own_ledger: bool
    opening_minor: int
    details: AccountDetails = AccountDetails("", "", "")  # noqa: RUF009 - immutable
    credit_count: int = 0
    credit_minor: int = 0
    debit_count: int = 0
    debit_minor: int = 0
    sequences: range = range(0)

    @property
    def closing_minor(self) -> int:
        return self.opening_minor + self.credit_minor - self.debit_minor

    def add_earlier(self, turnover: Turnover) -> None:
        self.opening_minor += turnover.sum_minor if turnover.is_credit else -turnover.sum_minor

    def add(self, turnover: Turnover) -> None:
        if turnover.is_credit:
            self.credit_count += turnover.movement_count
            self.credit_minor += turnover.sum_minor
        else:
            self.debit_count += turnover.movement_count
            self.debit_minor += turnover.sum_minor
        self.sequences = _extend(self.sequences, turnover)

    def shown(self, balance_minor: int) -> int:
        return 0 if self.has_own_ledger else balance_minor


class Statements:
    """Produces the statements for one call."""

    def __init__(
        self,
        engine: PaymentEngine,
        banks: Mapping[str, Bank],
        user: str,
        period: Period,
        request: pb.GetStatementsRequest,
    ) -> None:
        self._engine = engine
        self._banks = banks
        self._user = user
        self._period = period
        self._movement_limit = request.movement_limit
        self._includes_person_names = request.include_person_names

    async def read(
        self, banks: Collection[bank_pb2.GetBalancesResponse]
    ) -> AsyncIterator[pb.GetStatementsResponse]:
        """Yield a part with the summary of each account, and then the movements of one account after another.

        Raises `DataLoss` if the movements do not add up to the summary.
        """
        accounts = {
            balance.account: _Account(balance.account, balance.currency, bank.has_own_ledger, bank.opening_minor)
            for bank in banks
            for balance in bank.balances
        }
        await self._summarize(accounts)
        for account in accounts.values():
            part = self._begin_part(account, account.opening_minor)
            summary = part.summary
            summary.account_count, summary.closing_minor = len(accounts), account.shown(account.closing_minor)
            summary.credit_count, summary.credit_minor = account.credit_count, str(account.credit_minor)
            summary.debit_count, summary.debit_minor = account.debit_count, str(account.debit_minor)
            yield part
        for account in accounts.values():
            async for part in self._read_movements(account):
                yield part

    async def _summarize(self, accounts: dict[str, _Account]) -> None:
        """Compute the figures of the accounts. Reading the turnover fixes the point in the user's feed."""
        user, period = self._user, self._period
        days = period.start_us // DAY_US, (period.end_us - 1) // DAY_US

        async def load(state: ReadState) -> tuple[list[Decision], list[Turnover]]:
            for name, details in (await describe_accounts(state.store.registry, self._banks, accounts)).items():
                accounts[name].details = details
            return await state.store.opens_of(user), await state.store.turnover(user, *days)

        opens, turnovers = await self._engine.read(load)
        for decision in opens:
            if decision.is_committed and (account := accounts.get(f"{user}@{decision.transaction.payee_bank}")):
                account.opening_minor += decision.transaction.amount_minor
        divided_days: dict[int, range] = {}
        for turnover in turnovers:
            start_us, last_us = turnover.day * DAY_US, (turnover.day + 1) * DAY_US - 1
            if (account := accounts.get(f"{user}@{turnover.bank}")) is None:
                continue
            if last_us < period.start_us:
                account.add_earlier(turnover)
            elif period.contains(start_us) and period.contains(last_us):
                account.add(turnover)
            else:
                divided_days[turnover.day] = _extend(divided_days.get(turnover.day, range(0)), turnover)
        for day, sequences in divided_days.items():
            await self._add_divided_day(accounts, day, sequences)

    async def _add_divided_day(self, accounts: dict[str, _Account], day: int, sequences: range) -> None:
        """Add the movements of a UTC day in which the period starts or ends."""
        while sequences:
            decisions, sequences = await self._engine.read(partial(self._read_page, sequences))
            for decision, bank, change_minor in balance_changes(self._user, decisions):
                at_us, sequence = decision.decided_at_us, decision.sequence
                if at_us // DAY_US == day and (account := accounts.get(f"{self._user}@{bank}")):
                    turnover = Turnover(day, bank, change_minor > 0, 1, abs(change_minor), sequence, sequence)
                    if at_us < self._period.start_us:
                        account.add_earlier(turnover)
                    elif at_us < self._period.end_us:
                        account.add(turnover)

    async def _read_movements(self, account: _Account) -> AsyncIterator[pb.GetStatementsResponse]:
        sequences, balance_minor, count = account.sequences, account.opening_minor, 0
        while sequences:
            movements, sequences = await self._engine.read(partial(self._encode_page, account, sequences))
            await label_payouts(self._engine, [movement.payment for movement in movements])
            part = self._begin_part(account, balance_minor)
            for movement in movements[: self._movement_limit - count if self._movement_limit else None]:
                balance_minor += movement.change_minor
                movement.balance_minor = part.closing_minor = account.shown(balance_minor)
                part.movements.append(movement)
            count += len(part.movements)
            if part.movements:
                yield part
            if 0 < self._movement_limit == count:
                return
        if (count, balance_minor) != (account.credit_count + account.debit_count, account.closing_minor):
            raise DataLoss(
                f"the movements of {account.name} do not add up to its stored daily totals;"
                " the operator must run `cluster audit --files`"
            )

    async def _encode_page(
        self, account: _Account, sequences: range, state: ReadState
    ) -> tuple[list[pb.Movement], range]:
        decisions, remaining = await self._read_page(sequences, state)
        changes = [
            (decision, change_minor)
            for decision, bank, change_minor in balance_changes(self._user, decisions)
            if f"{self._user}@{bank}" == account.name and self._period.contains(decision.decided_at_us)
        ]
        moved = [decision for decision, _ in changes]
        payments = await encode_payments(state.store, moved, self._user)
        people = await find_person_names(state.store, moved, self._user) if self._includes_person_names else {}
        counterparties = [
            payment.payee_account if change_minor < 0 else payment.payer_account
            for payment, (_, change_minor) in zip(payments, changes, strict=True)
        ]
        details = await describe_accounts(state.store.registry, self._banks, set(counterparties))
        movements = [
            pb.Movement(
                payment=payment,
                change_minor=change_minor,
                counterparty_iban=details[counterparty].iban,
                counterparty_bic=details[counterparty].bic,
                counterparty_name=people.get(payment.transaction_id, details[counterparty].merchant_name),
            )
            for payment, (_, change_minor), counterparty in zip(payments, changes, counterparties, strict=True)
        ]
        return movements, remaining

    async def _read_page(self, sequences: range, state: ReadState) -> tuple[Sequence[Decision], range]:
        """Return the user's first decisions within ``sequences``, and the sequences that remain to be read."""
        found = await state.store.history_after(self._user, sequences.start - 1, min(_PAGE_SIZE, len(sequences)))
        remaining = range(found[-1].sequence + 1, sequences.stop) if len(found) == _PAGE_SIZE else range(0)
        return [decision for decision in found if decision.sequence < sequences.stop], remaining

    def _begin_part(self, account: _Account, balance_minor: int) -> pb.GetStatementsResponse:
        return pb.GetStatementsResponse(
            account=account.name,
            currency=account.currency,
            time_zone=self._period.time_zone,
            start=timestamp_to_proto(self._period.start_us),
            end=timestamp_to_proto(self._period.end_us),
            opening_minor=account.shown(balance_minor),
            closing_minor=account.shown(balance_minor),
            has_own_ledger=account.has_own_ledger,
            iban=account.details.iban,
            bic=account.details.bic,
            owner_name=account.details.merchant_name,
        )


def _extend(sequences: range, turnover: Turnover) -> range:
    """Return the smallest range that contains ``sequences`` and the sequences of ``turnover``."""
    start, stop = turnover.first_sequence, turnover.last_sequence + 1
    return range(min(start, sequences.start), max(stop, sequences.stop)) if sequences else range(start, stop)


def balance_changes(user: str, decisions: Iterable[Decision]) -> Iterator[tuple[Decision, str, int]]:
    """Yield each change to the posted balance of one of the user's accounts, with the account's bank."""
    for decision in decisions:
        transaction = decision.transaction
        if decision.is_committed and transaction.kind in MOVEMENT_KINDS:
            if transaction.payer == user:
                yield decision, transaction.payer_bank, -transaction.amount_minor
            if transaction.payee == user:
                yield decision, transaction.payee_bank, transaction.amount_minor


def parse_period(request: pb.GetStatementsRequest, default_zone: tzinfo) -> Period:
    """Return the period that a request specifies, by default the current month. Raises `InvalidArgument`."""
    try:
        zone = parse_time_zone(request.time_zone) if request.time_zone else default_zone
    except ValueError:
        raise invalid_fields(("time_zone", "must be an IANA time zone name, such as Asia/Kolkata")) from None
    if bool(request.first_date) != bool(request.last_date):
        missing = "last_date" if request.first_date else "first_date"
        raise invalid_fields((missing, "is required, because a period needs both a first day and a last day"))
    if request.first_date:
        first, last = _parse_date("first_date", request.first_date), _parse_date("last_date", request.last_date)
    else:
        first = datetime.fromtimestamp(clock.now_s(), zone).date().replace(day=1)
        last = first.replace(day=monthrange(first.year, first.month)[1])
    if last < first:
        raise invalid_fields(("last_date", "must not be before the first day"))
    return period_of_days(first, last, zone)


def period_of_days(first: date, last: date, zone: tzinfo) -> Period:
    """Return the period from the start of the day ``first`` to the end of the day ``last``."""
    # A midnight that occurs twice is the first, and one that is skipped is the moment at which clocks jump.
    start, end = (datetime.combine(day, time(), zone) for day in (first, last + timedelta(days=1)))
    return Period(int(start.timestamp()) * 1_000_000, int(end.timestamp()) * 1_000_000, str(zone))


def _parse_date(field: str, text: str) -> date:
    with suppress(ValueError):
        if (day := date.fromisoformat(text)).isoformat() == text and 1970 <= day.year < 9999:
            return day
    raise invalid_fields((field, "must be a date such as 2026-04-01, in the years 1970 to 9998"))
