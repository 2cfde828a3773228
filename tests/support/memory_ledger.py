"""An institution's ledger in memory, with a connector that keeps the contract (`interbank.connector`)."""

import threading
from collections.abc import Sequence

from interbank.connector import OWN_ACCOUNTS, SUSPENSE, Account, Answer, Posting, Refusal, Status, Transfer


class MemoryLedger:
    """Tests may change ``balances`` and ``statuses``, as the institution's other business would."""

    def __init__(self, currency: str = "INR", **balances: int) -> None:
        self.currency = currency
        self.balances = dict.fromkeys(OWN_ACCOUNTS, 0) | balances
        self.statuses: dict[str, Status] = {}
        self.answered: dict[str, tuple[Transfer, Refusal | None]] = {}
        self.applied: list[Transfer] = []
        self.lock = threading.RLock()

    def transfer(self, transfers: Sequence[Transfer]) -> list[Answer]:
        with self.lock:
            return [Answer(each.id, self._answer(each)) for each in transfers]

    def accounts(self, names: Sequence[str]) -> list[Account]:
        with self.lock:
            found = {name: self.balances[name] for name in names if name in self.balances}
        return [Account(name, self.currency, self._status(name), minor, minor) for name, minor in found.items()]

    def transfers(self, after: int, limit: int) -> list[Posting]:
        with self.lock:
            return [Posting(*each) for each in enumerate(self.applied[after : after + limit], after + 1)]

    def _answer(self, transfer: Transfer) -> Refusal | None:
        if transfer.id not in self.answered:
            if (refusal := self._check(transfer)) is None:
                self.balances[transfer.debit] -= transfer.amount_minor
                self.balances[transfer.credit] += transfer.amount_minor
                self.applied.append(transfer)
            self.answered[transfer.id] = transfer, refusal
        first, refusal = self.answered[transfer.id]
        if first != transfer:
            raise ValueError(f"transfer {transfer.id} was first sent with other content")
        return refusal

    def _check(self, transfer: Transfer) -> Refusal | None:
        debit, credit = transfer.debit, transfer.credit
        if debit not in self.balances or credit not in self.balances:
            return "account_not_found"
        if transfer.currency != self.currency:
            return "currency_mismatch"
        if "closed" in (self._status(debit), self._status(credit)):
            return "account_closed"
        if self._status(debit) == "frozen":
            return "account_frozen"
        is_short = self.balances[debit] < transfer.amount_minor
        return "insufficient_funds" if is_short and (debit == SUSPENSE or debit not in OWN_ACCOUNTS) else None

    def _status(self, name: str) -> Status:
        return self.statuses.get(name, "active")
