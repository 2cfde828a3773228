"""What every account must have after a run with an example ledger, from the receipts and a teller's log.

Nothing here uses the nodes' rules or reads their databases. Accounts are named ``user@BANK``, and amounts are what
the user can spend, in minor units. The ledger's four own accounts keep their names.
"""

from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from random import Random
from typing import Any

import psycopg

from interbank.connector import CLEARING, SETTLEMENT, SUSPENSE, UNAPPLIED
from orchestrator.lab.harness.cluster import ClusterHandle
from orchestrator.lab.harness.workload import COMMITTED, History, Transaction, Worker

Database = psycopg.Connection[Any]

_MOVING = "payment", "refund", "capture", "charge", "request", "deposit", "withdrawal"
_PAUSE_S = 0.03
_CLOSED_MAX_S = 0.15
_CASH_MAX_MINOR = 2500
_CREATE_LOG = """
CREATE TABLE teller_log (
    number bigint GENERATED ALWAYS AS IDENTITY, user_name text, cash_minor bigint, status text, position bigint
)
"""
_CHANGE = """
UPDATE accounts SET balance = balance + %(cash)s, status = %(status)s
WHERE user_name = %(user)s AND balance + %(cash)s >= 0
"""
# The account is locked by now, so its earlier transfers have at most this position, and later ones a higher one.
_LOG = """
INSERT INTO teller_log (user_name, cash_minor, status, position)
SELECT %(user)s, %(cash)s, %(status)s, coalesce(max(position), 0) FROM transfers
"""


class Teller(Worker):
    """The institution's other business: it pays cash in and out, and closes accounts for moments.

    It logs each change in the same transaction, so the log is exact even if a commit gets no answer.
    """

    def __init__(
        self, cluster: ClusterHandle, history: History, dsn: str, users: Sequence[str], seed: int
    ) -> None:
        super().__init__("teller", "", cluster.connect, history)
        self._dsn, self._users, self._random = dsn, users, Random(f"{seed}/teller")
        self._database = psycopg.connect(dsn, autocommit=True)
        self._database.execute(_CREATE_LOG)

    def step(self) -> None:
        """Withdraw, deposit, and close an account and open it again."""
        random = self._random
        for sign in (-1, 1):
            self._change(random.choice(self._users), sign * random.randint(1, _CASH_MAX_MINOR), "active")
        self._change(user := random.choice(self._users), 0, "closed")
        self._closed.wait(random.uniform(0, _CLOSED_MAX_S))
        self._change(user, 0, "active")

    def disconnect(self) -> None:
        """Close the connection to the ledger."""
        self._database.close()

    def _change(self, user: str, cash_minor: int, status: str) -> None:
        values = {"user": user, "cash": cash_minor, "status": status}
        while not self._closed.wait(_PAUSE_S):
            with suppress(psycopg.OperationalError):
                if self._database.closed:
                    self._database = psycopg.connect(self._dsn, autocommit=True, connect_timeout=5)
                with self._database.transaction():
                    if self._database.execute(_CHANGE, values).rowcount:
                        self._database.execute(_LOG, values)
                return


def collect_receipts(history: History) -> list[Transaction]:
    """Return each transaction that a client has ordered once, with the outcome that it was told."""
    told = list(history.transactions)
    for attempt in (each for each in history.attempts if not each.is_conflict):
        request = attempt.request
        terms = request.payer_account, request.payee_account, request.amount_minor
        told.append(Transaction("payment", request.payment_id, attempt.payer, *terms, outcome=attempt.outcome))
    for call in (each for each in history.checkout if each.action in ("approve", "charge") and each.amount_minor):
        kind = "charge" if call.action == "charge" else "authorization" if call.is_manual else "request"
        terms = call.payer_account, call.payee_account, call.amount_minor
        told.append(Transaction(kind, call.payment_id, call.user, *terms, outcome=call.outcome))
    # Several clients send some payments, and one's attempt without an outcome may be recorded last.
    return list({each.payment_id: each for each in sorted(told, key=lambda t: t.outcome == COMMITTED)}.values())


