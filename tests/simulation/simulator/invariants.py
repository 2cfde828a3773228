"""The invariants of the whole system, and the checks of the disks against the observer's evidence.

Every check starts with the number of its invariant: ``grep '"I4 ' tests/simulation/simulator/*`` finds all
checks of I4.

    I1   money is conserved, in every currency, at every consistent snapshot
    I2   atomicity: no payment commits at one bank and aborts at another
    I3   a decision is written once
    I4   a bank that has voted yes leaves that state only by a decision
    I5   no customer is overdrawn, and no balance exceeds the maximum
    I6   idempotency: a payment happens once, and a retry gets its recorded outcome
    I7   the same id with different fields is rejected, and changes nothing
    I8   durability: every reported outcome stays true, even if all processes are killed
    I9   double entry: accounts are the sum of an append-only journal, whose hash chain is intact;
         a stale copy of a database is detected
    I10  liveness: once faults stop, everything finishes; nothing stays in flight past its timeout,
         and nothing is declined without a reason
    I11  every hold belongs to a transaction in progress
    I12  each payment in an outbox ends once, none is lost, and they are sent in order
    I13  a snapshot shows a single moment
    I14  every hold is authorized by whoever may order its kind (also tests/integration/security)
    I15  a node has one supervisor and one process (tests/unit/orchestrator)
    I16  logs, status and command lines contain no secret (tests/integration/security)
    I17  no reader sees, and no message carries, what is not durable; a lookup finds every started payment
    I18  whatever a replica tells a client, a bank or an operator is true, and no failover takes it back
    I19  refunds never exceed what was paid; an authorization ends once, and on the right side of its deadline
    I20  reservations equal the open authorizations; a frozen or closed account takes part in nothing new but a
         release; a closed account is empty
    I21  nothing starts that exceeds the limit of a user or an API key, or a bank's cap, counting what is in
         flight; no order of closing, settling and capturing takes a bank over its cap
    I22  totals and windows follow from the log; a closed window never changes, and each debt is settled once
    I23  a stream starts with the decisions that its bank lacks, and loses no decision or barrier unless it breaks;
         a query of a bank sees every earlier commit; a bank refuses a gateway whose successor is connected
    I24  an account exists exactly if its opening is posted, and is opened once
    I25  a payment request ends exactly once: by an approval that gives what it asks for, or a cancellation, before
         its deadline, or else by its expiry; a cancellation and an expiry wait for the approval in flight
    I26  only the merchant charges a mandate, within its limits for a charge and for a calendar period, whatever
         is refunded, and neither after its end nor after its revocation; both banks learn of each revocation
    I27  a request, a cancellation, an expiry of a request and a revocation need no bank and reach none, and are
         recorded only if they commit

These are about a bank with its own ledger, and are checked in own_ledger_checks.py:

    I28  a transfer is stored before it is sent, and its id has one content; money moves on only after a commit,
         and back only otherwise; nothing leaves suspense that was not put there for that attempt
    I29  no hold and no yes vote exists without its applied debit and its active accounts; no vote is forgotten
    I30  calls and the outbox are bounded; nothing is debited late; a debit follows the credits ordered before it
    I31  the node stops only after a restore, a correction or a breach of the contract, and then orders nothing
         and votes no; one correction suffices; a reconciliation finds no difference without such a cause
    I32  in the end the outbox is empty, and every account of the ledger is exact, so no restore goes unnoticed

This one is about wrong clocks, and is checked in clocks.py. All others then apply in the true time:

    I33  nothing starts at a node whose clock is wrong; a bank's wrong clock affects only its own transactions;
         clocks that jump together are trusted

These are about one bank's trouble, and are checked in bank_host.py, recovery_faults.py, snapshot_checks.py,
claims.py and store_checks.py:

    I34  a ledger that is rebuilt or readmitted contains every commit, and backs each yes vote that
         still counts; only a recorded readmission replaces a bank's chain, and none succeeds with wrong totals;
         a rebuild reveals only the bank's own transactions, and is readmitted when nothing fails
    I35  the other banks pay during a recovery; a snapshot leaves out only absent banks, and names them
    I36  a false claim stops only its bank; any bank that has posted what the gateway has lost stops the gateway

This one is about a bank's ceiling, and is checked in bank_checks.py:

    I37  a bank accepts no inflow that could take the sum of its customers' balances above its ceiling

This one is about payment groups, and is checked in group_checks.py:

    I38  all legs of a group are started, committed or declined together; one of a declined group's legs has the
         reason; a key names a group or another transaction, never both

Approvals and charges are follow-ons, so the checks of I19 on each start and each vote apply I25 and I26 too.

The checks in `SAFETY` hold at every moment, and those in `LIVENESS` once faults have stopped and everything is
delivered. test_invariants.py shows that each of them can fail.
"""

