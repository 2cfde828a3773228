"""The rules for a batch of deposits or withdrawals, which decide what a run still has to order.

The operator gives each *batch* a key. A payment ID depends neither on a row's position nor on its content (see
`nodes.gateway.services.payments.attempts`), so the gateway's records alone show what the batch has done,
however its file has been edited.

A row with a *row ID* belongs to no batch, so it is committed once, whichever batches contain it. Any other row is
recognized by its account and its amount. So is a row whose ID is not committed, because the batch may have begun
without row IDs. `judge_rows` *pairs* an account's nth such row of an amount with the batch's nth committed
transaction of that amount. A transaction that is not paired is *left over*. The first case that applies then
decides the row (see `_judge`):

    the records show that                                           case       a run
    --------------------------------------------------------------  ---------  --------------
    the row ID is committed for this kind, account and amount       DONE       skips the row
    the row ID is committed for anything else                       ID_TAKEN   is refused
    the account has several such rows, and one is a whole balance   AMBIGUOUS  is refused
    the row is paired                                               MATCHED    skips the row
    a transaction is left over, and the row is a whole balance      MATCHED    skips the row
    a transaction is left over, so a completed row has been edited  CHANGED    is refused
    none of the above                                               LEFT       orders the row

Only an account's first unpaired row is reported as AMBIGUOUS or CHANGED, because one error refuses the whole
batch. A transaction that is left over when every row is paired causes a warning, because removing a row undoes
nothing. A decline never decides a case.

A row that is LEFT may still have lost the ID under which it was committed. `Batch.doubt` finds such rows, and the
operator must then confirm that they are new.

The gateway's records may contain a batch that has paid out the stalls for a settlement window. Its row IDs mark
its withdrawals as payouts, so they are reserved. Payouts are made by runs (`nodes.core.closed_loop.payouts`).
"""

import re
import unicodedata
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, IntEnum, auto
from itertools import count
from typing import NamedTuple
from uuid import UUID

from interbank.money import PAYMENT_MAX, format_money
from interbank.sanitize import quote
from nodes.core.models import LOST_MEMO, Decision, Kind, Reason, Transaction

PASSING_REASONS = Reason.BANK_UNAVAILABLE, Reason.ABORTED_BY_BANK
"""The reasons for a decline that say nothing about the account, so that a repeat may succeed."""
_PAYOUT_ROW_ID = "payout/{}/{}"
"""Contains the window and the account. Payment IDs are derived from it, so it must never change."""
ZERO_DECIMALS = "", ".0", ".00", ",0", ",00"
"""What programs append to a whole number."""
_DERIVED_ID_VERSION = 8
"""See `interbank.file_registration.file_payment_id`."""
_MONTH = "(jan|jän|feb|fév|mar|mär|mrz|apr|avr|ma[iy]|ju[nl]|jui[nl]|aug|août|sept?|o[ck]t|nov|d[eé][cz])[vr]?"
SAVED_DATE = re.compile(rf"[0-9]{{1,2}}[./][0-9]{{1,2}}[./][0-9]{{2,4}}|[0-9./-]{{0,3}}{_MONTH}[0-9./-]{{0,4}}")
"""What a spreadsheet makes of a row ID that it takes for a date, such as ``Jan 27`` or ``01.01.2027``."""
_RECENT_US = 5 * 24 * 3600 * 1_000_000
"""Longer than a weekend with two holidays, and shorter than the week between two allowances."""
_EXAMPLES_MAX = 5
_WARNINGS_MAX = 20
"""The most warnings of one kind that `limit` keeps."""


class Row(NamedTuple):
    """One deposit or withdrawal. ``account`` is written ``user@BANK``, and ``reason`` becomes the memo."""

    account: str
    amount_minor: int
    reason: str
    row_id: str = ""
    """The row's own idempotency key, if it has one.

    The row IDs of a batch contain no whitespace, so the gateway's other row IDs must contain a space.
    """
    line: int = 0
    """The line of the file that contains the row, for messages."""
    is_cash: bool = False


