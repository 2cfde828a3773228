"""Sorts and describes the transfers of a bank statement, for the staff's page, the command and a proposal."""

import json
from collections.abc import Iterable
from hashlib import sha256
from typing import NamedTuple

from interbank.money import format_money
from interbank.v1.bank_statement_pb2 import BankStatement, BankTransfer, ImportStatementRequest
from nodes.core.closed_loop.bank_transfers import State
from nodes.presentation.declines import explain_decline

_STATES = {
    State.MATCHED: "Not credited yet",
    State.CREDITED: "Credited",
    State.UNMATCHED: "No member found",
    State.DECLINED: "Declined",
    State.POSSIBLE_DUPLICATE: "Possible duplicate of a transfer on an earlier statement",
    State.DISMISSED: "Dismissed",
    State.DEBIT: "Debit",
    State.REVERSAL: "Reversal",
    State.PENDING: "Not booked yet",
    State.FOREIGN_CURRENCY: "Foreign currency",
    State.REVERSED: "Taken back by a reversal",
}


class Transfers(NamedTuple):
    """The transfers of a statement, grouped by what an import does with them."""

    due: list[BankTransfer]
    """The transfers that an import credits."""
    credited: list[BankTransfer]
    unmatched: list[BankTransfer]
    """The credits that staff must assign or dismiss, including those that the bank is going to decline."""
    to_dismiss: list[BankTransfer]
    """The reversals and the credits in foreign currencies, which staff can only dismiss."""
    ignored: list[BankTransfer]
    """The entries that are never credited, and need nobody's attention."""

    @property
    def retried_minor(self) -> list[int]:
        """The amounts of the `due` transfers that the bank has declined earlier."""
        return [transfer.entry.amount_minor for transfer in self.due if transfer.is_retry]

    @property
    def has_news(self) -> bool:
        """Whether an import would credit or record anything."""
        return bool(self.due) or not all(
            transfer.is_recorded and State(transfer.state) is not State.MATCHED
            for transfer in (*self.unmatched, *self.to_dismiss)
        )


def group_transfers(transfers: Iterable[BankTransfer]) -> Transfers:
    """Group the transfers of a preview or of a finished import."""
    groups = Transfers([], [], [], [], [])
    by_state = {
        State.MATCHED: groups.due,
        State.CREDITED: groups.credited,
        State.DISMISSED: groups.ignored,
        State.REVERSAL: groups.to_dismiss,
        State.FOREIGN_CURRENCY: groups.to_dismiss,
    }
    for transfer in transfers:
        group = by_state.get(State(transfer.state), groups.unmatched if transfer.id else groups.ignored)
        (groups.unmatched if transfer.reason else group).append(transfer)
    return groups


def request_import(statement: BankStatement, preview: Iterable[BankTransfer]) -> ImportStatementRequest:
    """Return the request that credits only the transfers that the ``preview`` has matched."""
    request = ImportStatementRequest(statement=statement)
    for entry, transfer in zip(request.statement.entries, preview, strict=True):
        entry.account = transfer.entry.account if State(transfer.state) is State.MATCHED else ""
    return request


def fingerprint(statement: BankStatement) -> str:
    """Return 80 bits of a hash of the booked entries, by which two people can tell that they have the same ones.

    Totals are not enough, because a forger can keep them and replace the members' references.
    """
    entries = sorted(
        (
            it.booking_date,
            it.amount_minor,
            it.currency,
            it.is_credit,
            it.is_reversal or (it.is_return and 2),  # A credit's ID depends on which of the marks it has.
            it.bank_reference,
            it.text,
            it.counterparty,
        )
        for it in statement.entries
        if it.is_booked
    )
    return sha256(json.dumps([statement.iban, entries]).encode()).digest()[:10].hex(" ", 2).upper()


def describe_state(state: int, reason: int = 0) -> str:
    """Return what has become of a transfer. ``reason`` is the `Reason` for a declined deposit."""
    if state == State.MATCHED and reason:
        return f"Will be declined, because {explain_decline(reason)}"
    if state != State.DECLINED:
        return _STATES[State(state)]
    return f"Declined, because {explain_decline(reason)}"


def describe_retries(amounts_minor: Iterable[int], currency: str) -> str:
    """Return the notice about the declined transfers that an import credits."""
    return (
        f"This import credits {count_and_total(amounts_minor, currency)} that the bank declined earlier."
        " If you have sent any of that money back, or deposited it by hand, dismiss that transfer first."
    )


def count_and_total(amounts_minor: Iterable[int], currency: str) -> str:
    """Return a text such as "€70.00 in 3 transfers"."""
    amounts = list(amounts_minor)
    noun = "transfer" if len(amounts) == 1 else "transfers"
    return f"{format_money(sum(amounts), currency)} in {len(amounts):,} {noun}"
