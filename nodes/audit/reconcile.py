"""Reconciles transactions one by one, comparing each decision with journal entries, holds and client receipts."""

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from enum import IntEnum
from itertools import chain
from typing import NamedTuple

from interbank.money import format_money
from interbank.sanitize import escape_unprintable
from nodes.audit.checkpoint import LedgerCheckpoint
from nodes.audit.effects import TRANSFERS, banks_of, clearing_account, is_clearing
from nodes.audit.matching import Posting, actual_posting, expected_posting
from nodes.audit.record_types import Entry, Hold
from nodes.common.progress import Progress
from nodes.core.history.records import BankRecords, ClientReceipt, GatewayRecords, last_gateway_recovery
from nodes.core.models import UNKNOWN_USER, AttemptKey, Decision, IdempotencyKey, Kind, Outcome, Transaction
from nodes.core.process_names import GATEWAY
from nodes.core.validation import format_payment_id
from nodes.storage.copy import pages

_FINDINGS_SHOWN = 5


class Finding(NamedTuple):
    """One discrepancy that an audit found.

    ``check`` is the name of the check (see `nodes.audit`), ``node`` is the node concerned, and ``key`` identifies
    the transaction, if there is one. ``witness`` is the peer whose checkpoint contradicts ``node``, if any.
    """

    check: str
    node: str
    message: str
    key: IdempotencyKey | None = None
    witness: str = ""

    def __str__(self) -> str:
        """Format the finding as one printable line."""
        payment_id, initiator = self.key or (b"", "")
        payment = f"payment {format_payment_id(payment_id)} of {initiator}: " if self.key else ""
        # Control characters in a faulty bank's account names could erase earlier findings from the terminal.
        return escape_unprintable(f"{self.check}: {self.node}: {payment}{self.message}")


def summarize_findings(findings: Sequence[Finding]) -> str:
    """Return the first few findings of an audit as one line, followed by the number of further findings."""
    more = f" (and {len(findings) - _FINDINGS_SHOWN} more)" if len(findings) > _FINDINGS_SHOWN else ""
    return "; ".join(map(str, findings[:_FINDINGS_SHOWN])) + more