def payout_row_id(window: int, account: str) -> str:
    """Return the row ID with which a stored batch has paid out an account for a window."""
    return normalize_row_id(_PAYOUT_ROW_ID.format(window, account))


def is_payout_row_id(row_id: str) -> bool:
    """Return whether a normalized row ID has the form of `payout_row_id`."""
    return bool(re.fullmatch(_PAYOUT_ROW_ID.format("[0-9]+", ".+@.+"), row_id))


class Case(Enum):
    """What the records show about a row. The table at the top of this module defines the cases."""

    DONE = auto()
    ID_TAKEN = auto()
    AMBIGUOUS = auto()
    MATCHED = auto()
    CHANGED = auto()
    LEFT = auto()


class Verdict(NamedTuple):
    """The case of a row, and the records that prove it."""

    case: Case
    committed: Sequence[Decision] = ()
    """The transactions that have completed the row, or that it contradicts."""
    decline: Decision | None = None
    """The latest decline of a row that is not completed."""


class _Records(NamedTuple):
    """What is known about one row. Only the account's first unpaired row has the last two fields."""

    of_row_id: Sequence[Decision]
    """The committed transaction of the row's ID, if there is one."""
    paired: Sequence[Decision]
    decline: Decision | None
    is_ambiguous: bool = False
    left_over: Sequence[Decision] = ()


def _judge(kind: Kind, row: Row, records: _Records) -> Verdict:
    """Apply the table at the top of this module, line by line."""
    of_row_id, paired, decline, is_ambiguous, left_over = records
    cases = (
        (of_row_id and _fits(kind, row, of_row_id[0]), Verdict(Case.DONE, of_row_id)),
        (of_row_id, Verdict(Case.ID_TAKEN, of_row_id)),
        (is_ambiguous, Verdict(Case.AMBIGUOUS, decline=decline)),
        (paired, Verdict(Case.MATCHED, paired)),
        (left_over and not row.amount_minor, Verdict(Case.MATCHED, left_over)),
        (left_over, Verdict(Case.CHANGED, left_over, decline)),
    )
    return next((verdict for applies, verdict in cases if applies), Verdict(Case.LEFT, decline=decline))


def judge_rows(
    kind: Kind, rows: Sequence[Row], attempts: Sequence[Decision], outcomes: Mapping[str, Decision]
) -> tuple[list[Verdict], list[Decision]]:
    """Return a verdict for each of one account's rows, and the transactions that are left over, newest first.

    ``attempts`` are the batch's decisions for the account, oldest first. ``outcomes`` contains each row ID's
    committed transaction, or else its latest decline.
    """
    of_row_id = {row.row_id: [it] for row in rows if (it := outcomes.get(row.row_id)) and it.is_committed}
    waiting = _number((row.amount_minor, index) for index, row in enumerate(rows) if row.row_id not in of_row_id)
    committed = _number((it.transaction.amount_minor, it) for it in attempts if it.is_committed)
    declines = {it.transaction.amount_minor: it for it in attempts if not it.is_committed}

    is_ambiguous = len(waiting) > 1 and any(amount_minor == 0 for amount_minor, _ in waiting)
    if is_ambiguous:
        committed = {}  # Nobody can tell which transactions belong to the whole balance.
    paired = {index: [committed[key]] for key, index in waiting.items() if key in committed}
    left_over = [decision for key, decision in reversed(committed.items()) if key not in waiting]
    first_unpaired = min({*waiting.values()} - paired.keys(), default=None)

    def gather(index: int, row: Row) -> _Records:
        latest = outcomes.get(row.row_id) if row.row_id else declines.get(row.amount_minor)
        decline = latest if latest and _fits(kind, row, latest) else None
        own = of_row_id.get(row.row_id, ()), paired.get(index, ()), decline
        return _Records(*own, is_ambiguous, left_over) if index == first_unpaired else _Records(*own)

    verdicts = [_judge(kind, row, gather(index, row)) for index, row in enumerate(rows)]
    is_whole_balance_paid = first_unpaired is not None and verdicts[first_unpaired].case is Case.MATCHED
    return verdicts, [] if is_whole_balance_paid else left_over


