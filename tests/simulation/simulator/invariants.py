"""The invariants of the whole system, and those that are checked on the disks against the collected evidence.

Every check names its invariant first: ``grep '"I4 ' tests/simulation/simulator/*`` finds everything that
checks I4.

    I1   no money is made or lost, in any currency, at any consistent cut
    I2   no payment commits at one bank and aborts at another
    I3   a decision is written once
    I4   a bank that has voted yes leaves that state only by a decision
    I5   no customer is overdrawn, and no balance exceeds the maximum
    I6   a payment happens once, and a repeated request gets its recorded outcome
    I7   the same id with other fields changes nothing, and is refused
    I8   what anybody was told stays true, even if every process is killed
    I9   double entry: accounts are the sum of the journal, which is append-only;
         its chain is whole, and no old copy of it goes unnoticed
    I10  once faults stop, everything finishes; nothing is open past its timeout,
         and nothing is refused without a reason
    I11  every hold belongs to a transaction in progress
    I12  each payment in an outbox ends once, none vanishes, and they are sent in order
    I13  a cut shows a single moment
    I14  every change of state is backed by a login of the payer (also tests/integration/security)
    I15  a node has one supervisor, and one process (tests/unit/orchestrator)
    I16  logs, status and command lines contain no secret (tests/integration/security)

The functions here do not know how the records came about. Those in `SAFETY` hold at every moment, whatever is in
progress, and those in `AFTER_CALM` once faults have stopped and everything is delivered. test_invariants.py shows
that each of them can fail.
"""

from collections import Counter
from collections.abc import Callable
from typing import Any, NamedTuple

from interbank.outbox import OutboxState
from nodes.core.ledger import clearing_account, counterparty_bank
from nodes.core.models import Decision, Outcome, PaymentKey
from nodes.core.validation import format_payment_id
from tests.simulation.simulator.network import BANKS, CURRENCIES, GATEWAY
from tests.simulation.simulator.records import (
    Books,
    SavedPayment,
    find_posted,
    find_unsettled,
    fold,
    leave_out_empty,
    read_books,
    read_decisions,
    read_outbox,
)
from tests.simulation.simulator.shell import OUTBOX
from tests.simulation.simulator.violation import demand
from tests.simulation.simulator.witness import Witness
from tests.simulation.simulator.world import OPENING_MINOR, World


class Evidence(NamedTuple):
    """Everything that is on the disks now, and what was observed before."""

    decisions: dict[PaymentKey, Decision]
    banks: dict[str, Books]
    outbox: dict[tuple[str, str], SavedPayment]
    balance_max: int
    witness: Witness


def check_safety(world: World) -> None:
    """Check the invariants that hold at every moment."""
    _check(world, SAFETY)


def check_after_calm(world: World) -> None:
    """Check all invariants at the end of a schedule."""
    _check(world, (*SAFETY, *AFTER_CALM))


def _check(world: World, invariants: "tuple[Invariant, ...]") -> None:
    decisions = {made.payment.key: made for made in read_decisions(world.disks[GATEWAY])}
    banks = {name: read_books(world.disks[name]) for name in BANKS}
    outbox = {saved[:2]: saved for saved in read_outbox(world.disks[OUTBOX])}
    evidence = Evidence(decisions, banks, outbox, world.balance_max, world.witness)
    for invariant in invariants:
        invariant(evidence)


# -- at every moment ------------------------------------------------------------


def i1_money_is_neither_made_nor_lost(evidence: Evidence) -> None:
    """Customers' balances, plus money that has left one bank and not reached the other, equal what was paid in."""
    posted = {name: _find_posted(books) for name, books in evidence.banks.items()}
    in_transit = Counter[str]()
    for key, made in evidence.decisions.items():
        if made.is_committed:
            has_left, has_come = (
                key in posted[bank] for bank in (made.payment.payer_bank, made.payment.payee_bank)
            )
            in_transit[made.payment.currency] += made.payment.amount_minor * (has_left - has_come)
    for currency, (users, banks) in CURRENCIES.items():
        owned = sum(evidence.banks[bank].accounts[user][0] for bank in banks for user in users)
        paid_in = OPENING_MINOR * len(users) * len(banks)
        found = currency, owned, in_transit[currency], paid_in
        demand(owned + in_transit[currency] == paid_in, "I1 no money is made or lost", found)


