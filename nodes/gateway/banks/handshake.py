"""Detects a stale database, at a bank or at the gateway, before the two nodes exchange transactions.

A database that was truncated, recreated or restored from an old copy is missing something that its peer has
recorded. That is either the peer's newest checkpoint of the node's hash chain, or a recent transaction between
the two nodes. The gateway does not connect to a bank with a stale database until the database is repaired.

If a bank proves that the gateway's own database is stale (`nodes.gateway.banks.head_proofs`), the gateway
disconnects from all banks, because any further decisions would be lost when the correct database is restored. A
bank that claims this without a proof is refused, and the other banks continue as if it were down.

The gateway suspends presumed abort until all banks have been checked, and once its database has proved stale. A
missing decision may have been a commit, so the banks keep their holds in the meantime.
"""

import secrets
import time
from collections.abc import Callable, Collection, Sequence

from interbank.deadlines import deadlines
from interbank.v1 import bank_pb2 as pb
from nodes.common.errors import RECOVER_GATEWAY
from nodes.core.history.hash_chain import PeerCheckpoint, check_checkpoint
from nodes.core.history.records import Recovery, is_rebuild_order, last_gateway_recovery
from nodes.core.models import AttemptKey, Record
from nodes.core.validation import format_payment_id
from nodes.gateway.banks.head_proofs import HeadProofs
from nodes.gateway.batch import GatewayState
from nodes.storage.interface import GatewayStore
from nodes.wire.codec import head_from_proto, key_to_proto, keys_from_proto

_SEARCH_PAGE = 100
_SEARCH_MAX = 5000
"""The most decisions that a handshake reads, because payments wait meanwhile."""


class StaleDatabaseError(ConnectionError):
    """The bank's or the gateway's database is missing something that the other node has recorded."""


class Challenge(Record, frozen=True):
    """The records that a bank must have in order to pass the handshake.

    These are the gateway's checkpoint of the bank's hash chain, and the newest committed attempt that involves the
    bank. The bank may make progress on another stream during the handshake, so its response is compared with these
    saved values.
    """

    checkpoint: PeerCheckpoint | None
    committed: AttemptKey | None
    prepared: tuple[AttemptKey, ...] = ()
    """The yes votes that count, and may be newer than ``committed``. No checkpoint covers their holds."""

    def to_proto(self) -> pb.CompareHeadsRequest:
        """Encode the challenge."""
        return pb.CompareHeadsRequest(
            number=self.checkpoint.number if self.checkpoint else 0,
            committed=key_to_proto(self.committed) if self.committed else None,
            prepared=map(key_to_proto, self.prepared),
        )


class DivergenceCheck:
    """Compares the banks' handshake responses with the gateway's records.

    Run `challenge` and `check` as engine queries, between batches. When `gateway_error` is set, ``on_stale`` is
    called with its value. Without ``proofs``, only the proofs that this instance has issued are valid.
    """

    def __init__(self, on_stale: Callable[[str], None] = lambda _: None, proofs: HeadProofs | None = None) -> None:
        self.proofs = proofs or HeadProofs(secrets.token_bytes())
        self.gateway_error = ""
        """The error message, once a bank has proved that the gateway's database is stale."""
        self._on_stale = on_stale
        self._checked: set[str] = set()
        self._reporters: set[str] = set()
        """The banks that claim, without a proof, to have records that the gateway lacks."""
        self._grace_ends_at_s = time.monotonic() + deadlines.startup_grace_s

    async def challenge(self, state: GatewayState, bank: str) -> Challenge:
        """Return the challenge for the next handshake with ``bank``."""
        checkpoint = state.chain.buffered.get(bank) or await state.store.newest_checkpoint(bank)
        committed = await state.store.newest_committed(bank)
        # The store searches only the recent decisions, and the others may have paid for days without this bank.
        if not committed and (sequence := state.coordinator.totals.newest.get(bank)):
            for decision in await state.store.read_decisions(sequence - 1, sequence):
                committed = AttemptKey(*decision.transaction.key, decision.epoch)
        concurrent = await _concurrent_commits(state.store, bank, committed) if committed else []
        return Challenge(checkpoint, committed, (*state.coordinator.prepared_at(bank), *concurrent))

    async def check(
        self, state: GatewayState, bank: str, challenge: Challenge, response: pb.CompareHeadsResponse
    ) -> str:
        """Return why the gateway must not connect to ``bank``, or an empty string. Raises `ProtocolError`."""
        if self.gateway_error:
            return self.gateway_error
        if evidence := await self.proofs.find_loss(state.store, bank, response.proof):
            return self._stop_gateway(evidence)
        self._checked.add(bank)
        self._reporters.discard(bank)
        if is_rebuild_order(challenge.checkpoint):
            return (
                f"{bank}'s ledger must be rebuilt after the cluster's recovery: on its host, stop the bank, run"
                " `./start --recover` (in a deployment, its recovery job), and start the bank. The gateway then"
                " readmits it automatically"
            )
        recover_bank = f"run `cluster recover {bank}` (in a deployment, after its recovery job)"
        if evidence := check_bank(challenge, response):
            return (
                f"{bank}'s database is stale or was replaced ({evidence}): put its current database back, or"
                f" {recover_bank}, which does not stop the other banks"
            )
        if evidence := await _check_gateway(state.store, bank, response):
            self._reporters.add(bank)
            return (
                f"{bank} claims without proof that the gateway has lost records ({evidence}), so only {bank} is"
                f" refused: rebuild its ledger (on another host, with `./start --recover`) and {recover_bank} or,"
                f" if the gateway's database really was replaced, {RECOVER_GATEWAY}"
            )
        return ""

    def may_lack_records(self, banks: Collection[str]) -> bool:
        """Return whether the gateway's database may be stale.

        This is true if a bank has proved it, or if a bank has not been checked yet during the start-up grace
        period. It is also true if all ``banks`` claim it, because believing them then harms no other bank.
        """
        is_waiting = time.monotonic() < self._grace_ends_at_s and not self._checked.issuperset(banks)
        is_unanimous = bool(self._reporters) and self._reporters.issuperset(banks)
        return is_waiting or is_unanimous or bool(self.gateway_error)

    def _stop_gateway(self, evidence: str) -> str:
        error = (
            f"its database is stale or was replaced ({evidence}): {RECOVER_GATEWAY} or, if no payment has been"
            " made since the newest copy of the database, restore that copy"
        )
        self.gateway_error = error
        self._on_stale(error)
        return error


