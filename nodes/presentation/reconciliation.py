"""Words a reconciliation for a treasurer who is not an accountant, and turns it into JSON and spreadsheet rows."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import date, timedelta, tzinfo
from typing import Literal, NamedTuple

from interbank.csv_writer import Amount, Row
from interbank.money import format_money
from interbank.v1 import reconciliation_pb2 as pb
from interbank.v1.settlement_pb2 import Window
from nodes.core.closed_loop.reconciliation import is_statement_overdue
from nodes.core.models import BY_GATEWAY
from nodes.core.settlement import find_last_day

Section = Literal["owed", "held", "explained"]

_DAY = timedelta(days=1)
_LATE_OPENING_MAX = timedelta(days=14)
"""A month's window opens late if the cluster was down when the previous month ended."""


class Wording(NamedTuple):
    """The label and the explanation of a line. A line that ``needs`` something is hidden without it, if zero."""

    section: Section
    label: str
    hint: str
    needs: Literal["", "account", "banks"] = ""


LINES: dict[str, Wording] = {
    "members": Wording("owed", "Members' balances", "What the members can still spend."),
    "stalls": Wording("owed", "Stalls' balances", "Takings that have not been paid out."),
    "waiting_credits": Wording(
        "owed", "Transfers not yet credited", "On the bank account, but in nobody's wallet.", "account"
    ),
    "payouts": Wording(
        "owed", "Payouts not yet sent", "Withdrawn from a wallet, and still on the bank account, or back on it."
    ),
    "bank_debts": Wording(
        "owed",
        "Debts to other banks",
        "Less what they owe you. Mark each transfer that settles them, or it counts twice. You find it under"
        ' "Money out of the bank account" or "Transfers not yet credited".',
        "banks",
    ),
    "real_account": Wording("held", "Bank account", "Compare it with your bank's own statement.", "account"),
    "cash_in_drawers": Wording("held", "Cash in the drawers", "Taken by cashiers, and not yet handed in."),
    "cash_in_office": Wording("held", "Cash in the office", "Handed in, and not yet paid into the bank."),
    "starting_surplus": Wording(
        "explained", "Surplus at the start", "What was held, less what was owed, before the first statement."
    ),
    "other_credits": Wording(
        "explained",
        "Other money into the bank account",
        "Your own money, interest, and transfers that were recalled, sent back or deposited by hand.",
        "account",
    ),
    "other_debits": Wording(
        "explained",
        "Money out of the bank account",
        "Fees, recalled transfers, money sent back, and payouts by hand.",
        "account",
    ),
    "corrections": Wording(
        "explained",
        "Gaps between statements",
        "Corrections for days that are missing. Upload those days, or their transfers are never credited.",
        "account",
    ),
    "other_deposits": Wording(
        "explained",
        "Deposits without cash or a transfer",
        "Allowances and deposits by hand. One that nobody can explain may be forged.",
    ),
    "other_withdrawals": Wording(
        "explained",
        "Withdrawals not paid in cash",
        "Withdrawals and payouts by hand. Each should also leave the bank account.",
    ),
    "cash_differences": Wording(
        "explained", "Cash differences", "Missing from a drawer, or over, and written off at a hand-in."
    ),
    "credited_without_entry": Wording(
        "explained",
        "Transfers credited, but not on the bank account",
        "Booked only later, or missing from the statements. Look for each in your online banking.",
        "account",
    ),
    "other_banks": Wording(
        "explained",
        "Settlements with other banks",
        "Each cancels out against its transfer, once you have marked that on the bank account.",
        "banks",
    ),
}
"""Every `ReconciliationLine`, by the name that URLs, commands and files use for it."""
_ALL_CASH = Wording("held", "Cash", "In the office and in the drawers together.")

