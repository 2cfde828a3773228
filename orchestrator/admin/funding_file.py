"""Deposits or withdraws the amounts in a CSV file, so that a repeat moves only the money that has not moved yet.

The operator gives each *batch* a key. A transaction's payment ID is derived from that key, the account, and the
number of earlier attempts on that account in the batch. It depends neither on a row's position nor on its content,
so the gateway's records alone show what the batch has done, however the file has been edited:

    an account's rows, compared with its committed amounts   action
    -------------------------------------------------------  ----------------------------------------------
    a row has the same amount                                skip the row
    a row is left over                                       order it under the account's next unused ID
    a committed amount is left over                          warn, because removing a row undoes nothing
    both are left over                                       report an error: a completed row was changed

A row with a value in the column ``id`` belongs to no batch. Its payment ID is derived only from that *row ID* and
the number of earlier attempts, so it is committed once, whichever files and batches contain it. Using a row ID for
another account, amount or kind is an error. If the row ID is unused, the table above still applies, because the
batch may have begun without row IDs.

An account's rows are ordered one at a time. Two runs at once therefore use the same IDs, and cannot both commit.
"""

import unicodedata
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import NamedTuple

from interbank import IdempotencyConflict
from interbank.money import PAYMENT_MAX, fold_currency, format_money, parse_amount
from interbank.names import normalize_account
from interbank.payment_files import file_payment_id
from interbank.sanitize import quote, validate_memo
from interbank.spreadsheets import Header, LocalAmounts
from interbank.v1.account_pb2 import ChangeAccountRequest, ChangeAccountResponse
from interbank.v1.operator_pb2 import BankStatus
from interbank.v1.payment_pb2 import ACCOUNT_STATUS_ACTIVE, OUTCOME_COMMITTED, Balance, Payment, TransactionKind
from nodes.common.csv_files import IGNORE_ADVICE, read_csv, refuse_rounded_number, refuse_split_amount
from nodes.common.errors import CommandError
from nodes.core.models import BY_OPERATOR, Kind, Reason
from orchestrator.admin.client import AdminClient, query_banks
from orchestrator.admin.users import confirm
from orchestrator.config.topology import ClusterConfig

_KINDS = Kind.DEPOSIT, Kind.WITHDRAWAL
_WHOLE_BALANCE = "all"
_ROW_ID_MARK = "1d1d"
"""Precedes the attempt's number in the payment ID of a row that has a row ID."""
_CONCURRENT_ACCOUNTS = 16
_SEARCH_PAGE = 500
_EXAMPLES_MAX = 5


class Row(NamedTuple):
    """A row of the file. ``amount_minor`` is 0 for a whole balance, until that balance has been read."""

    line: int
    account: str
    amount_minor: int
    reason: str
    row_id: str
    """The normalized value of the column ``id``. It is empty if the file has no such column."""


@dataclass
class Plan:
    """The rows that a run would order, and the amounts of the rows that earlier runs have completed."""

    rows: list[Row] = field(default_factory=list)
    earlier_minor: list[int] = field(default_factory=list)
    has_row_ids: bool = False
    empty: int = 0
    """The number of whole balances that are skipped because nothing is available."""
    warnings: list[str] = field(default_factory=list)