def _fits(kind: Kind, row: Row, decision: Decision) -> bool:
    """Return whether a decision has the kind, the account and the amount of a row. The amount 0 fits any."""
    earlier = decision.transaction
    is_same_amount = row.amount_minor in (0, earlier.amount_minor)
    return is_same_amount and (earlier.kind, account_of(earlier)) == (kind, row.account)


def _number[Item](items: Iterable[tuple[int, Item]]) -> dict[tuple[int, int], Item]:
    """Key each item by its amount, and by the number of earlier items with that amount."""
    counters = defaultdict[int, Iterator[int]](count)
    return {(amount_minor, next(counters[amount_minor])): item for amount_minor, item in items}


class ErrorCode(IntEnum):
    """The kind of a row's error. The values match interbank.v1.FundingError."""

    NONE = 0
    UNKNOWN_ACCOUNT = 1
    INACTIVE_ACCOUNT = 2
    CHANGED_AMOUNT = 3
    POSSIBLE_REPEAT = 4


class Funds(NamedTuple):
    """The state of an account at its bank."""

    is_active: bool
    posted_minor: int
    available_minor: int


@dataclass(slots=True)
class Progress:
    """What has become of a row. In a withdrawal, the amount 0 stands for a whole balance that is not known yet."""

    row: Row
    error: str = ""
    is_whole_balance: bool = False
    decision: Decision | None = None
    """The row's committed transaction, or else its latest decline."""
    case: Case = Case.LEFT
    error_code: ErrorCode = ErrorCode.NONE

    @property
    def is_done(self) -> bool:
        """Whether the money has moved."""
        return self.decision is not None and self.decision.is_committed

    @property
    def is_left(self) -> bool:
        """Whether a run would order the row."""
        return not (self.is_done or self.error)


