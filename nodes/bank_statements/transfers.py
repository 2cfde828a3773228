"""Sorts and describes the transfers of a bank statement, for the staff's page, the command and a proposal."""

import json
from collections import Counter
from collections.abc import Iterable
from hashlib import sha256
from itertools import islice
from typing import NamedTuple

from interbank.money import format_money
from interbank.typed_amounts import read_amount
from interbank.v1 import bank_statement_pb2 as pb
from interbank.v1.bank_statement_pb2 import (
    BankStatement,
    BankStatementEntry,
    BankTransfer,
    ImportStatementRequest,
    StatementCorrection,
    StatementPart,
)
from nodes.core.closed_loop.bank_transfers import PAYOUT_FAULTS, State
from nodes.core.closed_loop.skipped_days import SkippedDays, name_days
from nodes.core.funding.batches import shorten
from nodes.presentation.declines import FORECASTS, explain_decline

_STATES = {
    State.MATCHED: "Not credited yet",
    State.CREDITED: "Credited",
    State.UNMATCHED: "No member found",
    State.DECLINED: "Declined",
    State.POSSIBLE_DUPLICATE: "Possible duplicate",
    State.DISMISSED: "Dismissed",
    State.DEBIT: "Debit",
    State.REVERSAL: "Reversal",
    State.POSSIBLE_RECALL: "Debit that may take back a top-up",
    State.PENDING: "Not booked yet",
    State.FOREIGN_CURRENCY: "Foreign currency",
    State.REVERSED: "Taken back by a reversal",
    State.REPEATED: "Also in an earlier file of this upload",
    State.BEFORE_START: "Before the first imported statement",
    State.ALREADY_RECORDED: "Already recorded, as a sum or in parts",
    State.PAYOUT_SENT: "Payout sent",
    State.PAYOUT_RETURNED: "Payout that has come back",
    State.PAYOUT_DIVERTED: "Payout sent to the wrong IBAN",
    State.PAYOUT_PAID_TWICE: "Payout paid twice",
    State.LISTED: "Left for staff to credit",
    State.PAYOUT_MISMATCH: "Names a payout, but does not match it",
}
DISPOSITIONS: dict[int, str] = {
    pb.TRANSFER_DISPOSITION_CASH_PAID_IN: "Cash that we paid in",
    pb.TRANSFER_DISPOSITION_OWN_MONEY: "Our own money, or interest",
    pb.TRANSFER_DISPOSITION_SENT_BACK: "Sent back to its payer",
    pb.TRANSFER_DISPOSITION_DEPOSITED_BY_HAND: "Deposited by hand",
    pb.TRANSFER_DISPOSITION_SETTLEMENT: "Settlement from another bank",
}
"""What a dismissed credit was."""
_NEVER_CREDITED = (
    State.REVERSAL,
    State.POSSIBLE_RECALL,
    State.FOREIGN_CURRENCY,
    State.PAYOUT_RETURNED,
    *PAYOUT_FAULTS,
)


class Transfers(NamedTuple):
    """The transfers of a statement, grouped by what an import does with them."""

    due: list[BankTransfer]
    """The transfers that an import credits."""
    credited: list[BankTransfer]
    unmatched: list[BankTransfer]
    """The credits that staff must assign or dismiss, including those that the bank is going to decline."""
    to_dismiss: list[BankTransfer]
    """The reversals, the credits in foreign currencies and the problems with payouts, which are never credited."""
    ignored: list[BankTransfer]
    """The entries that are never credited, and need nobody's attention."""

    @property
    def early_minor(self) -> list[int]:
        """The amounts of the `ignored` credits that precede the account's first imported statement."""
        early = (transfer.entry for transfer in self.ignored if State(transfer.state) is State.BEFORE_START)
        return [entry.amount_minor for entry in early if entry.is_credit]


def group_transfers(transfers: Iterable[BankTransfer]) -> Transfers:
    """Group the transfers of a preview or of a finished import."""
    groups = Transfers([], [], [], [], [])
    for transfer in transfers:
        state = State(transfer.state)
        if not transfer.is_open:
            group = groups.credited if state is State.CREDITED else groups.ignored
        elif state in _NEVER_CREDITED:
            group = groups.to_dismiss
        elif state is State.MATCHED and not transfer.reason:
            group = groups.due
        else:
            group = groups.unmatched
        group.append(transfer)
    return groups


def request_import(
    statement: BankStatement, preview: Iterable[BankTransfer], correction: StatementCorrection | None = None
) -> ImportStatementRequest:
    """Return the request that credits only the transfers that the ``preview`` has matched."""
    request = ImportStatementRequest(statement=statement, correction=correction)
    for entry, transfer in zip(request.statement.entries, preview, strict=True):
        entry.account = transfer.entry.account if State(transfer.state) is State.MATCHED else ""
    return request


