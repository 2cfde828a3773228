"""Compares the decisions on payments with the records of banks, holds and clients, one payment at a time."""

from collections.abc import Collection, Iterator, Mapping
from itertools import compress
from typing import NamedTuple

from interbank.sanitize import escape_unprintable
from nodes.core.ledger import Entry, Hold, clearing_account
from nodes.core.models import UNKNOWN_USER, Decision, Outcome, Payment, PaymentKey, TransactionKey
from nodes.core.records import (
    BankRecords,
    ClientReceipt,
    GatewayRecords,
    decision_from_row,
    entry_from_row,
    last_gateway_recovery,
)
from nodes.core.validation import format_payment_id


class Finding(NamedTuple):
    """One thing that is wrong: which check found it, at which node, and for which payment, if any."""

    check: str
    node: str
    said: str
    key: PaymentKey | None = None

    def __str__(self) -> str:
        """Write it on one line."""
        said = self.said
        if self.key is not None:
            payment_id, payer = self.key
            said = f"payment {format_payment_id(payment_id)} of {payer}: {said}"
        # A faulty bank's books may contain names with control characters, which could erase earlier findings.
        return escape_unprintable(f"{self.check}: {self.node}: {said}")


class _Decided(NamedTuple):
    epoch: int
    payment: Payment
    outcome: int

    @property
    def is_committed(self) -> bool:
        return self.outcome == Outcome.COMMITTED


