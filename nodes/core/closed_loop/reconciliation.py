"""Compares what a bank owes with the real money that it holds, and explains the difference.

All figures are cumulative, up to one *cut*: a last day, and a sequence number. An entry of the real account is
*booked* if it counts towards the balance and is dated by that day. It is *credited* if its deposit has committed
by that sequence number, and *reversed* if its reversal is dated by that day. An *earlier* credit is one that
release 3.1 recorded before the first statement, so its money is part of the opening balance.

    Owed        MEMBERS, STALLS         their balances. A cashier's balance is owed to nobody.
                WAITING_CREDITS         booked or earlier credits that are not credited, dismissed or reversed
                PAYOUTS                 payouts - their debits + their returns - those put back or paid by hand
                BANK_DEBTS              unsettled debts to other banks - unsettled claims + what is in transit
    Held        REAL_ACCOUNT            the opening balance + booked entries + corrections
                CASH_IN_DRAWERS         the floats' sizes - the cashiers' balances
                CASH_IN_OFFICE          cash deposits - cash withdrawals - the floats' sizes - cash paid in
    Explained   STARTING_SURPLUS        the opening balance - what was owed, or counted as cash, before it
                OTHER_CREDITS           booked credits that are dismissed or reversed, but no cash or settlement
                OTHER_DEBITS            - booked debits that are no payout or settlement, and the fees of returns
                CORRECTIONS             corrections that no later statement has filled
                OTHER_DEPOSITS          - deposits that are neither cash nor bank transfers
                OTHER_WITHDRAWALS       withdrawals other than cash and payouts + payouts sent by hand or recalled
                CREDITED_WITHOUT_ENTRY  - bank transfers that are credited but not booked
                CASH_DIFFERENCES        the write-offs of cash that was over in a drawer - those of missing cash
                OTHER_BANKS             settled debts - settled claims + their transfers - what is in transit

The surplus is held - owed. What is owed comes from the bank's own total, and the explanation from the gateway's
records. No line is calculated from the surplus, so the explanation equals it only if those records agree.

A credit that staff have sent back or deposited by hand is owed until the time of its dismissal, because no record
says when its money moved. Any other answer applies from the booking, because that money was never owed.

A deposit that credits a bank transfer is represented by its entry. Any other deposit or withdrawal is cash if
staff said so, or if its account was a cashier's. An account's initial balance counts as a deposit.
`nodes.core.closed_loop.bank_debts` defines what is in transit between banks.

A closed window counts all cash under CASH_IN_OFFICE. The records know only when a hand-in was recorded, which may
be after its cash was paid into the real account, so they cannot tell where the cash was at the close.
"""

from collections.abc import Mapping
from datetime import date
from enum import IntEnum, IntFlag, auto
from typing import NamedTuple

PAYOUT_OPEN_US_MAX = 7 * 86_400_000_000
"""A payout that has been open for longer is overdue."""
STATEMENT_DAYS_MAX = 7
"""The most days by which the imported day may precede today."""


class Line(IntEnum):
    """A line of the table above. The values match interbank.v1.ReconciliationLine."""

    MEMBERS = 1
    STALLS = 2
    WAITING_CREDITS = 3
    REAL_ACCOUNT = 4
    CASH_IN_DRAWERS = 5
    CASH_IN_OFFICE = 6
    STARTING_SURPLUS = 7
    OTHER_CREDITS = 8
    OTHER_DEBITS = 9
    CORRECTIONS = 10
    OTHER_DEPOSITS = 11
    OTHER_WITHDRAWALS = 12
    CREDITED_WITHOUT_ENTRY = 13
    OTHER_BANKS = 14
    PAYOUTS = 15
    BANK_DEBTS = 16
    CASH_DIFFERENCES = 17


OWED = Line.MEMBERS, Line.STALLS, Line.WAITING_CREDITS, Line.PAYOUTS, Line.BANK_DEBTS
HELD = Line.REAL_ACCOUNT, Line.CASH_IN_DRAWERS, Line.CASH_IN_OFFICE

Signs = Mapping[Line, int]
"""The lines in which an amount appears, each with 1 if the amount is added, or -1 if it is subtracted."""

