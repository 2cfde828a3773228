"""The balance rule: an import must lead from the recorded balance to the statement's closing balance.

Every booked entry of the real account is recorded. An entry is *known* if the account has one with the same date,
amount and member's reference, and is otherwise *new*. Each part of an upload gets the first verdict that applies:

    If the part                                                       then it is
    was imported with a correction before                             a repeat, which changes nothing
    has entries that do not lead from its opening to its closing      refused: DOES_NOT_ADD_UP
    opens with the recorded balance, yet repeats the last day         refused: MAY_REPEAT_ENTRY
    has the new entries that a correction stands for, or some         imported, and the correction shrinks
    has no new entry and no new day                                   old, and changes nothing
    lacks a balance that the next row needs                           refused: NO_BALANCE
    would start the account after release 3.1's last day              refused: DOES_NOT_CONTINUE
    has new entries that lead to its closing balance                  imported
    is anything else                                                  refused: DOES_NOT_CONTINUE

The first import starts the account, and entries from before that start are ignored. A correction gets a refused
part imported, by adding the difference to the balance. No upload makes a correction grow or change its sign.

A new credit for which the balance does not vouch is a *possible duplicate*, which only staff can deposit. That
applies to the days that release 3.1 has recorded, and to the known days of a corrected part. If a corrected part
claims more money than its closing balance shows, it also applies to the credits that could explain the excess:
those that equal an entry of the previous week, or all of them unless the part is seen to add up.
"""

from collections import defaultdict
from collections.abc import Collection, Sequence
from enum import IntEnum
from itertools import chain, combinations
from typing import NamedTuple

from msgspec.structs import replace

from interbank.money import format_money
from nodes.core.closed_loop.bank_transfers import (
    BankTransfer,
    State,
    StatementEntry,
    digest,
    key_of,
    number_entries,
    pair_entries,
    transfer_of,
)
from nodes.core.closed_loop.real_account import Correction, RealAccount, add_days
from nodes.core.models import Record

DAYS_AHEAD_MAX = 5
"""A bank may book on its next working day, which can follow a long weekend."""
DAYS_MOVED_MAX = 7
"""The most days by which another export is expected to postpone an entry."""
_COMBINED_MAX = 10
"""Every combination of this many open corrections is tried when a statement may fill some of them."""


class Part(Record, frozen=True):
    """One statement of an upload. Its balances are in the cluster's currency, and its dates may be empty."""

    name: str
    entries: Sequence[StatementEntry]
    opening_minor: int | None = None
    closing_minor: int | None = None
    opening_date: str = ""
    closing_date: str = ""

    @property
    def days(self) -> tuple[str, str]:
        """The first and the last day that the part covers. Both are empty if it has no date at all."""
        dates = [entry.booking_date for entry in self.entries if entry.is_booked]
        last = max([*dates, self.closing_date]) or self.opening_date
        # Many banks give the opening balance the date of the previous statement.
        return min([*dates, last, add_days(self.opening_date, 1) if self.opening_date else last]), last


class Statement(Record, frozen=True):
    """An upload for the real account ``iban``, which belongs to ``bank``. ``currency`` is the cluster's."""

    iban: str
    bank: str
    currency: str
    parts: Sequence[Part]
    is_legacy: bool = False
    """True for a proposal that release 3.1 has stored. It has no balances, so its entries are not counted yet."""

    @property
    def entries(self) -> list[StatementEntry]:
        """The entries of all parts."""
        return [entry for part in self.parts for entry in part.entries]


class Recorded(NamedTuple):
    """What is recorded about an account.

    ``transfers`` must include all entries from the upload's first day on and, for a corrected import, those of the
    `DAYS_MOVED_MAX` days before it.
    """

    account: RealAccount | None = None
    transfers: Collection[BankTransfer] = ()
    corrections: Collection[Correction] = ()
    last_legacy_date: str = ""
    """The last booking date that release 3.1 has recorded."""