class Batch:
    """The rows of a batch, and their progress. ``key`` is the batch's key, as a payment ID.

    Call `add` for each row, and `match` for each account. A preview then calls `check` and `doubt` for each
    account, and `check_ceiling` for each bank.
    """

    def __init__(self, kind: Kind, key: str, currency: str, *, rows_are_new: bool = False) -> None:
        self.kind, self.key, self.rows_are_new = kind, key, rows_are_new
        self.mark = f'{{"batch":"{key}"}}'
        """The metadata of the transactions of its rows with row IDs, whose payment IDs do not reveal the batch."""
        self.rows: list[Progress] = []
        self.by_account: dict[str, list[Progress]] = {}
        """The well-formed rows."""
        self.row_ids: set[str] = set()
        self.warnings: list[str] = []
        self._left_over: dict[str, list[Decision]] = {}
        self._remainders: list[str] = []
        self._currency = currency

    def add(self, progress: Progress) -> None:
        """Append a row. It gets an error if its row ID is repeated, or if only some rows have one."""
        row = progress.row
        if not progress.error and self.by_account and bool(row.row_id) != bool(self.row_ids):
            progress.error = "either every row must have an id, or none"
        if row.row_id in self.row_ids:
            progress.error = f"the id {quote(row.row_id)} is repeated"
        self.rows.append(progress)
        if not progress.error:
            self.by_account.setdefault(row.account, []).append(progress)
            self.row_ids.update(filter(None, [row.row_id]))

    def mark_whole_balance(self, account: str) -> None:
        """Note that an earlier preview has filled in the account's amount, or has found nothing to withdraw."""
        self.by_account.setdefault(account, [Progress(Row(account, 0, ""))])[0].is_whole_balance = True

    def money(self, amount_minor: int) -> str:
        """Format an amount."""
        return format_money(amount_minor, self._currency)

    def match(self, account: str, attempts: Iterable[Decision], outcomes: Mapping[str, Decision]) -> None:
        """Compare an account's rows with the records, replacing the result of any earlier comparison.

        ``attempts`` are the decisions in the account's series, oldest first. ``outcomes`` are those of row IDs.
        """
        progresses = self.by_account.get(account, [])
        own = [it for it in attempts if _fits(self.kind, Row(account, 0, ""), it)]
        verdicts, self._left_over[account] = judge_rows(self.kind, [it.row for it in progresses], own, outcomes)
        waiting = [
            it
            for it, verdict in zip(progresses, verdicts, strict=True)
            if verdict.case not in (Case.DONE, Case.ID_TAKEN)
        ]
        for progress, (case, committed, decline) in zip(progresses, verdicts, strict=True):
            progress.case, progress.decision = case, decline
            progress.error = self._describe_error(account, case, committed, waiting)
            progress.error_code = ErrorCode.CHANGED_AMOUNT if case is Case.CHANGED else ErrorCode.NONE
            if case in (Case.DONE, Case.MATCHED):
                amount_minor = sum(decision.transaction.amount_minor for decision in committed)
                progress.row, progress.decision = progress.row._replace(amount_minor=amount_minor), committed[0]

    def _describe_error(
        self, account: str, case: Case, committed: Sequence[Decision], waiting: list[Progress]
    ) -> str:
        match case:
            case Case.ID_TAKEN:
                earlier = committed[0].transaction
                return (
                    f"the id already belongs to a {earlier.kind.name.lower()} of {_amount_of(earlier)}"
                    f" for {account_of(earlier)}: restore or remove the row, or give it a new id if it is another"
                    " transaction"
                )
            case Case.AMBIGUOUS:
                return f"{account} is on {_list_lines(waiting)}: to withdraw its whole balance, list it only once"
            case Case.CHANGED:
                return (
                    f"{account} already has a {self.kind.name.lower()} of {_amount_of(committed[0].transaction)}"
                    " under this batch name: restore that amount and correct the difference separately, or use a"
                    " new batch name if this is a new batch"
                )
        return ""

    def check(self, account: str, funds: Funds | None) -> None:
        """Fill in an account's whole balance, and report an error if its bank would decline a row."""
        rows = self.by_account[account]
        whole = next((progress for progress in rows if progress.is_whole_balance), None)
        if whole and funds and (whole.is_left or whole.case is Case.MATCHED):
            if whole.is_left and not whole.row.amount_minor:
                whole.row = whole.row._replace(amount_minor=funds.available_minor)
            if rest_minor := funds.posted_minor - (whole.row.amount_minor if whole.is_left else 0):
                key = "a new id in the row" if whole.row.row_id else "a new batch name"
                self._remainders.append(
                    f"{account} keeps {self.money(rest_minor)}: withdraw that later, with {key}"
                )
        left = [progress for progress in rows if progress.is_left and (progress.row.amount_minor or not funds)]
        if left and (problem := self._find_problem([progress.row for progress in left], funds)):
            left[0].error = f"{account} {problem}"
            if not (funds and funds.is_active):
                left[0].error_code = ErrorCode.INACTIVE_ACCOUNT if funds else ErrorCode.UNKNOWN_ACCOUNT

    def _find_problem(self, rows: list[Row], funds: Funds | None) -> str:
        if funds is None:
            return "does not exist"
        if not funds.is_active:
            return "is frozen or closed: unfreeze it, or remove the row"
        if any(row.amount_minor > PAYMENT_MAX for row in rows):
            return f"has an amount above the limit of {self.money(PAYMENT_MAX)}: split the row"
        if self.kind is Kind.WITHDRAWAL and sum(row.amount_minor for row in rows) > funds.available_minor:
            return f"has only {self.money(funds.available_minor)} available: lower the amount"
        return ""

    def doubt(self, account: str, committed: Iterable[Decision]) -> None:
        """Report an error for each row that may repeat a transaction whose row ID the list does not contain.

        ``committed`` are the account's transactions of the batch's kind that have row IDs.
        """
        if self.rows_are_new:
            return
        rows = self.by_account[account]
        listed = {progress.decision.sequence for progress in rows if progress.decision}
        by_amount = defaultdict[int, list[Decision]](list)
        for decision in sorted(committed, key=lambda it: -it.sequence):
            by_amount[decision.transaction.amount_minor].append(decision)
        for progress in rows:
            suspects = self._list_suspects(progress.row, by_amount[progress.row.amount_minor])
            if progress.is_left and (earlier := next((it for it in suspects if it.sequence not in listed), None)):
                cause = (
                    "under another id: restore that id" if progress.row.row_id else "with an id: add that column"
                )
                progress.error_code = ErrorCode.POSSIBLE_REPEAT
                progress.error = (
                    f"{account} already has a {self.kind.name.lower()} of {_amount_of(earlier.transaction)} for"
                    f" {quote(earlier.transaction.memo)}, {cause}, remove the row, or confirm that the rows are"
                    " new"
                )

    def doubt_copy(self, committed: Mapping[str, Sequence[Decision]], now_us: int) -> None:
        """Report an error if all of several rows equal recent ones, as when an export has made new row IDs.

        ``committed`` has the argument of `doubt` for each account.
        """
        recent = {
            Row(account, decision.transaction.amount_minor, decision.transaction.memo)
            for account, decisions in committed.items()
            for decision in decisions
            if decision.decided_at_us >= now_us - _RECENT_US
        }
        is_copy = all(
            it.is_left and Row(it.row.account, it.row.amount_minor, it.row.reason) in recent for it in self.rows
        )
        if is_copy and len(self.rows) > 1 and not self.rows_are_new:
            self.rows[0].error_code = ErrorCode.POSSIBLE_REPEAT
            self.rows[0].error = (
                f"every row equals a {self.kind.name.lower()} of the last five days that has another id: restore"
                " the ids, or confirm that the rows are new"
            )

    def _list_suspects(self, row: Row, equal: Sequence[Decision]) -> Iterator[Decision]:
        """Yield those of the transactions with a row's amount, newest first, that the row may repeat.

        Next month's allowance has the same amounts and reasons too, but it has a new key and intact row IDs.
        """
        is_id_suspect = not row.row_id or SAVED_DATE.fullmatch(row.row_id)
        is_latest = True
        for decision in equal:
            transaction = decision.transaction
            # Without a mark, the batch is unknown. Asking about older ones too would never end.
            may_be_own = is_latest and not transaction.metadata
            has_reason = transaction.memo in (row.reason, LOST_MEMO)
            if transaction.metadata == self.mark or (has_reason and (is_id_suspect or may_be_own)):
                yield decision
            is_latest &= not has_reason

    def check_ceiling(self, bank: str, room_minor: int) -> None:
        """Report an error if the deposits that are left would take a bank above its ceiling."""
        rows = [
            progress for progress in self.rows if progress.is_left and progress.row.account.endswith(f"@{bank}")
        ]
        if (total_minor := sum(progress.row.amount_minor for progress in rows)) > room_minor and rows:
            max(rows, key=lambda progress: progress.row.amount_minor).error = (
                f"the deposits at {bank} add up to {self.money(total_minor)}, but its ceiling leaves room for"
                f" only {self.money(room_minor)}: lower the amounts, or raise the ceiling"
            )

    def list_warnings(self, *, is_complete: bool = False) -> list[str]:
        """Return the remarks about the whole batch. Unless ``is_complete``, long runs of similar ones are cut."""
        cut = list[str] if is_complete else limit
        warnings = [*cut(self._remainders), *self.warnings]
        retried = (progress.row.account for progress in self.rows if progress.is_left and progress.decision)
        if accounts := list(dict.fromkeys(retried)):
            warnings.append(
                f"rows that were declined earlier are tried again, for {shorten(accounts)}: check that nobody has"
                " moved that money by hand"
            )
        repeated = [f"{name} ({_list_lines(rows)})" for name, rows in self.by_account.items() if len(rows) > 1]
        if repeated and not self.row_ids:
            warnings.append(f"these accounts are repeated, and every row counts: {shorten(repeated)}")
        if assumed := [
            progress for progress in self.rows if progress.case is Case.MATCHED and progress.row.row_id
        ]:
            warnings.append(
                f"{self.money(sum(progress.row.amount_minor for progress in assumed))} on {_list_lines(assumed)}"
                f" is skipped, because this batch name has already moved the same amounts without recording"
                f" their ids: if the rows are new, use a new batch name; otherwise, leave them out of later"
                " files"
            )
        removed = [
            f"{_amount_of(decision.transaction)} for {account} is no longer in the file, but was"
            " completed and is not undone"
            for account, decisions in self._left_over.items()
            for decision in decisions
        ]
        return warnings + cut(removed)


