"""The queries with which a bank reads its own history. The bank is not trusted.

A query reads at most about one page of the gateway's database. Its answer contains only what two-phase commit has
told the bank, or would tell it: see `_disclose`. Decoding a query as `HistoryQuery` enforces the limits.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Annotated

from msgspec import Meta
from msgspec.structs import replace

from nodes.core.coordinator import Coordinator
from nodes.core.history.hash_chain import ChainHead, PeerCheckpoint
from nodes.core.history.records import CHAIN_PAGE, RECORDS_LOST, last_gateway_recovery
from nodes.core.models import (
    LOST_MEMO,
    AttemptKey,
    Decision,
    DecisionMessage,
    Outcome,
    Reason,
    Record,
    Transaction,
)
from nodes.core.process_names import GATEWAY
from nodes.storage.interface import GatewayStore

DECISIONS_PAGE = 500
LOOKUPS_PAGE = 200

_Number = Annotated[int, Meta(ge=0, le=2**62)]
_User = Annotated[str, Meta(pattern=r"\A[ -~]{0,256}\Z")]


class HistoryPage(Record, frozen=True):
    """The answer to a query, whose docstring names the fields that are set."""

    entry: ChainHead | None = None
    is_superseded: bool = False
    checkpoints: Sequence[PeerCheckpoint] = ()
    decisions: Sequence[Decision] = ()
    aborts: Sequence[DecisionMessage] = ()
    currency: str = ""
    opening_minor: Mapping[str, int] = {}
    pending: Sequence[str] = ()
    last_user: str = ""
    missed_recovery: int = 0


class ReadHead(Record, frozen=True, tag=True):
    """Asks where the history ends."""

    async def answer(self, store: GatewayStore, bank: str) -> HistoryPage:
        """Return the gateway's newest ``entry``, the ``currency``, and the last of the bank's ``checkpoints``.

        ``missed_recovery`` is the chain entry of the gateway's last recovery, unless it accepted this ledger.
        """
        missed = 0
        if recovery := last_gateway_recovery(await store.recoveries()):
            accepted = (await store.read_chain(recovery.entry - 1, recovery.entry)).checkpoints
            missed = 0 if any(found.node == bank for _, found in accepted) else recovery.entry
        applied, checkpoint = await store.registry.newest_banks(), await store.newest_checkpoint(bank)
        return HistoryPage(
            await store.chain_head(),
            checkpoints=[checkpoint] if checkpoint else [],
            currency=applied.currency if applied else "",
            missed_recovery=missed,
        )


class FindEntry(Record, frozen=True, tag=True):
    """Asks about an entry of the gateway's chain. The hash shows that the bank has seen the entry."""

    number: _Number
    hash: bytes

    async def answer(self, store: GatewayStore, bank: str) -> HistoryPage:
        """Return the ``entry``, or else whether it ``is_superseded`` by a recovery of the gateway."""
        if (entry := await store.chain_entry(self.number)) and entry.hash == self.hash:
            return HistoryPage(entry)
        lost = (found.superseded().get(bank) for found in await store.recoveries() if found.node == GATEWAY)
        return HistoryPage(is_superseded=any(newest and self.number <= newest.number for newest in lost))


class ReadCheckpoints(Record, frozen=True, tag=True):
    """Asks about `CHAIN_PAGE` entries of the gateway's chain."""

    after: _Number

    async def answer(self, store: GatewayStore, bank: str) -> HistoryPage:
        """Return their ``checkpoints`` of the bank."""
        page = await store.read_chain(self.after, self.after + CHAIN_PAGE)
        return HistoryPage(checkpoints=[found for _, found in page.checkpoints if found.node == bank])


class ReadDecisions(Record, frozen=True, tag=True):
    """Asks about the first `DECISIONS_PAGE` sequence numbers in (after, until]."""

    after: _Number
    until: _Number

    async def answer(self, store: GatewayStore, bank: str) -> HistoryPage:
        """Return the bank's ``decisions`` among them."""
        page = await store.read_decisions(self.after, min(self.until, self.after + DECISIONS_PAGE))
        return HistoryPage(decisions=_disclose(page, bank))


class ReadHeuristicCommits(Record, frozen=True, tag=True):
    """Asks for the heuristic commits that have no decision row, because another attempt of the payment has it."""

    async def answer(self, store: GatewayStore, bank: str) -> HistoryPage:
        """Return them as ``decisions``, each with the last sequence number before the operator's resolution."""
        resolutions = [resolution for resolution in await store.resolutions() if resolution.commit]
        recorded = await store.load_decisions({resolution.key for resolution in resolutions})
        commits = [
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
            and (entry := await store.chain_entry(resolution.entry))
        ]
        return HistoryPage(decisions=_disclose(commits, bank))