class CorrectionOrder(NamedTuple):
    """An operator's order to import a statement in spite of its refusal."""

    difference_minor: int
    reason: str
    actor: str = ""


class RefusalCode(IntEnum):
    """Why an upload is refused. The values match interbank.v1.StatementRefusalCode."""

    DOES_NOT_ADD_UP = 1
    DOES_NOT_CONTINUE = 2
    MAY_REPEAT_ENTRY = 3
    NO_BALANCE = 4
    DATE_AHEAD = 5
    WRONG_CORRECTION = 6
    SKIPS_DAYS = 7


class Refusal(NamedTuple):
    """The fields of an interbank.v1.StatementRefusal."""

    code: RefusalCode
    message: str
    difference_minor: int = 0
    is_correctable: bool = True


class Plan(NamedTuple):
    """What an import does. If there is a ``refusal``, the other fields say what a corrected import would do."""

    transfers: list[BankTransfer | State]
    """The record of each entry, or else the reason why the entry has none."""
    account: RealAccount | None
    corrections: list[Correction]
    """The corrections that are new or have been filled."""
    missing: list[BankTransfer]
    """The recorded entries of the upload's days that the upload lacks."""
    faults: list[Refusal]
    """The faults of the parts, which a correction overrides."""
    refusal: Refusal | None

    @property
    def replaced(self) -> list[Correction]:
        """The recorded corrections that the import fills, wholly or in part."""
        derived_ids = {digest(it.id) for it in self.corrections}
        return [it for it in self.corrections if it.is_filled and it.id not in derived_ids]

    @property
    def remainders(self) -> list[Correction]:
        """What remains of the `replaced` corrections."""
        derived_ids = {digest(it.id) for it in self.corrections}
        return [it for it in self.corrections if not it.is_filled and it.id in derived_ids]


def plan_import(
    statement: Statement, recorded: Recorded, today: str, order: CorrectionOrder | None = None
) -> Plan:
    """Apply the module's table to one part after another. Store all of the result, or none of it."""
    # The daily files of a gap may overshoot its correction on the way, if together they fill it exactly.
    for may_overshoot in True, False:
        books = _Books(statement, recorded, today, order or CorrectionOrder(0, ""), may_overshoot=may_overshoot)
        found = [transfer for part in statement.parts for transfer in books.add(part)]
        if not books.overshot_dates & {it.booking_date for it in books.open_corrections()}:
            break
    transfers, seen = list[BankTransfer | State](), set[str]()
    for transfer in found:
        if isinstance(transfer, State):
            transfers.append(transfer)
        else:
            transfers.append(
                State.REPEATED if transfer.id in seen else books.days[transfer.booking_date][transfer.id]
            )
            seen.add(transfer.id)
    missing = {transfer.id: transfer for part in statement.parts for transfer in books.find_absent(part, seen)}
    corrections = [
        correction for correction in books.corrections.values() if correction not in recorded.corrections
    ]
    refusal = _check_dates(statement, today) or _check_order(books, order)
    return Plan(transfers, books.account, corrections, [*missing.values()], books.faults, refusal)


class _Verdict(NamedTuple):
    """The result of the table for one reading of a part."""

    entries: list[BankTransfer]
    """The known entries as they are recorded, and the new ones without IDs."""
    start: str
    """The first day whose entries this reading counts."""
    fault: RefusalCode | None = None
    difference_minor: int = 0
    filled: Sequence[Correction] = ()
    """The corrections that the part fills, and what remains of them."""


