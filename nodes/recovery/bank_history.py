"""The part of the gateway's records that concerns one bank, which is all that `roll_forward` may ask for."""

from collections.abc import AsyncIterator, Collection, Sequence
from operator import attrgetter
from typing import NamedTuple

from msgspec.structs import replace

from nodes.audit.checkpoint import AuditCheckpoint
from nodes.common.progress import Progress
from nodes.core.coordinator import Coordinator
from nodes.core.hash_chain import ChainHead, PeerCheckpoint
from nodes.core.models import AttemptKey, Decision, DecisionMessage, IdempotencyKey, Outcome
from nodes.core.records import CHAIN_PAGE, GATEWAY, RECORDS_LOST, RECORDS_PAGE
from nodes.storage.interface import GatewayStore


class AuditedPoint(NamedTuple):
    """An audit found that the ledger at ``head`` had posted every commit up to ``sequence`` but ``unposted``."""

    head: ChainHead
    sequence: int
    unposted: Sequence[Decision]


class BankHistory:
    """Reads the history of ``bank`` from the gateway's open ``store``, which must be up to date.

    ``audited`` is the checkpoint of an earlier audit, such as a backup's. It shortens the search for missing
    decisions, and is ignored if it belongs to another history. Any method can raise `DatabaseError`.
    """

    def __init__(self, store: GatewayStore, bank: str, audited: AuditCheckpoint | None = None) -> None:
        self.bank = bank
        self._store = store
        self._audited = audited or AuditCheckpoint()

    # -- the hash chains --------------------------------------------------------

    async def head(self) -> ChainHead:
        """Return the gateway's chain head."""
        return await self._store.chain_head()

    async def sequence_at(self, checkpoint: PeerCheckpoint | ChainHead) -> int | None:
        """Return the last decision that an entry of the gateway's chain covers, or None if the entry was lost."""
        entry = await self._store.chain_entry(checkpoint.number)
        return entry.last_sequence if entry and entry.hash == checkpoint.hash else None

    async def audited_point(self) -> AuditedPoint | None:
        """Return what the earlier audit established about the bank, if that audit covered this history."""
        heads = self._audited.heads
        if self.bank in heads and (sequence := await self.sequence_at(heads[GATEWAY])):
            unposted = await self._store.load_decisions(self._audited.ledger(self.bank).unposted)
            return AuditedPoint(heads[self.bank], sequence, list(unposted.values()))
        return None

    async def newest_checkpoint(self) -> PeerCheckpoint | None:
        """Return the gateway's newest checkpoint of the bank's chain."""
        return await self._store.newest_checkpoint(self.bank)

    async def checkpoints(self) -> AsyncIterator[PeerCheckpoint]:
        """Yield all of the gateway's checkpoints of the bank's chain, oldest first."""
        for after in range(0, (await self.head()).number, CHAIN_PAGE):
            for _, checkpoint in (await self._store.read_chain(after, after + CHAIN_PAGE)).checkpoints:
                if checkpoint.node == self.bank:
                    yield checkpoint

    # -- the decisions ----------------------------------------------------------

    async def decisions(self, after: int, held: Collection[IdempotencyKey] = ()) -> AsyncIterator[list[Decision]]:
        """Yield the bank's decisions after the sequence number ``after``, oldest first, in non-empty pages.

        The earlier decisions on the transactions in ``held``, and the earlier heuristic commits, come first.
        """
        others = [old for old in (await self._store.load_decisions(held)).values() if old.sequence <= after]
        others += await self._heuristic_commits()
        last = (await self.head()).last_sequence
        with Progress(f"reading the decisions of {self.bank}", last - after) as progress:
            for start in range(after, last + 1, RECORDS_PAGE):
                end = min(start + RECORDS_PAGE, last)
                page = await self._store.read_decisions(start, end)
                page += [other for other in others if other.sequence <= end]
                others = [other for other in others if other.sequence > end]
                if page := [decision for decision in page if self.bank in decision.transaction.banks]:
                    yield sorted(page, key=attrgetter("sequence"))
                progress.advance(end - start)

    async def time_after(self, sequence: int) -> int:
        """Return when the transaction after the decision ``sequence`` began, in microseconds, or 0 if none did."""
        following = await self._store.read_decisions(sequence, sequence + 1)
        return following[0].created_at_us if following else 0

    async def _heuristic_commits(self) -> list[Decision]:
        """Return the heuristic commits that have no decision row, because another attempt of the payment has it.

        Each takes the sequence number of the last decision before the operator's resolution.
        """
        resolutions = [resolution for resolution in await self._store.resolutions() if resolution.commit]
        recorded = await self._store.load_decisions({resolution.key for resolution in resolutions})
        return [
            replace(
                decision,
                sequence=entry.last_sequence,
                epoch=resolution.epoch,
                outcome=Outcome.COMMITTED,
                decided_at_us=resolution.at_us,
            )
            for resolution in resolutions
            if (decision := recorded.get(resolution.key))
            and decision.epoch != resolution.epoch
            and (entry := await self._store.chain_entry(resolution.entry))
        ]

    async def aborts(self, held: Sequence[AttemptKey]) -> list[DecisionMessage]:
        """Return the aborts with which the gateway would answer an inquiry about the attempts in ``held``."""
        store = self._store
        coordinator = Coordinator(epoch=(await store.tables.position()).epoch, last_sequence=0, timeout_ms=0)
        coordinator.resolved |= {resolution.attempt: resolution.commit for resolution in await store.resolutions()}
        coordinator.restore_unresolved(
            found for found in await store.contradictions() if found.recorded == RECORDS_LOST
        )
        recorded = await store.load_decisions([attempt.key for attempt in held])
        return [answer for answer in coordinator.answer_inquiry(self.bank, held, recorded) if not answer.commit]

    # -- the accounts -----------------------------------------------------------

    async def currency(self) -> str:
        """Return the currency of all accounts, or an empty string if users.json has never been applied."""
        applied = await self._store.registry.newest_banks()
        return applied.currency if applied else ""

    async def opening_balances(self) -> dict[str, int]:
        """Return the declared opening balance of each user's account at the bank, in minor units."""
        opening_minor, after = dict[str, int](), ""
        while users := await self._store.registry.read_users(after, RECORDS_PAGE):
            accounts = ((user.name, user.account_at(self.bank)) for user in users)
            opening_minor |= {name: account.opening_minor for name, account in accounts if account}
            after = users[-1].name
        return opening_minor

    async def opens_of(self, user: str) -> list[Decision]:
        """Return the decisions on opening the user's account at the bank, oldest first."""
        return [found for found in await self._store.opens_of(user) if found.transaction.payee_bank == self.bank]