class FundingFile:
    """One run of the batch ``key``, whose transactions are all of ``kind``. Call `read`, and then `run`.

    Both methods can raise `interbank.ClientError`.
    """

    def __init__(self, config: ClusterConfig, gateway: AdminClient, kind: Kind, key: str) -> None:
        self._config, self._gateway, self._kind = config, gateway, kind
        self._batch = f"{kind.name} {key}"
        self._money = partial(format_money, currency=config.currency)
        self._plan = Plan()
        self._errors: list[tuple[int, str]] = []
        self._attempts = Counter[str]()
        """The next unused number of each series of payment IDs, by the series' first ID."""
        self._identified: dict[str, Payment] = {}
        """The committed transaction of each row ID, by the first ID of its series."""
        self._lookalikes: set[tuple[str, int, str]] = set()
        """The account, amount and reason of each of those transactions."""
        self._matched: list[Row] = []
        """The rows that count as completed because of the batch's committed amounts."""
        self._room_minor: dict[str, int] = {}
        """The room under the ceiling of each bank that has reported one."""

    def read(self, source: Path, encoding: str, reason: str, ignored_columns: Collection[str]) -> Plan:
        """Compare the file with the cluster, and change nothing. Raises `CommandError` with all of its errors.

        ``reason`` applies to the rows that have none of their own.
        """
        by_account = _group(list(self._parse(*read_csv(source, encoding), reason, ignored_columns)))
        committed = self._load_committed()
        balances = self._load_balances({account.partition("@")[2] for account in by_account})
        for account, rows in by_account.items():
            try:
                self._plan_account(self._skip_identified(rows), committed[account], balances.get(account))
            except ValueError as error:
                self._errors.append((rows[0].line, f"{account} {error}"))
        if self._kind is Kind.DEPOSIT:
            self._check_ceilings()
        if errors := [f"{source}, line {line}: {error}" for line, error in sorted(self._errors)]:
            raise CommandError("\n".join(["no money was moved, because the file has errors:", *errors]))
        repeated = [f"{name} ({_list_lines(rows)})" for name, rows in by_account.items() if len(rows) > 1]
        if repeated and not self._plan.has_row_ids:
            self._plan.warnings.append(f"these accounts are repeated, and every row counts: {_shorten(repeated)}")
        if assumed := sorted(row for row in self._matched if row.row_id):
            self._plan.warnings.append(
                f"{self._money(sum(row.amount_minor for row in assumed))} on {_list_lines(assumed)} is skipped,"
                " because this --id has already moved the same amounts without recording their ids: if the rows"
                " are new, use a new --id; otherwise, leave them out of later files"
            )
        self._plan.warnings += [
            f"{self._money(minor)} for {account} is no longer in the file, but was completed and is not undone"
            for account, amounts in committed.items()
            for minor in amounts
        ]
        return self._plan

    def _parse(
        self, separator: str, lines: list[tuple[int, list[str]]], reason: str, ignored: Collection[str]
    ) -> Iterator[Row]:
        line, titles = lines[0] if lines else (1, [])
        advice = f"{IGNORE_ADVICE}; every row is then a {self._kind.name.lower()}, whatever that column contains"
        try:
            header = Header(titles, ("account", "amount"), ("currency", "reason", "id"), ignored, advice)
        except ValueError as error:
            self._errors.append((line, str(error)))
            return
        if len(lines) == 1:
            self._errors.append((line, "no rows follow the header"))
        if header.ignored:
            self._plan.warnings.append(f"these columns are ignored: {', '.join(map(quote, header.ignored))}")
        self._plan.has_row_ids = "id" in header.columns
        amounts, first_lines = LocalAmounts(), dict[str, int]()
        for line, cells in lines[1:]:
            try:
                values = header.match(cells, separator)
                refuse_split_amount(header, cells, separator, "amount")
                if fold_currency(values.get("currency", "")) not in ("", self._config.currency):
                    raise ValueError(f"the currency must be {self._config.currency}")
                amount_minor = self._parse_amount(
                    amounts.delocalize(line, values["amount"], separator), values["amount"]
                )
                row_id = _parse_row_id(values["id"]) if "id" in values else ""
                if row_id and first_lines.setdefault(row_id, line) != line:
                    raise ValueError(
                        f"the id {quote(values['id'])} is also on line {first_lines[row_id]}: remove a row that is"
                        " repeated, or give each row its own id"
                    )
                account = normalize_account(values["account"])
                yield Row(line, account, amount_minor, parse_reason(values.get("reason") or reason), row_id)
            except ValueError as error:
                self._errors.append((line, str(error)))
        self._errors = self._errors or list(amounts.find_ambiguous())

    def _parse_amount(self, text: str, as_written: str) -> int:
        if text.lower() == _WHOLE_BALANCE and self._kind is Kind.WITHDRAWAL:
            return 0
        try:
            amount_minor = parse_amount(text, self._config.currency)
        except ValueError as error:
            problem = str(error).replace(quote(text), quote(as_written))
            if any(sign in text for sign in "-\u2212("):  # A debit must not be corrected into a credit.
                problem = (
                    f"{quote(as_written)} may be negative, but every row is a {self._kind.name.lower()} of a"
                    " positive amount: put deposits and withdrawals into separate files, without signs"
                )
            raise ValueError(f"amount: {problem}") from None
        if not amount_minor:
            raise ValueError("the amount is zero: remove the row")
        return amount_minor

    def _load_committed(self) -> defaultdict[str, list[int]]:
        """Return the batch's committed amounts by account, and note the used row IDs and payment IDs."""
        committed = defaultdict[str, list[int]](list)
        for kind in _KINDS if self._plan.has_row_ids else [self._kind]:
            for found in self._gateway.search_payments(kind=kind, page_size=_SEARCH_PAGE):
                payment = found.payment
                account, is_committed = _account_of(payment), payment.outcome == OUTCOME_COMMITTED
                series, attempt = f"{payment.payment_id[:-4]}0000", int(payment.payment_id[-4:], 16)
                if series.endswith(f"{_ROW_ID_MARK}0000"):
                    if is_committed:
                        self._identified[series] = payment
                        self._lookalikes.add((account, payment.amount_minor, payment.memo))
                elif kind is self._kind and series[:-8] == file_payment_id(account, self._batch, 0)[:-8]:
                    series, attempt = file_payment_id(account, self._batch, 0), int(payment.payment_id[-8:], 16)
                    if is_committed:
                        committed[account].append(payment.amount_minor)
                else:
                    continue
                self._attempts[series] = max(self._attempts[series], attempt + 1)
        return committed

    def _payment_id(self, row: Row, attempt: int = 0) -> str:
        if row.row_id:
            return file_payment_id("", row.row_id, int(f"{_ROW_ID_MARK}0000", 16) + attempt)
        return file_payment_id(row.account, self._batch, attempt)

    def _load_balances(self, banks: set[str]) -> dict[str, Balance]:
        balances: dict[str, Balance] = {}
        for bank in sorted(banks.intersection(self._config.banks)):
            listed = self._gateway.list_accounts(bank=bank)
            if listed.unavailable_banks:
                raise CommandError(f"no money was moved, because {bank} is unavailable: repeat the command later")
            statuses, _ = query_banks(self._config, lambda node: node.status().bank, [bank])
            # A remote bank may accept calls only from the gateway. It still enforces both rules in its votes.
            status = statuses.get(bank, BankStatus())
            if bank not in statuses and self._kind is Kind.DEPOSIT:
                self._plan.warnings.append(f"the ceiling of {bank} cannot be checked, so it may decline some rows")
            if status.HasField("ceiling_room_minor"):
                self._room_minor[bank] = status.ceiling_room_minor
            if self._config.banks[bank].ledger or status.HasField("own_ledger"):
                raise CommandError(
                    f"no money was moved, because {bank} has its own ledger: remove its rows, and enter them there"
                )
            balances.update((balance.account, balance) for balance in listed.accounts)
        return balances

    def _check_ceilings(self) -> None:
        for bank, room_minor in self._room_minor.items():
            rows = [row for row in self._plan.rows if row.account.endswith(f"@{bank}")]
            if (total_minor := sum(row.amount_minor for row in rows)) > room_minor:
                problem = (
                    f"the deposits at {bank} add up to {self._money(total_minor)}, but its ceiling leaves room for"
                    f" only {self._money(room_minor)}: lower the amounts, or raise the ceiling"
                )
                self._errors.append((max(rows, key=lambda row: row.amount_minor).line, problem))

    def _skip_identified(self, rows: list[Row]) -> list[Row]:
        """Return the rows whose row IDs no transaction has used, and report those that contradict one."""
        unused = []
        for row in rows:
            if not (earlier := self._identified.get(self._payment_id(row))):
                unused.append(row)
                continue
            account, amount_minor = _account_of(earlier), earlier.amount_minor
            if (Kind(earlier.kind), account) == (self._kind, row.account) and row.amount_minor in (
                0,
                amount_minor,
            ):
                self._plan.earlier_minor.append(amount_minor)
            else:
                problem = (
                    f"the id already belongs to a {Kind(earlier.kind).name.lower()} of {self._money(amount_minor)}"
                    f" for {account}: restore or remove the row, or give it a new id if it is another transaction"
                )
                self._errors.append((row.line, problem))
        return unused

    def _plan_account(self, rows: list[Row], committed: list[int], balance: Balance | None) -> None:
        """Plan one account's rows, and remove their amounts from ``committed``. Raises ValueError."""
        if not rows:
            return
        plan, first = self._plan, rows[0]
        if balance is None:
            raise ValueError("does not exist: `cluster account ls` lists the accounts")
        if len(rows) > 1 and not all(row.amount_minor for row in rows):
            raise ValueError(f"is on {_list_lines(rows)}: to withdraw its whole balance, list it only once")
        pending = (
            self._skip_completed(rows, committed)
            if first.amount_minor
            else self._plan_payout(first, committed, balance)
        )
        # Nothing else shows that a file has lost its column of row IDs since an earlier run.
        if any(
            not row.row_id and (row.account, row.amount_minor, row.reason) in self._lookalikes for row in pending
        ):
            raise ValueError(
                "already has a transaction with this amount and reason, from a file with the column id: add that"
                " column, or give another reason if this row is new"
            )
        if pending and balance.status != ACCOUNT_STATUS_ACTIVE:
            raise ValueError("is frozen or closed: unfreeze it, or remove the row")
        if any(row.amount_minor > PAYMENT_MAX for row in pending):
            raise ValueError(f"has an amount above the limit of {self._money(PAYMENT_MAX)}: split the row")
        if self._kind is Kind.WITHDRAWAL and sum(row.amount_minor for row in pending) > balance.available_minor:
            raise ValueError(f"has only {self._money(balance.available_minor)} available: lower the amount")
        plan.rows += pending

    def _skip_completed(self, rows: list[Row], committed: list[int]) -> list[Row]:
        pending = []
        for row in rows:
            if row.amount_minor in committed:
                committed.remove(row.amount_minor)
                self._matched.append(row)
                self._plan.earlier_minor.append(row.amount_minor)
            else:
                pending.append(row)
        if pending and committed:
            raise ValueError(
                f"already has a {self._kind.name.lower()} of {self._money(committed[0])} under this --id: restore"
                " that amount and correct the difference separately, or use a new --id if this is a new batch"
            )
        return pending

    def _plan_payout(self, row: Row, committed: list[int], balance: Balance) -> list[Row]:
        amount_minor = 0 if committed else balance.available_minor
        if committed:
            self._matched.append(row._replace(amount_minor=sum(committed)))
            self._plan.earlier_minor.append(sum(committed))
            committed.clear()
        elif not amount_minor:
            self._plan.empty += 1
        if rest_minor := balance.posted_minor - amount_minor:
            key = "a new id in the row" if row.row_id else "a new --id"
            self._plan.warnings.append(
                f"{row.account} keeps {self._money(rest_minor)}: withdraw that later, with {key}"
            )
        return [row._replace(amount_minor=amount_minor)] if amount_minor else []

    def run(self, actor: str, progress: Callable[[int], None]) -> dict[Row, Reason]:
        """Order the planned rows, and return the declined ones. ``progress`` gets the number of decided rows."""
        reasons: dict[Row, Reason] = {}

        def order_each(rows: list[Row]) -> dict[Row, Reason]:
            return {row: Reason(self._order(row, actor).payment.reason) for row in rows}

        threads = ThreadPoolExecutor(_CONCURRENT_ACCOUNTS)
        try:
            for done in as_completed(
                [threads.submit(order_each, rows) for rows in _group(self._plan.rows).values()]
            ):
                reasons |= done.result()
                progress(len(reasons))
        except IdempotencyConflict as error:
            raise CommandError(
                "another run has ordered these rows: repeat the command to see what is left"
            ) from error
        finally:
            threads.shutdown(cancel_futures=True)
        return {row: reason for row, reason in sorted(reasons.items()) if reason}

    def _order(self, row: Row, actor: str) -> ChangeAccountResponse:
        series = self._payment_id(row)
        while True:
            request = ChangeAccountRequest(
                payment_id=self._payment_id(row, self._attempts[series]),
                kind=TransactionKind.ValueType(self._kind),
                account=row.account,
                amount_minor=row.amount_minor,
                currency=self._config.currency,
                actor=actor,
                memo=row.reason,
            )
            self._attempts[series] += 1
            try:
                response = confirm(partial(self._gateway.change_account, request))
            except IdempotencyConflict:
                if self._is_used_for_something_else(row, request.payment_id):
                    continue
                raise
            # A decline that was recovered from a ledger has lost its kind, so the search did not find its ID.
            if not (response.replayed and response.payment.reason):
                return response

    def _is_used_for_something_else(self, row: Row, payment_id: str) -> bool:
        # An operator who guesses the key can use an ID for a freeze, which must not block the batch.
        def is_rival(payment: Payment) -> bool:
            if row.row_id:
                return Kind(payment.kind) in _KINDS
            return (Kind(payment.kind), _account_of(payment)) == (self._kind, row.account)

        return any(
            found.initiator == BY_OPERATOR and not is_rival(found.payment)
            for found in self._gateway.search_payments(payment_id=payment_id)
        )


