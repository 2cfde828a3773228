"""Checks consistent cuts, knowing only what was decided before their markers were sent.

Each bank's books must contain all of that and nothing later, payment by payment and in total. So across all banks
no money is made or lost at a cut, if holds are counted where they are. Nothing here knows how a cut is taken.
"""

from collections import Counter
from collections.abc import Mapping
from typing import TYPE_CHECKING, NamedTuple

from interbank.v1 import bank_pb2 as pb
from nodes.bank import batch as bank_turn
from nodes.core import settlement
from nodes.core.hash_chain import ChainHead
from nodes.core.ledger import Entry
from nodes.core.models import Decision, PaymentKey
from nodes.core.settlement import Clearing
from nodes.storage.sqlite.snapshot import AccountsSnapshot
from nodes.wire.codec import clearing_from_proto
from tests.simulation.simulator.network import BANKS
from tests.simulation.simulator.records import (
    Sums,
    find_committed,
    find_posted,
    find_unsettled,
    fold,
    leave_out_empty,
    read_journal,
)
from tests.simulation.simulator.violation import demand

if TYPE_CHECKING:
    from tests.simulation.simulator.world import World

CutNumber = tuple[int, int]
"""(the gateway's epoch, the number of the cut in it)."""


class BankAtCut(NamedTuple):
    """A bank at a cut: ``kept`` as it recorded it, ``said`` as it told the gateway, its journal up to its head.

    ``accounts`` is what an auditor sees after the cut; None if the bank does not keep it, or has died.
    """

    kept: bank_turn.LedgerSnapshot
    accounts: dict[str, Sums] | None
    said: pb.BankSnapshot
    journal: list[Entry]


class Cuts:
    """Records markers and responses, and checks each finished cut. ``taken`` counts these."""

    def __init__(self, world: "World") -> None:
        self.taken = 0
        self._decided: dict[CutNumber, int] = {}
        """How many decisions there were when the markers of each cut were sent."""
        self._answers: dict[tuple[CutNumber, str], bank_turn.LedgerSnapshot] = {}
        self._shown: dict[str, tuple[AccountsSnapshot | None, dict[str, Sums]]] = {}
        """What an auditor last saw of each bank."""
        self._world = world

    def mark(self, number: CutNumber, head: ChainHead) -> None:
        """Record the number of decisions when the markers of a cut are sent."""
        self._decided[number] = len(self._world.witness.decided)
        demand(head.last_sequence == self._decided[number], "I13 a cut says up to where decisions go", head)

    def answer(self, bank: str, epoch: int, cut: bank_turn.LedgerSnapshot) -> None:
        """Record the state of a bank's books at a marker."""
        self._answers[(epoch, cut.number), bank] = cut

    def finish(
        self, number: CutNumber, head: ChainHead, said: list[pb.BankSnapshot], *, retain_state: bool
    ) -> None:
        """Check a finished cut. With ``retain_state``, as for an audit, banks must have kept their books."""
        self.taken += 1
        demand(number in self._decided, "I13 a cut is made of the answers to its own markers", number)
        decisions = self._world.witness.decided
        before = {key: made for key, made in decisions.items() if made.sequence <= self._decided[number]}
        demand(head.last_sequence == len(before), "I13 a cut says up to where decisions go", head)
        demand([cut.bank for cut in said] == sorted(BANKS), "I13 a cut has every bank", said)
        banks = {cut.bank: self._find_bank(number, cut) for cut in said}
        unsettled = find_unsettled({name: _due_minor(bank) for name, bank in banks.items()})
        demand(not unsettled, "I1 no money is made or lost at a cut: banks agree on what they owe", unsettled)
        positions = {name: clearing_from_proto(bank.said) for name, bank in banks.items()}
        _check_settlement(positions)
        _check_paid_in(positions, [entry for bank in banks.values() for entry in bank.journal])
        for name, bank in banks.items():
            is_kept = bank.kept.accounts is not None
            demand(is_kept == retain_state, f"I13 {name} keeps its books for an audit", bank.kept)
            _check_payments(name, bank, before)
            _check_dues(name, bank, before)
            _check_accounts(name, bank)
            _check_holds(name, bank, before)
            self._check_shown(name, bank)

    def _check_shown(self, name: str, bank: BankAtCut) -> None:
        """Check that the previous cut still reads the same, since an auditor of many banks reads some late."""
        if name in self._shown:
            kept, accounts = self._shown[name]
            found = self._read_accounts(name, kept)
            demand(found in (None, accounts), f"I13 {name} shows a cut as it was, also after the next", found)
        if bank.accounts is not None:
            self._shown[name] = bank.kept.accounts, bank.accounts

    def _find_bank(self, number: CutNumber, cut: pb.BankSnapshot) -> BankAtCut:
        kept = self._answers.get((number, cut.bank))
        is_of_this = kept is not None and cut.number == number[1]
        demand(is_of_this, "I13 a cut is made of the answers to its own markers", (number, cut))
        assert kept is not None
        journal = read_journal(self._world.disks[cut.bank])[: kept.head.last_sequence]
        return BankAtCut(kept, self._read_accounts(cut.bank, kept.accounts), cut, journal)

    def _read_accounts(self, bank: str, kept: AccountsSnapshot | None) -> dict[str, Sums] | None:
        """Read accounts as an auditor would, page by page, after whatever has happened since the cut."""
        process = self._world.banks[bank]
        demand(kept is None or not kept.is_expired, f"I13 {bank} keeps its books until they are read", kept)
        if kept is None or process is None or kept not in process.store._snapshots:
            return None
        accounts: dict[str, Sums] = {}
        has_more = True
        while has_more:
            page, has_more = kept.page(len(accounts), 2)
            accounts |= {account.name: (account.posted, account.held, account.incoming) for account in page}
        return accounts