OPENING_BALANCE: Signs = {Line.REAL_ACCOUNT: 1, Line.STARTING_SURPLUS: 1}
CORRECTION: Signs = {Line.REAL_ACCOUNT: 1, Line.CORRECTIONS: 1}
EARLIER_CASH: Signs = {Line.CASH_IN_OFFICE: -1, Line.STARTING_SURPLUS: -1}
UNSETTLED_DEBT: Signs = {Line.BANK_DEBTS: 1}
SETTLED_DEBT: Signs = {Line.OTHER_BANKS: 1}
IN_TRANSIT: Signs = {Line.BANK_DEBTS: 1, Line.OTHER_BANKS: -1}
PAID_BY_HAND: Signs = {Line.PAYOUTS: -1, Line.OTHER_WITHDRAWALS: 1}
PAID_IN_CASH: Signs = {Line.PAYOUTS: -1, Line.CASH_IN_OFFICE: -1}
PAYOUT_LOSS: Signs = {Line.PAYOUTS: 1, Line.OTHER_DEBITS: -1}
"""What a debit has beyond its payouts, what a return lacks, or what a wallet lacked for a payout that was paid."""
BANK_TOTAL: Signs = {Line.MEMBERS: 1}
"""The sum of all balances. The next three only move parts of it between lines, and leave the surplus unchanged."""
STALL_BALANCE: Signs = {Line.MEMBERS: -1, Line.STALLS: 1}
CASHIER_BALANCE: Signs = {Line.MEMBERS: -1, Line.CASH_IN_DRAWERS: -1}
FLOAT_SIZE: Signs = {Line.CASH_IN_DRAWERS: 1, Line.CASH_IN_OFFICE: -1}


class EntryFacts(IntFlag):
    """What decides the lines of a recorded entry. The database adds up the entries that have the same facts."""

    CREDIT = auto()
    BOOKED = auto()
    FORMER = auto()
    """It would be booked, but it belongs to a real account that the bank no longer uses."""
    CREDITED = auto()
    SET_ASIDE = auto()
    """It is dismissed or reversed, it is a reversal, or it is not counted and nothing shows that it is owed."""
    CASH_PAID_IN = auto()
    EARLIER = auto()
    """It is dated before the first statement."""
    OF_PAYOUT = auto()
    """It has marked a payout as sent, or has marked a sent payout as returned."""
    SETTLEMENT = auto()
    """Staff have marked it as a settlement, and it has not turned out to be a payout or part of a recall."""


class FundingFacts(IntFlag):
    """Like `EntryFacts`, for a withdrawal, an initial balance, or a deposit that credits no bank transfer."""

    WITHDRAWAL = auto()
    INITIAL_BALANCE = auto()
    MARKED_AS_CASH = auto()
    OF_CASHIER = auto()
    EARLIER = auto()
    """It was decided before the first day of the first statement."""
    OF_PAYOUT = auto()
    """It withdraws the money of a payout, or puts it back."""
    WRITE_OFF = auto()
    """It writes off a difference in a cashier's drawer."""


def classify_entry(facts: EntryFacts) -> Signs:
    """Return the lines of an entry's amount, which is never negative."""
    if EntryFacts.CREDITED in facts:
        return _classify_other_entry(facts)
    if EntryFacts.OF_PAYOUT in facts:
        return _classify_payout_entry(facts)
    if EntryFacts.SETTLEMENT in facts:
        sign = 1 if EntryFacts.CREDIT in facts else -1
        return {Line.REAL_ACCOUNT: sign, Line.OTHER_BANKS: sign} if EntryFacts.BOOKED in facts else {}
    return _classify_other_entry(facts)


