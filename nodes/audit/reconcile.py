"""Reconciles individual payments: the gateway's decision against journal entries, holds and client receipts."""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import compress
from typing import NamedTuple

from interbank.money import format_money
from interbank.sanitize import escape_unprintable
from nodes.audit.matching import DecisionColumns, JournalColumns
from nodes.core.ledger import Entry, Hold, clearing_account
from nodes.core.models import UNKNOWN_USER, Decision, Outcome, Payment, PaymentKey, TransactionKey
from nodes.core.records import (
    GATEWAY,
    BankRecords,
    ClientReceipt,
    GatewayRecords,
    decision_from_row,
    entry_from_row,
    last_gateway_recovery,
)
from nodes.core.validation import format_payment_id

_FINDINGS_SHOWN = 5


class Finding(NamedTuple):
    """One discrepancy: the check that found it (see `nodes.audit`), the node, and the payment, if any."""

    check: str
    node: str
    message: str
    key: PaymentKey | None = None

    def __str__(self) -> str:
        """Format it as one printable line."""
        payment = f"payment {format_payment_id(self.key[0])} of {self.key[1]}: " if self.key else ""
        # Control characters in a faulty bank's account names could erase earlier findings from the terminal.
        return escape_unprintable(f"{self.check}: {self.node}: {payment}{self.message}")


def summarize_findings(findings: Sequence[Finding]) -> str:
    """Return the first findings of an audit as one line."""
    more = f" (and {len(findings) - _FINDINGS_SHOWN} more)" if len(findings) > _FINDINGS_SHOWN else ""
    return "; ".join(map(str, findings[:_FINDINGS_SHOWN])) + more


class _Posting(NamedTuple):
    """What a payment moves within one bank."""

    debit_account: str
    credit_account: str
    amount_minor: int
    currency: str

    def __str__(self) -> str:
        return (
            f"{format_money(self.amount_minor, self.currency)} from {self.debit_account} to {self.credit_account}"
        )