class Reconciliation:
    """Reconciles the transactions in ``keys``.

    Call `read_decisions`, then `check_bank` for every bank, and then `check_receipts`. The results are then in
    these attributes:

        findings     the discrepancies
        in_transit   the money in transit between the banks that were read, in minor units by currency
        unposted     for each bank, the committed transactions that it still holds and has not posted
        undecided    for each bank, the heuristic commits that it posted without a decision record at the gateway
    """

    def __init__(self, gateway: GatewayRecords, keys: Collection[IdempotencyKey], progress: Progress) -> None:
        self.findings: list[Finding] = []
        self.in_transit = Counter[str]()
        self.unposted = defaultdict[str, list[Transaction]](list)
        self.undecided = defaultdict[str, list[Entry]](list)
        self._gateway = gateway
        self._keys = keys
        self._unread = {*gateway.absent, *gateway.retired}
        self._epoch = gateway.epoch
        self._was_recovered = last_gateway_recovery(gateway.recoveries) is not None
        self._heuristic_commit = {each.attempt: each.commit for each in gateway.resolutions}
        self._decisions: dict[IdempotencyKey, Decision] = {}
        self._progress = progress
        self._audited_sequence = gateway.chain.start.last_sequence if gateway.chain.start else 0

    def read_decisions(self) -> None:
        """Find the decisions on the transactions. Unless ``keys`` is empty, this reads all the audited history."""
        gateway, keys = self._gateway, self._keys
        payment_ids = {payment_id for payment_id, _ in keys if isinstance(payment_id, bytes)}
        for some_ids in pages(payment_ids if gateway.chain.start else ()):
            earlier = (decision for decision in gateway.find_earlier(some_ids) if decision.transaction.key in keys)
            self._decisions |= {decision.transaction.key: decision for decision in earlier}
        for page in self._progress.track(gateway.decisions() if keys else ()):
            for decision in [each for each in page if each.transaction.key in keys]:
                key = decision.transaction.key
                if key in self._decisions:
                    self._report(
                        "exactly once",
                        GATEWAY,
                        key,
                        f"the gateway decided it twice, the second time as decision {decision.sequence}",
                    )
                self._decisions[key] = decision

    def check_bank(self, bank: BankRecords, since: LedgerCheckpoint) -> None:
        """Compare a bank's journal and holds with the decisions."""
        posted = {
            key
            for key, decision in self._decisions.items()
            if 0 < decision.sequence <= self._audited_sequence
            and decision.outcome == Outcome.COMMITTED
            and bank.name in banks_of(decision.transaction)
        }.difference(since.unposted)
        ended: set[AttemptKey] = set()
        journal = chain([since.undecided], self._progress.track(bank.entries()))
        for entry in (each for page in journal for each in page if each.key in self._keys):
            key = entry.key
            if entry.attempt in ended and entry.outcome != Outcome.COMMITTED:
                self._report(
                    "exactly once",
                    bank.name,
                    key,
                    f"this bank recorded more than one outcome for it in epoch {entry.epoch}",
                )
            ended.add(entry.attempt)
            if entry.outcome == Outcome.COMMITTED:
                if key in posted:
                    self._report("exactly once", bank.name, key, "this bank posted it more than once")
                posted.add(key)
                self._check_posted(bank.name, key, entry)
            elif self._commit_of(key, entry.epoch):
                message = f"this bank aborted it, but the gateway committed it in epoch {entry.epoch}"
                self._report("atomicity", bank.name, key, message)
        holds = {hold.key: hold for hold in bank.holds if hold.key in self._keys}
        for key, hold in holds.items():
            if key in posted:
                self._report(
                    "holds", bank.name, key, "this bank still has a hold for it, although it is already posted"
                )
                continue
            if hold.attempt in ended:
                self._report("holds", bank.name, key, "this bank still has a hold for it, although it was aborted")
            self._check_hold(bank.name, hold)
        for key, decision in self._decisions.items():
            if (
                decision.outcome == Outcome.COMMITTED
                and bank.name in banks_of(decision.transaction)
                and key not in posted
            ):
                self._check_unposted(bank.name, decision, holds.get(key))

    def check_receipts(self, receipts: Mapping[IdempotencyKey, ClientReceipt]) -> None:
        """Compare the outcomes that clients received with the decisions."""
        for key, receipt in receipts.items():
            if message := self._check_receipt(receipt, self._decisions.get(key)):
                self._report("receipt", "client", key, message)

    def _commit_of(self, key: IdempotencyKey, epoch: int) -> Decision | None:
        """Return the decision that committed exactly this attempt, if any."""
        decision = self._decisions.get(key)
        return decision if decision and (decision.outcome, decision.epoch) == (Outcome.COMMITTED, epoch) else None

    def _check_posted(self, bank: str, key: IdempotencyKey, entry: Entry) -> None:
        if commit := self._commit_of(key, entry.epoch):
            actual, expected = actual_posting(entry), expected_posting(bank, commit.transaction)
            if bank not in banks_of(commit.transaction):
                self._report("atomicity", bank, key, "this bank posted it, but is not one of its banks")
            elif actual != expected:
                message = (
                    f"this bank posted it as {_describe(actual)}, but the gateway committed it as"
                    f" {_describe(expected)}"
                )
                self._report("atomicity", bank, key, message)
        elif self._heuristic_commit.get(entry.attempt):
            # There is no decision to compare with. The money is in transit until the other bank posts it too.
            sign = is_clearing(entry.credit_account) - is_clearing(entry.debit_account)
            unread = {clearing_account(name, entry.currency) for name in self._unread}
            if unread.isdisjoint((entry.credit_account, entry.debit_account)):
                self.in_transit[entry.currency] += sign * entry.amount_minor * (entry.kind in TRANSFERS)
            self.undecided[bank].append(entry)
        elif decision := self._decisions.get(key):
            decided = f"{_name(Outcome, decision.outcome)} in epoch {decision.epoch}"
            message = f"this bank posted it for epoch {entry.epoch}, but the gateway recorded it as {decided}"
            self._report("atomicity", bank, key, message)
        else:
            self._report("atomicity", bank, key, "this bank posted it, but the gateway has no decision on it")

    def _check_hold(self, bank: str, hold: Hold) -> None:
        if hold.epoch > self._epoch and hold.attempt not in self._heuristic_commit:
            self._report(
                "holds",
                bank,
                hold.key,
                f"this bank has a hold for it from epoch {hold.epoch}, which has not started",
            )
        elif commit := self._commit_of(hold.key, hold.epoch):
            actual, expected = actual_posting(hold), expected_posting(bank, commit.transaction)
            if actual != expected:
                message = (
                    f"this bank holds it as {_describe(actual)}, but the gateway committed it as"
                    f" {_describe(expected)}"
                )
                self._report("holds", bank, hold.key, message)

    def _check_unposted(self, bank: str, commit: Decision, hold: Hold | None) -> None:
        transaction = commit.transaction
        if hold is None or hold.epoch != commit.epoch:
            message = (
                f"the gateway committed it in epoch {commit.epoch}, but this bank has neither posted it nor"
                " placed a hold for it"
            )
            self._report("atomicity", bank, transaction.key, message)
        else:
            sign = (bank == transaction.payee_bank) - (bank == transaction.payer_bank)
            if self._unread.isdisjoint(banks_of(transaction)):
                self.in_transit[transaction.currency] += (
                    sign * transaction.amount_minor * (transaction.kind in TRANSFERS)
                )
            self.unposted[bank].append(transaction)

    def _check_receipt(self, receipt: ClientReceipt, decision: Decision | None) -> str | None:
        if receipt.outcome is None:
            if (
                decision
                and decision.outcome == Outcome.COMMITTED
                and _matches_receipt(decision.transaction, receipt)
            ):
                return "the client recorded it as never started, but the gateway recorded it as committed"
            return None
        received = f"the client was told that it was {receipt.outcome.name.lower()}"
        if decision is None:
            # A recovery finds no trace of a decline that reached no bank. No money has moved.
            is_lost_decline = receipt.outcome is Outcome.DECLINED and self._was_recovered
            return None if is_lost_decline else (f"{received}, but the gateway has no decision on it")
        mismatch = f"{received}, but the gateway recorded it as {_name(Outcome, decision.outcome)}"
        if decision.outcome != receipt.outcome:
            return mismatch
        if not _matches_receipt(decision.transaction, receipt):
            return f"{mismatch} with a different payer, payee or amount"
        return None

    def _report(self, check: str, node: str, key: IdempotencyKey, message: str) -> None:
        self.findings.append(Finding(check, node, message, key))


