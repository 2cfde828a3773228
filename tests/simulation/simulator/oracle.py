"""The basis of all checks: `require`, and readers of the disks that do not use the stores under test."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from msgspec import json

from interbank.outbox import OutboxState
from nodes.core.hash_chain import ChainHead, genesis_head
from nodes.core.ledger import Account, Entry, Hold
from nodes.core.models import Decision, Outcome, Payment, Reason, TransactionKey
from tests.simulation.simulator.disk import Disk
from tests.simulation.simulator.network import GATEWAY, USERS


class Violation(AssertionError):
    """An invariant does not hold."""


def require(holds: object, claim: str, evidence: object) -> None:
    """Raise `Violation` unless ``holds`` is true."""
    if not holds:
        raise Violation(f"{claim}: {evidence}")


_ENTRY = (
    "payment_id, payer, epoch, sequence, outcome, reason, at_us, debit_account, credit_account, amount_minor,"
    " currency, held_at_us"
)
_DECISION = (
    "sequence, epoch, outcome, reason, created_at_us, decided_at_us, payer_voted_at_us, payee_voted_at_us,"
    " payment_id, payer, payer_bank, payee, payee_bank, amount_minor, currency, memo"
)
_decode_holds = json.Decoder(list[Hold]).decode
_OUTCOMES = {outcome.value: outcome for outcome in Outcome}
_REASONS = {reason.value: reason for reason in Reason}

Sums = tuple[int, int]
"""The sums of an account: (posted, held)."""


class LedgerRows(NamedTuple):
    """A bank's records."""

    journal: list[Entry]
    holds: list[Hold]
    accounts: dict[str, Sums]


class SavedPayment(NamedTuple):
    """A payment in an outbox."""

    user: str
    payment_id: str
    state: int
    reason: str
    saved_at: float

    @property
    def is_final(self) -> bool:
        """Whether its state can no longer change."""
        return OutboxState(self.state).is_final


def read_decisions(disk: Disk) -> list[Decision]:
    """Return the gateway's decisions, oldest first."""
    rows = disk.rows(f"SELECT {_DECISION} FROM decision ORDER BY sequence")
    return [Decision(*row[:2], Payment(*row[8:]), _OUTCOMES[row[2]], _REASONS[row[3]], *row[4:8]) for row in rows]


def read_journal(disk: Disk, after: int = 0) -> list[Entry]:
    """Return a bank's journal after a sequence, oldest first. Opening balances have no payment id."""
    rows = disk.rows(f"SELECT {_ENTRY} FROM journal WHERE sequence > ? ORDER BY sequence", after)
    return [Entry(*row) for row in rows]


def read_holds(disk: Disk) -> list[Hold]:
    """Return a bank's holds."""
    return [hold for (text,) in disk.rows("SELECT holds FROM hold_batch") for hold in _decode_holds(text)]


def read_accounts(disk: Disk) -> dict[str, Account]:
    """Return a bank's accounts by name."""
    return {row[0]: Account(*row) for row in disk.rows("SELECT name, currency, posted, held FROM account")}


def read_ledger(disk: Disk) -> LedgerRows:
    """Return a bank's records."""
    accounts = disk.rows("SELECT name, posted, held FROM account")
    return LedgerRows(read_journal(disk), read_holds(disk), {account[0]: account[1:] for account in accounts})


def read_head(disk: Disk) -> ChainHead:
    """Return the newest entry of a node's hash chain. Only the gateway's can be empty."""
    require(not disk.connection.in_transaction, "I17 a commit leaves no transaction open", "")
    rows = disk.rows("SELECT number, last_sequence, hash FROM chain_entry ORDER BY number DESC LIMIT 1")
    return ChainHead(*rows[0]) if rows else genesis_head(GATEWAY)


def read_outbox(disk: Disk, users: Iterable[str] = USERS) -> list[SavedPayment]:
    """Return what users have saved, in the order of saving."""
    rows = disk.rows("SELECT user, payment_id, state, reason, saved_at FROM item ORDER BY number")
    return [SavedPayment(*row) for row in rows if row[0] in users]


def read_checkpoints(disk: Disk) -> dict[str, tuple[int, bytes]]:
    """Return the newest stored checkpoint of each peer, as (number, hash)."""
    return {
        node: (number, hash_)
        for node, number, hash_ in disk.rows("SELECT node, number, hash FROM peer_checkpoint ORDER BY entry")
    }


# -- derived from the records ---------------------------------------------------


def posted_transactions(journal: Iterable[Entry]) -> list[TransactionKey]:
    """Return the payments that moved money at a bank, oldest first."""
    return [entry.transaction for entry in journal if entry.outcome == Outcome.COMMITTED and entry.payment_id]


def committed_transactions(decisions: Iterable[Decision], bank: str) -> list[TransactionKey]:
    """Return the payments that must move money at a bank, oldest first."""
    return [
        TransactionKey(*decision.payment.key, decision.epoch)
        for decision in decisions
        if decision.is_committed and bank in decision.payment.banks
    ]


def fold(journal: Iterable[Entry], holds: Iterable[Hold]) -> dict[str, Sums]:
    """Return the accounts that follow from double entry, without empty ones."""
    folded: dict[str, list[int]] = defaultdict(lambda: [0, 0])
    for entry in journal:
        if entry.outcome == Outcome.COMMITTED:
            folded[entry.debit_account][0] -= entry.amount_minor
            folded[entry.credit_account][0] += entry.amount_minor
    for hold in holds:
        folded[hold.debit_account][1] += hold.amount_minor
    return without_empty({name: (posted, held) for name, (posted, held) in folded.items()})


def sum_incoming(holds: Iterable[Hold]) -> Counter[str]:
    """Return the sum of the holds that credit each account."""
    incoming = Counter[str]()
    for hold in holds:
        incoming[hold.credit_account] += hold.amount_minor
    return incoming


def without_empty(accounts: Mapping[str, Sums]) -> dict[str, Sums]:
    """Return the accounts with any balance or held money."""
    return {name: sums for name, sums in accounts.items() if any(sums)}


def unbalanced_pairs(due_minor: Mapping[str, Mapping[tuple[str, str], int]]) -> dict[tuple[str, ...], int]:
    """Return the pairs of banks that disagree on what they owe each other in a currency.

    ``due_minor`` has what each bank owes, by (other bank, currency).
    """
    sums = Counter[tuple[str, ...]]()
    for bank, others in due_minor.items():
        for (other, currency), amount_minor in others.items():
            sums[currency, *sorted((bank, other))] += amount_minor
    return {pair: amount_minor for pair, amount_minor in sums.items() if amount_minor}