from collections import Counter
from collections.abc import Callable, Collection, Sequence
from operator import attrgetter
from typing import Any, NamedTuple

from interbank.outbox import OutboxState
from nodes.core.ledger import counterparty_bank
from nodes.core.models import Decision, IdempotencyKey, Kind, Outcome, Transaction
from nodes.core.settlement import Window
from nodes.core.validation import format_payment_id
from tests.simulation.simulator import checkout_rules, group_checks, rules
from tests.simulation.simulator.network import BANKS, CURRENCIES, GATEWAY, NEW_USER
from tests.simulation.simulator.observer import Observer
from tests.simulation.simulator.oracle import (
    LedgerRows,
    SavedPayment,
    fold,
    list_accounts,
    list_flows,
    posted_transactions,
    read_decisions,
    read_ledger,
    read_outbox,
    require,
    sum_incoming,
    unbalanced_pairs,
    without_empty,
)
from tests.simulation.simulator.process import finish, open_store
from tests.simulation.simulator.shell import OUTBOX
from tests.simulation.simulator.world import OPENING_MINOR, World

_TERMS = attrgetter("kind", "reference", "expires_at_us", "released_minor", "mandate", "mandate_terms")


class Evidence(NamedTuple):
    """Everything that is on the disks now, and what was observed before."""

    decisions: dict[IdempotencyKey, Decision]
    banks: dict[str, LedgerRows]
    outbox: dict[tuple[str, str], SavedPayment]
    balance_max: int
    observer: Observer
    windows: Sequence[Window] = ()
    own_ledgers: Collection[str] = ()
    """The banks whose accounts have only net flows."""

    def list_committed(self, after: int = 0, until: int | None = None) -> list[Transaction]:
        """Return the payments that committed with a sequence in (after, until]."""
        return [each.transaction for each in [*self.decisions.values()][after:until] if each.is_committed]


def check_safety(world: World) -> None:
    """Check the invariants that hold at every moment."""
    _check(world, SAFETY)


def check_liveness(world: World) -> None:
    """Check all invariants at the end of a schedule."""
    _check(world, (*SAFETY, *LIVENESS))


def _check(world: World, invariants: tuple[Invariant, ...]) -> None:
    decisions = {decision.transaction.key: decision for decision in read_decisions(world.disks[GATEWAY])}
    banks = {name: read_ledger(world.disks[name]) for name in BANKS}
    outbox = {saved[:2]: saved for saved in read_outbox(world.disks[OUTBOX])}
    windows = finish(open_store(GATEWAY, world.disks[GATEWAY]).windows()) if world.is_mixed else ()
    evidence = Evidence(decisions, banks, outbox, world.balance_max, world.observer, windows, world.institutions)
    for invariant in invariants:
        invariant(evidence)


# -- at every moment ------------------------------------------------------------


def i1_money_is_conserved(evidence: Evidence) -> None:
    """Customers' balances, plus money that has left one bank and not reached the other, equal what was paid in.

    A withdrawal counts as money that has left, and a deposit or an OPEN as the reverse.
    """
    posted = {name: _posted_keys(ledger_rows) for name, ledger_rows in evidence.banks.items()}
    in_transit = Counter[str]()
    for key, decision in evidence.decisions.items():
        if decision.is_committed:
            has_left, was_received = (
                key in posted[bank] for bank in (decision.transaction.payer_bank, decision.transaction.payee_bank)
            )
            signs = {Kind.DEPOSIT: -was_received, Kind.OPEN: -was_received, Kind.WITHDRAWAL: has_left}
            sign = signs.get(decision.transaction.kind, 0)
            if decision.transaction.kind in rules.BETWEEN_CUSTOMERS:
                sign = has_left - was_received
            in_transit[decision.transaction.currency] += decision.transaction.amount_minor * sign
    for currency, (users, banks) in CURRENCIES.items():
        owned = sum(evidence.banks[bank].accounts.get(user, (0, 0))[0] for bank in banks for user in users)
        if currency == "INR":
            owned += sum(evidence.banks[bank].accounts.get(NEW_USER, (0, 0))[0] for bank in banks)
        paid_in = OPENING_MINOR * len(users) * len({*banks}.difference(evidence.own_ledgers))
        found = currency, owned, in_transit[currency], paid_in
        require(owned + in_transit[currency] == paid_in, "I1 money is conserved", found)