class Reconciliation:
    """Reconciles the payments in ``keys``. Call `check_bank` for every bank, and `check_receipts`.

    ``findings`` and ``in_transit`` (minor units by currency) then hold the result.
    """

    def __init__(self, gateway: GatewayRecords, keys: Collection[PaymentKey]) -> None:
        self.findings: list[Finding] = []
        self.in_transit = Counter[str]()
        self._keys = keys
        self._epoch = gateway.epoch
        self._was_recovered = last_gateway_recovery(gateway.recoveries) is not None
        self._heuristic_commit = {each.transaction: each.commit for each in gateway.resolutions}
        self._decisions: dict[PaymentKey, Decision] = {}
        for page in gateway.decisions() if keys else ():
            wanted = map(keys.__contains__, DecisionColumns(*page).payment_keys())
            for decision in map(decision_from_row, compress(zip(*page, strict=True), wanted)):
                key = decision.payment.key
                if key in self._decisions:
                    self._report(
                        "exactly once", GATEWAY, key, f"decided twice, again as number {decision.sequence}"
                    )
                self._decisions[key] = decision

    def check_bank(self, bank: BankRecords) -> None:
        """Compare a bank's journal and holds with the decisions."""
        posted: set[PaymentKey] = set()
        ended: set[TransactionKey] = set()
        for entry in self._entries(bank):
            key = entry.payment_id, entry.payer
            ended.add((*key, entry.epoch))
            if entry.outcome == Outcome.COMMITTED:
                if key in posted:
                    self._report("exactly once", bank.name, key, "posted more than once")
                posted.add(key)
                self._check_posted(bank.name, key, entry)
            elif self._commit_of(key, entry.epoch):
                message = f"aborted here, committed by the gateway in epoch {entry.epoch}"
                self._report("atomicity", bank.name, key, message)
        holds = {hold.key: hold for hold in bank.holds if hold.key in self._keys}
        for key, hold in holds.items():
            if key in posted:
                self._report("holds", bank.name, key, "held here, although it is posted")
                continue
            if (*key, hold.epoch) in ended:
                self._report("holds", bank.name, key, "held here, although it was aborted")
            self._check_hold(bank.name, hold)
        for key, decision in self._decisions.items():
            if decision.outcome == Outcome.COMMITTED and bank.name in decision.payment.banks and key not in posted:
                self._check_unposted(bank.name, decision, holds.get(key))

    def check_receipts(self, receipts: Mapping[PaymentKey, ClientReceipt]) -> None:
        """Compare the outcomes that clients received with the decisions."""
        for key, receipt in receipts.items():
            if message := self._check_receipt(receipt, self._decisions.get(key)):
                self._report("receipt", "client", key, message)

    def _entries(self, bank: BankRecords) -> Iterator[Entry]:
        for page in bank.entries():
            wanted = map(self._keys.__contains__, JournalColumns(*page).payment_keys())
            yield from map(entry_from_row, compress(zip(*page, strict=True), wanted))

    def _commit_of(self, key: PaymentKey, epoch: int) -> Decision | None:
        """Return the decision that committed exactly this transaction, if any."""
        decision = self._decisions.get(key)
        return decision if decision and (decision.outcome, decision.epoch) == (Outcome.COMMITTED, epoch) else None

    def _check_posted(self, bank: str, key: PaymentKey, entry: Entry) -> None:
        if commit := self._commit_of(key, entry.epoch):
            actual, expected = _actual_posting(entry), _expected_posting(bank, commit.payment)
            if actual != expected:
                self._report("atomicity", bank, key, f"posted as {actual}; the decision was {expected}")
        elif self._heuristic_commit.get((*key, entry.epoch)):
            # There is no decision to compare with. The money is in transit until the other bank posts it too.
            sign = entry.credit_account.startswith("@") - entry.debit_account.startswith("@")
            self.in_transit[entry.currency] += sign * entry.amount_minor
        elif decision := self._decisions.get(key):
            decided = f"{_outcome_name(decision.outcome)} in epoch {decision.epoch}"
            message = f"posted here for epoch {entry.epoch}; the gateway's decision is: {decided}"
            self._report("atomicity", bank, key, message)
        else:
            self._report("atomicity", bank, key, "posted here, but the gateway has no decision on it")

    def _check_hold(self, bank: str, hold: Hold) -> None:
        if hold.epoch > self._epoch and (*hold.key, hold.epoch) not in self._heuristic_commit:
            self._report("holds", bank, hold.key, f"held here for epoch {hold.epoch}, which has not started")
        elif commit := self._commit_of(hold.key, hold.epoch):
            actual, expected = _actual_posting(hold), _expected_posting(bank, commit.payment)
            if actual != expected:
                self._report("holds", bank, hold.key, f"held as {actual}; the decision was {expected}")

    def _check_unposted(self, bank: str, commit: Decision, hold: Hold | None) -> None:
        payment = commit.payment
        if hold is None or hold.epoch != commit.epoch:
            message = f"committed by the gateway in epoch {commit.epoch}; neither posted nor held here"
            self._report("atomicity", bank, payment.key, message)
        else:
            sign = (bank == payment.payee_bank) - (bank == payment.payer_bank)
            self.in_transit[payment.currency] += sign * payment.amount_minor

    def _check_receipt(self, receipt: ClientReceipt, decision: Decision | None) -> str | None:
        if receipt.outcome is None:
            if decision and decision.outcome == Outcome.COMMITTED and _is_same_payment(decision.payment, receipt):
                return "the client has it as never started; on record: committed"
            return None
        received = f"the client received {receipt.outcome.name.lower()}"
        if decision is None:
            # A recovery finds no trace of a decline that reached no bank. No money has moved.
            is_lost_decline = receipt.outcome is Outcome.DECLINED and self._was_recovered
            return None if is_lost_decline else f"{received}; on record: no decision"
        mismatch = f"{received}; on record: {_outcome_name(decision.outcome)}"
        if decision.outcome != receipt.outcome:
            return mismatch
        if not _is_same_payment(decision.payment, receipt):
            return f"{mismatch}, with different parties or amount"
        return None

    def _report(self, check: str, node: str, key: PaymentKey, message: str) -> None:
        self.findings.append(Finding(check, node, message, key))


def _outcome_name(outcome: int) -> str:
    return Outcome(outcome).name.lower() if outcome in set(Outcome) else f"outcome {outcome}"


def _is_same_payment(payment: Payment, receipt: ClientReceipt) -> bool:
    """Return whether a payment has the fields that its client sent. A recovery may have kept only its id."""
    return payment.payee == UNKNOWN_USER or (
        f"{payment.payer}@{payment.payer_bank}" == receipt.payer_account
        and f"{payment.payee}@{payment.payee_bank}" == receipt.payee_account
        and (payment.amount_minor, payment.currency) == (receipt.amount_minor, receipt.currency)
    )


def _actual_posting(record: Entry | Hold) -> _Posting:
    return _Posting(record.debit_account, record.credit_account, record.amount_minor, record.currency)


def _expected_posting(bank: str, payment: Payment) -> _Posting:
    currency = payment.currency
    debit = payment.payer if payment.payer_bank == bank else clearing_account(payment.payer_bank, currency)
    credit = payment.payee if payment.payee_bank == bank else clearing_account(payment.payee_bank, currency)
    return _Posting(debit, credit, payment.amount_minor, currency)
