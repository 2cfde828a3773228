"""Proofs that the gateway has sent a chain head, with which a bank can show that the gateway has lost records.

Every message to a bank carries a proof of a durable chain head that covers the message's decisions. The bank
stores its newest proof together with the journal entries, and returns it in the handshake. A proof ends with an
HMAC whose key no bank has, so a bank can repeat a real head but cannot invent one.

A recovery gives up chain entries on purpose, and a bank could keep their proofs. Each proof therefore
names its *generation*, which consists of the timeline and the chain entry of the gateway's last recovery. Proofs
of earlier generations are void.
"""

import hmac
from typing import Self

from nodes.core.history.hash_chain import PROOF_FIELDS, ChainHead, PeerCheckpoint, check_checkpoint
from nodes.core.history.records import last_gateway_recovery
from nodes.core.process_names import GATEWAY
from nodes.storage.interface import GatewayStore


class HeadProofs:
    """Issues and checks proofs with a key that is derived from the commit log's ``key``.

    ``is_original`` means that the database was created empty, and was never recovered. Such a database
    starts a timeline too, but may have replaced a lost database by accident, so it voids no proofs.
    """

    def __init__(self, key: bytes, generation: tuple[int, int] = (0, 0), *, is_original: bool = True) -> None:
        self._key = hmac.digest(key, b"interbank chain head proof", "sha256")
        self._generation = generation
        self._oldest_valid = (0, 0) if is_original else generation

    @classmethod
    async def load(cls, key: bytes, store: GatewayStore, timeline: int = 0) -> Self:
        """Read the generation from ``store``. Pass ``timeline`` for a copy that has not recorded its own yet."""
        timeline = timeline or (await store.tables.position()).timeline
        recovery = last_gateway_recovery(await store.recoveries())
        # A timeline's number is its start time, so an older decision was inherited from another timeline.
        is_restored = any(first.decided_at_us < timeline for first in await store.read_decisions(0, 1))
        return cls(key, (timeline, recovery.entry if recovery else 0), is_original=not (recovery or is_restored))

    def issue(self, head: ChainHead) -> bytes:
        """Return the proof of ``head``, which must be durable."""
        return self._authenticate(PROOF_FIELDS.pack(*self._generation, head.number, head.hash))

    async def find_loss(self, store: GatewayStore, bank: str, proof: bytes) -> str:
        """Describe the chain entry that the ``proof`` from ``bank`` shows to be missing from ``store``.

        Returns an empty string if the entry exists, or if the proof is empty, forged, void or has another key.
        """
        if not hmac.compare_digest(proof, self._authenticate(proof[: PROOF_FIELDS.size])):
            return ""
        timeline, recovery, number, hash_ = PROOF_FIELDS.unpack_from(proof)
        if (timeline, recovery) < self._oldest_valid:
            return ""
        return (
            check_checkpoint(PeerCheckpoint(GATEWAY, number, hash_), await store.chain_entry(number), bank) or ""
        )

    def _authenticate(self, fields: bytes) -> bytes:
        return fields + hmac.digest(self._key, fields, "sha256")