def _classify_other_entry(facts: EntryFacts) -> Signs:
    is_booked = EntryFacts.BOOKED in facts
    if EntryFacts.CREDIT not in facts:
        return {Line.REAL_ACCOUNT: -1, Line.OTHER_DEBITS: -1} if is_booked else {}
    if EntryFacts.CREDITED in facts:
        if is_booked:
            return {Line.REAL_ACCOUNT: 1}  # The member's balance has grown by as much.
        return {Line.STARTING_SURPLUS if EntryFacts.EARLIER in facts else Line.CREDITED_WITHOUT_ENTRY: -1}
    if EntryFacts.CASH_PAID_IN in facts:
        signs = {Line.CASH_IN_OFFICE: -1}
    elif EntryFacts.SET_ASIDE in facts:
        return {Line.REAL_ACCOUNT: 1, Line.OTHER_CREDITS: 1} if is_booked else {}
    else:
        signs = {Line.WAITING_CREDITS: 1}
    if is_booked:
        return {Line.REAL_ACCOUNT: 1, **signs}
    # The money is in the opening balance, but the cash stays paid in, and the credit stays owed. Cash that was
    # paid in before any statement is left out, because `EARLIER_CASH` is its total.
    is_earlier_debt = EntryFacts.EARLIER in facts and Line.WAITING_CREDITS in signs
    return {Line.STARTING_SURPLUS: -1, **signs} if EntryFacts.FORMER in facts or is_earlier_debt else {}


def _classify_payout_entry(facts: EntryFacts) -> Signs:
    sign = 1 if EntryFacts.CREDIT in facts else -1
    if EntryFacts.BOOKED in facts:
        return {Line.REAL_ACCOUNT: sign, Line.PAYOUTS: sign}
    if facts & (EntryFacts.FORMER | EntryFacts.EARLIER):
        return {Line.STARTING_SURPLUS: -sign, Line.PAYOUTS: sign}
    return {}


def classify_funding(facts: FundingFacts, *, has_account: bool) -> Signs:
    """Return the line of a transaction's amount. ``has_account`` says whether there is a first statement."""
    sign = -1 if FundingFacts.WITHDRAWAL in facts else 1
    if FundingFacts.OF_PAYOUT in facts:
        return {Line.PAYOUTS: -sign}
    if FundingFacts.WRITE_OFF in facts:
        return {Line.CASH_DIFFERENCES: -sign}
    if facts & (FundingFacts.MARKED_AS_CASH | FundingFacts.OF_CASHIER):
        return {Line.CASH_IN_OFFICE: sign}
    if FundingFacts.EARLIER in facts or (FundingFacts.INITIAL_BALANCE in facts and not has_account):
        return {Line.STARTING_SURPLUS: -sign}
    return {Line.OTHER_WITHDRAWALS if FundingFacts.WITHDRAWAL in facts else Line.OTHER_DEPOSITS: -sign}


class Sections(NamedTuple):
    """The sums of the three sections of the table."""

    owed_minor: int
    held_minor: int
    explained_minor: int

    @property
    def surplus_minor(self) -> int:
        """What is held beyond what is owed. It is negative for a shortfall."""
        return self.held_minor - self.owed_minor

    @property
    def is_explained(self) -> bool:
        """Whether the two ways to the surplus agree."""
        return self.surplus_minor == self.explained_minor


class Reconciliation:
    """Adds up the lines. ``lines`` contains what each line adds to its section, in minor units."""

    def __init__(self) -> None:
        self.lines = dict.fromkeys(Line, 0)

    def add(self, signs: Signs, amount_minor: int) -> None:
        """Add an amount to its lines."""
        for line, sign in signs.items():
            self.lines[line] += sign * amount_minor

    def merge_cash(self) -> None:
        """Count the drawers with the office, as a closed window does."""
        self.add({Line.CASH_IN_DRAWERS: -1, Line.CASH_IN_OFFICE: 1}, self.lines[Line.CASH_IN_DRAWERS])

    def sections(self) -> Sections:
        """Return the sums of the lines so far."""
        owed_minor, held_minor = (sum(self.lines[line] for line in section) for section in (OWED, HELD))
        explained_minor = sum(amount for line, amount in self.lines.items() if line not in (*OWED, *HELD))
        return Sections(owed_minor, held_minor, explained_minor)


def is_statement_overdue(known_through: date, today: date) -> bool:
    """Return whether a week of whole days has passed since the last day for which the account is known."""
    return (today - known_through).days > STATEMENT_DAYS_MAX