def _find_posted(books: Books) -> set[PaymentKey]:
    return {transaction[:2] for transaction in find_posted(books.journal)}


def i2_banks_carry_out_what_was_decided(evidence: Evidence) -> None:
    """A bank posts only what was decided, in the same epoch, and aborts nothing that was committed."""
    for name, books in evidence.banks.items():
        for entry in books.journal:
            if entry.payment_id is not None:
                made = evidence.decisions.get(entry[:2])
                is_commit = made is not None and made.is_committed and made.epoch == entry.epoch
                is_posted = entry.outcome == Outcome.COMMITTED
                said = "posts only what was" if is_posted else "aborts nothing that was"
                demand(is_posted == is_commit, f"I2 {name} {said} decided", (entry, made))


def i3_decisions_stay(evidence: Evidence) -> None:
    """Each decision that was ever durable is still there, unchanged."""
    for key, made in evidence.witness.decided.items():
        recorded = evidence.decisions.get(key)
        demand(recorded == made, "I3 a decision is written once, before it is spoken of", (made, recorded))
    sequences = [made.sequence for made in evidence.decisions.values()]
    demand(sequences == list(range(1, len(sequences) + 1)), "I3 decisions count up without gaps", sequences)


def i4_promises_are_kept(evidence: Evidence) -> None:
    """Each yes that left a bank is a hold there, or has ended. Each no, and each abort received, is recorded.

    A record of a newer epoch replaces the older one.
    """
    newest: dict[tuple[str, PaymentKey], int] = {}
    for name, books in evidence.banks.items():
        for record in (*books.journal, *books.holds):
            key = name, record[:2]
            newest[key] = max(newest.get(key, 0), record.epoch)
    witness = evidence.witness
    for what, transactions in (("yes of", witness.yes), ("no of", witness.no), ("abort at", witness.aborted)):
        for bank, transaction in transactions:
            is_kept = newest.get((bank, transaction[:2]), 0) >= transaction[2]
            demand(is_kept, f"I4 each {what} {bank} rests on its disk", transaction)


def i5_balances_stay_within_their_limits(evidence: Evidence) -> None:
    """No customer is overdrawn, and no account can reach a balance beyond the maximum, held or owed.

    SQL refuses the first as well, before this check could see it.
    """
    for name, books in evidence.banks.items():
        for account, (posted, held, incoming) in books.accounts.items():
            if not account.startswith("@paid-in"):
                floor = -evidence.balance_max if account.startswith("@") else 0
                is_within = floor <= posted - held and posted + incoming <= evidence.balance_max
                found = account, posted, held, incoming
                demand(is_within, f"I5 balances at {name} stay within their limits", found)


def i8_what_was_told_is_on_disk(evidence: Evidence) -> None:
    """What any client was told is true, even after every process has died."""
    for asked, made in evidence.witness.told_decisions:
        recorded = evidence.decisions.get(asked.key)
        demand(recorded == made, "I8 what a client was told is on the gateway's disk", (asked, made, recorded))


def i9_accounts_are_what_the_journal_folds_to(evidence: Evidence) -> None:
    """Accounts are the sum of journal and holds."""
    for name, books in evidence.banks.items():
        accounts, folded = leave_out_empty(books.accounts), fold(books.journal, books.holds)
        demand(accounts == folded, f"I9 the accounts of {name} are what its journal folds to", (accounts, folded))


def i9_journals_only_grow(evidence: Evidence) -> None:
    """No entry ever changes. SQL triggers forbid that as well, but do not fire when a row is replaced."""
    for name, books in evidence.banks.items():
        earlier = evidence.witness.journals.get(name, [])
        demand(books.journal[: len(earlier)] == earlier, f"I9 the journal of {name} only grows", earlier)
        evidence.witness.journals[name] = books.journal
        times = [entry.at_us for entry in books.journal]
        demand(times == sorted(times), f"I9 {name} has on record when it did what", times)