def _due_minor(bank: BankAtCut) -> Counter[tuple[str, str]]:
    """Return what a bank says it owes, by (other bank, currency)."""
    return Counter(
        {
            (other, totals.currency): amount_minor
            for totals in bank.said.totals
            for other, amount_minor in totals.due_to_minor.items()
        }
    )


def _check_settlement(positions: dict[str, dict[str, Clearing]]) -> None:
    """Check that balanced books are recognised as such, and that a debt changed by one unit is found."""
    found = settlement.check_positions(positions)
    demand(not found, "I13 banks that agree at a cut are found to", found)
    for bank, currencies in positions.items():
        for currency, clearing in currencies.items():
            for other, due_minor in clearing.due_to.items():
                for wrong in (due_minor + 1, due_minor - 1):
                    altered = clearing._replace(due_to={**clearing.due_to, other: wrong})
                    found = settlement.check_positions(positions | {bank: currencies | {currency: altered}})
                    demand(found, "I13 banks that do not agree at a cut are found not to", (bank, other))


def _check_paid_in(positions: dict[str, dict[str, Clearing]], journals: list[Entry]) -> None:
    found, wanted = settlement.sum_paid_in(positions), Counter[str]()
    for entry in journals:
        if entry.payment_id is None:
            wanted[entry.currency] += entry.amount_minor
    demand(found == wanted, "I13 a cut says how much money was paid in", (found, wanted))


def _check_payments(name: str, bank: BankAtCut, before: Mapping[PaymentKey, Decision]) -> None:
    found, wanted = {*find_posted(bank.journal)}, {*find_committed(before.values(), name)}
    demand(found <= wanted, f"I13 {name} has posted nothing at a cut that was decided after it", found - wanted)
    demand(found >= wanted, f"I13 {name} has posted all at a cut that was decided before it", wanted - found)


def _check_dues(name: str, bank: BankAtCut, before: Mapping[PaymentKey, Decision]) -> None:
    wanted = Counter[tuple[str, str]]()
    for made in before.values():
        payment = made.payment
        if made.is_committed and name == payment.payer_bank:
            wanted[payment.payee_bank, payment.currency] += payment.amount_minor
        if made.is_committed and name == payment.payee_bank:
            wanted[payment.payer_bank, payment.currency] -= payment.amount_minor
    found = _due_minor(bank)
    demand(found == wanted, f"I13 {name} owes at a cut what was decided before it", (found, wanted))


def _check_accounts(name: str, bank: BankAtCut) -> None:
    """Check that the accounts kept for an audit match the journal and holds of that moment."""
    if bank.accounts is not None:
        kept, folded = leave_out_empty(bank.accounts), fold(bank.journal, bank.kept.holds)
        demand(kept == folded, f"I1 the books of {name} at a cut fold from its journal and holds", (kept, folded))


def _check_holds(name: str, bank: BankAtCut, before: Mapping[PaymentKey, Decision]) -> None:
    if bank.kept.accounts is None:
        return
    holds = bank.kept.holds
    demand(bank.said.in_doubt == len(holds), f"I13 {name} says at a cut how much it holds", bank.said)
    for hold in holds:
        made = before.get(hold.key)
        is_over = made is not None and made.epoch == hold.epoch
        demand(not is_over, f"I13 {name} holds nothing at a cut that was decided before it", (hold, made))
