"""Checks consistent snapshots, knowing only what was decided before their barriers were sent.

Each bank's ledger must contain all of those decisions and no later one, payment by payment and in total, so
money is conserved across the banks. These checks know nothing about how a snapshot is taken.
"""

from collections import Counter
from collections.abc import Mapping
from functools import partial
from typing import NamedTuple

from interbank.v1 import bank_pb2 as pb
from nodes.bank import batch as bank_batch
from nodes.bank.snapshot import AccountsSnapshot
from nodes.core import settlement
from nodes.core.history.hash_chain import ChainHead
from nodes.core.ledger import Entry
from nodes.core.models import Decision, IdempotencyKey
from nodes.core.settlement import Clearing
from nodes.wire.codec import clearing_from_proto
from tests.simulation.simulator.network import BANKS
from tests.simulation.simulator.oracle import (
    Sums,
    committed_transactions,
    fold,
    posted_transactions,
    read_journal,
    require,
    unbalanced_pairs,
    without_empty,
)
from tests.simulation.simulator.rules import MOVE_MONEY
lazy from tests.simulation.simulator.world import World

SnapshotId = tuple[int, int]
"""(the gateway's epoch, the number of the snapshot in that epoch)."""
KeptAccounts = tuple[dict[str, Sums] | None, ...]
"""(the previous snapshot as it was shown, that snapshot as it reads now, the new snapshot)."""


class BankAtBarrier(NamedTuple):
    """A bank at a snapshot: ``kept`` as it recorded it, ``response`` as it sent it, and its journal up to then."""

    kept: bank_batch.LedgerSnapshot
    response: pb.BankSnapshot
    journal: list[Entry]


class SnapshotChecks:
    """Records barriers and responses, and checks each finished snapshot. ``taken`` counts the complete ones."""

    def __init__(self, world: World) -> None:
        self.taken = 0
        self._decided: dict[SnapshotId, int] = {}
        """The number of decisions when each barrier was sent."""
        self._answers: dict[tuple[SnapshotId, str], bank_batch.LedgerSnapshot] = {}
        self._shown: dict[str, tuple[AccountsSnapshot, dict[str, Sums]]] = {}
        """What an auditor last saw of each bank."""
        self._lost_journals: dict[tuple[SnapshotId, str], list[Entry]] = {}
        self._world = world

    def keep_journal(self, bank: str) -> None:
        """Keep the journal from which a bank has answered barriers, before its database is replaced."""
        journal = read_journal(self._world.disks[bank])
        self._lost_journals = {key: journal for key in self._answers if key[1] == bank} | self._lost_journals

    def record_barrier(self, number: SnapshotId, head: ChainHead) -> None:
        """Record the number of decisions when a barrier is sent."""
        gateway = self._world.gateway
        is_deposed = gateway is None or gateway.coordinator.epoch != number[0]
        self._decided[number] = head.last_sequence if is_deposed else len(self._world.observer.decided)
        require(head.last_sequence == self._decided[number], "I13 a snapshot names its last decision", head)

    def answer(self, bank: str, epoch: int, snapshot: bank_batch.LedgerSnapshot) -> None:
        """Record the state of a bank's ledger at a barrier."""
        self._answers[(epoch, snapshot.number), bank] = snapshot

    def finish(
        self, number: SnapshotId, head: ChainHead, response: list[pb.BankSnapshot], *, retain_state: bool
    ) -> None:
        """Check a finished snapshot. With ``retain_state``, as for an audit, the banks must have retained it."""
        is_complete = len(response) == len(BANKS)
        self.taken += is_complete
        if not is_complete:
            self._world.coverage.count("recovery: a snapshot leaves out a bank")
        require(number in self._decided, "I13 a snapshot consists of the responses to its own barrier", number)
        decisions = self._world.observer.decided
        before = {
            key: decision for key, decision in decisions.items() if decision.sequence <= self._decided[number]
        }
        require(head.last_sequence == len(before), "I13 a snapshot names its last decision", head)
        banks = {snapshot.bank: self._bank_at_barrier(number, snapshot) for snapshot in response}
        unsettled = unbalanced_pairs({name: _due_minor(bank) for name, bank in banks.items()})
        unsettled = {pair: gap_minor for pair, gap_minor in unsettled.items() if banks.keys() >= {*pair[1:]}}
        require(not unsettled, "I1 money is conserved at a snapshot: banks agree on what they owe", unsettled)
        positions = {name: clearing_from_proto(bank.response) for name, bank in banks.items()}
        _check_settlement(positions)
        _check_paid_in(positions, [entry for bank in banks.values() for entry in bank.journal])
        for name, bank in banks.items():
            is_kept = bank.kept.accounts is not None
            require(is_kept == retain_state, f"I13 {name} retains its state for an audit", bank.kept)
            _check_payments(name, bank, before)
            _check_dues(name, bank, before)
            _check_holds(name, bank, before)
            if process := self._world.banks[name]:
                process.query_first(
                    partial(self._read_kept, name, bank), partial(self._check_accounts, name, bank)
                )

    async def _read_kept(self, name: str, bank: BankAtBarrier, state: bank_batch.BankState) -> KeptAccounts:
        previous, shown = self._shown.get(name, (None, None))
        found = await _read_accounts(name, previous, state) if previous else None
        return shown, found, await _read_accounts(name, bank.kept.accounts, state) if bank.kept.accounts else None

    def _check_accounts(self, name: str, bank: BankAtBarrier, read: KeptAccounts) -> None:
        """Check the accounts kept for an audit against the journal and holds of that moment.

        The previous snapshot must still read the same, since an auditor may read it late.
        """
        shown, found, accounts = read
        require(found in (None, shown), f"I13 a snapshot of {name} is unchanged by the next one", found)
        if bank.kept.accounts and accounts is not None:
            kept, folded = without_empty(accounts), fold(bank.journal, bank.kept.holds)
            claim = f"I1 the accounts of {name} at a snapshot match its journal and holds"
            require(kept == folded, claim, (kept, folded))
            self._shown[name] = bank.kept.accounts, accounts

    def _bank_at_barrier(self, number: SnapshotId, snapshot: pb.BankSnapshot) -> BankAtBarrier:
        kept = self._answers.get((number, snapshot.bank))
        is_of_this = kept is not None and snapshot.number == number[1]
        require(is_of_this, "I13 a snapshot consists of the responses to its own barrier", (number, snapshot))
        assert kept is not None
        journal = self._lost_journals.get((number, snapshot.bank)) or read_journal(
            self._world.disks[snapshot.bank]
        )
        return BankAtBarrier(kept, snapshot, journal[: kept.head.last_sequence])