class FindOutcomes(Record, frozen=True, tag=True):
    """Asks about the holds of a copy. None of the bank's transactions may be in flight."""

    held: Annotated[Sequence[AttemptKey], Meta(max_length=LOOKUPS_PAGE)]

    async def answer(self, store: GatewayStore, bank: str) -> HistoryPage:
        """Return their ``decisions``, and the ``aborts`` with which the gateway would answer an inquiry."""
        coordinator = Coordinator(epoch=(await store.tables.position()).epoch, last_sequence=0, timeout_ms=0)
        coordinator.resolved |= {resolution.attempt: resolution.commit for resolution in await store.resolutions()}
        coordinator.restore_unresolved(
            found for found in await store.contradictions() if found.recorded == RECORDS_LOST
        )
        recorded = await store.load_decisions([attempt.key for attempt in self.held])
        aborts = [answer for answer in coordinator.answer_inquiry(bank, self.held, recorded) if not answer.commit]
        return HistoryPage(decisions=_disclose(recorded.values(), bank), aborts=aborts)


class ReadAccounts(Record, frozen=True, tag=True):
    """Asks about the next page of the bank's account holders."""

    after: _User

    async def answer(self, store: GatewayStore, bank: str) -> HistoryPage:
        """Return their declared ``opening_minor``, and the ``last_user``, which is empty at the end.

        ``pending`` lists those whose account the gateway has yet to ask the bank for, or has asked for in vain.
        """
        names = await store.registry.read_holders(bank, self.after, LOOKUPS_PAGE)
        users = await store.registry.load_users(names)
        opening = {name: found.opening_minor for name in sorted(users) if (found := users[name].account_at(bank))}
        pending = [name for name, banks in (await store.registry.load_pending(names)).items() if bank in banks]
        return HistoryPage(opening_minor=opening, pending=pending, last_user=names[-1] if names else "")


class FindOpens(Record, frozen=True, tag=True):
    """Asks how the accounts of some users were opened."""

    users: Annotated[Sequence[_User], Meta(max_length=LOOKUPS_PAGE)]

    async def answer(self, store: GatewayStore, bank: str) -> HistoryPage:
        """Return the OPEN ``decisions`` at the bank, oldest first."""
        return HistoryPage(decisions=_disclose(await store.opens_of(*self.users), bank))


HistoryQuery = (
    ReadHead
    | FindEntry
    | ReadCheckpoints
    | ReadDecisions
    | ReadHeuristicCommits
    | FindOutcomes
    | ReadAccounts
    | FindOpens
)


def _disclose(decisions: Iterable[Decision], bank: str) -> list[Decision]:
    """Return the decisions whose prepares were sent to ``bank``, with only the fields of those prepares.

    The fields are listed, so that a new field stays private.
    """
    return [_with_prepared_fields(decision) for decision in decisions if took_part(bank, decision)]


def _with_prepared_fields(decision: Decision) -> Decision:
    transaction = decision.transaction
    return Decision(
        decision.sequence,
        decision.epoch,
        Transaction(
            transaction.payment_id,
            transaction.payer,
            transaction.payer_bank,
            transaction.payee,
            transaction.payee_bank,
            transaction.amount_minor,
            transaction.currency,
            memo="",
            kind=transaction.kind,
            reference=transaction.reference,
            other_initiator=transaction.other_initiator,
            expires_at_us=transaction.expires_at_us,
            released_minor=transaction.released_minor,
            is_remainder=transaction.is_remainder,
            mandate=transaction.mandate,
            mandate_terms=transaction.mandate_terms,
        ),
        decision.outcome,
        reason_for_bank(decision),
        decision.created_at_us,
        decision.decided_at_us,
    )


def reason_for_bank(decision: Decision) -> Reason:
    """Return the reason that a bank may learn: none that may be another bank's, or that concerns no bank."""
    is_own = decision.transaction.payer_bank == decision.transaction.payee_bank
    is_private = decision.reason in (Reason.OTHER_LEG_DECLINED, Reason.CASH_PAYOUT_STOPPED)
    return decision.reason if is_own and not is_private else Reason.NONE


def took_part(bank: str, decision: Decision) -> bool:
    """Return whether the transaction's prepare was sent to ``bank``. A bank may learn of no other transaction."""
    return bank in decision.transaction.banks and _was_sent(decision)


def _was_sent(decision: Decision) -> bool:
    # The prepares are sent together, so one vote shows that both were. A decline that was inferred from the
    # ledgers has no times of votes, but its prepares had been sent.
    has_vote = bool(decision.payer_voted_at_us or decision.payee_voted_at_us)
    return has_vote or decision.is_committed or decision.transaction.memo == LOST_MEMO