class _Books:
    """An account's records, which change as the parts of an upload are added."""

    def __init__(
        self, statement: Statement, recorded: Recorded, today: str, order: CorrectionOrder, *, may_overshoot: bool
    ) -> None:
        self.may_overshoot, self.overshot_dates = may_overshoot, set[str]()
        self.statement, self.today, self.order = statement, today, order
        self.account, self.last_legacy_date = recorded.account, recorded.last_legacy_date
        self.before = recorded.account
        self.corrections = {correction.id: correction for correction in recorded.corrections}
        self.days = defaultdict[str, dict[str, BankTransfer]](dict)
        for transfer in recorded.transfers:
            self.days[transfer.booking_date][transfer.id] = transfer
        self.faults = list[Refusal]()
        self.has_repeat = False

    def add(self, part: Part) -> list[BankTransfer | State]:
        """Import a part, with a correction if it needs one, and return what has become of each entry."""
        iban, bank, currency = self.statement.iban, self.statement.bank, self.statement.currency
        stated = [transfer_of(entry, iban, bank, currency) for entry in part.entries if entry.is_booked]
        correction_id = digest(
            iban, part.opening_minor, part.closing_minor, part.days, sorted(map(key_of, stated))
        )
        has_money = part.closing_minor is not None or not all(transfer.is_foreign for transfer in stated)
        results: Sequence[BankTransfer | State]
        if correction_id in self.corrections:
            self.has_repeat = True
            results = [known if known.id else State.BEFORE_START for known in self._pair(stated, is_loose=True)]
        elif self.statement.is_legacy or not has_money:
            start = self.account.first_date if self.account and not self.statement.is_legacy else ""
            results = self._record(part, _Verdict(self._pair(stated), start), is_counted=False)
        else:
            verdict = self._choose_verdict(part, stated)
            results = self._record(part, verdict, is_counted=True)
            self._advance(part, verdict, correction_id)
        booked = iter(results)
        return [next(booked) if entry.is_booked else State.PENDING for entry in part.entries]

    def find_absent(self, part: Part, present: Collection[str], days_before: int = 0) -> list[BankTransfer]:
        """Return the recorded entries of a part's days, and of ``days_before``, whose IDs are not ``present``."""
        first, last = part.days
        first = first and add_days(first, -days_before)
        return [
            transfer
            for day in sorted(day for day in self.days if first <= day <= last)
            for transfer in self.days[day].values()
            if transfer.id not in present
            and (transfer.is_counted or not (transfer.is_foreign or transfer.is_possible_duplicate))
        ]

    # -- the table ----------------------------------------------------------------

    def _choose_verdict(self, part: Part, stated: list[BankTransfer]) -> _Verdict:
        account, entries = self._account_for(part), self._pair(stated)
        if not (verdict := self._judge(part, entries, account.first_date)).fault:
            return verdict
        if self.account and _precedes_start(part, entries, account):
            earlier = self._judge(part, entries, add_days(account.first_date, 1))
            verdict = verdict if earlier.fault else earlier
        # If a part may begin where the account ends, the guess below would hide its new credits from staff.
        if verdict.fault in (None, RefusalCode.MAY_REPEAT_ENTRY):
            return verdict
        # Another export may have lost or gained a reference. That is only a guess, so it still needs a correction.
        loose = self._judge(part, self._pair(stated, is_loose=True), account.first_date)
        is_closer = abs(loose.difference_minor) < abs(verdict.difference_minor)
        return loose._replace(fault=verdict.fault, filled=()) if is_closer else verdict

    def _judge(self, part: Part, entries: list[BankTransfer], start: str) -> _Verdict:
        account, (_, last) = self._account_for(part), part.days
        new = _to_count(entries, start)
        later = [
            it.signed_minor for day in self.days if day > last for it in self.days[day].values() if it.is_counted
        ]
        later += [it.amount_minor for it in self.open_corrections() if it.booking_date > last]
        closing_minor = part.closing_minor
        if closing_minor is None and part.opening_minor is not None:
            closing_minor = part.opening_minor + _total(entries)
        gap_minor = (
            0 if closing_minor is None else closing_minor - account.balance_minor + sum(later) - _total(new)
        )
        # A later statement has vouched for the balance, so an earlier one cannot change it.
        is_earlier = bool(later) or last < min(account.imported_through, self.today)
        verdict = _Verdict(entries, start, None, -_total(new) if is_earlier else gap_minor)

        if _excess_minor(part, entries):
            return verdict._replace(fault=RefusalCode.DOES_NOT_ADD_UP)
        if not is_earlier and _may_repeat(part, entries, account):
            return verdict._replace(fault=RefusalCode.MAY_REPEAT_ENTRY)
        may_fill = part.closing_minor is not None and (
            new or not self.find_absent(part, {it.id for it in entries})
        )
        surplus_minor = _total(new) + gap_minor if is_earlier else 0
        filled = self._fill(part, new, gap_minor, surplus_minor) if may_fill else []
        if filled or (self.account and not new and last <= account.imported_through):
            return _Verdict(entries, start, filled=filled)
        if part.closing_minor is None or (part.opening_minor is None and not self.account):
            return verdict._replace(fault=RefusalCode.NO_BALANCE)
        if self._skips_legacy(part) or gap_minor or verdict.difference_minor:
            return verdict._replace(fault=RefusalCode.DOES_NOT_CONTINUE)
        return verdict

    def _fill(self, part: Part, new: list[BankTransfer], gap_minor: int, surplus_minor: int) -> list[Correction]:
        """Return the changes to the corrections that make a part with ``new`` entries fit, or nothing.

        Corrections on the part's days must explain ``gap_minor``, by which the part misses its closing balance.
        A later correction must absorb ``surplus_minor``, by which the part would change the later balances.
        """
        (first, last), new_dates = part.days, {it.booking_date for it in new}
        within = [it for it in self.open_corrections() if first <= it.booking_date <= last]
        # Of two equal corrections, the wrong one would move money between months. So prefer a gap in which a new
        # entry lies, and then the later gap, because the part may have begun after the earlier one's entries.
        within.sort(
            key=lambda it: (any(it.since_date <= day <= it.booking_date for day in new_dates), it.since_date),
            reverse=True,
        )
        # A correction that no download can fill, such as that of a forgery, must not block the others.
        likeliest = within[:_COMBINED_MAX]
        groups = (group for size in range(len(likeliest), 1, -1) for group in combinations(likeliest, size))
        # The largest group comes first, or two filled gaps that cancel each other would both stay open.
        choices = chain([(), tuple(within)], groups, combinations(within, 1))
        chosen = next((them for them in choices if sum(it.amount_minor for it in them) == -gap_minor), None)
        changes = [replace(correction, is_filled=True) for correction in chosen or ()]
        if not surplus_minor:
            return changes
        later = next((it for it in self.open_corrections() if it.since_date <= last < it.booking_date), None)
        if chosen is None or later is None:
            return []
        rest = replace(later, id=digest(later.id), amount_minor=later.amount_minor - surplus_minor)
        if not min(0, later.amount_minor) <= surplus_minor <= max(0, later.amount_minor):
            if not self.may_overshoot:
                return []
            self.overshot_dates.add(later.booking_date)
        return [*changes, replace(later, is_filled=True), *([rest] if rest.amount_minor else [])]

    def open_corrections(self) -> list[Correction]:
        found = (it for it in self.corrections.values() if it.amount_minor and not it.is_filled)
        return sorted(found, key=lambda correction: correction.booking_date)

    def _skips_legacy(self, part: Part) -> bool:
        return not self.account and "" < self.last_legacy_date < part.days[0]

    def _account_for(self, part: Part) -> RealAccount:
        """Return the account, or else the one that ``part`` would start."""
        if self.account:
            return self.account
        opening_minor = part.opening_minor
        if opening_minor is None and part.closing_minor is not None:
            own = [it for it in part.entries if it.is_booked and it.currency == self.statement.currency]
            opening_minor = part.closing_minor - sum(it.amount_minor * (1 if it.is_credit else -1) for it in own)
        iban, bank = self.statement.iban, self.statement.bank
        first = part.days[0] if part.entries else min(part.days[0], self.today)
        return RealAccount(iban, bank, first, opening_minor or 0, "", opening_minor or 0)

    def _pair(self, stated: list[BankTransfer], *, is_loose: bool = False) -> list[BankTransfer]:
        dates = sorted({transfer.booking_date for transfer in stated})
        return pair_entries(stated, [it for day in dates for it in self.days[day].values()], is_loose=is_loose)

    # -- carrying out a verdict ---------------------------------------------------

    def _record(self, part: Part, verdict: _Verdict, *, is_counted: bool) -> list[BankTransfer | State]:
        excess_minor = _excess_minor(part, verdict.entries)
        claims_more = bool(verdict.fault) and min(verdict.difference_minor, excess_minor) < 0
        may_be_edited = claims_more and bool(excess_minor or part.opening_minor is None)
        # Skipped days can hide a moved entry in a difference of either sign.
        may_have_moved = claims_more or bool(verdict.fault and verdict.difference_minor)
        absent = self.find_absent(part, {it.id for it in verdict.entries}, DAYS_MOVED_MAX if may_have_moved else 0)
        is_vouched = is_counted and not verdict.fault and not (verdict.filled and absent)
        known_through = self.account.imported_through if self.account and not is_vouched else ""
        doubtful_through = max(self.last_legacy_date, part.days[1] if may_be_edited else known_through)
        # Another export may give an entry another date.
        moved = {(it.signed_minor, it.reference) for it in absent if not (is_vouched and it.is_counted)}

        def mark(transfer: BankTransfer) -> BankTransfer:
            if transfer.is_foreign or transfer.booking_date < verdict.start:
                return transfer
            is_doubtful = (
                transfer.booking_date <= doubtful_through or (transfer.signed_minor, transfer.reference) in moved
            )
            if is_doubtful and transfer.is_credit and not transfer.id:
                transfer = replace(transfer, is_possible_duplicate=True)
            return replace(transfer, is_counted=True) if is_counted else transfer

        kept = {
            index: mark(it)
            for index, it in enumerate(verdict.entries)
            if it.id or it.booking_date >= verdict.start
        }
        used = {key for day in {transfer.booking_date for transfer in kept.values()} for key in self.days[day]}
        numbered = dict(zip(kept, number_entries([*kept.values()], used), strict=True))
        for transfer in numbered.values():
            self.days[transfer.booking_date][transfer.id] = transfer
        return [numbered.get(index, State.BEFORE_START) for index in range(len(verdict.entries))]

    def _advance(self, part: Part, verdict: _Verdict, correction_id: str) -> None:
        account, (first, last) = self._account_for(part), part.days
        if last > self.today:  # Entries may still be booked before a closing date that is ahead.
            last = max((it.booking_date for it in verdict.entries), default=account.imported_through or self.today)
        corrected_minor = sum(correction.amount_minor for correction in self.open_corrections())
        self.corrections |= {correction.id: correction for correction in verdict.filled}
        if verdict.fault:
            self.faults.append(self._explain(part, verdict))
            follows_gap = verdict.fault is RefusalCode.DOES_NOT_CONTINUE and first > account.imported_through
            self.corrections[correction_id] = Correction(
                correction_id,
                account.iban,
                min(first, last) if follows_gap else max(last, account.first_date),
                verdict.difference_minor,
                self.order.reason,
                self.order.actor,
                since_date=min(first, account.imported_through or first),
            )
        change_minor = sum(correction.amount_minor for correction in self.open_corrections()) - corrected_minor
        self.account = replace(
            account,
            imported_through=max(last, account.imported_through),
            balance_minor=account.balance_minor + change_minor + _total(_to_count(verdict.entries, verdict.start)),
        )

    def _explain(self, part: Part, verdict: _Verdict) -> Refusal:
        def money(amount_minor: int) -> str:
            return format_money(amount_minor, self.statement.currency)

        assert verdict.fault is not None
        problem = {
            RefusalCode.DOES_NOT_ADD_UP: "does not add up: its closing balance differs by"
            f" {money(_excess_minor(part, verdict.entries))} from its opening balance plus its entries, so it is"
            " incomplete or has been edited",
            RefusalCode.DOES_NOT_CONTINUE: "does not continue the account, so entries are missing or have changed",
            RefusalCode.MAY_REPEAT_ENTRY: "may begin in mid-day, and has an entry that equals a recorded one",
            RefusalCode.NO_BALANCE: "lacks its opening or closing balance, so it cannot be checked",
        }[verdict.fault]
        state, advice = "Nothing has been imported yet", "Download the statement again, with its balances"
        if self._skips_legacy(part):
            state = f"Release 3.1 has imported through {self.last_legacy_date}, and skipped days are lost for good"
            advice = f"Download a statement that starts on {self.last_legacy_date} and ends today"
        elif account := self.account:
            subject = "The account is imported through" if account == self.before else "The earlier files lead to"
            state = f"{subject} {account.imported_through}, with {money(account.balance_minor)}"
            start = min(account.imported_through, part.days[0])
            advice = f"Download a statement that starts before {start} and ends today"
        message = f"{part.name} {problem}. The difference is {money(verdict.difference_minor)}. {state}. {advice}."
        return Refusal(verdict.fault, message, verdict.difference_minor)


