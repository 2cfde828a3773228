"""Checks the rules that span several decisions: follow-ups of all kinds, reservations and windows."""

from collections import Counter, deque
from collections.abc import Iterable, Iterator, Sequence

from msgspec.structs import replace

from interbank.money import format_money
from nodes.audit.reconcile import Finding, Reconciliation
from nodes.core.followups import Followups, add_followup, check_followup
from nodes.core.kinds import ENDINGS, FOLLOWUPS, GATEWAY_ONLY
from nodes.core.ledger import Entry
from nodes.core.mandates import end_key
from nodes.core.models import LOST_MEMO, Decision, IdempotencyKey, Kind, Outcome, Transaction
from nodes.core.payment_requests import is_approval_of
from nodes.core.records import GATEWAY, BankRecords, GatewayRecords
from nodes.core.settlement import Debt, Window, Windows, window_number
from nodes.core.totals import Totals


class DecisionLogChecker:
    """Pass the gateway's pages to `feed` in order, then call `finish`, and `check_reservations` for each bank."""

    def __init__(self, gateway: GatewayRecords) -> None:
        self._gateway = gateway
        first_records = {each.number: each for each in reversed(gateway.windows)}
        self._unchecked = deque(sorted(first_records.values(), key=lambda window: window.entry))
        self._windows, self._totals = Windows(), Totals()
        self._references: set[IdempotencyKey] = set()
        self._settlements: list[Transaction] = []
        self._reserved = Counter[tuple[str, str]]()
        """The open authorizations, by (bank, user)."""

    def feed(self, page: Sequence[Decision]) -> Iterator[Finding]:
        """Check the windows that end before the last decision of this page."""
        committed, plain, unchecked = Outcome.COMMITTED, Kind.PAYMENT, self._unchecked
        for decision in page:
            while unchecked and unchecked[0].until < decision.sequence:
                yield from self._check_range(unchecked.popleft())
            self._totals.sequence, transaction = decision.sequence, decision.transaction
            if decision.outcome != committed:
                continue
            if unchecked:
                self._totals.add(transaction)
            if transaction.kind is not plain or transaction.reference:
                self._reserved[transaction.payer_bank, transaction.payer] += _reserved_by(transaction)
                if transaction.reference:
                    self._references.add(transaction.mandate or transaction.reference)
                if transaction.kind is Kind.SETTLEMENT:
                    self._settlements.append(transaction)

    def finish(self) -> Iterator[Finding]:
        """Check the remaining windows, the settlements and the follow-ups."""
        while self._unchecked:
            yield from self._check_range(self._unchecked.popleft())
        yield from _check_settlements(self._gateway.windows, self._settlements)
        if self._references:
            yield from self._check_followups()

    def check_reservations(self, bank: BankRecords, reconciliation: Reconciliation) -> Iterator[Finding]:
        """Compare a bank's reservations with the open authorizations, as far as their decisions have arrived."""
        expected = Counter({user: minor for (name, user), minor in self._reserved.items() if name == bank.name})
        for transaction in reconciliation.unposted[bank.name]:
            expected[transaction.payer] -= _reserved_by(transaction) * (transaction.payer_bank == bank.name)
        for entry in reconciliation.undecided[bank.name]:
            expected[entry.debit_account] += _reserved_by(entry)
        for account in bank.accounts:
            if account.reserved != (open_minor := expected[account.name] * account.is_customer):
                reserved, due = (format_money(each, account.currency) for each in (account.reserved, open_minor))
                message = f"account {account.name} has {reserved} reserved; its open authorizations are {due}"
                yield Finding("reservation", bank.name, message)

    def _check_range(self, window: Window) -> Iterator[Finding]:
        """Require that a window is what closing the open one would give now."""
        current = self._windows.current(self._totals)
        if window.is_recovered:
            current = replace(current, number=max(current.number, window.number), flows=window.flows)
        if (window.number, window.after, window.until) != (current.number, current.after, current.until):
            yield _window_finding(window, f"is not window {current.number}, after decision {current.after}")
        elif window.flows != current.flows:
            yield _window_finding(window, f"differs from decisions {window.after + 1} to {window.until}")
        self._windows.record(current)

    def _check_followups(self) -> Iterator[Finding]:
        """Read the decisions again, keeping only those that others refer to, and apply the rules once more."""
        originals: dict[IdempotencyKey, Transaction] = {}
        followups: dict[IdempotencyKey, Followups] = {}
        for page in self._gateway.decisions():
            for transaction in [each.transaction for each in page if each.outcome == Outcome.COMMITTED]:
                if reference := transaction.reference:
                    earlier = followups.get(reference)
                    original = originals.get(transaction.mandate or reference)
                    is_revoked = transaction.mandate is not None and end_key(transaction.mandate) in followups
                    if error := _check_followup(transaction, original, earlier, is_revoked=is_revoked):
                        yield Finding("follow-up", GATEWAY, f"committed, although {error}", transaction.key)
                    else:
                        followups[reference] = add_followup(earlier, transaction.kind, transaction.amount_minor)
                if transaction.kind is Kind.AUTHORIZATION and transaction.key in followups:
                    yield Finding("follow-up", GATEWAY, "an earlier transaction refers to it", transaction.key)
                if transaction.key in self._references:
                    originals[transaction.key] = transaction


