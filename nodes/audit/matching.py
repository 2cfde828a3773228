"""Finds the payments whose records need a closer look: all but those that match at first sight.

A committed payment moves money at each of its banks. The moves that the decisions call for and the
moves in the journals, as equal tuples, cancel each other out, and so do the aborts of declined
transactions. What remains is suspect, as is anything that occurs more than once. An audit thus costs a
few set operations per page, and `nodes.audit.reconcile` has few payments to reason about.
"""

from array import array
from collections import Counter
from collections.abc import Hashable, Iterable, Sequence
from itertools import compress
from typing import Generic, TypeVar

from nodes.core.ledger import clearing_account
from nodes.core.models import Outcome, PaymentKey, TransactionKey
from nodes.core.records import Page, Pages

Item = TypeVar("Item", bound=Hashable)

_Move = tuple[bytes, str, int, str, str, int, str]
"""(payment id, payer, epoch, debited account, credited account, minor units, currency) at one bank."""


class Matching:
    """Pass in pages of decisions and of journals, in any order, then call `suspects`.

    Matching pages should come close together: whatever has no match yet is kept in memory.
    """

    def __init__(self, banks: Iterable[str]) -> None:
        self._moved = {bank: _Side[_Move]() for bank in banks}
        self._aborted = {bank: _Side[TransactionKey]() for bank in self._moved}

    def take_decisions(self, page: Page) -> None:
        """Expect the moves of these decisions, or their aborts, at each bank."""
        due: dict[str, list[_Move]] = {bank: [] for bank in self._moved}
        _, epochs, payment_ids, payers, payer_banks, payees, payee_banks, amounts_minor, currencies, *_ = page
        what = epochs, payment_ids, payers, payer_banks, payees, payee_banks, amounts_minor, currencies
        committed = [outcome == Outcome.COMMITTED for outcome in page[10]]
        for epoch, payment_id, payer, payer_bank, payee, payee_bank, amount_minor, currency in compress(
            zip(*what, strict=True), committed
        ):
            one_side, other_side = payee, payer
            if payer_bank != payee_bank:
                one_side, other_side = (
                    clearing_account(payee_bank, currency),
                    clearing_account(payer_bank, currency),
                )
                if payee_bank in due:
                    due[payee_bank].append((payment_id, payer, epoch, other_side, payee, amount_minor, currency))
            if payer_bank in due:
                due[payer_bank].append((payment_id, payer, epoch, payer, one_side, amount_minor, currency))
        for bank, moves in due.items():
            self._moved[bank].expect(moves)
        if not all(committed):
            transactions = zip(payment_ids, payers, epochs, strict=True)
            ended = list(zip(transactions, committed, payer_banks, payee_banks, strict=True))
            for bank, side in self._aborted.items():
                side.expect([key for key, is_committed, *banks in ended if not is_committed and bank in banks])

    def take_entries(self, bank: str, page: Page) -> None:
        """Note what these entries moved."""
        _, payment_ids, payers, epochs, outcomes, _, debits, credits_, amounts_minor, currencies, _ = page
        moves = zip(payment_ids, payers, epochs, debits, credits_, amounts_minor, currencies, strict=True)
        if set(outcomes) == {Outcome.COMMITTED} and None not in payment_ids:
            self._moved[bank].note(list(moves))
        else:
            found = [(move, outcome) for move, outcome in zip(moves, outcomes, strict=True) if move[0] is not None]
            self._moved[bank].note([move for move, outcome in found if outcome == Outcome.COMMITTED])
            self._aborted[bank].note([move[:3] for move, outcome in found if outcome != Outcome.COMMITTED])

    def suspects(self) -> set[PaymentKey]:
        """Return the payments that do not match."""
        suspects: set[PaymentKey] = set()
        for moved in self._moved.values():
            suspects.update(move[:2] for moves in (moved.repeated, moved.due, moved.found) for move in moves)
        for aborted in self._aborted.values():
            # A bank that was down and holds nothing never heard of a declined payment.
            suspects.update(key[:2] for keys in (aborted.repeated, aborted.found) for key in keys)
        return suspects


class _Side(Generic[Item]):
    """What is due at one bank and what was found there, each without the items already matched."""

    def __init__(self) -> None:
        self.repeated: set[Item] = set()
        self.due: set[Item] = set()
        self.found: set[Item] = set()

    def expect(self, items: Sequence[Item]) -> None:
        self._cancel(items, self.due, self.found)

    def note(self, items: Sequence[Item]) -> None:
        self._cancel(items, self.found, self.due)

    def _cancel(self, items: Sequence[Item], own: set[Item], other: set[Item]) -> None:
        fresh = set(items)
        # A set would hide duplicates.
        self.repeated |= _find_repeated(items, fresh, own)
        met = fresh & other
        other -= met
        fresh -= met
        own |= fresh


def find_repeated_decisions(decisions: Pages, parts: int) -> set[PaymentKey]:
    """Return the payments that were decided more than once.

    Keeps a hash of eight bytes for each, and compares them in ``parts``, since a set takes ten times as much. Only
    if two are equal are the decisions read a second time.
    """
    hashes = [array("q") for _ in range(parts)]
    for page in decisions():
        for hashed in map(hash, zip(page[2], page[3], strict=True)):
            hashes[hashed % parts].append(hashed)
    twice = {hashed for part in hashes for hashed in _find_repeated(part, set(part), set())}
    if not twice:
        return set()
    alike = [key for page in decisions() for key in zip(page[2], page[3], strict=True) if hash(key) in twice]
    return _find_repeated(alike, set(alike), set())


def _find_repeated(items: Sequence[Item], fresh: set[Item], seen: set[Item]) -> set[Item]:
    """Return the items that occur more than once or were ``seen`` before; ``fresh`` is the set of the items."""
    if len(fresh) == len(items) and seen.isdisjoint(fresh):
        return set()
    return {item for item, count in Counter([*items, *(seen & fresh)]).items() if count > 1}