def _name(enum: type[IntEnum], value: int) -> str:
    """Name a value, which in a tampered record may be no member of ``enum``."""
    return enum(value).name.lower() if value in list(enum) else f"{enum.__name__.lower()} {value}"


def _matches_receipt(transaction: Transaction, receipt: ClientReceipt) -> bool:
    """Return whether a transaction has the fields that its client sent. A recovery may have kept only its ID."""
    return transaction.payee == UNKNOWN_USER or (
        f"{transaction.payer}@{transaction.payer_bank}" == receipt.payer_account
        and f"{transaction.payee}@{transaction.payee_bank}" == receipt.payee_account
        and (transaction.amount_minor, transaction.currency) == (receipt.amount_minor, receipt.currency)
    )


def _describe(posting: Posting) -> str:
    debit_account, credit_account, amount_minor, currency, kind, reference, expires_at_us, released_minor = (
        posting[:8]
    )
    mandate, terms = posting[8:]
    text = f"{format_money(amount_minor, currency)} from {debit_account} to {credit_account}"
    if kind != Kind.PAYMENT:
        text += f" ({_name(Kind, kind)})"
    if reference:
        payment_id, initiator = reference
        text += f" with a reference to {format_payment_id(payment_id)} of {initiator}"
    if expires_at_us:
        text += f" with expires_at_us {expires_at_us}"
    if released_minor:
        text += f", releasing {format_money(released_minor, currency)}"
    if mandate:
        payment_id, payer = mandate
        text += f" under the mandate {format_payment_id(payment_id)} of {payer}"
    return text + (f", granting {terms}" if terms else "")