def _posted_keys(ledger_rows: LedgerRows) -> set[IdempotencyKey]:
    return {attempt.key for attempt in posted_transactions(ledger_rows.journal)}


def i2_banks_apply_the_decisions(evidence: Evidence) -> None:
    """A bank posts only what was decided, in the same epoch, and aborts nothing that was committed."""
    for name, ledger_rows in evidence.banks.items():
        for entry in ledger_rows.journal:
            if entry.payment_id:
                decision = evidence.decisions.get(entry.key)
                is_commit = decision is not None and decision.is_committed and decision.epoch == entry.epoch
                is_posted = entry.outcome == Outcome.COMMITTED
                claim = "posts only what was" if is_posted else "aborts nothing that was"
                require(is_posted == is_commit, f"I2 {name} {claim} decided", (entry, decision))


def i38_no_group_is_split(evidence: Evidence) -> None:
    """All legs of a payment group have one outcome. By I2 and I10, every bank then posts all its legs or none."""
    group_checks.check_whole(evidence.decisions)


def i3_decisions_are_immutable(evidence: Evidence) -> None:
    """Each decision that was ever durable is still there, unchanged."""
    for key, decision in evidence.observer.decided.items():
        recorded = evidence.decisions.get(key)
        require(recorded == decision, "I3 a decision is durable and immutable", (decision, recorded))
    sequences = [decision.sequence for decision in evidence.decisions.values()]
    require(sequences == list(range(1, len(sequences) + 1)), "I3 sequences have no gaps", sequences)


def i4_votes_are_durable(evidence: Evidence) -> None:
    """Each yes that left a bank is a hold there, or has ended. Each no, and each abort received, is recorded.

    A record of a newer epoch replaces the older one.
    """
    newest: dict[tuple[str, IdempotencyKey], int] = {}
    for name, ledger_rows in evidence.banks.items():
        for record in (*ledger_rows.journal, *ledger_rows.holds):
            key = name, record.key
            newest[key] = max(newest.get(key, 0), record.epoch)
    observer = evidence.observer
    for what, attempts in (("yes of", observer.yes), ("no of", observer.no), ("abort at", observer.aborted)):
        for bank, attempt in attempts:
            is_kept = newest.get((bank, attempt.key), 0) >= attempt.epoch
            require(is_kept, f"I4 each {what} {bank} is on its disk", attempt)


def i5_balances_stay_within_their_limits(evidence: Evidence) -> None:
    """No customer is overdrawn, and no account can exceed the maximum balance in either direction.

    The schema rejects an overdraft too, before this check could see it.
    """
    for name, ledger_rows in evidence.banks.items():
        incoming = sum_incoming(ledger_rows.holds)
        for account, (posted, held) in ledger_rows.accounts.items():
            if not account.startswith("@paid-in"):
                floor = -evidence.balance_max if account.startswith("@") or name in evidence.own_ledgers else 0
                is_within = floor <= posted - held and posted + incoming[account] <= evidence.balance_max
                found = account, posted, held, incoming[account]
                require(is_within, f"I5 balances at {name} stay within their limits", found)


def i8_reported_outcomes_are_durable(evidence: Evidence) -> None:
    """Every outcome that a client received is on disk, so it survives the crash of every process."""
    for asked, decision in evidence.observer.reported_decisions:
        recorded = evidence.decisions.get(asked.key)
        require(
            recorded == decision, "I8 a reported outcome is on the gateway's disk", (asked, decision, recorded)
        )
    for attempt in evidence.observer.told.aborts:
        recorded = evidence.decisions.get(attempt.key)
        is_committed = recorded is not None and recorded.is_committed and recorded.epoch == attempt.epoch
        require(not is_committed, "I18 a transaction that was reported as aborted never commits", recorded)


