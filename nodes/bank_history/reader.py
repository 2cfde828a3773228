"""The part of the gateway's records that concerns one bank, which is all that `roll_forward` may ask for."""

from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from operator import attrgetter
from typing import NamedTuple

from nodes.audit.checkpoint import AuditCheckpoint
from nodes.bank_history import queries
from nodes.bank_history.queries import DECISIONS_PAGE, LOOKUPS_PAGE, HistoryPage, HistoryQuery
from nodes.common.progress import Progress
from nodes.core.history.hash_chain import ChainHead, PeerCheckpoint
from nodes.core.history.records import CHAIN_PAGE, RECORDS_PAGE
from nodes.core.models import AttemptKey, Decision, DecisionMessage
from nodes.core.process_names import GATEWAY
from nodes.storage.copy import pages
from nodes.storage.interface import GatewayStore

SendQuery = Callable[[HistoryQuery], Awaitable[HistoryPage]]


class AuditedPoint(NamedTuple):
    """An audit found that the ledger at ``head`` had posted every commit up to ``sequence`` but ``unposted``."""

    head: ChainHead
    sequence: int
    unposted: Sequence[Decision]


class BankHistory:
    """Reads the history of ``bank`` from ``source``: the gateway's up-to-date store, or a function that calls it.

    The history ends at the chain head that was read first, even if the gateway continues to decide payments.

    ``audited`` is the checkpoint of an earlier audit, such as a backup's. It shortens the search for missing
    decisions in a store, and is ignored if it belongs to another history. Errors of the source propagate.
    """

    def __init__(
        self, source: GatewayStore | SendQuery, bank: str, audited: AuditCheckpoint | None = None
    ) -> None:
        self.bank = bank
        self._source = source
        self._audited = audited or AuditCheckpoint()
        self._end: HistoryPage | None = None

    async def _ask(self, query: HistoryQuery) -> HistoryPage:
        source = self._source
        return await (query.answer(source, self.bank) if isinstance(source, GatewayStore) else source(query))

    async def _read_end(self) -> HistoryPage:
        self._end = self._end or await self._ask(queries.ReadHead())
        return self._end

    # -- the hash chains --------------------------------------------------------

    async def head(self) -> ChainHead:
        """Return the entry of the gateway's chain at which the history ends."""
        head = (await self._read_end()).entry
        assert head is not None
        return head

    async def sequence_at(self, checkpoint: PeerCheckpoint | ChainHead) -> int | None:
        """Return the last decision that an entry of the gateway's chain covers, or None if the entry was lost."""
        entry = (await self._ask(queries.FindEntry(checkpoint.number, checkpoint.hash))).entry
        return entry.last_sequence if entry else None

    async def recognizes(self, checkpoint: PeerCheckpoint) -> bool:
        """Return whether the gateway's chain contains an entry, or a recovery that accounts for its loss."""
        found = await self._ask(queries.FindEntry(checkpoint.number, checkpoint.hash))
        return bool(found.entry) or found.is_superseded

    async def audited_point(self) -> AuditedPoint | None:
        """Return what the earlier audit established about the bank, if that audit covered this history."""
        heads = self._audited.heads
        if self.bank in heads and (sequence := await self.sequence_at(heads[GATEWAY])):
            assert isinstance(self._source, GatewayStore)
            unposted = await self._source.load_decisions(self._audited.ledger(self.bank).unposted)
            return AuditedPoint(heads[self.bank], sequence, list(unposted.values()))
        return None

    async def newest_checkpoint(self) -> PeerCheckpoint | None:
        """Return the gateway's newest checkpoint of the bank's chain."""
        return next(iter((await self._read_end()).checkpoints), None)

    async def missed_recovery(self) -> int:
        """Return the chain entry of the gateway's last recovery if it went on without the bank, or else 0."""
        return (await self._read_end()).missed_recovery

    async def checkpoints(self) -> AsyncIterator[PeerCheckpoint]:
        """Yield all of the gateway's checkpoints of the bank's chain, oldest first."""
        for after in range(0, (await self.head()).number, CHAIN_PAGE):
            for checkpoint in (await self._ask(queries.ReadCheckpoints(after))).checkpoints:
                yield checkpoint

    # -- the decisions ----------------------------------------------------------

    async def decisions(self, after: int, held: Iterable[AttemptKey] = ()) -> AsyncIterator[list[Decision]]:
        """Yield the bank's decisions after the sequence number ``after``, oldest first, in non-empty pages.

        The earlier decisions on the transactions in ``held``, and the earlier heuristic commits, come first.
        """
        last = (await self.head()).last_sequence
        others = [old for found in await self._find(held) for old in found.decisions if old.sequence <= after]
        others += (await self._ask(queries.ReadHeuristicCommits())).decisions
        with Progress(f"reading the decisions of {self.bank}", last - after) as progress:
            for start in range(after, last + 1, RECORDS_PAGE):
                end, page = min(start + RECORDS_PAGE, last), list[Decision]()
                for part in range(start, end, DECISIONS_PAGE):
                    page += (await self._ask(queries.ReadDecisions(part, end))).decisions
                page += [other for other in others if other.sequence <= end]
                others = [other for other in others if other.sequence > end]
                if page:
                    yield sorted(page, key=attrgetter("sequence"))
                progress.advance(end - start)

    async def time_after(self, sequence: int) -> int:
        """Return when the bank's next transaction after ``sequence`` began, in microseconds, or 0 if none did."""
        last = (await self.head()).last_sequence
        for after in range(sequence, last, DECISIONS_PAGE):
            if following := (await self._ask(queries.ReadDecisions(after, last))).decisions:
                return following[0].created_at_us
        return 0

    async def aborts(self, held: Iterable[AttemptKey]) -> list[DecisionMessage]:
        """Return the aborts with which the gateway would answer an inquiry about the attempts in ``held``."""
        return [abort for found in await self._find(held) for abort in found.aborts]

    async def _find(self, held: Iterable[AttemptKey]) -> list[HistoryPage]:
        return [await self._ask(queries.FindOutcomes(page)) for page in pages(held, LOOKUPS_PAGE)]

    # -- the accounts -----------------------------------------------------------

    async def currency(self) -> str:
        """Return the currency of all accounts, or an empty string if users.json has never been applied."""
        return (await self._read_end()).currency

    async def opening_balances(self) -> tuple[dict[str, int], set[str]]:
        """Return each user's declared opening balance at the bank in minor units, and whose account is pending."""
        opening_minor, pending, page = dict[str, int](), set[str](), HistoryPage()
        while (page := await self._ask(queries.ReadAccounts(page.last_user))).last_user:
            opening_minor |= page.opening_minor
            pending.update(page.pending)
        return opening_minor, pending

    async def opens_of(self, users: Iterable[str]) -> defaultdict[str, list[Decision]]:
        """Return the decisions on opening each user's account at the bank, oldest first."""
        opens = defaultdict[str, list[Decision]](list)
        for page in pages(users, LOOKUPS_PAGE):
            for decision in (await self._ask(queries.FindOpens(page))).decisions:
                opens[decision.transaction.payee].append(decision)
        return opens