def limit(warnings: list[str]) -> list[str]:
    """Return the first few warnings of one kind, and count the others."""
    if (rest := len(warnings) - _WARNINGS_MAX) <= 0:
        return warnings
    return [*warnings[:_WARNINGS_MAX], f"similar warnings apply to {rest:,} more rows"]


def describe_largest(amounts: Iterable[tuple[str, int]], currency: str) -> str:
    """Describe the largest sum for one account. ``amounts`` are pairs of an account and minor units."""
    sums, counts = Counter[str](), Counter[str]()
    for account, amount_minor in amounts:
        sums[account] += amount_minor
        counts[account] += 1
    if not sums:
        return "None"
    [(account, sum_minor)] = sums.most_common(1)
    rows = f", in {counts[account]:,} rows" if counts[account] > 1 else ""
    return f"{format_money(sum_minor, currency)} for {account}{rows}"


def _amount_of(transaction: Transaction) -> str:
    return format_money(transaction.amount_minor, transaction.currency)


def _list_lines(rows: Sequence[Progress]) -> str:
    return f"{'line' if len(rows) == 1 else 'lines'} {shorten([str(progress.row.line) for progress in rows])}"


def shorten(items: Sequence[str]) -> str:
    """Join the first few items, and count the others."""
    rest = len(items) - _EXAMPLES_MAX
    return ", ".join(items[:_EXAMPLES_MAX]) + (f" and {rest:,} more" if rest > 0 else "")