def _total(entries: Sequence[BankTransfer]) -> int:
    return sum(transfer.signed_minor for transfer in entries if not transfer.is_foreign)


def _to_count(entries: Sequence[BankTransfer], start: str) -> list[BankTransfer]:
    return [it for it in entries if not (it.is_counted or it.is_foreign) and it.booking_date >= start]


def _excess_minor(part: Part, entries: Sequence[BankTransfer]) -> int:
    if part.opening_minor is None or part.closing_minor is None:
        return 0
    return part.closing_minor - part.opening_minor - _total(entries)


def _may_repeat(part: Part, entries: Sequence[BankTransfer], account: RealAccount) -> bool:
    """Return whether a part may begin where the account ends, so that its known entries would be second ones."""
    known = [transfer for transfer in entries if transfer.is_counted]
    if part.opening_minor != account.balance_minor or {it.booking_date for it in known} != {
        account.imported_through
    }:
        return False
    starts_earlier = bool(part.opening_date) and part.opening_date < account.imported_through
    return bool(_total(known)) or (bool(_to_count(entries, "")) and not starts_earlier)


def _precedes_start(part: Part, entries: Sequence[BankTransfer], account: RealAccount) -> bool:
    """Return whether the account began in mid-day, and its opening balance contains that day's new entries."""
    earlier = [it for it in entries if it.booking_date <= account.first_date and not it.is_counted]
    return part.opening_minor is not None and part.opening_minor + _total(earlier) == account.opening_minor


