"""The balance rule: an import must lead from the recorded balance to the statement's closing balance.

Every booked entry of the real account is recorded. An entry is *known* if the account has one with the same date,
amount and member's reference, and is otherwise *new*. Each part of an upload gets the first verdict that applies:

    If the part                                                       then it is
    was imported with a correction before                             a repeat, which changes nothing
    has entries that do not lead from its opening to its closing      refused: DOES_NOT_ADD_UP
    opens with the recorded balance, yet repeats the last day         refused: MAY_REPEAT_ENTRY
    has the new entries that a correction stands for, or some         imported, and the correction shrinks
    has no new entry and no new day                                   old
    lacks a balance that the next row needs                           refused: NO_BALANCE
    has new entries that do not lead to its closing balance           refused: DOES_NOT_CONTINUE
    would start the account after the last text-keyed record          refused: DOES_NOT_CONTINUE
    follows days that were skipped for certain                        refused: SKIPS_DAYS
    is anything else                                                  imported

A correction gets a refused upload imported, by adding the difference to the balance. Such an import credits
nobody, and lists its new credits for staff.

A new credit is a *possible duplicate*, which staff must resolve singly, if no balance could show a first payment:

- It precedes the first import, which starts the account. It is recorded, but is not counted.
- It is dated no later than the last text-keyed record (see `BankTransfer.text_digest`).
- It equals a recorded credit whose date the upload does not confirm (`nodes.core.closed_loop.equal_credits`).
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from interbank.money import format_money
from nodes.core.closed_loop.bank_transfers import (
    BankTransfer,
    State,
    as_possible_recall,
    digest,
    key_of,
    number_entries,
    pair_entries,
    transfer_of,
)
from nodes.core.closed_loop.batch_bookings import regroup
from nodes.core.closed_loop.corrections import Corrections
from nodes.core.closed_loop.coverage import with_final_balance
from nodes.core.closed_loop.equal_credits import (
    NewCredits,
    find_doubted,
    find_skipped_through,
    find_unconfirmed_through,
)
from nodes.core.closed_loop.real_account import Correction, RealAccount, add_days
from nodes.core.closed_loop.recalls import may_concern
from nodes.core.closed_loop.skipped_days import (
    SkippedDays,
    find_skipped_days,
    find_uncovered_weekdays,
    without_covered,
)
from nodes.core.closed_loop.statement_parts import Part, Statement
from nodes.core.closed_loop.statement_refusals import (
    CorrectionOrder,
    Refusal,
    RefusalCode,
    advise_download,
    check_dates,
    check_order,
    describe_problem,
)


class Recorded(NamedTuple):
    """What is recorded about an account.

    ``transfers`` must include all entries from the upload's first day on, the credits of the `RECENT_DAYS` before
    it that are not counted, and the entries with the plan's ``doubted_references``.
    """

    account: RealAccount | None = None
    transfers: Collection[BankTransfer] = ()
    corrections: Collection[Correction] = ()
    last_text_keyed_date: str = ""
    """The last booking date of a text-keyed record."""


class Plan(NamedTuple):
    """What an import does. If there is a ``refusal``, the other fields say what a corrected import would do."""

    transfers: list[BankTransfer | State]
    """The record of each entry, or else the reason why the entry has none."""
    regrouped: list[BankTransfer]
    """The changed records that the upload has only as a sum, or only in parts."""
    payouts_of_sums: dict[str, str]
    """The ``payout_ids`` of `nodes.core.closed_loop.batch_bookings.Regrouped`."""
    parts_of_sums: dict[str, list[BankTransfer]]
    """Its ``parts``."""
    account: RealAccount | None
    corrections: list[Correction]
    """The corrections that are new or have been filled."""
    missing: list[BankTransfer]
    """The recorded entries of the upload's days that the upload lacks."""
    skipped: list[SkippedDays]
    """The days that the upload has perhaps skipped."""
    doubted_references: set[str]
    """The members' references of the new credits that are compared with all earlier ones."""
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
    for may_overshoot in True, False:
        corrections = Corrections(recorded.corrections, may_overshoot=may_overshoot)
        books = _Books(statement, recorded, corrections, today, order or CorrectionOrder(0, ""))
        found = [transfer for part in statement.parts for transfer in books.add(part)]
        if not corrections.is_overshot:
            break
    missing = {it.id: it for part in statement.parts for it in books.find_absent(part, books.present)}
    books.hold_credits(missing.values())

    transfers, seen = list[BankTransfer | State](), set[str]()
    for transfer in found:
        if isinstance(transfer, State):
            transfers.append(transfer)
        elif transfer.id in seen:
            transfers.append(State.REPEATED)
        else:
            transfers.append(books.current(transfer))
            seen.add(transfer.id)
    other_ids = books.present - seen
    regrouped = [books.current(it) for it in recorded.transfers if it.id in other_ids and books.current(it) != it]
    if books.has_repeat and not books.faults:
        order = None
    doubted = [news for news in books.news if news.unconfirmed_through or news.skipped_through]
    return Plan(
        transfers,
        regrouped,
        books.payouts_of_sums,
        books.parts_of_sums,
        books.account,
        [correction for correction in corrections.by_id.values() if correction not in recorded.corrections],
        [*missing.values()],
        books.skipped,
        {credit.reference for news in doubted for credit in news.credits} - {""},
        books.faults,
        check_dates(statement, today) or check_order(books.faults, order, statement.currency),
    )