def _reserved_by(record: Transaction | Entry) -> int:
    if record.kind in ENDINGS:
        return -record.amount_minor - record.released_minor
    return record.amount_minor if record.kind is Kind.AUTHORIZATION else 0


def _check_followup(
    transaction: Transaction, original: Transaction | None, earlier: Followups | None, *, is_revoked: bool
) -> str | None:
    if transaction.kind not in FOLLOWUPS:
        return "its kind refers to no other transaction"
    # A recovery cannot order what it finds at the banks against what only the gateway had recorded.
    is_recovered = transaction.memo == LOST_MEMO
    if is_recovered and transaction.request_key and earlier and earlier.kind in GATEWAY_ONLY:
        earlier = None
    if reason := check_followup(transaction, original, earlier):
        return f"it had to be declined: {reason.name.lower().replace('_', ' ')}"
    if is_revoked and transaction.kind is Kind.CHARGE and not is_recovered:
        return "its mandate had been revoked"
    if transaction.request_key:
        _, merchant = transaction.request_key
        is_lost = is_recovered and original is None and transaction.payee == merchant
        return None if is_lost or is_approval_of(transaction, original) else "its request asks for something else"
    accounts = [(transaction.payer, transaction.payer_bank), (transaction.payee, transaction.payee_bank)]
    if transaction.kind is Kind.REFUND:
        accounts.reverse()
    if original and accounts != [(original.payer, original.payer_bank), (original.payee, original.payee_bank)]:
        return "its accounts are not those of its original"
    return None


def _check_settlements(records: Iterable[Window], settlements: Iterable[Transaction]) -> Iterator[Finding]:
    """Require that settling changes no report, and that it cancels exactly the window's debts."""
    windows: dict[int, Window] = {}
    for window in records:
        unsettled = replace(window, settled_at_us=0, settled_by="", reference="", entry=0)
        if (closed := windows.get(window.number)) and replace(closed, entry=0) != unsettled:
            yield _window_finding(window, "was changed after it had closed")
        windows[window.number] = window
    paid = {number: Counter[tuple[str, str]]() for number in sorted(windows)}
    currency = ""
    for transaction in settlements:
        currency = transaction.currency
        number, pair = window_number(transaction), (transaction.payee_bank, transaction.payer_bank)
        # A recovered window also stands for the lost ones before it.
        covering = number if number in paid else next((each for each in paid if each > number), None)
        if covering is None or transaction.reference != Debt(number, *pair, 0, "").reference:
            yield Finding("window", GATEWAY, "it settles no debt of a closed window", transaction.key)
        else:
            paid[covering][pair] += transaction.amount_minor
    for number, window in windows.items():
        owed = Counter({(debt.debtor, debt.creditor): debt.amount_minor for debt in window.debts()})
        if window.is_recovered:
            owed = Counter({(a, b): flow.gross_minor for a in window.flows for b, flow in window.flows[a].items()})
        for pair in sorted({*paid[number], *(owed if window.settled_at_us else ())}):
            if paid[number][pair] != owed[pair]:
                flow = window.flows.get(pair[0], {}).get(pair[1])
                debt, settled = (
                    format_money(minor, flow.currency if flow else currency)
                    for minor in (owed[pair], paid[number][pair])
                )
                amounts = f"{debt}, but {settled} were settled"
                yield _window_finding(window, f"has a debt of {' to '.join(pair)} of {amounts}")


def _window_finding(window: Window, message: str) -> Finding:
    return Finding("window", GATEWAY, f"window {window.number} {message}")
