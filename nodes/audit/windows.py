"""Recomputes the totals of each settlement window, and checks that the settlements pay exactly its debts."""

from collections import Counter, deque
from collections.abc import Iterator, Sequence
from hashlib import sha256

from msgspec.structs import replace

from interbank.money import format_money
from nodes.audit.checkpoint import WindowCheckpoint
from nodes.audit.effects import CUSTOMER_TRANSFERS
from nodes.audit.reconcile import Finding
from nodes.audit.record_types import Window
from nodes.core.history.hash_chain import ChainHead
from nodes.core.models import BY_OPERATOR, Decision, Kind, Outcome
from nodes.core.process_names import GATEWAY

_Pair = tuple[str, str]
"""(the bank that pays or owes, the bank that receives or is owed)"""


class WindowChecker:
    """Checks the settlement windows against the gateway's decisions.

    Pass the pages of decisions to `feed` in order, and then call `finish`. ``records`` contains all stored
    windows. The pages begin after the chain entry ``start``.
    """

    def __init__(self, records: Sequence[Window], start: ChainHead | None, since: WindowCheckpoint) -> None:
        self._records = records
        first_records = {window.number: window for window in reversed(records)}
        unchecked = (window for window in first_records.values() if start is None or window.entry > start.number)
        self._unchecked = deque(sorted(unchecked, key=lambda window: window.entry))
        self._number, self._after, self._sequence = since.number, since.after, start.last_sequence if start else 0
        """The number of the open window, the decision after which it begins, and the newest decision."""
        self._counts, self._gross_minor = Counter[_Pair](), Counter[_Pair]()
        """The transfers that no checked window covers."""
        self._currencies: dict[_Pair, str] = {}
        for payer_bank, payee_bank, currency, count, gross_minor in since.transfers:
            pair = payer_bank, payee_bank
            self._currencies[pair], self._counts[pair], self._gross_minor[pair] = currency, count, gross_minor
        self._settlements = list(since.settlements)

    def checkpoint(self) -> WindowCheckpoint:
        """Return the state to save in an audit checkpoint. Call this after `finish`."""
        transfers = [
            (*pair, currency, self._counts[pair], self._gross_minor[pair])
            for pair, currency in sorted(self._currencies.items())
        ]
        return WindowCheckpoint(self._number, self._after, transfers, self._settlements)

    def feed(self, page: Sequence[Decision]) -> Iterator[Finding]:
        """Check the windows that end before the last decision of this page."""
        committed, settlement, unchecked = Outcome.COMMITTED, Kind.SETTLEMENT, self._unchecked
        for decision in page:
            while unchecked and unchecked[0].until < decision.sequence:
                yield from self._close(unchecked.popleft())
            self._sequence, transaction = decision.sequence, decision.transaction
            if decision.outcome != committed:
                continue
            if transaction.kind is settlement:
                self._settlements.append(transaction)
            elif transaction.kind in CUSTOMER_TRANSFERS:
                pair = transaction.payer_bank, transaction.payee_bank
                self._counts[pair] += 1
                self._gross_minor[pair] += transaction.amount_minor
                self._currencies.setdefault(pair, transaction.currency)

    def finish(self) -> Iterator[Finding]:
        """Check the remaining windows and all settlements, and check that settling did not alter any window."""
        while self._unchecked:
            yield from self._close(self._unchecked.popleft())
        windows: dict[int, Window] = {}
        for window in self._records:
            unsettled = replace(window, settled_at_us=0, settled_by="", reference="", entry=0)
            if (closed := windows.get(window.number)) and replace(closed, entry=0) != unsettled:
                yield _finding(window, "was changed after it had closed")
            windows[window.number] = window
        yield from self._check_settlements(windows)

    def _close(self, window: Window) -> Iterator[Finding]:
        """Require that a window follows the previous one, and reports exactly the transfers since then."""
        reported = {
            (payer_bank, payee_bank): (flow.currency, flow.count, flow.gross_minor)
            for payer_bank, flows in window.flows.items()
            for payee_bank, flow in flows.items()
        }
        if window.is_recovered:  # It stands for lost windows, and covers only the amounts that they settled.
            self._number, covered = max(self._number, window.number), reported
        else:
            covered = {
                pair: (currency, self._counts[pair], self._gross_minor[pair])
                for pair, currency in self._currencies.items()
                if self._counts[pair] or self._gross_minor[pair]
            }
        # A recovered window is empty, and can lie before the checkpoint at which this audit has started.
        until = self._after if window.is_recovered else self._sequence
        if (window.number, window.after, window.until) != (self._number, self._after, until):
            yield _finding(
                window,
                f"is out of sequence: expected window {self._number}, starting after decision {self._after}",
            )
        elif reported != covered:
            yield _finding(window, f"has totals that do not match decisions {window.after + 1} to {window.until}")
        for pair, (_, count, gross_minor) in covered.items():
            self._counts[pair] -= count
            self._gross_minor[pair] -= gross_minor
        self._number, self._after = self._number + 1, until

    def _check_settlements(self, windows: dict[int, Window]) -> Iterator[Finding]:
        paid = {number: Counter[_Pair]() for number in sorted(windows)}
        currency = ""
        for settlement in self._settlements:
            currency, pair = settlement.currency, (settlement.payee_bank, settlement.payer_bank)
            # The reference of a debt is the window's number in eight bytes, and then a hash of the two banks.
            debt_id, initiator = settlement.reference or (b"", "")
            is_debt = (debt_id[8:], initiator) == (sha256("/".join(pair).encode()).digest()[:8], BY_OPERATOR)
            number = int.from_bytes(debt_id[:8])
            # A recovered window also stands for the lost ones before it.
            covering = number if number in paid else next((later for later in paid if later > number), None)
            if covering is None or not is_debt:
                yield Finding(
                    "window",
                    GATEWAY,
                    "this settlement does not refer to a debt from a closed window",
                    settlement.key,
                )
            else:
                paid[covering][pair] += settlement.amount_minor
        for number, window in windows.items():
            owed = _debts(window)
            for pair in sorted({*paid[number], *(owed if window.settled_at_us else ())}):
                if paid[number][pair] != owed[pair]:
                    flow = window.flows.get(pair[0], {}).get(pair[1])
                    debt, settled = (
                        format_money(minor, flow.currency if flow else currency)
                        for minor in (owed[pair], paid[number][pair])
                    )
                    amounts = f"{debt}, but {settled} was settled"
                    yield _finding(window, f"shows that {' owes '.join(pair)} {amounts}")


def _debts(window: Window) -> Counter[_Pair]:
    """Return what each bank owes each other bank, net. The flows of a recovered window are already its debts."""
    owed_minor = Counter[_Pair]()
    for debtor, flows in window.flows.items():
        for creditor, flow in flows.items():
            owed_minor[debtor, creditor] += flow.gross_minor
            if not window.is_recovered:
                owed_minor[creditor, debtor] -= flow.gross_minor
    return +owed_minor


def _finding(window: Window, message: str) -> Finding:
    return Finding("window", GATEWAY, f"window {window.number} {message}")
