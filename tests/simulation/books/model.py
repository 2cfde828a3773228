"""What the books of a closed loop must say. This module imports nothing from the product.

The model knows the truth about the real accounts, which the cluster sees only through statements. It has three
other sources, which are facts and not rules: the committed transactions, the ends of the windows, and the IDs that
the cluster gives to entries. Amounts are signed minor units.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from datetime import date, timedelta
from typing import NamedTuple
from zoneinfo import ZoneInfo

from tests.simulation.books.debts import Close, Debts, Payment, Settlement

BANKS = BANK, OTHER_BANK, CASH_BANK = "UNION", "COLLEGE", "COOP"
"""Only the first bank makes payouts, and the last has no real account."""
REAL_IBANS = {BANK: "DE89370400440532013000", OTHER_BANK: "AT611904300234573201"}
CURRENCY, ZONE = "EUR", ZoneInfo("Europe/Berlin")
DAY = timedelta(days=1)
STALLS = f"cafe@{BANK}", f"kiosk@{CASH_BANK}"
FLOATS_MINOR = {f"desk1@{BANK}": 30_000, f"desk2@{BANK}": 20_000, f"desk3@{CASH_BANK}": 10_000}
"""The size of each cashier's float. Every other account is a stall's or a member's."""

NOW = 2**63
"""A sequence number after all others."""
OWED = "MEMBERS", "STALLS", "WAITING_CREDITS", "PAYOUTS", "BANK_DEBTS"
HELD = "REAL_ACCOUNT", "CASH_IN_DRAWERS", "CASH_IN_OFFICE"


class Key(NamedTuple):
    """All that distinguishes entries. ``reference`` is the account that a valid reference names, or empty."""

    day: date
    amount_minor: int
    reference: str = ""


class Payout(NamedTuple):
    """One transfer in a file for the real bank."""

    id: str
    end_to_end_id: str
    iban: str
    amount_minor: int


class Order(NamedTuple):
    """The payouts that a debit sends or a credit returns. A debit for a whole file omits the ``rejected`` ones."""

    payouts: tuple[Payout, ...] = ()
    rejected: tuple[Payout, ...] = ()
    message_id: str = ""


class Entry(NamedTuple):
    """An entry on a statement, after ``position`` others. ``recalls`` is the credit that it takes back."""

    key: Key
    kind: str
    position: int
    recalls: Key | None = None
    order: Order = Order()

    @property
    def counts(self) -> bool:
        """Whether the entry is part of the balance."""
        return self.kind not in ("pending", "foreign")


class Cut(NamedTuple):
    """A place on the real account at which a file begins or ends: on ``day``, after ``position`` entries."""

    day: date
    position: int


class File(NamedTuple):
    """A downloaded statement, which somebody may have edited."""

    start: Cut
    end: Cut
    opening_minor: int
    entries: Sequence[Entry]
    closing_minor: int
    opening_day: date
    """The date of the opening balance, which some banks take from the previous statement."""

    @property
    def first_day(self) -> date:
        """The first day that a reader of the file knows it to cover."""
        days = [entry.key.day for entry in self.entries if entry.kind != "pending"]
        return min([*days, self.end.day, self.opening_day + DAY])


class Movement(NamedTuple):
    """A committed transaction. A deposit or an opening has no ``payer``, and a withdrawal has no ``payee``."""

    id: str
    sequence: int
    day: date
    payer: str
    payee: str
    amount_minor: int
    is_opening: bool


@dataclass
class Row:
    """An entry that the cluster has recorded. ``answers`` has each dismissal's time and disposition."""

    entry: Entry
    is_counted: bool
    answers: list[tuple[int, str]] = field(default_factory=list)
    is_dismissed_after_recall: bool = False
    is_left_to_staff: bool = False
    is_unpaired: bool = False
    """True for a recall whose credit the cluster has not found, and need not find."""

    @property
    def disposition(self) -> str:
        """Why staff have dismissed a credit, or how they have marked a debit, or an empty string."""
        return self.answers[-1][1] if self.answers else ""


