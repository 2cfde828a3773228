"""An audit checkpoint: what a clean audit has verified, in a form from which the next audit can continue.

It has the head of each node's hash chain, and the audit's own sums up to those heads. Its size depends on the
number of accounts, and not on the number of payments. Do not confuse it with a *peer checkpoint*, which is the
chain head that one node stores of another (`nodes.core.hash_chain`).
"""

from collections.abc import Mapping, Sequence

from nodes.audit.record_types import AccountStatus, Entry
from nodes.core.hash_chain import ChainHead
from nodes.core.models import IdempotencyKey, Record, Transaction

CHECKPOINT_KIND = "audit checkpoint"
"""How a file that contains one identifies itself."""


class LedgerCheckpoint(Record, frozen=True):
    """The state of the audit of one bank. Amounts are in minor units, by account."""

    posted: Mapping[str, int] = {}
    reserved: Mapping[str, int] = {}
    statuses: Mapping[str, AccountStatus] = {}
    opened: Sequence[str] = ()
    unposted: Sequence[IdempotencyKey] = ()
    """The committed transactions that the bank still held. It had posted all its other committed transactions."""
    undecided: Sequence[Entry] = ()
    """The heuristic commits that the bank had posted without a decision."""


class WindowCheckpoint(Record, frozen=True):
    """The state of the audit of the settlement windows."""

    number: int = 1
    """The number of the open window."""
    after: int = 0
    """The decision after which the open window begins."""
    transfers: Sequence[tuple[str, str, str, int, int]] = ()
    """The (payer's bank, payee's bank, currency, count, gross amount) of the transfers in the open window."""
    settlements: Sequence[Transaction] = ()


class AuditCheckpoint(Record, frozen=True):
    """The state of an audit. The default is the state before the first record."""

    heads: Mapping[str, ChainHead] = {}
    """By node."""
    actions_sha256: bytes = b""
    """The digest of the gateway's operator actions, which an incremental audit reads again but cannot rehash."""
    ledgers: Mapping[str, LedgerCheckpoint] = {}
    windows: WindowCheckpoint = WindowCheckpoint()
    authorized: Sequence[tuple[str, str, int]] = ()
    """The (bank, user, amount) of the open authorizations at the gateway."""
    misfiled: Sequence[bytes] = ()
    """The payment ids of the charges and revocations that do not have the reference that the audit computes, and
    that a later audit would therefore not find under it. A correct gateway leaves this empty."""

    def ledger(self, bank: str) -> LedgerCheckpoint:
        """Return the state of the audit of ``bank``."""
        return self.ledgers.get(bank, LedgerCheckpoint())