class ExpectedBalances:
    """What follows from a complete ``history`` for a cluster in which ``bank`` has the example ledger.

    ``opening_minor`` has every customer's account.
    """

    def __init__(self, bank: str, opening_minor: Mapping[str, int], history: History) -> None:
        self._bank = bank
        self._expected_minor = Counter({**opening_minor, SUSPENSE: 0, CLEARING: 0, SETTLEMENT: 0, UNAPPLIED: 0})
        self._commits = Counter[tuple[str, str]]()
        receipts = collect_receipts(history)
        self._declined = {each.payment_id for each in receipts if each.outcome != COMMITTED}
        committed = [each for each in receipts if each.outcome == COMMITTED]
        followed = {each.original_id for each in committed}
        for each in committed:
            self._book(each, is_followed=each.payment_id in followed)
        for debt in (debt for window in history.windows for debt in window.debts):
            if sign := (debt.debtor == bank) - (debt.creditor == bank):
                self._move(CLEARING, SETTLEMENT, sign * int(debt.amount_minor))
                self._commits["settlement", "out" if sign > 0 else "in"] += 1

    def _book(self, receipt: Transaction, *, is_followed: bool) -> None:
        payer, payee, amount_minor = receipt.payer_account, receipt.payee_account, receipt.amount_minor
        is_from, is_to = (account.endswith(f"@{self._bank}") for account in (payer, payee))
        kinds = [receipt.kind]
        if receipt.kind in _MOVING:
            self._move(payer, payee, amount_minor)
            self._expected_minor[CLEARING] += (is_from - is_to) * amount_minor
        elif receipt.kind == "authorization" and not is_followed:
            if receipt.expires:
                kinds.append("expiry")
            else:
                self._expected_minor[payer] -= amount_minor
                self._expected_minor[SUSPENSE] += is_from * amount_minor
        if is_from or is_to:
            self._commits.update(
                (kind, "within" if is_from == is_to else "out" if is_from else "in") for kind in kinds
            )

    def _move(self, source: str, target: str, amount_minor: int) -> None:
        for account, sign in ((source, -1), (target, 1)):
            if account in self._expected_minor:  # Cash comes from a bank, such as ``@SBI``.
                self._expected_minor[account] += sign * amount_minor

    def __len__(self) -> int:
        return len(self._expected_minor)

    def compare(self, ledger: Database, elsewhere_minor: Mapping[str, int]) -> list[str]:
        """Return a line for each account that is wrong, in the ledger or among those at the other banks."""
        expected_minor = self._expected_minor.copy()
        for user, cash_minor in ledger.execute("SELECT user_name, sum(cash_minor) FROM teller_log GROUP BY 1"):
            expected_minor[self._account(user)] += int(cash_minor)
        for user, amount_minor in _credits_while_closed(ledger):
            expected_minor.update({self._account(user): -amount_minor, UNAPPLIED: amount_minor})
        rows = ledger.execute("SELECT user_name, balance FROM accounts")
        found_minor = {**elsewhere_minor, **{self._account(user): balance for user, balance in rows}}
        return [
            f"{account} has {found_minor.get(account)}, but must have {expected_minor.get(account)}"
            for account in sorted({*expected_minor, *found_minor})
            if found_minor.get(account) != expected_minor.get(account)
        ]

    def count(self, ledger: Database) -> dict[str, int]:
        """Return how often each thing has happened at the bank that a run is meant to test."""
        kinds = "payment", "refund", "authorization", "capture", "void", "expiry", "request", "charge"
        cases = [(kind, way) for kind in kinds for way in ("in", "out", "within")]
        cases += [("settlement", "in"), ("settlement", "out")]
        debits = ledger.execute(
            "SELECT reference, refusal FROM transfers WHERE credit = %s", [SUSPENSE]
        ).fetchall()
        applied = [reference.split()[0] for reference, refusal in debits if refusal is None]
        log = ledger.execute("SELECT cash_minor, status FROM teller_log").fetchall()
        return {
            **{f"{kind} {way}": self._commits[kind, way] for kind, way in cases},
            "debits reversed": sum(payment_id in self._declined for payment_id in applied),
            "debits refused": len(debits) - len(applied),
            "transfers to unapplied": len(list(_credits_while_closed(ledger))),
            "cash withdrawals": sum(cash_minor < 0 for cash_minor, _ in log),
            "cash deposits": sum(cash_minor > 0 for cash_minor, _ in log),
            "accounts closed": sum(status == "closed" for _, status in log),
        }

    def _account(self, name: str) -> str:
        return name if name.startswith("@") else f"{name}@{self._bank}"


def _credits_while_closed(ledger: Database) -> Iterator[tuple[str, int]]:
    """Yield the user and the amount of each credit that arrived while the teller had closed the account."""
    changes = defaultdict[str, list[tuple[int, str]]](lambda: [(0, "active")])
    for user, position, status in ledger.execute(
        "SELECT user_name, position, status FROM teller_log ORDER BY number"
    ):
        changes[user].append((position, status))
    for user, position, amount_minor in ledger.execute("SELECT credit, position, amount_minor FROM transfers"):
        _, status = changes[user][bisect_left(changes[user], position, key=lambda change: change[0]) - 1]
        if status == "closed":
            yield user, amount_minor