def total(keys: Counter[Key]) -> int:
    """Return the sum of the amounts."""
    return sum(key.amount_minor * count for key, count in keys.items())


def count_keys(entries: Iterable[Entry]) -> Counter[Key]:
    """Return the keys of the entries that are part of the balance."""
    return Counter(entry.key for entry in entries if entry.counts)


@dataclass
class Records:
    """What the cluster knows about one real account. A recovery returns to an earlier copy of it."""

    first_day: date | None = None
    first_position: int = 0
    opening_minor: int = 0
    earlier_cash_minor: int = 0
    end: Cut | None = None
    counted: Counter[Key] = field(default_factory=Counter)
    gaps: list[tuple[date, Counter[Key]]] = field(default_factory=list)
    """The date of each correction, and the real entries for which it still stands in."""
    rows: dict[str, Row] = field(default_factory=dict)

    @property
    def balance_minor(self) -> int:
        """The balance that the next statement must continue."""
        return self.opening_minor + total(self.counted) + sum(total(gap) for _, gap in self.gaps)

    def first_day_by(self, last_day: date) -> date | None:
        """Return the first day of the statements, unless they begin after ``last_day``."""
        return self.first_day if self.first_day and self.first_day <= last_day else None

    def find_new(self, file: File) -> Counter[Key]:
        """Return the entries that an import of the file would add."""
        return self.count_since_start(file.entries) - self.counted

    def _read_start(self, file: File) -> Counter[Key]:
        """Return the new entries as far as the balances show them, for a file that may span a start in mid-day.

        They show only the balance at which the account starts. If the first day had that balance at the file's
        beginning or at its end as well, the same files would result from a start there.
        """
        first_day = [entry for entry in file.entries if entry.key.day == self.first_day]
        unknown, new = count_keys(first_day) - self.counted, self.find_new(file)
        since_start = self.count_since_start(first_day) - self.counted
        leads_to_start = total(unknown) and file.opening_minor + total(unknown) == self.opening_minor
        if leads_to_start and file.start.position > self.first_position:
            return new - unknown  # The entries between the start and the file cancel these, so they look earlier.
        if total(unknown) == total(since_start):
            return new | unknown
        return new if total(since_start) else new - since_start

    def count_since_start(self, entries: Iterable[Entry]) -> Counter[Key]:
        """Return the keys of the entries that the opening balance does not include."""
        return count_keys(entry for entry in entries if entry.position >= self.first_position)

    def add(self, file: File) -> bool | None:
        """Import a file regardless, and return whether the cluster must accept it, or None if it may choose."""
        keys, new = count_keys(file.entries), self._read_start(file)
        if self.end is None:
            self.first_day, self.opening_minor, self.end = file.first_day, file.opening_minor, file.start
            self.first_position = file.start.position
        # A reader cannot tell which of the first day's unknown entries the opening balance includes.
        straddles_start = any(key.day == self.first_day for key in new) and any(
            entry.key.day == self.first_day and entry.position < self.first_position for entry in file.entries
        )
        before_minor, is_old = self.balance_minor, file.end.day <= self.end.day
        may_repeat = file.opening_minor == before_minor and new != keys
        self.counted += new
        left, is_partial = Counter(new), False
        for number, (day, gap) in enumerate(self.gaps):
            self.gaps[number] = day, gap - left
            is_partial |= bool(gap & left and gap - left)
            left -= gap
        self.end = max(self.end, file.end)
        if file.opening_minor + total(keys) != file.closing_minor:
            return False
        if self.balance_minor == file.closing_minor:
            return None if may_repeat or is_partial or straddles_start else True
        return None if is_old and self.balance_minor == before_minor else False

    def keep_timely(self, latest: Records, credited_ids: set[str], moment_us: int) -> bool:
        """Add what survives of ``latest`` in a step back. Return whether it shows that the account had started."""
        answers = {key: [it for it in row.answers if it[0] < moment_us] for key, row in latest.rows.items()}
        answered = [row for key, row in latest.rows.items() if answers[key]]
        paired = {row.entry.recalls for row in answered if row.entry.recalls}
        paired |= {row.entry.key for row in answered if row.is_dismissed_after_recall}
        recalled, is_started = {row.entry.recalls for row in latest.rows.values()}, False
        in_wallets = credited_ids | {key for key, it in answers.items() if it and it[-1][1] == "DEPOSITED_BY_HAND"}
        not_credited = {row.entry.key for key, row in latest.rows.items() if key not in in_wallets}
        for key, row in latest.rows.items():
            is_timely = key in credited_ids or answers[key] or paired & {row.entry.key, row.entry.recalls}
            is_repaid = any(answer in ("SENT_BACK", "DEPOSITED_BY_HAND") for _, answer in row.answers)
            is_left_to_staff = is_repaid or row.is_left_to_staff or row.entry.key in recalled
            stops_payouts = row.is_unpaired or (row.entry.recalls and row.entry.recalls not in not_credited)
            if is_timely or stops_payouts or (is_left_to_staff and row.entry.key.reference):
                kept = self.rows.setdefault(key, Row(row.entry, is_counted=False))
                kept.is_left_to_staff |= row.is_left_to_staff or not is_timely
                kept.answers = answers[key]
                kept.is_dismissed_after_recall = row.is_dismissed_after_recall and bool(answers[key])
            is_started |= bool(is_timely) and row.is_counted
        return is_started

    def correct(self, file: File, real: Sequence[Entry], known_day: date) -> int:
        """After `add`, let a correction stand in for the ``real`` entries that are missing. Return its amount.

        It gets the file's first day if that follows the last imported day, ``known_day``, and else its last day.
        """
        gap = self.count_since_start(real[: file.end.position])
        gap -= sum((earlier for _, earlier in self.gaps), self.counted)
        if forged_minor := self.balance_minor + total(gap) - file.closing_minor:
            gap[Key(date.min, -forged_minor)] += 1  # No download will ever fill this.
        self.gaps.append((file.first_day if file.first_day > known_day else file.end.day, gap))
        return total(gap)