def account_of(transaction: Transaction) -> str:
    """Return the customer's account in a deposit or a withdrawal, written ``user@BANK``."""
    if transaction.kind is Kind.DEPOSIT:
        return f"{transaction.payee}@{transaction.payee_bank}"
    return f"{transaction.payer}@{transaction.payer_bank}"


def is_final_decline(decision: Decision, proposed_after: int) -> bool:
    """Return whether a decision is a decline that a proposal must not try again.

    ``proposed_after`` is the newest sequence number at the time of the proposal. The approver was told of earlier
    declines, and has accepted another attempt. A bank that could not take part has only interrupted the row.
    """
    return (
        not decision.is_committed and decision.reason not in PASSING_REASONS and decision.sequence > proposed_after
    )


def is_derived_id(payment_id: str) -> bool:
    """Return whether a payment ID has the form of those that the gateway derives for rows, tasks and openings."""
    return UUID(payment_id).version == _DERIVED_ID_VERSION


def normalize_row_id(text: str) -> str:
    """Return a row ID without the differences that retyping it or saving it from a spreadsheet can cause.

    Payment IDs are derived from the result, so it must never change. Apply this function only once, because
    removing a space can join characters that a second call would compose. Raises ValueError.
    """
    if not (row_id := "".join(unicodedata.normalize("NFKC", text).casefold().split())):
        raise ValueError("the id is empty: give every row an id")
    if not row_id.isprintable():
        raise ValueError(f"the id {quote(text)} contains an invisible character: remove that character")
    return (row_id.lstrip("0") or "0") if row_id.isdigit() else row_id


def respell_row_id(row_id: str) -> list[str]:
    """Return the other usual spellings of a normalized row ID that is a whole number.

    Programs export the number 42 as ``42.0`` or ``42,00``, which a spreadsheet turns into ``42`` again. All are
    the same row, but they have different payment IDs, so the records must be searched for each.
    """
    if not (number := re.fullmatch(r"([0-9]+)([.,]0+)?", row_id)):
        return []
    spellings = (normalize_row_id(number[1]) + decimals for decimals in ZERO_DECIMALS)
    return [spelling for spelling in spellings if spelling != row_id]