class _Verdict(NamedTuple):
    """The result of the table for a part."""

    start: str
    """The first day whose entries are counted."""
    fault: RefusalCode | None = None
    difference_minor: int = 0
    filled: Sequence[Correction] = ()
    """The corrections that the part fills, and what remains of them."""
    is_balanced: bool = True
    """False for an old part that is accepted although its closing balance differs from the recorded one."""


class _Books:
    """An account's records, which change as the parts of an upload are added."""

    def __init__(
        self,
        statement: Statement,
        recorded: Recorded,
        corrections: Corrections,
        today: str,
        order: CorrectionOrder,
    ) -> None:
        self.statement, self.recorded, self.today, self.order = statement, recorded, today, order
        self.account, self.corrections = recorded.account, corrections
        self.days = defaultdict[str, dict[str, BankTransfer]](dict)
        self._save(recorded.transfers)
        self.present = set[str]()
        self.payouts_of_sums = dict[str, str]()
        self.parts_of_sums = dict[str, list[BankTransfer]]()
        self.news = list[NewCredits]()
        self.skipped = list[SkippedDays]()
        self.faults = list[Refusal]()
        self.has_repeat = False

    def add(self, part: Part) -> list[BankTransfer | State]:
        """Import a part, with a correction if it needs one, and return what has become of each entry."""
        stated = self._read_booked(part)
        keys = sorted(map(key_of, stated))
        correction_id = digest(self.statement.iban, part.opening_minor, part.closing_minor, part.days, keys)
        records = [it for day in sorted({it.booking_date for it in stated}) for it in self.days[day].values()]
        entries, replaced, payout_ids, parts_of_sums = regroup(stated, records)
        self.parts_of_sums |= parts_of_sums
        self.payouts_of_sums |= payout_ids
        recall_ids = {key for key, parts in parts_of_sums.items() if any(it.may_be_recall for it in parts)}
        entries = [
            as_possible_recall(it) if it.id in recall_ids and not it.is_credit else it
            for it in pair_entries(entries, records)
        ]
        start = self.account.first_date if self.account and not self.statement.lacks_balances else ""
        has_money = part.closing_minor is not None or not all(transfer.is_foreign for transfer in stated)
        if correction_id in self.corrections.by_id:
            self.has_repeat = True
        elif self.statement.lacks_balances or not has_money:
            entries = self._record(part, entries, start, is_counted=False)
        else:
            entries = self._import(part, entries, correction_id)
        self.present.update(entry.id for entry in entries)

        results, booked = iter(entries), list[BankTransfer | State]()
        for index in range(len(stated)):
            if index in replaced:
                booked.append(State.ALREADY_RECORDED)
            else:
                booked.append(entry if (entry := next(results)).id else State.BEFORE_START)
        in_order = iter(booked)
        return [next(in_order) if entry.is_booked else State.PENDING for entry in part.entries]

    def current(self, transfer: BankTransfer) -> BankTransfer:
        """Return the newest record of an entry."""
        return self.days[transfer.booking_date][transfer.id]

    def find_absent(self, part: Part, present: Collection[str]) -> list[BankTransfer]:
        """Return the recorded entries of a part's days whose IDs are not ``present``."""
        first, last = part.days
        return [
            transfer
            for day in sorted(day for day in self.days if first <= day <= last)
            for transfer in self.days[day].values()
            if transfer.id not in present
            and (transfer.is_counted or not (transfer.is_foreign or transfer.is_possible_duplicate))
        ]

    def hold_credits(self, missing: Iterable[BankTransfer]) -> None:
        """Leave to staff the new credits for which the balances do not vouch. Call this after the last part."""
        records = [record for day in self.days.values() for record in day.values()]
        doubted_ids = set(find_doubted(self.news, records, self.present, missing))
        answered = [record for record in records if record.may_be_recall and record.is_dismissed]
        for credit in (self.current(credit) for news in self.news for credit in news.credits):
            is_duplicate = credit.is_possible_duplicate or credit.id in doubted_ids
            # Staff could take nothing back for a credit that had not been imported yet.
            is_listed = bool(self.faults) or any(may_concern(debit, credit) for debit in answered)
            self._save([replace(credit, is_possible_duplicate=is_duplicate, is_listed=is_listed)])

    # -- the table ----------------------------------------------------------------

    def _import(self, part: Part, entries: list[BankTransfer], correction_id: str) -> list[BankTransfer]:
        account = self._account_for(part)
        skipped = find_skipped_days(account, part)
        verdict = self._judge(part, entries, account.first_date, skipped)
        if verdict.fault and self.account and _precedes_start(part, entries, account):
            after_first_day = self._judge(part, entries, add_days(account.first_date, 1), skipped)
            verdict = verdict if after_first_day.fault else after_first_day
        uncovered = without_covered(skipped, account.imported_through)
        if verdict.fault:
            self.faults.append(self._explain(part, entries, verdict, uncovered))
        elif uncovered:
            self.skipped.append(uncovered)
        self._advance(part, entries, verdict, correction_id)
        if skipped and self.account and skipped.last_date > self.account.skipped_through:
            self.account = replace(self.account, skipped_through=skipped.last_date)
        unconfirmed_through = find_unconfirmed_through(part, self.corrections.by_id.values())
        if verdict.fault or any(find_uncovered_weekdays(it.since_date, part) for it in verdict.filled):
            unconfirmed_through = part.days[1]
        return self._record(part, entries, verdict.start, unconfirmed_through, is_counted=True)

    def _judge(self, part: Part, entries: list[BankTransfer], start: str, skipped: SkippedDays | None) -> _Verdict:
        account, (first, last) = self._account_for(part), part.days
        new = _to_count(entries, start)
        later = [it for day in self.days if day > last for it in self.days[day].values() if it.is_counted]
        balance_then_minor = account.balance_minor - _total(later) - self.corrections.total_minor(after=last)
        closing_minor = part.closing_minor
        if closing_minor is None and part.opening_minor is not None:
            closing_minor = part.opening_minor + _total(entries)
        gap_minor = 0 if closing_minor is None else closing_minor - balance_then_minor - _total(new)
        # A later statement has vouched for the balance, so an earlier one cannot change it.
        is_earlier = bool(later) or last < min(account.imported_through, self.today)
        is_earlier |= any(correction.booking_date > last for correction in self.corrections.open)
        difference_minor = -_total(new) if is_earlier else gap_minor

        if _excess_minor(part, entries):
            return _Verdict(start, RefusalCode.DOES_NOT_ADD_UP, difference_minor)
        if not is_earlier and _may_repeat(part, entries, account):
            return _Verdict(start, RefusalCode.MAY_REPEAT_ENTRY, difference_minor)
        if part.closing_minor is not None and (new or not self.find_absent(part, {it.id for it in entries})):
            surplus_minor = _total(new) + gap_minor if is_earlier else 0
            new_dates = {transfer.booking_date for transfer in new}
            if filled := self.corrections.fill((first, last), new_dates, gap_minor, surplus_minor):
                return _Verdict(start, filled=filled)
        if self.account and not new and last <= account.imported_through:
            return _Verdict(start, is_balanced=not gap_minor)
        fault = None
        if part.closing_minor is None or (part.opening_minor is None and not self.account):
            fault = RefusalCode.NO_BALANCE
        elif gap_minor or difference_minor or self._leaves_gap_before_start(part):
            fault = RefusalCode.DOES_NOT_CONTINUE
        elif skipped and skipped.is_certain:
            fault = RefusalCode.SKIPS_DAYS
        return _Verdict(start, fault, difference_minor)

    def _leaves_gap_before_start(self, part: Part) -> bool:
        return not self.account and "" < self.recorded.last_text_keyed_date < part.days[0]

    def _account_for(self, part: Part) -> RealAccount:
        """Return the account, or else the one that ``part`` would start."""
        if self.account:
            return self.account
        opening_minor = part.opening_minor
        if opening_minor is None and part.closing_minor is not None:
            opening_minor = part.closing_minor - _total(self._read_booked(part))
        first = part.days[0] if part.entries else min(part.days[0], self.today)
        return RealAccount(
            self.statement.iban, self.statement.bank, first, opening_minor or 0, "", opening_minor or 0
        )

    def _read_booked(self, part: Part) -> list[BankTransfer]:
        """Return the records of a part's booked entries, without IDs."""
        statement, transfers = self.statement, []
        for entry in (entry for entry in part.entries if entry.is_booked):
            transfer = transfer_of(entry, statement.iban, statement.bank, statement.currency)
            if entry.batch_number:
                batch_id = digest(part.opening_minor, part.closing_minor, entry.batch_number)
                transfer = replace(transfer, batch_id=batch_id)
            transfers.append(transfer)
        return transfers

    # -- carrying out a verdict ---------------------------------------------------

    def _record(
        self,
        part: Part,
        entries: list[BankTransfer],
        start: str,
        unconfirmed_through: str = "",
        *,
        is_counted: bool,
    ) -> list[BankTransfer]:
        """Return the entries' new records. One before ``start`` remains without an ID, unless staff need it."""
        doubtful_through = self.recorded.last_text_keyed_date
        if self.account and not is_counted:
            doubtful_through = max(doubtful_through, self.account.imported_through)
        kept = dict[int, BankTransfer]()
        for index, entry in enumerate(entries):
            is_early = entry.booking_date < start
            if is_early and not (entry.id or _concerns_wallet(entry)):
                continue
            kept[index] = entry
            if entry.is_foreign:
                continue
            if entry.is_credit and not entry.id and (is_early or entry.booking_date <= doubtful_through):
                kept[index] = replace(entry, is_possible_duplicate=True)
            if is_counted and not is_early:
                kept[index] = replace(kept[index], is_counted=True)
        used = {key for day in {transfer.booking_date for transfer in kept.values()} for key in self.days[day]}
        numbered = dict(zip(kept, number_entries([*kept.values()], used), strict=True))
        self._save(numbered.values())
        if new_credits := [it for it in numbered.values() if it.is_credit and it.id not in used]:
            part_ids = {transfer.id for transfer in numbered.values()}
            skipped_through = find_skipped_through(part, self.account)
            dates = part.days[1], unconfirmed_through, skipped_through, start if is_counted else ""
            self.news.append(NewCredits(new_credits, part_ids, *dates))
        return [numbered.get(index, entry) for index, entry in enumerate(entries)]

    def _save(self, transfers: Iterable[BankTransfer]) -> None:
        for transfer in transfers:
            self.days[transfer.booking_date][transfer.id] = transfer

    def _advance(self, part: Part, entries: list[BankTransfer], verdict: _Verdict, correction_id: str) -> None:
        account, (first, last) = self._account_for(part), part.days
        if last > self.today:  # Entries may still be booked before a closing date that is ahead.
            last = max((it.booking_date for it in entries), default=account.imported_through or self.today)
        corrected_minor = self.corrections.total_minor()
        self.corrections.save(verdict.filled)
        if verdict.fault:
            is_after_gap = verdict.fault in (RefusalCode.DOES_NOT_CONTINUE, RefusalCode.SKIPS_DAYS)
            is_after_gap &= first > account.imported_through
            correction = Correction(
                correction_id,
                account.iban,
                min(first, last) if is_after_gap else max(last, account.first_date),
                verdict.difference_minor,
                self.order.reason,
                self.order.actor,
                since_date=min(first, account.imported_through or first),
            )
            self.corrections.save([correction])
        change_minor = self.corrections.total_minor() - corrected_minor + _total(_to_count(entries, verdict.start))
        if part.sequence_number and (last, part.sequence_number) > (
            account.numbered_through,
            account.sequence_number,
        ):
            account = replace(account, sequence_number=part.sequence_number, numbered_through=last)
        if verdict.is_balanced and part.closing_minor is not None:
            account = with_final_balance(account, part, self.today)
        self.account = replace(
            account,
            imported_through=max(last, account.imported_through),
            balance_minor=account.balance_minor + change_minor,
        )

    def _explain(
        self, part: Part, entries: list[BankTransfer], verdict: _Verdict, skipped: SkippedDays | None
    ) -> Refusal:
        assert verdict.fault is not None
        currency, text_keyed_date = self.statement.currency, self.recorded.last_text_keyed_date
        advice = "Nothing has been imported yet. Download the statement again, with its balances"
        if self._leaves_gap_before_start(part):
            advice = (
                f"The last imported day is {text_keyed_date}, and the days after it would be left out."
                f" Download a statement that starts on {text_keyed_date} and ends today"
            )
        elif self.account:
            advice = advise_download(part, self.account, currency, is_stored=self.account == self.recorded.account)
        problem = describe_problem(verdict.fault, _excess_minor(part, entries), skipped, currency)
        difference = format_money(verdict.difference_minor, currency)
        message = f"{part.name} {problem}. The difference is {difference}. {advice}."
        return Refusal(verdict.fault, message, verdict.difference_minor)


def _concerns_wallet(entry: BankTransfer) -> bool:
    """Return whether an entry is a top-up, takes one back, or names a payout."""
    may_recall = entry.is_reversal or entry.may_be_recall
    return bool(entry.payout_reference or (entry.reference if entry.is_credit else may_recall))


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
    known_dates = {transfer.booking_date for transfer in known}
    if part.opening_minor != account.balance_minor or known_dates != {account.imported_through}:
        return False
    starts_earlier = bool(part.opening_date) and part.opening_date < account.imported_through
    return bool(_total(known)) or (bool(_to_count(entries, "")) and not starts_earlier)


def _precedes_start(part: Part, entries: Sequence[BankTransfer], account: RealAccount) -> bool:
    """Return whether the account began in mid-day, and its opening balance contains that day's new entries."""
    earlier = [it for it in entries if it.booking_date <= account.first_date and not it.is_counted]
    return part.opening_minor is not None and part.opening_minor + _total(earlier) == account.opening_minor