@dataclass
class Model:
    """The books of all banks."""

    accounts: dict[str, Records] = field(default_factory=lambda: {bank: Records() for bank in REAL_IBANS})
    movements: list[Movement] = field(default_factory=list)
    """The committed transactions, other than the ``settlements``."""
    settlements: list[Settlement] = field(default_factory=list)
    closes: dict[int, Close] = field(default_factory=dict)
    """The closed windows by number, apart from those that a recovery has lost."""
    cash: set[str] = field(default_factory=set)
    """The IDs of the deposits and withdrawals that staff have marked as cash."""
    cash_marks: dict[str, tuple[int, bool]] = field(default_factory=dict)
    """When staff have last said whether a rescued transaction was cash, and what they said, by its ID."""
    write_offs: set[str] = field(default_factory=set)
    """The IDs of the deposits and withdrawals that have written off a difference in a drawer."""
    credits: dict[str, tuple[str, Key]] = field(default_factory=dict)
    """The ID and the key of the entry that a deposit credits, by the ID of the deposit."""
    payout_movements: set[str] = field(default_factory=set)
    """The IDs of the payouts' withdrawals, and of the deposits that put payouts back."""
    resolved: dict[Payout, tuple[str, int]] = field(default_factory=dict)
    """What staff have done about a payout (put back, cash or transfer), and the window that was open then."""
    closed_at_us: dict[int, int] = field(default_factory=dict)
    """The time at which each window has closed."""

    def reconcile(self, bank: str, last_day: date, last_sequence: int, window: int) -> Counter[str]:
        """Return the amount of each line. For the present, ``window`` is 0."""
        records = self.accounts.get(bank, Records())
        first_day = records.first_day_by(last_day)
        movements = [movement for movement in self.movements if movement.sequence <= last_sequence]
        booked = {
            entry_id: row
            for entry_id, row in records.rows.items()
            if row.is_counted and row.entry.key.day <= last_day
        }
        lines = Counter[str]()
        self._add_balances(lines, bank, movements)
        for movement in movements:
            gain_minor = movement.amount_minor * (_is_at(bank, movement.payee) - _is_at(bank, movement.payer))
            is_payout = movement.id in self.payout_movements
            line = "PAYOUTS" if is_payout else self._line_of(movement, records, first_day, booked)
            if line == "CASH_IN_OFFICE":
                lines[line] += gain_minor
            elif line:
                lines[line] -= gain_minor
        if first_day:
            corrections_minor = sum(total(gap) for day, gap in records.gaps if day <= last_day)
            lines["REAL_ACCOUNT"] += records.opening_minor + corrections_minor
            lines["CORRECTIONS"] += corrections_minor
            lines["STARTING_SURPLUS"] += records.opening_minor - records.earlier_cash_minor
            lines["CASH_IN_OFFICE"] -= records.earlier_cash_minor
        transfers = self._add_entries(lines, bank, booked, (last_day, last_sequence, window))
        debts = self._find_debts(bank, movements, last_sequence)
        lines["BANK_DEBTS"] = debts.owed_minor(transfers, first_day, last_day)
        lines["OTHER_BANKS"] -= lines["BANK_DEBTS"]
        if window:  # Nobody knows where the cash was at the close.
            lines["CASH_IN_OFFICE"] += lines.pop("CASH_IN_DRAWERS", 0)
        return lines

    def _add_entries(
        self, lines: Counter[str], bank: str, booked: dict[str, Row], cut: tuple[date, int, int]
    ) -> list[tuple[date, int]]:
        """Add the entries of the real account, and return the day and the amount of each settlement."""
        records, (last_day, last_sequence, window) = self.accounts.get(bank, Records()), cut
        first_day = records.first_day_by(last_day)
        credited = self.credited_ids(last_sequence)
        recall_days = {
            row.entry.recalls: row.entry.key.day for row in records.rows.values() if not row.is_unpaired
        }
        earlier = {
            entry_id: row
            for entry_id, row in records.rows.items()
            if first_day and row.entry.key.day < first_day and not row.is_counted and row.entry.order.payouts
        }
        entries = [row.entry for row in (booked | earlier).values()]
        sent = self._add_payouts(lines, entries, window) if bank == BANK else set()
        booked = booked | {key: row for key, row in earlier.items() if sent.intersection(row.entry.order.payouts)}
        transfers = []
        for entry_id, row in booked.items():
            amount_minor = row.entry.key.amount_minor
            lines["REAL_ACCOUNT"] += amount_minor * row.is_counted
            lines["STARTING_SURPLUS"] -= amount_minor * (not row.is_counted)  # The opening balance contains it.
            if sent.intersection(row.entry.order.payouts):
                payouts_minor = sum(payout.amount_minor for payout in row.entry.order.payouts)
                lines["PAYOUTS"] += payouts_minor if amount_minor > 0 else -payouts_minor
                lines["OTHER_DEBITS"] -= payouts_minor - abs(amount_minor)
            elif row.disposition == "SETTLEMENT" and recall_days.get(row.entry.key, date.max) > last_day:
                lines["OTHER_BANKS"] += amount_minor
                transfers.append((row.entry.key.day, amount_minor))
            elif amount_minor < 0:
                lines["OTHER_DEBITS"] += amount_minor
            elif entry_id in credited:
                pass
            elif row.disposition == "CASH_PAID_IN":
                lines["CASH_IN_OFFICE"] -= amount_minor
            elif (
                recall_days.get(row.entry.key, date.max) <= last_day
                or (row.disposition and not row.is_dismissed_after_recall and not self._is_owed(row, window))
                or row.entry.kind in ("returned by hand", "returned payout")
            ):
                lines["OTHER_CREDITS"] += amount_minor
            else:
                lines["WAITING_CREDITS"] += amount_minor
        return transfers

    def _find_debts(self, bank: str, movements: Iterable[Movement], last_sequence: int) -> Debts:
        payments = [
            Payment(it.sequence, it.payer.partition("@")[2], it.payee.partition("@")[2], it.amount_minor)
            for it in movements
            if it.payer and it.payee
        ]
        settlements = [settlement for settlement in self.settlements if settlement.sequence <= last_sequence]
        return Debts(bank, payments, settlements, self.closes)

    def _is_owed(self, row: Row, window: int) -> bool:
        """Return whether a dismissed credit was still owed at a window's close."""
        is_repaid = row.disposition in ("SENT_BACK", "DEPOSITED_BY_HAND")
        return is_repaid and bool(window) and row.answers[0][0] > self.closed_at_us[window]

    def _add_payouts(self, lines: Counter[str], booked: Iterable[Entry], window: int) -> set[Payout]:
        """Add the payouts that staff have paid by hand, and return those whose debits can be recognized."""
        for payout, (how, resolved_in) in self.resolved.items():
            if how != "put back" and resolved_in <= (window or resolved_in):
                lines["PAYOUTS"] -= payout.amount_minor
                lines["CASH_IN_OFFICE"] -= payout.amount_minor * (how == "cash")
                lines["OTHER_WITHDRAWALS"] += payout.amount_minor * (how == "transfer")
        orders = (entry.order for entry in booked if entry.kind in ("payout", "payout file"))
        return {
            payout for order in orders if self.resolved.keys() >= {*order.rejected} for payout in order.payouts
        }

    def is_cash(self, movement_id: str) -> bool:
        """Return whether a deposit or a withdrawal is marked as cash."""
        _, is_marked_again = self.cash_marks.get(movement_id, (0, False))
        return movement_id in self.cash or is_marked_again

    def credited_ids(self, last_sequence: int = NOW) -> set[str]:
        """Return the IDs of the entries whose deposits have committed by a sequence number."""
        deposits = (movement for movement in self.movements if movement.sequence <= last_sequence)
        return {self.credits[deposit.id][0] for deposit in deposits if deposit.id in self.credits}

    def balances_minor(self, movements: Iterable[Movement] | None = None) -> Counter[str]:
        """Return the balance of each account after the ``movements``, or now."""
        balances_minor = Counter[str]()
        for movement in self.movements if movements is None else movements:
            balances_minor[movement.payer] -= movement.amount_minor
            balances_minor[movement.payee] += movement.amount_minor
        return balances_minor

    def _add_balances(self, lines: Counter[str], bank: str, movements: Iterable[Movement]) -> None:
        for account, balance_minor in self.balances_minor(movements).items():
            if not _is_at(bank, account):
                continue
            if account in FLOATS_MINOR:
                lines["CASH_IN_DRAWERS"] += FLOATS_MINOR[account] - balance_minor
                lines["CASH_IN_OFFICE"] -= FLOATS_MINOR[account]
            else:
                lines["STALLS" if account in STALLS else "MEMBERS"] += balance_minor

    def _line_of(
        self, movement: Movement, records: Records, first_day: date | None, booked: dict[str, Row]
    ) -> str:
        """Return the line of a transaction, or an empty string if it credits a booked entry."""
        if movement.payer and movement.payee:
            return "OTHER_BANKS"
        if movement.is_opening:
            return "OTHER_DEPOSITS" if first_day and movement.day >= first_day else "STARTING_SURPLUS"
        entry_id, key = self.credits.get(movement.id, ("", None))
        if entry_id in records.rows:
            unbooked = "STARTING_SURPLUS" if first_day and key.day < first_day else "CREDITED_WITHOUT_ENTRY"
            return "" if entry_id in booked else unbooked
        if self.is_cash(movement.id) or (movement.payer or movement.payee) in FLOATS_MINOR:
            return "CASH_DIFFERENCES" if movement.id in self.write_offs else "CASH_IN_OFFICE"
        if first_day and movement.day < first_day:
            return "STARTING_SURPLUS"
        return "OTHER_DEPOSITS" if movement.payee else "OTHER_WITHDRAWALS"


def _is_at(bank: str, account: str) -> bool:
    return account.endswith(f"@{bank}")