async def _concurrent_commits(store: GatewayStore, bank: str, committed: AttemptKey) -> list[AttemptKey]:
    """Return the attempts of ``bank`` that committed while the attempt ``committed`` was collecting its votes."""
    newest, found = (await store.load_decisions([committed.key]))[committed.key], list[AttemptKey]()
    for until in range(newest.sequence - 1, max(newest.sequence - _SEARCH_MAX, 0), -_SEARCH_PAGE):
        page = await store.read_decisions(max(until - _SEARCH_PAGE, 0), until)
        recent = [decision for decision in page if decision.decided_at_us >= newest.created_at_us]
        found += [
            AttemptKey(*decision.transaction.key, decision.epoch)
            for decision in recent
            if decision.is_committed and bank in decision.transaction.banks
        ]
        if len(recent) < len(page):
            break
    return found


async def check_gateway_checkpoint(
    store: GatewayStore, recoveries: Sequence[Recovery], bank: str, checkpoint: PeerCheckpoint
) -> str:
    """Describe how a bank's checkpoint differs from the gateway's hash chain, or return an empty string.

    A checkpoint that predates a recovery of the gateway is compared with the record of that recovery.
    """
    recovery = last_gateway_recovery(recoveries)
    if recovery and checkpoint.number < recovery.entry:
        return recovery.check_checkpoint(bank, checkpoint) or ""
    return check_checkpoint(checkpoint, await store.chain_entry(checkpoint.number), bank) or ""


async def _check_gateway(store: GatewayStore, bank: str, response: pb.CompareHeadsResponse) -> str:
    """Describe what the bank has recorded and the gateway lacks, if anything."""
    if response.HasField("peer_checkpoint"):
        head = head_from_proto(response.peer_checkpoint)
        checkpoint = PeerCheckpoint("gateway", head.number, head.hash)
        if evidence := await check_gateway_checkpoint(store, await store.recoveries(), bank, checkpoint):
            return evidence
    if response.HasField("posted"):
        [posted] = keys_from_proto([response.posted])
        if not await has_committed(store, bank, posted):
            return f"it lacks {_describe(posted)}, which {bank} has posted"
    return ""


async def has_committed(store: GatewayStore, bank: str, attempt: AttemptKey) -> bool:
    """Return whether an attempt of ``bank`` was committed, by votes or by a heuristic decision.

    An attempt between other banks does not count. Otherwise, a bank could test a guessed key with a handshake.
    """
    decision = (await store.load_decisions([attempt.key])).get(attempt.key)
    if decision is not None and decision.is_committed and decision.epoch == attempt.epoch:
        return decision.transaction.may_involve(bank)
    return any(each.commit and each.attempt == attempt for each in await store.resolutions())


def check_bank(challenge: Challenge, response: pb.CompareHeadsResponse) -> str:
    """Describe what the gateway has recorded and the bank lacks, if anything."""
    if challenge.checkpoint:
        entry = head_from_proto(response.entry) if response.HasField("entry") else None
        if evidence := check_checkpoint(challenge.checkpoint, entry, "the gateway"):
            return evidence
    if challenge.committed and not response.knows_committed:
        return f"it lacks {_describe(challenge.committed)}, which was committed"
    if response.lacks_prepared:
        return "it lacks a payment for which the bank has voted"
    return ""


def _describe(attempt: AttemptKey) -> str:
    return f"payment {format_payment_id(attempt.payment_id)} of {attempt.initiator}"
