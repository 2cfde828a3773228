"""Adds up a bank's journal, and compares the sums with the bank's accounts and holds."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence

from interbank.money import format_amount, format_money
from nodes.audit.checkpoint import LedgerCheckpoint
from nodes.audit.effects import TRANSFERS, is_customer, reserved_by
from nodes.audit.record_types import Account, AccountStatus, Entry, Hold
from nodes.core.models import Kind, Outcome

_STATUS_AFTER = {
    Kind.FREEZE: AccountStatus.FROZEN,
    Kind.UNFREEZE: AccountStatus.ACTIVE,
    Kind.CLOSE: AccountStatus.CLOSED,
}


class Balances:
    """Recomputes a bank's balances from its journal.

    Pass the pages of the journal to `add` in order, and then call `compare`.
    """

    def __init__(self, since: LedgerCheckpoint) -> None:
        self._posted = defaultdict[str, int](int, since.posted)
        """Credits minus debits, for every account that a committed entry names."""
        self._reserved = Counter(since.reserved)
        self._statuses = dict(since.statuses)

    def checkpoint(self) -> LedgerCheckpoint:
        """Return the sums accumulated so far, for use in an audit checkpoint."""
        return LedgerCheckpoint(self._posted, +self._reserved, self._statuses)

    def add(self, page: Iterable[Entry]) -> None:
        """Apply the committed entries of the next page."""
        posted, committed, payment = self._posted, Outcome.COMMITTED, Kind.PAYMENT
        for entry in page:
            if entry.outcome != committed:
                continue
            kind, debit = entry.kind, entry.debit_account
            moved_minor = entry.amount_minor if kind in TRANSFERS else 0
            posted[debit] -= moved_minor
            posted[entry.credit_account] += moved_minor
            if kind is not payment and is_customer(debit):
                if change_minor := reserved_by(entry):
                    self._reserved[debit] += change_minor
                if kind in _STATUS_AFTER and self._statuses.get(debit) is not AccountStatus.CLOSED:
                    self._statuses[debit] = _STATUS_AFTER[kind]

    def compare(self, accounts: Sequence[Account], holds: Sequence[Hold]) -> Iterator[str]:
        """Yield a message for each discrepancy between the accounts, the holds and the journal."""
        held, missing, opening = Counter[str](), set(self._posted), set[str]()
        for hold in holds:
            held[hold.debit_account] += _held_by(hold)
            missing.add(hold.debit_account)
            (opening if hold.kind is Kind.OPEN else missing).add(hold.credit_account)
        totals, first_customers = Counter[str](), dict[bool, str]()
        for account in accounts:
            missing.discard(account.name)
            totals[account.currency] += account.posted
            if is_customer(account.name):
                first_customers.setdefault(account.is_external, account.name)
            if account.name in opening:
                yield f"account {account.name} already exists, but a pending transaction is about to open it"
            yield from self._compare_account(account, held[account.name])
        if len(first_customers) > 1:  # No hash chain covers the mark, which would allow any overdraft.
            external, internal = first_customers[True], first_customers[False]
            yield (
                f"account {external} is marked as external (kept in the bank's own ledger), but account"
                f" {internal} is not"
            )
        for name in sorted(missing):
            yield f"account {name} is missing, but the journal or a hold refers to it"
        for currency, total_minor in totals.items():
            if total_minor:
                yield (
                    f"the accounts in {currency} sum to {format_amount(total_minor, currency)}, but should sum to"
                    " 0"
                )

    def _compare_account(self, account: Account, held_minor: int) -> Iterator[str]:
        name, currency = account.name, account.currency
        if not is_customer(name) and not name.endswith(f"/{currency}"):
            yield f"account {name} is in {currency}, which does not match the currency in its name"
        if account.reserved != self._reserved[name]:
            found, due = (format_amount(minor, currency) for minor in (account.reserved, self._reserved[name]))
            yield f"account {name} has {found} reserved, but according to the journal it should have {due}"
        if account.status != (status := self._statuses.get(name, AccountStatus.ACTIVE)):
            yield f"account {name} is not {status.name.lower()}, but according to the journal it should be"
        actual, expected = (account.posted, account.held), (self._posted.get(name, 0), held_minor)
        if actual != expected:
            found, due = (
                " / ".join(format_amount(minor, currency) for minor in pair) for pair in (actual, expected)
            )
            yield (
                f"account {name} has posted / held amounts of {found}, but according to the journal and the holds"
                f" they should be {due}"
            )
        available_minor = account.posted - account.held - account.reserved
        if available_minor < 0 and is_customer(name) and not account.is_external:
            yield f"account {name} is overdrawn: {format_money(available_minor, currency)}"


def _held_by(hold: Hold) -> int:
    """Return the amount that a hold sets aside, in minor units.

    A void or an expiry sets nothing aside. Neither does a capture at the payer's bank, where the money is already
    reserved.
    """
    is_reserved = hold.kind is Kind.CAPTURE and is_customer(hold.debit_account)
    return 0 if is_reserved or hold.kind in (Kind.VOID, Kind.EXPIRY) else hold.amount_minor