def i9_accounts_match_the_journal(evidence: Evidence) -> None:
    """Accounts are the sum of journal and holds."""
    for name, ledger_rows in evidence.banks.items():
        accounts, folded = without_empty(ledger_rows.accounts), fold(ledger_rows.journal, ledger_rows.holds)
        require(accounts == folded, f"I9 the accounts of {name} match its journal", (accounts, folded))


def i9_journals_are_append_only(evidence: Evidence) -> None:
    """No entry ever changes. SQL triggers forbid that as well, but do not fire when a row is replaced."""
    for name, ledger_rows in evidence.banks.items():
        earlier = evidence.observer.journals.get(name, [])
        require(
            ledger_rows.journal[: len(earlier)] == earlier, f"I9 the journal of {name} is append-only", earlier
        )
        evidence.observer.journals[name] = ledger_rows.journal
        sequences = [entry.sequence for entry in ledger_rows.journal]
        require(sequences == [*range(1, len(sequences) + 1)], f"I9 the journal of {name} has no gaps", sequences)
        # A roll-forward dates each entry by its decision, which may precede the last entry of the copy.
        times = [entry.at_us for entry in ledger_rows.journal[evidence.observer.inherited_entries.get(name, 0) :]]
        require(times == sorted(times), f"I9 the journal of {name} is in time order", times)


def i9_entries_name_both_sides(evidence: Evidence) -> None:
    """Each entry debits and credits the accounts that its payment names, or the other bank in their place."""
    for name, ledger_rows in evidence.banks.items():
        for entry in ledger_rows.journal:
            if entry.payment_id and entry.outcome == Outcome.COMMITTED:
                paid = evidence.decisions[entry.key].transaction
                found = entry.debit_account, entry.credit_account, entry.amount_minor, entry.currency
                is_right = found == (*list_accounts(paid, name), paid.amount_minor, paid.currency)
                is_right &= _TERMS(entry) == _TERMS(paid)
                require(is_right, f"I9 {name} debits and credits the right accounts", (entry, paid))


def i9_entries_date_their_holds(evidence: Evidence) -> None:
    """Each posting records when its hold was placed."""
    for name, ledger_rows in evidence.banks.items():
        for entry in ledger_rows.journal:
            if entry.payment_id and entry.outcome == Outcome.COMMITTED:
                held_at_us = evidence.observer.held_at_us.get((name, entry.attempt))
                require(entry.held_at_us == held_at_us, f"I9 {name} records the time of each hold", entry)


_OUTCOMES: dict[int, set[Outcome | None]] = {
    OutboxState.COMMITTED: {Outcome.COMMITTED},
    OutboxState.DECLINED: {Outcome.DECLINED},
    OutboxState.REJECTED: {None},
    OutboxState.EXPIRED: {None},
    OutboxState.CANCELLED: {None},
}
"""For each final state of a payment in an outbox, the possible outcomes on the gateway's record for it."""


def i12_the_outbox_matches_the_gateway(evidence: Evidence) -> None:
    """No saved payment is lost. A final state never changes, and matches the gateway's record."""
    observer = evidence.observer
    for transaction in observer.saved_payments:
        item = transaction.payer, format_payment_id(transaction.payment_id)
        require(item in evidence.outbox, "I12 no payment is lost from an outbox", transaction)
        saved = evidence.outbox[item]
        state = saved.state
        require(observer.ended.get(item, state) == state, "I12 a final state never changes", (transaction, saved))
        if not saved.is_final:
            continue
        observer.ended[item] = state
        decision = evidence.decisions.get(transaction.key)
        outcome = decision.outcome if decision is not None and decision.transaction == transaction else None
        require(
            outcome in _OUTCOMES[state],
            "I12 a final state matches the gateway's record",
            (transaction, saved, decision),
        )
        is_rejected = state != OutboxState.REJECTED or transaction in observer.reported_rejections
        require(is_rejected, "I12 a payment is marked as rejected only if it was", transaction)
        is_wanted = state != OutboxState.CANCELLED or item in observer.cancelled
        require(is_wanted, "I12 no user cancels another's payment", transaction)