def _account_of(payment: Payment) -> str:
    return payment.payee_account if Kind(payment.kind) is Kind.DEPOSIT else payment.payer_account


def _parse_row_id(text: str) -> str:
    """Return a row ID without the differences that retyping it or saving it from a spreadsheet can cause.

    Payment IDs are derived from the result, so it must never change. Raises ValueError.
    """
    refuse_rounded_number(text, "id")
    if not (row_id := "".join(unicodedata.normalize("NFKC", text).casefold().split())):
        raise ValueError("the id is empty: give every row an id, or pass `--ignore-column id` to use none")
    if not row_id.isprintable():
        raise ValueError(f"the id {quote(text)} contains an invisible character: remove that character")
    return (row_id.lstrip("0") or "0") if row_id.isdigit() else row_id


def parse_reason(text: str) -> str:
    """Return a reason on one line. Raises ValueError if the gateway would refuse it."""
    if not (reason := " ".join(text.split())):
        raise ValueError("the reason must not be empty")
    try:
        validate_memo(reason)
    except ValueError as error:
        raise ValueError(f"the reason {error}") from None
    return reason


def _list_lines(rows: Sequence[Row]) -> str:
    return f"{'line' if len(rows) == 1 else 'lines'} {_shorten([str(row.line) for row in rows])}"


def _shorten(items: Sequence[str]) -> str:
    rest = len(items) - _EXAMPLES_MAX
    return ", ".join(items[:_EXAMPLES_MAX]) + (f" and {rest:,} more" if rest > 0 else "")


def _group(rows: Sequence[Row]) -> dict[str, list[Row]]:
    by_account = defaultdict[str, list[Row]](list)
    for row in rows:
        by_account[row.account].append(row)
    return by_account