def i9_entries_name_both_sides(evidence: Evidence) -> None:
    """Each entry debits and credits the accounts that its payment names, or the other bank in their place."""
    for name, books in evidence.banks.items():
        for entry in books.journal:
            if entry.payment_id is not None and entry.outcome == Outcome.COMMITTED:
                paid = evidence.decisions[entry[:2]].payment
                is_payer, is_payee = paid.payer_bank == name, paid.payee_bank == name
                debit = paid.payer if is_payer else clearing_account(paid.payer_bank, paid.currency)
                credit = paid.payee if is_payee else clearing_account(paid.payee_bank, paid.currency)
                is_right = entry[5:9] == (debit, credit, paid.amount_minor, paid.currency)
                demand(is_right, f"I9 {name} debits and credits whom it should", (entry, paid))


_OUTCOMES: dict[int, set[Outcome | None]] = {
    OutboxState.COMMITTED: {Outcome.COMMITTED},
    OutboxState.DECLINED: {Outcome.DECLINED},
    OutboxState.REJECTED: {None},
    OutboxState.EXPIRED: {None},
    OutboxState.CANCELLED: {None},
}
"""For each final state of a payment in an outbox, the possible outcomes on the gateway's record for it."""


def i12_the_outbox_tells_the_truth(evidence: Evidence) -> None:
    """No promised payment vanishes. A final state never changes, and matches the gateway's record."""
    witness = evidence.witness
    for payment in witness.promises:
        item = payment.payer, format_payment_id(payment.payment_id)
        demand(item in evidence.outbox, "I12 no payment vanishes from an outbox", payment)
        saved = evidence.outbox[item]
        state = saved.state
        demand(witness.ended.get(item, state) == state, "I12 an end is final", (payment, saved))
        if not saved.is_final:
            continue
        witness.ended[item] = state
        made = evidence.decisions.get(payment.key)
        outcome = made.outcome if made is not None and made.payment == payment else None
        demand(outcome in _OUTCOMES[state], "I12 an end is what the gateway has on record", (payment, saved, made))
        is_refused = state != OutboxState.REJECTED or payment in witness.told_refusals
        demand(is_refused, "I12 nothing is given up that was not refused", payment)
        is_wanted = state != OutboxState.CANCELLED or item in witness.cancelled
        demand(is_wanted, "I12 nobody cancels what is another's", payment)


# -- at the end -----------------------------------------------------------------


def i10_everything_comes_to_an_end(evidence: Evidence) -> None:
    """Every bank has posted its part of each committed payment, and banks agree on what they owe each other."""
    due_minor = {name: Counter[tuple[str, str]]() for name in evidence.banks}
    for name, books in evidence.banks.items():
        posted = _find_posted(books)
        for key, made in evidence.decisions.items():
            if made.is_committed and name in made.payment.banks:
                demand(key in posted, f"I10 {name} has posted its part of each payment that committed", made)
        for account, (posted_minor, *_) in books.accounts.items():
            if other := counterparty_bank(account):
                due_minor[name][other, account.partition("/")[2]] += posted_minor
    unsettled = find_unsettled(due_minor)
    demand(not unsettled, "I10 two banks agree on what they owe each other", unsettled)


def i11_nothing_is_held_for_ever(evidence: Evidence) -> None:
    """No hold outlives its transaction. That tombstones stay is part of I9."""
    for name, books in evidence.banks.items():
        demand(not books.holds, f"I11 nothing is held at {name} in the end", books.holds)


def i12_every_item_ends(evidence: Evidence) -> None:
    """Each promised payment has reached a final state."""
    waiting = [saved for saved in evidence.outbox.values() if not saved.is_final]
    demand(not waiting, "I12 every payment in an outbox comes to an end", waiting)


Invariant = Callable[[Evidence], Any]
SAFETY: tuple[Invariant, ...] = (
    i1_money_is_neither_made_nor_lost,
    i2_banks_carry_out_what_was_decided,
    i3_decisions_stay,
    i4_promises_are_kept,
    i5_balances_stay_within_their_limits,
    i8_what_was_told_is_on_disk,
    i9_accounts_are_what_the_journal_folds_to,
    i9_journals_only_grow,
    i9_entries_name_both_sides,
    i12_the_outbox_tells_the_truth,
)
AFTER_CALM: tuple[Invariant, ...] = (
    i10_everything_comes_to_an_end,
    i11_nothing_is_held_for_ever,
    i12_every_item_ends,
)
