"""What the pages of a closed loop must show, so that a fast but wrong page fails the benchmark."""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Iterable
from datetime import date, datetime
from functools import cache
from zoneinfo import ZoneInfo

from interbank.api_key_format import api_key_id
from interbank.names import format_transaction_id
from nodes.core.closed_loop.real_account import RealAccount
from nodes.core.models import Decision, Kind
from nodes.core.process_names import GATEWAY
from nodes.core.short_references import short_reference
from nodes.storage import database_at
from orchestrator.config.topology import ClusterConfig
from orchestrator.lab.bench.campus import till_key
from orchestrator.supervisor.lifecycle import postgres
from tests.benchmarks.growth.shop import MERCHANT, History

_SCAN_ROWS = 2000
_TILL_ID = api_key_id(till_key(MERCHANT))


class Answers:
    """The correct answers, added up from all decisions without the search index or the stored turnover."""

    def __init__(self, zone: ZoneInfo, stalls: Iterable[str], account: RealAccount) -> None:
        self.zone, self._stalls, self.account = zone, frozenset(stalls), account
        self.sales_minor = Counter[date]()
        self.takings_minor, self.till_minor = Counter[date](), Counter[date]()
        """The takings of the busiest stall and of its first till, after refunds."""
        self.changes_minor = defaultdict[date, Counter[str]](Counter)
        """The change of each user's balance, by the first day of the month."""
        self.newest_id = self.newest_payer = self._newest_till = ""
        """The last sale of the busiest stall."""
        self.unused_references = {f"000-{number:03}" for number in range(1000)}

    def add(self, decision: Decision) -> None:
        transaction, day = (
            decision.transaction,
            datetime.fromtimestamp(decision.decided_at_us / 1e6, self.zone).date(),
        )
        transaction_id, amount_minor = format_transaction_id(*transaction.key), transaction.amount_minor
        self.unused_references.discard(short_reference(transaction_id))
        changes_minor = self.changes_minor[day.replace(day=1)]
        changes_minor[transaction.payer] -= amount_minor
        changes_minor[transaction.payee] += amount_minor
        if transaction.kind is Kind.PAYMENT and transaction.payee in self._stalls:
            self.sales_minor[day] += amount_minor
            if transaction.payee == MERCHANT:
                self.newest_id, self.newest_payer = transaction_id, transaction.payer
                self._newest_till = transaction.till_id
                self._add_takings(day, amount_minor)
        elif transaction.kind is Kind.REFUND and transaction.payer == MERCHANT:
            self._add_takings(day, -amount_minor)  # In this history, a refund directly follows its sale.

    def _add_takings(self, day: date, amount_minor: int) -> None:
        self.takings_minor[day] += amount_minor
        if self._newest_till == _TILL_ID:
            self.till_minor[day] += amount_minor

    def balance_minor(self, user: str, month: date = date.max) -> int:
        """Return a balance at the end of a month, or of the history."""
        return sum(changes[user] for first, changes in self.changes_minor.items() if first <= month)


@cache
def read_answers(history: History) -> Answers:
    """Add up the history of a closed loop."""

    async def read(config: ClusterConfig) -> Answers:
        async with await database_at(config.database(GATEWAY)).open_gateway() as store:
            [account] = await store.tables.real_accounts.read_rows()
            answers = Answers(ZoneInfo(config.time_zone), history.campus.list_stalls(), account)
            for after in range(0, (await store.chain_head()).last_sequence, _SCAN_ROWS):
                for decision in await store.read_decisions(after, after + _SCAN_ROWS):
                    answers.add(decision)
        return answers

    with history.copy() as shop, postgres.running(shop.config):
        return asyncio.run(read(shop.config))