ITEM_KINDS = {
    "balance": "Balance",
    "drawer": "Cash in the drawer",
    "float": "Float, for which no cash came in",
    "opening_balance": "Balance before the first statement",
    "earlier_cash": "Cash paid in before the first statement",
    "initial_balance": "Initial balance",
    "credit": "Incoming transfer",
    "cash_paid_in": "Cash paid into the bank account",
    "own_money": "Your own money",
    "sent_back": "Transfer that was sent back",
    "deposited_by_hand": "Transfer that was deposited by hand",
    "reversed_credit": "Transfer that was recalled",
    "returned_debit": "Payment that came back",
    "debit": "Fee or outgoing payment",
    "recall": "Recall of a transfer",
    "correction": "Correction",
    "deposit": "Deposit",
    "hand_in": "Cash handed in, or float filled",
    "withdrawal": "Withdrawal",
    "other_bank": "Debt or claim recorded as settled",
    "open_payout": "Payout not yet sent",
    "returned_payout": "Payout that came back",
    "payout_in_wallet": "Payout that was sent, but is still in the wallet",
    "paid_by_hand": "Payout recorded as paid",
    "payout_entry": "Payout on the bank account",
    "payout_written_off": "Payout that its wallet no longer covered",
    "taken_back": "Recalled top-up, taken back from a payout",
    "cash_short": "Cash missing from the drawer",
    "cash_over": "Cash over in the drawer",
    "unsettled_debt": "Debt or claim not yet settled",
    "settlement_in_transit": "Settlements in transit: recorded or transferred, but not yet both",
    "settlement_entry": "Settlement on the bank account",
    "changed_since_signed": "The sum of the items that were resolved, added or corrected after the signature",
}
"""The label of every `ReconciliationItemKind`."""

LINE_COLUMNS = (
    "bank",
    "window",
    "last_date",
    "imported_through",
    "section",
    "line",
    "label",
    "amount",
    "currency",
    "signed_on",
    "signed_by",
    "accepted_by",
)
_ITEM_TEXTS = ("account", "name", "note", "actor", "bank_reference", "transaction_id", "transfer_id")
ITEM_COLUMNS = ("date", "kind", "label", "amount", "currency", *_ITEM_TEXTS)


def line_code(name: str) -> pb.ReconciliationLine.ValueType:
    """Return the code of a key of `LINES`."""
    return pb.ReconciliationLine.Value(f"RECONCILIATION_LINE_{name.upper()}")


def month_of(window: Window, zone: tzinfo, last_date: str = "") -> date | None:
    """Return the first day of the calendar month that a closed window covers, or None for any other period.

    A reconciliation's ``last_date`` replaces the window's own, because a signature keeps it in a new time zone.
    """
    closed = window.closed_at.ToDatetime(zone).date()
    opened = window.opened_at.ToDatetime(zone).date() if window.HasField("opened_at") else None
    if last_date := last_date or window.last_date:
        last_day = date.fromisoformat(last_date)
    else:
        last_day = find_last_day(opened or closed - _DAY, closed, is_scheduled=window.closed_by == BY_GATEWAY)
    first_day = last_day.replace(day=1)
    is_month = (last_day + _DAY).day == 1 and (opened is None or opened - first_day <= _LATE_OPENING_MAX)
    return first_day if is_month else None


def name_period(window: Window | None, zone: tzinfo, last_date: str = "") -> str:
    """Return ``January 2027`` for a closed window that is a month, or else ``Window 7``. None is ``Now``."""
    if window is None:
        return "Now"
    return f"{month:%B %Y}" if (month := month_of(window, zone, last_date)) else f"Window {window.number}"


class Line(NamedTuple):
    """A line of a report. ``name`` is its key in `LINES`."""

    name: str
    label: str
    hint: str
    amount_minor: int


class Part(NamedTuple):
    """A section of a report, with the lines that are worth showing and their sum."""

    section: Section
    title: str
    lines: Sequence[Line]
    total_label: str
    total_minor: int