class Reconciliation:
    """Compares what was decided on the payments in ``keys`` with what banks and clients have on record."""

    def __init__(self, gateway: GatewayRecords, keys: Collection[PaymentKey]) -> None:
        self.findings: list[Finding] = []
        self.in_transit: dict[str, int] = {}
        self._epoch = gateway.epoch
        self._is_rebuilt = last_gateway_recovery(gateway.recoveries) is not None
        self._resolved = {each.transaction: each.commit for each in gateway.resolutions}
        self._keys = keys
        self._decided: dict[PaymentKey, _Decided] = {}
        for page in gateway.decisions():
            is_wanted = map(keys.__contains__, zip(page[2], page[3], strict=True))
            for row in compress(zip(*page, strict=True), is_wanted):
                self._add_decision(decision_from_row(row))

    def _add_decision(self, decision: Decision) -> None:
        key = decision.payment.key
        if key in self._decided:
            self._find("exactly once", "gateway", key, f"decided twice, again as number {decision.sequence}")
        self._decided[key] = _Decided(decision.epoch, decision.payment, decision.outcome)

    def _find(self, check: str, node: str, key: PaymentKey, said: str) -> None:
        self.findings.append(Finding(check, node, said, key))

    def look_at(self, bank: BankRecords) -> None:
        """Compare a bank's journal and holds with the decisions."""
        posted: set[PaymentKey] = set()
        ended: set[TransactionKey] = set()
        for entry in self._entries(bank):
            ended.add(entry[:3])
            self._check_entry(bank.name, entry, (entry.payment_id, entry.payer), posted)
        held = {hold.key: hold for hold in bank.holds if hold.key in self._keys}
        for hold in held.values():
            if hold[:3] in ended and hold.key not in posted:
                self._find("holds", bank.name, hold.key, "held here, although it was aborted")
            self._check_hold(bank.name, hold, hold.key in posted)
        for key, decided in self._decided.items():
            if decided.is_committed and bank.name in decided.payment.banks and key not in posted:
                self._check_unposted(bank.name, key, decided, held.get(key))

    def _entries(self, bank: BankRecords) -> Iterator[Entry]:
        for page in bank.entries():
            is_wanted = map(self._keys.__contains__, zip(page[1], page[2], strict=True))
            yield from map(entry_from_row, compress(zip(*page, strict=True), is_wanted))

    def _check_entry(self, bank: str, entry: Entry, key: PaymentKey, posted: set[PaymentKey]) -> None:
        decided = self._decided.get(key)
        is_same_try = decided is not None and decided.is_committed and decided.epoch == entry.epoch
        if entry.outcome != Outcome.COMMITTED:
            if is_same_try:
                self._find(
                    "atomicity", bank, key, f"aborted here, committed by the gateway in epoch {entry.epoch}"
                )
            return
        if key in posted:
            self._find("exactly once", bank, key, "posted more than once")
        posted.add(key)
        if not is_same_try and self._resolved.get((*key, entry.epoch)):
            self._add_resolved(entry)
        elif decided is None:
            self._find("atomicity", bank, key, "posted here, but the gateway has no decision on it")
        elif not is_same_try:
            decision = f"{_name(decided.outcome)} in epoch {decided.epoch}"
            said = f"posted here for epoch {entry.epoch}; the gateway's decision is: {decision}"
            self._find("atomicity", bank, key, said)
        elif _moved(entry) != _due(bank, decided.payment):
            self._find(
                "atomicity",
                bank,
                key,
                f"posted as {_show(*_moved(entry))}; the decision was {_show(*_due(bank, decided.payment))}",
            )

    def _add_resolved(self, entry: Entry) -> None:
        """Count money moved here by an operator's commit without a decision, until all banks have posted it."""
        sign = entry.credit_account.startswith("@") - entry.debit_account.startswith("@")
        in_transit = self.in_transit.get(entry.currency, 0) + sign * entry.amount_minor
        self.in_transit[entry.currency] = in_transit

    def _check_hold(self, bank: str, hold: Hold, is_posted: bool) -> None:
        decided = self._decided.get(hold.key)
        if is_posted:
            self._find("holds", bank, hold.key, "held here, although it is posted")
        elif hold.epoch > self._epoch and (*hold.key, hold.epoch) not in self._resolved:
            self._find("holds", bank, hold.key, f"held here for epoch {hold.epoch}, which has not begun")
        elif (
            decided
            and decided.is_committed
            and decided.epoch == hold.epoch
            and _moved(hold) != _due(bank, decided.payment)
        ):
            self._find(
                "holds",
                bank,
                hold.key,
                f"held as {_show(*_moved(hold))}; the decision was {_show(*_due(bank, decided.payment))}",
            )

    def _check_unposted(self, bank: str, key: PaymentKey, decided: _Decided, hold: Hold | None) -> None:
        if hold is None or hold.epoch != decided.epoch:
            self._find(
                "atomicity",
                bank,
                key,
                f"committed by the gateway in epoch {decided.epoch}; neither posted nor held here",
            )
            return
        payment = decided.payment
        sign = (bank == payment.payee_bank) - (bank == payment.payer_bank)
        amount_minor = self.in_transit.get(payment.currency, 0) + sign * payment.amount_minor
        self.in_transit[payment.currency] = amount_minor

    def look_at_clients(self, told: Mapping[PaymentKey, ClientReceipt]) -> None:
        """Compare what clients were told with the decisions."""
        for key, each in told.items():
            if key not in self._keys:
                continue
            decided = self._decided.get(key)
            recorded = "no decision" if decided is None else _name(decided.outcome)
            if each.outcome is None:
                if decided is not None and decided.is_committed and _is_asked(decided.payment, each):
                    self._find("told", "client", key, "was told that it will not be paid; on record: committed")
            elif decided is None and each.outcome is Outcome.DECLINED and self._is_rebuilt:
                continue  # No bank had heard of it, so the recovery found no trace, and no money has moved.
            elif decided is None or decided.outcome != each.outcome or not _is_asked(decided.payment, each):
                said = f"was told {each.outcome.name.lower()}; on record: {recorded}"
                same = decided is not None and decided.outcome == each.outcome
                self._find("told", "client", key, f"{said}, with different parties or amount" if same else said)


def _name(outcome: int) -> str:
    return Outcome(outcome).name.lower() if outcome in set(Outcome) else f"outcome {outcome}"


def _is_asked(payment: Payment, told: ClientReceipt) -> bool:
    """Tell whether a payment is what its client asked for; of some, only the id may be left."""
    _, payer, payer_bank, payee, payee_bank, amount_minor, currency, _ = payment
    asked = f"{payer}@{payer_bank}", f"{payee}@{payee_bank}", amount_minor, currency
    return payee == UNKNOWN_USER or asked == told[1:5]


def _moved(moved: Entry | Hold) -> tuple[str, str, int, str]:
    return moved.debit_account, moved.credit_account, moved.amount_minor, moved.currency


def _due(bank: str, payment: Payment) -> tuple[str, str, int, str]:
    """Return what a committed payment moves at one of its banks."""
    currency = payment.currency
    debit = payment.payer if payment.payer_bank == bank else clearing_account(payment.payer_bank, currency)
    credit = payment.payee if payment.payee_bank == bank else clearing_account(payment.payee_bank, currency)
    return debit, credit, payment.amount_minor, currency


def _show(debit: str, credit: str, amount_minor: int, currency: str) -> str:
    return f"{amount_minor} {currency} from {debit} to {credit}"
