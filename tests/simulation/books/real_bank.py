"""The real bank: it books random entries on the account, and exports any part of the account as a file."""

from datetime import date
from itertools import count
from random import Random

from interbank.v1 import bank_statement_pb2 as pb
from nodes.core.funding.top_up import reference_of
from tests.simulation.books.model import (
    BANK,
    CURRENCY,
    DAY,
    OTHER_BANK,
    REAL_IBANS,
    Cut,
    Entry,
    File,
    Key,
    Order,
    Payout,
    count_keys,
    total,
)

MEMBERS = tuple(f"{name}@{BANK}" for name in ("anna", "ben", "cleo"))
OTHER_MEMBERS = tuple(f"{name}@{OTHER_BANK}" for name in ("emil", "fay"))

_WEIGHTS = {
    "top-up": 14,
    "recallable": 2,
    "recall": 2,
    "no reference": 2,
    "mistyped reference": 1,
    "stranger's reference": 1,
    "fee": 2,
    "paid by hand": 1,
    "returned by hand": 1,
    "cash paid in": 2,
    "own money": 1,
    "pending": 1,
    "foreign": 1,
}
_USUAL_AMOUNTS_MINOR = 1000, 2000, 2000, 2000, 5000
_RECALL_DAYS = 5


class RealBank:
    """The real account of the cluster's bank ``name``. ``entries`` is the truth, oldest first."""

    def __init__(self, random: Random, name: str = BANK) -> None:
        self.name, self.members = name, MEMBERS if name == BANK else OTHER_MEMBERS
        self.entries: list[Entry] = []
        self._random, self._numbers = random, count(1)
        self._opening_minor = random.choice((0, 0, 123_456, -700))

    def book(self, day: date, kind: str = "", amount_minor: int = 0) -> None:
        """Add an entry, by default of a random kind and amount."""
        random = self._random
        kind = kind or random.choices(list(_WEIGHTS), _WEIGHTS.values())[0]
        amount_minor, reference, recalls = amount_minor or random.choice(_USUAL_AMOUNTS_MINOR), "", None
        if kind in ("top-up", "pending", "foreign"):
            reference = random.choice(self.members)
        elif kind == "stranger's reference":
            reference = f"nobody@{self.name}"
        elif kind in ("fee", "paid by hand", "sent back"):
            amount_minor = -amount_minor
        elif kind == "returned by hand":
            amount_minor = self._unique_amount_minor()
        elif kind == "recallable":  # Among equal credits, it would be a matter of taste which one is recalled.
            amount_minor, reference = self._unique_amount_minor(), random.choice((*self.members, ""))
        elif kind == "recall":
            recent = {entry.key for entry in self.entries if entry.kind == "recallable"}
            recent -= {entry.recalls for entry in self.entries}
            if not (recent := sorted(key for key in recent if (day - key.day).days <= _RECALL_DAYS)):
                return
            recalls = random.choice(recent)
            amount_minor, reference = -recalls.amount_minor, recalls.reference
        self.entries.append(Entry(Key(day, amount_minor, reference), kind, len(self.entries), recalls))

    def add(self, day: date, kind: str, amount_minor: int, reference: str = "") -> None:
        """Add exactly this entry. The amount of a debit is negative."""
        self.entries.append(Entry(Key(day, amount_minor, reference), kind, len(self.entries)))

    def move(self, amount_minor: int, day: date) -> None:
        """Give the only top-up of an amount another date."""
        [entry] = (it for it in self.entries if it.kind == "top-up" and it.key.amount_minor == amount_minor)
        self.entries.remove(entry)
        self.entries.insert(self.end_of(day).position, entry._replace(key=entry.key._replace(day=day)))

    def send(self, day: date, payout: Payout) -> None:
        """Book the transfer of one payout."""
        self._book_order(day, "payout", -payout.amount_minor, Order((payout,)))

    def execute(self, day: date, payouts: list[Payout], message_id: str) -> list[Payout]:
        """Book a payout file as one debit or as several, and return the payouts that were not sent."""
        random = self._random
        rejected = [payout for payout in payouts if random.random() < 0.25]
        sent = tuple(payout for payout in payouts if payout not in rejected)
        if sent and random.random() < 0.5:
            order = Order(sent, tuple(rejected), random.choice((message_id, "")))
            self._book_order(day, "payout file", -sum(payout.amount_minor for payout in sent), order)
            return rejected
        for payout in payouts:
            if payout in sent or random.random() < 0.5:
                kind = "payout" if payout in sent else "diverted payout"
                self._book_order(day, kind, -payout.amount_minor, Order((payout,)))
        return rejected

    def return_payout(self, day: date) -> None:
        """Let a payout come back, perhaps less a fee, if there is one that can."""
        left = dict[Payout, bool]()
        for entry in self.entries:
            left |= dict.fromkeys(entry.order.payouts, entry.kind in ("payout", "payout file"))
        if sent := [payout for payout, is_sent in left.items() if is_sent]:
            payout, fee_minor = self._random.choice(sent), self._random.choice((0, 10))
            self._book_order(day, "returned payout", payout.amount_minor - fee_minor, Order((payout,)))

    def _book_order(self, day: date, kind: str, amount_minor: int, order: Order) -> None:
        self.entries.append(Entry(Key(day, amount_minor), kind, len(self.entries), order=order))

    def forge(self, day: date) -> tuple[Entry, Entry]:
        """Return a credit that was never booked, and a debit that would hide it."""
        amount_minor = self._unique_amount_minor()
        credit = Entry(Key(day, amount_minor, self._random.choice(self.members)), "forged", len(self.entries))
        return credit, Entry(Key(day, -amount_minor), "forged", len(self.entries))

    def _unique_amount_minor(self) -> int:
        return 6001 + 10 * next(self._numbers)

    def start_of(self, day: date) -> Cut:
        """Return the place before a day's entries."""
        return Cut(day, sum(entry.key.day < day for entry in self.entries))

    def end_of(self, day: date) -> Cut:
        """Return the place after the entries that a day has so far."""
        return Cut(day, self.start_of(day + DAY).position)

    def middle_of(self, day: date) -> Cut:
        """Return a random place in a day."""
        return Cut(day, self._random.randint(self.start_of(day).position, self.end_of(day).position))

    def balance_minor(self, day: date) -> int:
        """Return the closing balance that the online banking shows for a day."""
        return self._opening_minor + total(count_keys(self.entries[: self.end_of(day).position]))

    def export(self, start: Cut, end: Cut) -> File:
        """Return a true file, in which each day's entries are in any order."""
        entries = self.entries[start.position : end.position]
        opening_minor = self._opening_minor + total(count_keys(self.entries[: start.position]))
        entries.sort(key=lambda entry: (entry.key.day, self._random.random()))
        days_early = self._random.randint(0, start == self.start_of(start.day))
        closing_minor = opening_minor + total(count_keys(entries))
        return File(start, end, opening_minor, entries, closing_minor, start.day - days_early * DAY)

    def encode(self, files: list[File]) -> pb.BankStatement:
        """Return one upload. Its wording and its bank references differ from those of other uploads."""
        statement = pb.BankStatement(iban=REAL_IBANS[self.name])
        wording, has_references = self._random.choice(("", "SEPA ", "top up ")), self._random.random() < 0.6
        for number, file in enumerate(files):
            statement.parts.add(
                name=f"{number}.xml",
                entry_count=len(file.entries),
                opening_balance_minor=file.opening_minor,
                closing_balance_minor=file.closing_minor,
                opening_date=str(file.opening_day),
                closing_date=str(file.end.day),
                currency=CURRENCY,
            )
            for entry in file.entries:
                day, amount_minor, account = entry.key
                reference = reference_of(account) if account else ""
                if entry.kind == "mistyped reference":
                    reference = f"RF00{reference_of(MEMBERS[0])[4:]}"
                stated = statement.entries.add(
                    booking_date=str(day),
                    amount_minor=abs(amount_minor),
                    currency="CHF" if entry.kind == "foreign" else CURRENCY,
                    is_credit=amount_minor > 0,
                    is_booked=entry.kind != "pending",
                    is_reversal=entry.kind == "recall",
                    is_return=entry.kind in ("returned by hand", "returned payout"),
                    file_ids=entry.order.message_id,
                    bank_reference=f"B{entry.position}{entry.kind[0]}" if has_references else "",
                    text=f"{wording}{reference}",
                    counterparty=f"Payer {abs(amount_minor)}",
                )
                if entry.order.payouts and entry.kind != "payout file":
                    [payout] = entry.order.payouts
                    stated.end_to_end_id = payout.end_to_end_id
                    stated.counterparty_iban = (
                        "NL91ABNA0417164300" if entry.kind == "diverted payout" else payout.iban
                    )
        return statement
