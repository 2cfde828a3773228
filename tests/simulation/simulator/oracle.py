"""The basis of all checks: `require`, and readers of the disks that do not use the stores under test."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from interbank.outbox import OutboxState
from nodes.core.ledger import Entry, Hold
from nodes.core.models import Decision, Outcome, Payment, Reason, TransactionKey, make
from tests.simulation.simulator.disk import Disk
from tests.simulation.simulator.network import USERS


class Violation(AssertionError):
    """An invariant does not hold."""


def require(holds: object, claim: str, evidence: object) -> None:
    """Raise `Violation` unless ``holds`` is true."""
    if not holds:
        raise Violation(f"{claim}: {evidence}")


_ENTRY, _HOLD = ", ".join(Entry._fields), ", ".join(Hold._fields)

Sums = tuple[int, int, int]
"""The sums of an account: (posted, held, incoming)."""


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
    rows = disk.rows("SELECT * FROM decision ORDER BY sequence")
    return [
        Decision(sequence, epoch, Payment(*fields), Outcome(outcome), Reason(reason), created_at_us, decided_at_us)
        for sequence, epoch, *fields, outcome, reason, created_at_us, decided_at_us in rows
    ]


def read_journal(disk: Disk) -> list[Entry]:
    """Return a bank's journal, oldest first. Opening balances have no payment id."""
    return [make(Entry, row) for row in disk.rows(f"SELECT {_ENTRY} FROM journal ORDER BY sequence")]


def read_ledger(disk: Disk) -> LedgerRows:
    """Return a bank's records."""
    holds = [make(Hold, row) for row in disk.rows(f"SELECT {_HOLD} FROM hold")]
    accounts = disk.rows("SELECT name, posted, held, incoming FROM account")
    return LedgerRows(read_journal(disk), holds, {account[0]: account[1:] for account in accounts})


def read_outbox(disk: Disk, users: Iterable[str] = USERS) -> list[SavedPayment]:
    """Return what users have saved, in the order of saving."""
    rows = disk.rows("SELECT user, payment_id, state, reason, saved_at FROM item ORDER BY number")
    return [make(SavedPayment, row) for row in rows if row[0] in users]


def read_checkpoints(disk: Disk) -> dict[str, tuple[int, bytes]]:
    """Return the newest stored checkpoint of each peer, as (number, hash)."""
    return {
        node: (number, hash_)
        for node, number, hash_ in disk.rows("SELECT node, number, hash FROM peer_checkpoint ORDER BY entry")
    }


# -- derived from the records ---------------------------------------------------


def posted_transactions(journal: Iterable[Entry]) -> list[TransactionKey]:
    """Return the payments that moved money at a bank, oldest first."""
    return [entry[:3] for entry in journal if entry.outcome == Outcome.COMMITTED and entry.payment_id is not None]


def committed_transactions(decisions: Iterable[Decision], bank: str) -> list[TransactionKey]:
    """Return the payments that must move money at a bank, oldest first."""
    return [
        (*decision.payment.key, decision.epoch)
        for decision in decisions
        if decision.is_committed and bank in decision.payment.banks
    ]


def fold(journal: Iterable[Entry], holds: Iterable[Hold]) -> dict[str, Sums]:
    """Return the accounts that follow from double entry, without empty ones."""
    folded: dict[str, list[int]] = defaultdict(lambda: [0, 0, 0])
    for entry in journal:
        if entry.outcome == Outcome.COMMITTED:
            folded[entry.debit_account][0] -= entry.amount_minor
            folded[entry.credit_account][0] += entry.amount_minor
    for hold in holds:
        folded[hold.debit_account][1] += hold.amount_minor
        folded[hold.credit_account][2] += hold.amount_minor
    return without_empty({name: (posted, held, incoming) for name, (posted, held, incoming) in folded.items()})


def without_empty(accounts: Mapping[str, Sums]) -> dict[str, Sums]:
    """Return the accounts with any balance, hold or incoming money."""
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