def i19_follow_ons_fit_their_originals(evidence: Evidence) -> None:
    """Each follow-on was allowed when it committed, and a remainder took exactly what was left."""
    kinds = Kind.REFUND, Kind.SETTLEMENT, *rules.ENDED
    for transaction, earlier in _check_follow_ons(evidence, kinds, "I19 a committed follow-on fits its original"):
        is_rest = not transaction.is_remainder or rules.find_objections(
            rules.as_requested(transaction), [*earlier, transaction]
        )
        require(is_rest, "I19 a refund of the remainder leaves nothing", transaction)


def _check_follow_ons(
    evidence: Evidence, kinds: Sequence[Kind], claim: str
) -> list[tuple[Transaction, list[Transaction]]]:
    """Check the committed follow-ons of these kinds, and return each with what had committed before it."""
    checked = []
    for decision in evidence.decisions.values():
        transaction = decision.transaction
        if decision.is_committed and transaction.reference and transaction.kind in kinds:
            earlier = evidence.list_committed(until=decision.sequence - 1)
            # What needs no bank is decided when it starts. Anything else may be decided after its deadline.
            at_us = decision.created_at_us if transaction.banks else decision.decided_at_us
            found = rules.find_objections(transaction, earlier, at_us)
            require(not found, claim, (decision, found))
            checked.append((transaction, earlier))
    return checked


def i20_accounts_follow_their_entries(evidence: Evidence) -> None:
    """An account has the status that its entries give it, and reserves exactly its open authorizations.

    With I10, which has every commit posted, these are the gateway's open authorizations in the end.
    """
    for name, ledger_rows in evidence.banks.items():
        posted = [
            entry for entry in ledger_rows.journal if entry.outcome == Outcome.COMMITTED and entry.payment_id
        ]
        opened = rules.list_open(posted)
        for account, found in ledger_rows.terms.items():
            if not account.startswith("@"):
                reserved_minor = sum(each.amount_minor for each in opened if each.debit_account == account)
                is_right = found == (reserved_minor, rules.find_status(account, posted))
                require(is_right, f"I20 reservations and statuses at {name} match its journal", (account, found))


def i22_windows_add_up(evidence: Evidence) -> None:
    """Windows divide the log, and never change. Each of their debts is settled at most once, and exactly."""
    lost = [window for window in evidence.observer.windows if window not in evidence.windows]
    require(not lost, "I22 a window that was reported is stored unchanged", lost)
    unsettled = Counter[tuple[int, str, str, int]]()
    for each in evidence.list_committed():
        if each.kind is Kind.SETTLEMENT and each.reference:
            unsettled[
                int.from_bytes(each.original_id[:8]), each.payee_bank, each.payer_bank, each.amount_minor
            ] -= 1
    ends = {0: 0}
    for window in evidence.windows:
        committed = evidence.list_committed(window.after, window.until)
        is_next = window.after == ends.get(window.number - 1) and window.until == ends.get(
            window.number, window.until
        )
        require(is_next, "I22 a window begins where the previous one ends", window)
        require(list_flows(window.flows) == rules.sum_flows(committed), "I22 a window adds up", window)
        debts = {(each.debtor, each.creditor): each.amount_minor for each in window.debts()}
        require(debts == rules.sum_debts(committed), "I22 the debts of a window are its net flows", debts)
        keys = [(window.number, *pair, amount_minor) for pair, amount_minor in debts.items()]
        if window.number not in ends:
            unsettled.update(keys)
        is_due = not window.settled_at_us or not any(unsettled[key] for key in keys)
        require(is_due, "I22 a settled window has no debt left", window)
        ends[window.number] = window.until
    require(not -unsettled, "I22 a settlement cancels exactly one debt, once", -unsettled)
    # The counter lists the settled debts in the order of their settlements, and then the unsettled debts.
    newest: dict[frozenset[str], int] = {}
    for number, debtor, creditor, _ in unsettled:
        pair = frozenset((debtor, creditor))
        require(
            number > newest.get(pair, 0), "I22 two banks settle their debts in order", (number, debtor, creditor)
        )
        newest[pair] = number


def i24_accounts_exist_once_opened(evidence: Evidence) -> None:
    """A customer's account is on disk exactly if one committed entry opens it: a hold or an abort leaves none."""
    for name, ledger_rows in evidence.banks.items():
        opened = sorted(
            rules.list_opened(each for each in ledger_rows.journal if each.outcome == Outcome.COMMITTED)
        )
        stored = sorted(account for account in ledger_rows.accounts if not account.startswith("@"))
        is_right = stored == opened or name in evidence.own_ledgers
        require(is_right, f"I24 {name} has exactly the accounts that it has opened", (stored, opened))


