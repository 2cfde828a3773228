"""Lists the postings that a recovery drops, in a CSV file from which staff can inform or compensate customers."""

import os
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from itertools import chain
from pathlib import Path
from typing import NamedTuple

from msgspec import Struct

from interbank.csv_writer import Amount, CsvWriter, Row
from interbank.names import format_transaction_id
from interbank.sanitize import escape_unprintable
from nodes.common.platform import fsync, fsync_directory
from nodes.core.funding.payout_ids import payout_id_of
from nodes.core.kinds import GATEWAY_ONLY, TRANSFERS
from nodes.core.ledger import Entry, counterparty_bank
from nodes.core.models import THE_BANK, UNKNOWN_USER, Decision, IdempotencyKey, Kind, Outcome, Transaction
from nodes.core.validation import format_payment_id

_COLUMNS = "bank", "account", "amount", "currency", "time", "payment_id", "transaction_id", "kind", "counterparty"
_UNIX_EPOCH = datetime.fromtimestamp(0, UTC)


class DroppedPosting(NamedTuple):
    """The effect that a dropped transaction had on one account.

    ``account`` and ``counterparty`` are ``user@BANK``, or only ``BANK`` for the bank itself or an unknown user.
    ``amount_minor`` is the change of the balance, so it is 0 for an authorization or a freeze. A settlement is
    listed for the banks themselves, and is positive at the bank that has paid its debt.
    """

    bank: str
    account: str
    amount_minor: int
    currency: str
    at_us: int
    key: IdempotencyKey
    kind: Kind
    counterparty: str


class DroppedKind(Struct):
    """The number of dropped transactions of one kind, and the money that they had moved, in minor units."""

    count: int = 0
    total_minor: int = 0


class DroppedTransfer(Struct):
    """A dropped withdrawal or settlement, whose real money may have been paid outside the cluster."""

    payer: str
    payee: str
    amount_minor: int
    at_us: int


class DroppedSummary(Struct):
    """What an operator must know about the dropped postings before accepting their loss."""

    postings: int = 0
    currency: str = ""
    kinds: dict[str, DroppedKind] = {}
    """The transactions, by the lower-case name of their kind."""
    payouts: list[DroppedTransfer] = []
    """The withdrawals, except for those whose payouts have records (`nodes.recovery.payouts`)."""
    balances: dict[str, int] = {}
    """The balance after the recovery, in minor units, of each account in ``payouts`` that could be read."""
    settlements: list[DroppedTransfer] = []

    def add(self, postings: Iterable[DroppedPosting], *, are_grouped: bool) -> None:
        """Count ``postings``. If those of each transaction ``are_grouped``, only one key is kept in memory."""
        seen = set[IdempotencyKey]()
        for posting in postings:
            self.postings += 1
            if posting.key in seen:
                continue
            if are_grouped:
                seen.clear()
            seen.add(posting.key)
            self.currency, moved_minor = posting.currency, abs(posting.amount_minor)
            kind = self.kinds.setdefault(posting.kind.name.lower(), DroppedKind())
            kind.count, kind.total_minor = kind.count + 1, kind.total_minor + moved_minor
            if posting.kind is Kind.WITHDRAWAL and not payout_id_of(posting.key[0]):
                self.payouts.append(
                    DroppedTransfer(posting.counterparty, posting.account, moved_minor, posting.at_us)
                )
            elif posting.kind is Kind.SETTLEMENT:
                parties = posting.account, posting.counterparty
                debtor, creditor = parties if posting.amount_minor > 0 else reversed(parties)
                self.settlements.append(DroppedTransfer(debtor, creditor, moved_minor, posting.at_us))


class _Party(NamedTuple):
    user: str
    bank: str

    def __str__(self) -> str:
        return self.bank if self.user in (THE_BANK, UNKNOWN_USER) else f"{self.user}@{self.bank}"


def postings_of_entry(bank: str, entry: Entry, currency: str) -> list[DroppedPosting]:
    """Return the postings of a journal entry of ``bank``. There are none unless the entry is committed."""
    if entry.outcome is not Outcome.COMMITTED:
        return []
    payer, payee = (
        _Party(THE_BANK, counterparty_bank(account) or bank) if account.startswith("@") else _Party(account, bank)
        for account in (entry.debit_account, entry.credit_account)
    )
    return [posting for posting in _postings(entry, payer, payee, currency, entry.at_us) if posting.bank == bank]


def postings_of_decision(decision: Decision) -> list[DroppedPosting]:
    """Return the postings of a decision at all of its banks. There are none unless the decision is a commit."""
    terms = decision.transaction
    if not decision.is_committed or terms.kind in GATEWAY_ONLY:
        return []
    payer, payee = _Party(terms.payer, terms.payer_bank), _Party(terms.payee, terms.payee_bank)
    return _postings(terms, payer, payee, terms.currency, decision.decided_at_us)


def _postings(
    terms: Entry | Transaction, payer: _Party, payee: _Party, currency: str, at_us: int
) -> list[DroppedPosting]:
    moved_minor = terms.amount_minor if terms.kind in TRANSFERS else 0
    return [
        DroppedPosting(party.bank, str(party), change_minor, currency, at_us, terms.key, terms.kind, str(other))
        for party, other, change_minor in ((payer, payee, -moved_minor), (payee, payer, moved_minor))
        if party.user != THE_BANK or terms.kind is Kind.SETTLEMENT
    ]


def dropped_path(folder: Path) -> Path:
    """Return an unused path of the form ``dropped-<UTC time>.csv`` in ``folder``."""
    at = datetime.now(UTC)
    while (path := folder / f"dropped-{at:%Y-%m-%dT%H-%M-%SZ}.csv").exists():
        at += timedelta(seconds=1)
    return path


def write_dropped(path: Path, postings: Iterable[DroppedPosting]) -> int:
    """Write a private CSV file durably and atomically, and return the number of postings. Raises OSError.

    No file is created if there are no postings.
    """
    remaining, count = iter(postings), 0
    if (first := next(remaining, None)) is None:
        return 0
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    temporary = path.with_name(f".{path.name}.{os.getpid()}.part")
    try:
        temporary.touch(0o600, exist_ok=False)
        with temporary.open("w", encoding="utf-8", newline="") as file:
            writer = CsvWriter(_COLUMNS)
            for posting in chain([first], remaining):
                file.write(writer.format_row(_format_row(posting)))
                count += 1
            file.flush()
            fsync(file.fileno())
        temporary.replace(path)
    finally:
        temporary.unlink(missing_ok=True)
    fsync_directory(path.parent)
    return count


def _format_row(posting: DroppedPosting) -> Row:
    """Format any values, because they can come from the ledger of a compromised bank."""
    payment_id, initiator = posting.key
    try:
        time = (_UNIX_EPOCH + timedelta(microseconds=posting.at_us)).isoformat(timespec="microseconds")
    except OverflowError:
        time = ""
    bank, account, currency, counterparty = (
        escape_unprintable(text)
        for text in (posting.bank, posting.account, posting.currency, posting.counterparty)
    )
    amount = Amount(posting.amount_minor, posting.currency)
    ids = (format_payment_id(payment_id), format_transaction_id(payment_id, initiator)) if payment_id else ("", "")
    return bank, account, amount, currency, time, *ids, posting.kind.name.lower(), counterparty