async def _read_accounts(name: str, kept: AccountsSnapshot, state: bank_batch.BankState) -> dict[str, Sums] | None:
    """Read the accounts page by page as an auditor would. Return None if the bank has restarted since."""
    require(not kept.is_expired, f"I13 {name} retains a snapshot until it is read", kept)
    if kept not in state.snapshots:
        return None
    accounts: dict[str, Sums] = {}
    has_more = True
    while has_more:
        page, has_more = await kept.page(len(accounts), 2)
        accounts |= {account.name: (account.posted, account.held) for account in page}
    return accounts


def _due_minor(bank: BankAtBarrier) -> Counter[tuple[str, str]]:
    """Return what a bank reports that it owes, by (other bank, currency)."""
    return Counter(
        {
            (other, totals.currency): amount_minor
            for totals in bank.response.totals
            for other, amount_minor in totals.due_to_minor.items()
        }
    )


def _check_settlement(positions: dict[str, dict[str, Clearing]]) -> None:
    """Check that balanced positions are accepted, and that a difference of one unit is found."""
    absent = BANKS - positions.keys()
    found = settlement.check_positions(positions, absent)
    require(not found, "I13 balanced positions pass the settlement check", found)
    for bank, currencies in positions.items():
        for currency, clearing in currencies.items():
            for other, due_minor in clearing.due_to.items():
                for wrong in (due_minor + 1, due_minor - 1):
                    altered = clearing._replace(due_to={**clearing.due_to, other: wrong})
                    found = settlement.check_positions(
                        positions | {bank: currencies | {currency: altered}}, absent
                    )
                    require(
                        found or other in absent,
                        "I13 unbalanced positions fail the settlement check",
                        (bank, other),
                    )


def _check_paid_in(positions: dict[str, dict[str, Clearing]], journals: list[Entry]) -> None:
    found, folded = settlement.sum_paid_in(positions), fold(journals, ())
    expected = {name[-3:]: -posted for name, (posted, _) in folded.items() if name.startswith("@paid-in/")}
    require(Counter(found) == Counter(expected), "I13 a snapshot reports the money paid in", (found, expected))


def _check_payments(name: str, bank: BankAtBarrier, before: Mapping[IdempotencyKey, Decision]) -> None:
    found, expected = {*posted_transactions(bank.journal)}, {*committed_transactions(before.values(), name)}
    require(found <= expected, f"I13 the snapshot of {name} has no later commit", found - expected)
    require(found >= expected, f"I13 the snapshot of {name} has every earlier commit", expected - found)


def _check_dues(name: str, bank: BankAtBarrier, before: Mapping[IdempotencyKey, Decision]) -> None:
    expected = Counter[tuple[str, str]]()
    for decision in before.values():
        transaction = decision.transaction
        is_moved = decision.is_committed and transaction.kind in MOVE_MONEY
        if is_moved and name == transaction.payer_bank:
            expected[transaction.payee_bank, transaction.currency] += transaction.amount_minor
        if is_moved and name == transaction.payee_bank:
            expected[transaction.payer_bank, transaction.currency] -= transaction.amount_minor
    found = _due_minor(bank)
    require(found == expected, f"I13 the positions of {name} match the earlier commits", (found, expected))


def _check_holds(name: str, bank: BankAtBarrier, before: Mapping[IdempotencyKey, Decision]) -> None:
    if bank.kept.accounts is None:
        return
    holds = bank.kept.holds
    require(
        bank.response.in_doubt == len(holds),
        f"I13 {name} reports its number of holds at a snapshot",
        bank.response,
    )
    for hold in holds:
        decision = before.get(hold.key)
        is_over = decision is not None and decision.epoch == hold.epoch
        require(not is_over, f"I13 the snapshot of {name} has no hold that was decided earlier", (hold, decision))