@dataclass(frozen=True)
class Report:
    """The reconciliation ``figures`` in words. ``period`` is the result of `name_period`."""

    figures: pb.GetReconciliationResponse
    period: str

    @property
    def amounts_minor(self) -> dict[str, int]:
        """The amount of each of the `LINES`. A signature lacks any line that a later release has added."""
        by_code = {line.code: line.amount_minor for line in self.figures.lines}
        return {name: by_code.get(line_code(name), 0) for name in LINES}

    @property
    def wordings(self) -> dict[str, Wording]:
        """The `LINES` as this period words them. A closed window has one line for all cash."""
        if not self.figures.window:
            return LINES
        return {name: line for name, line in LINES.items() if name != "cash_in_drawers"} | {
            "cash_in_office": _ALL_CASH
        }

    @property
    def parts(self) -> list[Part]:
        """What is owed, what is held, and why the two differ."""
        figures = self.figures
        exists = {"": True, "account": bool(figures.iban), "banks": len(figures.banks) > 1}
        lines: dict[Section, list[Line]] = {"owed": [], "held": [], "explained": []}
        for name, wording in self.wordings.items():
            amount_minor = self.amounts_minor[name]
            if amount_minor or exists[wording.needs]:
                lines[wording.section].append(Line(name, wording.label, wording.hint, amount_minor))
        return [
            Part("owed", "What you owe", lines["owed"], "Total owed", figures.owed_minor),
            Part("held", "What you hold", lines["held"], "Total held", figures.held_minor),
            Part("explained", "Why they differ", lines["explained"], "Total explained", figures.explained_minor),
        ]

    @property
    def is_shortfall(self) -> bool:
        """Whether less is held than is owed. Without a statement, that is unknown."""
        return bool(self.figures.first_date) and self.figures.surplus_minor < 0

    @property
    def surplus_label(self) -> str:
        """The name for what is held less what is owed."""
        if not self.figures.first_date:
            return "Cash less what you owe"
        return "Shortfall" if self.is_shortfall else "Surplus"

    @property
    def verdict(self) -> str:
        """A sentence that compares what is held with what is owed."""
        surplus_minor, amount = self.figures.surplus_minor, self._format(abs(self.figures.surplus_minor))
        if not self.figures.first_date and surplus_minor < 0:
            has_cash = self.amounts_minor["cash_in_office"] or self.amounts_minor["cash_in_drawers"]
            # A bank in a scheme keeps its real money outside the cluster, so all its deposits are made by hand.
            is_in_scheme = len(self.figures.banks) > 1 and not (self.figures.iban or has_cash)
            if self.amounts_minor["other_deposits"] and not is_in_scheme:
                return (
                    f"You owe {amount} more than the cash covers. Check each item under"
                    f' "{LINES["other_deposits"].label}", because one that nobody can explain may be forged.'
                )
            return f"You owe {amount} more than the cash covers, so that much must be held elsewhere."
        if not surplus_minor:
            return "You hold exactly what you owe."
        return f"You hold {amount} {'less' if surplus_minor < 0 else 'more'} than you owe."

    @property
    def cash_advice(self) -> str:
        """Why the cash must be counted, and against which amounts."""
        return (
            "The cash is computed from the records, so only your own count finds cash that is missing, or a cash"
            " deposit that was forged. "
        ) + (
            'Compare your count with the period "Now", which lists the office and each drawer.'
            if self.figures.window
            else "A drawer that is not listed should be empty."
        )

    @property
    def cash_warning(self) -> str:
        """What negative cash in the office means and where to look, or an empty string."""
        if self.amounts_minor["cash_in_office"] >= 0:
            return ""
        if self.figures.window:
            return (
                "The records show more cash leaving than ever came in. Look for a wrong item under"
                f' "{_ALL_CASH.label}", and under "{LINES["other_deposits"].label}" for cash that was not marked.'
            )
        return (
            "The cash in the office is negative: the records show more cash leaving it than was handed in. Usually"
            " a hand-in has not been recorded yet, so that cash still counts under"
            f' "{LINES["cash_in_drawers"].label}", and the total is right. Otherwise, look for a wrong item under'
            f' "{LINES["cash_in_office"].label}".'
        )

    @property
    def agrees(self) -> bool:
        """Whether the two ways to the surplus lead to the same amount."""
        return self.figures.surplus_minor == self.figures.explained_minor

    @property
    def check(self) -> str:
        """The result of comparing the two ways to the surplus."""
        surplus_minor, explained_minor = self.figures.surplus_minor, self.figures.explained_minor
        if self.agrees:
            return "The two ways agree: these reasons add up to exactly what you hold less what you owe."
        return (
            f"The two ways do not agree, so do not sign this reconciliation. What you hold less what you owe is"
            f" {self._format(surplus_minor)}, but the reasons add up to {self._format(explained_minor)}. Ask the"
            " administrator to run `cluster audit`."
        )

    @property
    def coverage(self) -> str:
        """Up to which day the real account is known."""
        figures = self.figures
        if not figures.iban and not figures.first_date:
            return "This bank has no IBAN, so the reconciliation accounts for the cash alone."
        if not figures.first_date:
            return "No imported statement covers this period, so the reconciliation accounts for the cash alone."
        imported = f"The bank account is imported from {figures.first_date} up to {figures.imported_through}"
        if self.lacks_statements:
            return (
                f"{imported}, but the period ends on {figures.last_date}. Upload the later days before you sign."
            )
        return f"{imported}."

    @property
    def lacks_statements(self) -> bool:
        """Whether a statement must still be uploaded. The present may lag by as many days as `status` allows."""
        figures = self.figures
        if figures.window:
            return any(found.kind == pb.SIGNING_OBSTACLE_KIND_MISSING_STATEMENTS for found in figures.obstacles)
        if not figures.first_date:
            return bool(figures.iban)
        imported, last_day = date.fromisoformat(figures.imported_through), date.fromisoformat(figures.last_date)
        return is_statement_overdue(imported, last_day)

    def to_json(self) -> dict[str, object]:
        """Return the figures, with the amount of each line under its name. Amounts are in minor units."""
        names = ("bank", "iban", "currency", "window", "last_date", "first_date", "imported_through")
        totals = ("owed_minor", "held_minor", "surplus_minor", "explained_minor")
        document = {name: getattr(self.figures, name) for name in names + totals}
        return document | {"period": self.period, "agrees": self.agrees, "lines_minor": self.amounts_minor}

    def to_rows(self) -> Iterator[Row]:
        """Yield the `LINE_COLUMNS` of every line, even if it is zero, and then of the totals."""
        figures = self.figures
        lines = [
            (line.section, name, line.label, self.amounts_minor[name]) for name, line in self.wordings.items()
        ]
        totals = [("total", part.section, part.total_label, part.total_minor) for part in self.parts]
        surplus = "total", "surplus", self.surplus_label, figures.surplus_minor
        period = figures.bank, figures.window or None, figures.last_date, figures.imported_through
        signed = figures.signature.date, figures.signature.signed_by, figures.signature.accepted_by
        for section, name, label, minor in (*lines, *totals, surplus):
            yield *period, section, name, label, Amount(minor, figures.currency), figures.currency, *signed

    def _format(self, amount_minor: int) -> str:
        return format_money(amount_minor, self.figures.currency)