def i25_requests_end_at_most_once(evidence: Evidence) -> None:
    """Each approval, cancellation and expiry was the first to end its request, and was allowed to."""
    _check_follow_ons(evidence, checkout_rules.REQUEST_ENDINGS, "I25 a request ends once, as its terms allow")


def i26_charges_fit_their_mandates(evidence: Evidence) -> None:
    """Each charge and revocation was allowed when it committed, and each termination follows a revocation."""
    claim = "I26 a mandate is used as its terms allow, until it is revoked"
    for transaction, earlier in _check_follow_ons(evidence, checkout_rules.MANDATE_USES, claim):
        revoked = [each.mandate for each in earlier if each.kind is Kind.REVOCATION]
        is_due = transaction.kind is not Kind.TERMINATION or transaction.mandate in revoked
        require(is_due, "I26 only a revoked mandate is terminated", transaction)


# -- at the end -----------------------------------------------------------------


def i10_every_commit_is_posted(evidence: Evidence) -> None:
    """Every bank has posted its part of each committed payment, and banks agree on what they owe each other."""
    due_minor = {name: Counter[tuple[str, str]]() for name in evidence.banks}
    for name, ledger_rows in evidence.banks.items():
        posted = _posted_keys(ledger_rows)
        for key, decision in evidence.decisions.items():
            if decision.is_committed and name in decision.transaction.banks:
                require(key in posted, f"I10 {name} has posted its part of each payment that committed", decision)
        for account, (posted_minor, *_) in ledger_rows.accounts.items():
            if other := counterparty_bank(account):
                due_minor[name][other, account.partition("/")[2]] += posted_minor
    unsettled = unbalanced_pairs(due_minor)
    require(not unsettled, "I10 two banks agree on what they owe each other", unsettled)


def i11_no_hold_remains(evidence: Evidence) -> None:
    """No hold outlives its transaction. That tombstones stay is part of I9."""
    for name, ledger_rows in evidence.banks.items():
        require(not ledger_rows.holds, f"I11 {name} has no hold at the end", ledger_rows.holds)


def i12_every_item_ends(evidence: Evidence) -> None:
    """Each saved payment has reached a final state."""
    waiting = [saved for saved in evidence.outbox.values() if not saved.is_final]
    require(not waiting, "I12 every payment in an outbox reaches a final state", waiting)


def i25_every_request_ends(evidence: Evidence) -> None:
    """No request is open, since the liveness phase has passed every deadline."""
    requests = checkout_rules.list_open_requests(evidence.list_committed())
    require(not requests, "I25 every request ends", requests)


def i26_every_revocation_reaches_its_banks(evidence: Evidence) -> None:
    """The payer's bank and the merchant's have each posted a termination of every revoked mandate."""
    for revocation in [each for each in evidence.list_committed() if each.kind is Kind.REVOCATION]:
        for name in (revocation.payer_bank, revocation.payee_bank):
            terminated = [each.mandate for each in evidence.banks[name].journal if each.kind == Kind.TERMINATION]
            require(revocation.mandate in terminated, f"I26 {name} learns of every revocation", revocation)


Invariant = Callable[[Evidence], Any]
SAFETY: tuple[Invariant, ...] = (
    i1_money_is_conserved,
    i2_banks_apply_the_decisions,
    i3_decisions_are_immutable,
    i4_votes_are_durable,
    i5_balances_stay_within_their_limits,
    i8_reported_outcomes_are_durable,
    i9_accounts_match_the_journal,
    i9_journals_are_append_only,
    i9_entries_name_both_sides,
    i9_entries_date_their_holds,
    i12_the_outbox_matches_the_gateway,
    i19_follow_ons_fit_their_originals,
    i20_accounts_follow_their_entries,
    i22_windows_add_up,
    i24_accounts_exist_once_opened,
    i25_requests_end_at_most_once,
    i26_charges_fit_their_mandates,
    i38_no_group_is_split,
)
LIVENESS: tuple[Invariant, ...] = (
    i10_every_commit_is_posted,
    i11_no_hold_remains,
    i12_every_item_ends,
    i25_every_request_ends,
    i26_every_revocation_reaches_its_banks,
)