def _check_dates(statement: Statement, today: str) -> Refusal | None:
    for part in statement.parts:
        if (last := part.days[1]) > add_days(today, DAYS_AHEAD_MAX):
            message = (
                f"{part.name} has the date {last}, but today is {today}. Download a statement that ends today."
            )
            return Refusal(RefusalCode.DATE_AHEAD, message, is_correctable=False)
    return None


def _check_order(books: _Books, order: CorrectionOrder | None) -> Refusal | None:
    """Return the refusal of an upload, unless ``order`` states exactly the difference that its parts have now."""
    if not books.faults:
        message = "The statement needs no correction. Preview it again, and import it without one."
        is_needless = order and not books.has_repeat
        return Refusal(RefusalCode.WRONG_CORRECTION, message, is_correctable=False) if is_needless else None
    code, message, *_ = books.faults[0]
    difference_minor, currency = sum(fault.difference_minor for fault in books.faults), books.statement.currency
    if len(books.faults) > 1:
        total = format_money(difference_minor, currency)
        message += f" In all, {len(books.faults):,} statements are refused, with a difference of {total}."
    if order is None:
        return Refusal(code, message, difference_minor)
    if order.difference_minor == difference_minor:
        return None
    message = f"The correction of {format_money(order.difference_minor, currency)} does not fit. {message}"
    return Refusal(RefusalCode.WRONG_CORRECTION, message, difference_minor)