def _kind_of(item: pb.ReconciliationItem) -> str:
    return pb.ReconciliationItemKind.Name(item.kind).removeprefix("RECONCILIATION_ITEM_KIND_").lower()


def describe_item(item: pb.ReconciliationItem) -> str:
    """Return what an item is, such as ``Recall of a transfer``, with the days of a gap or of the hand-ins."""
    label = ITEM_KINDS[_kind_of(item)]
    if item.kind == pb.RECONCILIATION_ITEM_KIND_CORRECTION:
        return f"{label} (download {item.since_date} to {item.date})"
    if item.kind == pb.RECONCILIATION_ITEM_KIND_DRAWER:
        last = f"last handed in on {item.since_date}" if item.since_date else "no earlier hand-in"
        return f"{label} ({last}{f'; handed in after the close on {item.next_date}' if item.next_date else ''})"
    return label


def item_to_json(item: pb.ReconciliationItem) -> dict[str, object]:
    """Return the fields of an item, with its kind as a key of `ITEM_KINDS`."""
    fields = {
        name: getattr(item, name) for name in ("date", "since_date", "next_date", "amount_minor", *_ITEM_TEXTS)
    }
    return {"kind": _kind_of(item)} | fields


def items_to_rows(page: pb.ListReconciliationItemsResponse) -> Iterator[Row]:
    """Yield the `ITEM_COLUMNS` of each item on a page."""
    for item in page.items:
        amount, texts = Amount(item.amount_minor, page.currency), (getattr(item, name) for name in _ITEM_TEXTS)
        yield item.date, _kind_of(item), describe_item(item), amount, page.currency, *texts