def fingerprint(statement: BankStatement) -> str:
    """Return 80 bits of a hash by which two people can tell that they have downloaded the same days.

    The hash covers the booked credits and debits, the balances and the last day. It does not depend on how the
    days are split into files, because an entry in which parts overlap counts once. Totals are not enough, because
    a forger can keep them and replace the members' references.
    """
    entries, counts, totals_minor = iter(statement.entries), Counter[str](), Counter[str]()
    # A part that adds entries implies a balance before the whole upload. True parts all imply the same one.
    starts = set[tuple[str, int]]()
    # The last part covers any entries that belong to no other.
    for part in (*statement.parts, StatementPart(entry_count=len(statement.entries))):
        seen, is_news = Counter[str](), False
        for entry in (entry for entry in islice(entries, part.entry_count) if entry.is_booked):
            seen[key := _identify(entry)] += 1
            if seen[key] > counts[key]:
                counts[key], is_news = seen[key], True
                totals_minor[entry.currency] += entry.amount_minor if entry.is_credit else -entry.amount_minor
        if is_news and part.HasField("closing_balance_minor"):
            starts.add((part.currency, part.closing_balance_minor - totals_minor[part.currency]))
    balances: list[object] = [sorted(starts)]
    if last := closing_part(statement):
        # Only a part with a closing balance can start the account.
        first = next(part for part in statement.parts if part.HasField("closing_balance_minor"))
        opening_minor = first.opening_balance_minor if first.HasField("opening_balance_minor") else None
        balances += first.currency, opening_minor, last.closing_balance_minor
    last_date = max((max(part.opening_date, part.closing_date) for part in statement.parts), default="")
    content = json.dumps([statement.iban, last_date, balances, sorted(counts.items())])
    return sha256(content.encode()).digest()[:10].hex(" ", 2).upper()


def _identify(entry: BankStatementEntry) -> str:
    money = entry.amount_minor, entry.currency, entry.is_credit
    texts = entry.bank_reference, entry.text, entry.counterparty
    order = entry.end_to_end_id, entry.counterparty_iban, entry.file_ids
    return json.dumps([entry.booking_date, *money, entry.is_reversal, entry.is_return, *texts, *order])


def closing_part(statement: BankStatement) -> StatementPart | None:
    """Return the part with the latest closing balance, if any part has one."""
    parts = [part for part in reversed(statement.parts) if part.HasField("closing_balance_minor")]
    return max(parts, key=lambda part: part.closing_date, default=None)


def parse_difference(text: str, currency: str) -> int:
    """Convert the amount of a correction, which may have a sign, to minor units. Raises `ValueError`."""
    text = text.strip().replace("\N{MINUS SIGN}", "-")
    return -read_amount(text[1:], currency) if text.startswith("-") else read_amount(text, currency)


def describe_state(state: int, reason: int = 0) -> str:
    """Return what has become of a transfer. ``reason`` is the `Reason` for a declined deposit."""
    if state == State.MATCHED and reason:
        return f"Will be declined, because {FORECASTS.get(reason) or explain_decline(reason)}"
    if state != State.DECLINED:
        return _STATES[State(state)]
    return f"Declined, because {explain_decline(reason)}"


def describe_early(amounts_minor: Iterable[int], currency: str) -> str:
    """Return the notice about the credits without a reference that precede the first imported statement."""
    return (
        f"The import ignores {count_and_total(amounts_minor, currency)} from before the first imported statement."
        " None has a member's reference. If one is a top-up that its member has not received, deposit it by hand."
    )


def describe_skipped(gaps: Iterable[pb.StatementGap | SkippedDays]) -> str:
    """Return the notice about the days that an upload has perhaps skipped, or an empty string."""
    if not (days := [name_days(gap.first_date, gap.last_date) for gap in gaps]):
        return ""
    return (
        f"No imported statement covers {shorten(days)}. If your online banking shows entries for those days,"
        " download and upload them too."
    )


def describe_payout_faults(states: Iterable[int]) -> str:
    """Return the warning about the entries that contradict their payouts, or an empty string."""
    counts = Counter(State(state) for state in states if state in PAYOUT_FAULTS)
    found = "; ".join(f"{_STATES[state]}: {count:,}" for state, count in sorted(counts.items()))
    return found and f"Some entries contradict the payouts. {found}. Check each in your online banking."


def count_and_total(amounts_minor: Iterable[int], currency: str) -> str:
    """Return a text such as "€70.00 in 3 transfers"."""
    amounts = list(amounts_minor)
    noun = "transfer" if len(amounts) == 1 else "transfers"
    return f"{format_money(sum(amounts), currency)} in {len(amounts):,} {noun}"
