"""An audit checkpoint, which records what a successful audit has verified so that the next can continue from it.

The checkpoint contains the head of each node's hash chain, and the sums that the audit calculated up to those
heads. Its size depends on the number of accounts, not on the number of payments. Do not confuse it with a *peer
checkpoint*, which is one node's stored copy of another node's chain head (`nodes.core.history.hash_chain`).
"""

from collections.abc import Collection, Mapping, Sequence

from msgspec.structs import replace

from nodes.audit.record_types import AccountStatus, Entry
from nodes.core.history.hash_chain import ChainHead
from nodes.core.models import IdempotencyKey, Record, Transaction

CHECKPOINT_KIND = "audit checkpoint"
"""The label that identifies a file as an audit checkpoint."""


class LedgerCheckpoint(Record, frozen=True):
    """The state of the audit of one bank. The mappings are keyed by account, and amounts are in minor units."""

    posted: Mapping[str, int] = {}
    reserved: Mapping[str, int] = {}
    statuses: Mapping[str, AccountStatus] = {}
    opened: Sequence[str] = ()
    unposted: Sequence[IdempotencyKey] = ()
    """The committed transactions that the bank was still holding, and had not yet posted.

    The bank had posted all of its other committed transactions.
    """
    undecided: Sequence[Entry] = ()
    """The heuristic commits that the bank had posted, and for which the gateway has no decision record."""


class WindowCheckpoint(Record, frozen=True):
    """The state of the audit of the settlement windows."""

    number: int = 1
    """The number of the open window."""
    after: int = 0
    """The sequence number of the decision after which the open window begins."""
    transfers: Sequence[tuple[str, str, str, int, int]] = ()
    """The transfers in the open window, as (payer's bank, payee's bank, currency, count, gross amount)."""
    settlements: Sequence[Transaction] = ()


class AuditCheckpoint(Record, frozen=True):
    """The saved state of an audit. The default values represent the state before the first record."""

    heads: Mapping[str, ChainHead] = {}
    """The last verified entry of each node's hash chain, keyed by node name."""
    actions_sha256: bytes = b""
    """The SHA-256 digest of the gateway's operator actions up to the checkpoint.

    An incremental audit reads these actions again, but cannot verify them against the older part of the chain.
    """
    ledgers: Mapping[str, LedgerCheckpoint] = {}
    windows: WindowCheckpoint = WindowCheckpoint()
    authorized: Sequence[tuple[str, str, int]] = ()
    """The open authorizations at the gateway, as (bank, user, total amount in minor units)."""
    misfiled: Sequence[bytes] = ()
    """The payment IDs of the charges and revocations whose reference differs from the one that the audit computes.

    A later audit could not find these transactions by their reference, so they are listed here. The list is empty
    if the gateway works correctly.
    """

    def without(self, banks: Collection[str]) -> AuditCheckpoint:
        """Return the checkpoint for an audit that does not read ``banks``."""
        return replace(
            self,
            heads={node: head for node, head in self.heads.items() if node not in banks},
            ledgers={bank: ledger for bank, ledger in self.ledgers.items() if bank not in banks},
        )

    def ledger(self, bank: str) -> LedgerCheckpoint:
        """Return the state of the audit of ``bank``."""
        return self.ledgers.get(bank, LedgerCheckpoint())
