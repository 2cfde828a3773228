"""A correct ledger in memory with everything that the conformance kit needs, and ledgers with one mistake each.

`FAULTS` has, for each case of the kit, the ledgers that it must find. Where a real ledger waits for its database,
these sleep, so that other threads can get in between.
"""

import random
import time
from collections import defaultdict
from dataclasses import replace
from itertools import count

from interbank.connector import CLEARING, OWN_ACCOUNTS, SUSPENSE, Account, Answer, Posting
from orchestrator.conform.settings import Accounts
from orchestrator.conform.target import Target
from tests.support.memory_ledger import MemoryLedger

FAULTS = defaultdict(list)
ACCOUNTS = Accounts(first="alice", second="bob", closed="carol", unlinked="treasury")


class Correct(MemoryLedger):
    def __init__(self):
        super().__init__(alice=0, bob=0, carol=0)
        self.statuses["carol"], self.is_down = "closed", False

    def target(self, **changes):
        commands = {name: getattr(self, name) for name in ("withdraw", "freeze", "unfreeze", "restart")}
        return replace(Target([self], self.currency, ACCOUNTS, commands), **changes)

    def transfer(self, transfers):
        self.wait()
        if self.is_down:
            raise ConnectionError("the ledger is down")
        return self.answer_all(transfers)

    def answer_all(self, transfers):
        return super().transfer(transfers)

    def _check(self, transfer):
        if refusal := super()._check(transfer):
            return refusal
        largest = max(-self.balances[transfer.debit], self.balances[transfer.credit]) + transfer.amount_minor
        return "declined" if largest >= 2**63 else None

    def withdraw(self, ACCOUNT, AMOUNT_MINOR):  # noqa: N803
        time.sleep(random.uniform(0.001, 0.006))
        with self.lock:
            if is_covered := self.balances[ACCOUNT] >= AMOUNT_MINOR:
                self.balances[ACCOUNT] -= AMOUNT_MINOR
        return is_covered

    def freeze(self, ACCOUNT):  # noqa: N803
        self.statuses[ACCOUNT] = "frozen"
        return True

    def unfreeze(self, ACCOUNT):  # noqa: N803
        return bool(self.statuses.pop(ACCOUNT, True))

    def restart(self):
        time.sleep(0.01)
        self.is_down = True
        time.sleep(0.1)
        with self.lock:
            self.recover()
        self.is_down = False
        return True

    def recover(self):
        """Lose whatever a crash loses."""

    def wait(self, seconds=0.0005):
        time.sleep(seconds)

    def book(self, transfer, refusal):
        with self.lock:
            if refusal is None:
                self.balances[transfer.debit] -= transfer.amount_minor
                self.balances[transfer.credit] += transfer.amount_minor
                self.applied.append(transfer)
            self.answered[transfer.id] = transfer, refusal
        return Answer(transfer.id, refusal)


def fails(case):
    def register(ledger):
        FAULTS[case].append(ledger)
        return ledger

    return register


def overlooks(case, name, refusal, when=lambda transfer: True):
    """Register a ledger that applies what it should refuse."""

    def check(self, transfer):
        found = Correct._check(self, transfer)
        return None if found == refusal and when(transfer) else found

    fails(case)(type(name, (Correct,), {"_check": check}))


def lists(case, name, change):
    """Register a ledger that lists each transfer with a change."""

    def transfers(self, after, limit):
        return [replace(each, transfer=change(each.transfer)) for each in Correct.transfers(self, after, limit)]

    fails(case)(type(name, (Correct,), {"transfers": transfers}))


overlooks("funds", "AllowsOverdrafts", "insufficient_funds")
overlooks("own-accounts", "OverdrawsSuspense", "insufficient_funds", lambda each: each.debit == SUSPENSE)
overlooks("currency", "IgnoresTheCurrency", "currency_mismatch")
overlooks("closed-account", "CreditsClosedAccounts", "account_closed", lambda each: each.credit == "carol")
overlooks("frozen-account", "DebitsFrozenAccounts", "account_frozen")
overlooks("huge-amounts", "Overflows", "declined")
lists("references", "CutsReferences", lambda each: replace(each, reference=each.reference[:140]))
lists("references", "TrimsReferences", lambda each: replace(each, reference=each.reference.strip()))
lists("listing", "ListsMajorUnits", lambda each: replace(each, amount_minor=each.amount_minor // 100))
lists("huge-amounts", "ListsDoubles", lambda each: replace(each, amount_minor=int(float(each.amount_minor))))


@fails("accounts")
class LacksSettlement(Correct):
    def __init__(self):
        super().__init__()
        del self.balances["@settlement"]


@fails("accounts")
class InventsEmptyAccounts(Correct):
    def accounts(self, names):
        return [(Correct.accounts(self, [name]) or [Account(name, "INR", "active", 0, 0)])[0] for name in names]


@fails("transfer")
class ShowsClearingAsAnAsset(Correct):
    def accounts(self, names):
        found = super().accounts(names)
        return [
            replace(each, balance_minor=-each.balance_minor) if each.name == CLEARING else each for each in found
        ]


@fails("totals")
class FundsClearingInAdvance(Correct):
    def __init__(self):
        super().__init__()
        self.balances[CLEARING] = 10**12


@fails("funds")
class KeepsTheLastUnit(Correct):
    def _check(self, transfer):
        return super()._check(replace(transfer, amount_minor=transfer.amount_minor + 1))


@fails("own-accounts")
class OverdrawsOnlyClearing(Correct):
    def _check(self, transfer):
        is_short = transfer.debit != CLEARING and self.balances[transfer.debit] < transfer.amount_minor
        return "insufficient_funds" if is_short else super()._check(transfer)


@fails("amounts")
class GoesThroughFloats(Correct):
    def _answer(self, transfer):
        return super()._answer(replace(transfer, amount_minor=int(transfer.amount_minor / 100 * 100)))


@fails("repeat")
class ChecksBeforeTheId(Correct):
    def _answer(self, transfer):
        return (
            self._check(transfer)
            if transfer.id in self.answered and self._check(transfer)
            else super()._answer(transfer)
        )


@fails("refusal-is-final")
class ForgetsRefusals(Correct):
    forgotten = "insufficient_funds"

    def _answer(self, transfer):
        if (refusal := super()._answer(transfer)) == self.forgotten:
            del self.answered[transfer.id]
        return refusal


@fails("refusal-is-final")
class ForgetsUnknownAccounts(ForgetsRefusals):
    forgotten = "account_not_found"


for _field in ("debit", "credit", "amount_minor", "currency", "reference"):

    def _answer(self, transfer, field=_field):
        first = self.answered.get(transfer.id, [transfer])[0]
        return Correct._answer(self, replace(transfer, **{field: getattr(first, field)}))

    fails("other-content")(type(f"DoesNotCompare_{_field}", (Correct,), {"_answer": _answer}))


@fails("other-content")
class RollsBackOnlyTheAnswers(Correct):
    def answer_all(self, transfers):
        before = dict(self.answered)
        try:
            return super().answer_all(transfers)
        except ValueError:
            self.answered = before
            raise


@fails("list-order")
class ChecksTheListFirst(Correct):
    def answer_all(self, transfers):
        return list(map(self.book, transfers, [self._check(each) for each in transfers]))


@fails("list-order")
class SortsById(Correct):
    def answer_all(self, transfers):
        super().answer_all(sorted(transfers, key=lambda each: each.id))
        return super().answer_all(transfers)


@fails("mixed-list")
class DebitsBeforeItLooksForThePayee(Correct):
    def _check(self, transfer):
        if transfer.credit not in self.balances:
            self.balances[transfer.debit] -= transfer.amount_minor
        return super()._check(transfer)


@fails("twice-in-a-list")
class LooksUpIdsOnce(Correct):
    def answer_all(self, transfers):
        known = set(self.answered)
        return [
            Answer(each.id, self._answer(each)) if each.id in known else self.book(each, self._check(each))
            for each in transfers
        ]


@fails("long-list")
class LimitsTheBody(Correct):
    def answer_all(self, transfers):
        if len(str(transfers)) > 100_000:
            raise ValueError("request entity too large")
        return super().answer_all(transfers)


@fails("unknown-account")
class CreatesAccounts(Correct):
    def _check(self, transfer):
        self.balances.setdefault(transfer.credit, 0)
        return super()._check(transfer)


@fails("similar-names")
class IgnoresCase(Correct):
    def resolve(self, name):
        return name.lower()

    def _answer(self, transfer):
        debit, credit = self.resolve(transfer.debit), self.resolve(transfer.credit)
        return super()._answer(replace(transfer, debit=debit, credit=credit))


@fails("similar-names")
class UsesLike(IgnoresCase):
    def resolve(self, name):
        return "alice" if name == "alic_" else name


@fails("similar-names")
class DropsTheAtSign(IgnoresCase):
    def resolve(self, name):
        return f"@{name}" if f"@{name}" in OWN_ACCOUNTS else name


@fails("unlinked-account")
class KnowsEveryAccount(Correct):
    def __init__(self):
        super().__init__()
        self.balances["treasury"] = 10**9


@fails("other-business")
class KeepsItsOwnBalances(Correct):
    def withdraw(self, ACCOUNT, AMOUNT_MINOR):  # noqa: N803
        return True


@fails("listing")
class ListsRefusals(Correct):
    def transfers(self, after, limit):
        everything = [transfer for transfer, _ in self.answered.values()]
        return [Posting(*each) for each in enumerate(everything[after : after + limit], after + 1)]


@fails("listing")
class ListsLate(Correct):
    def transfers(self, after, limit):
        return [each for each in super().transfers(after, limit) if each.position < len(self.applied)]


@fails("paging")
class FiltersAfterTheLimit(ListsRefusals):
    def transfers(self, after, limit):
        return [each for each in super().transfers(after, limit) if not self.answered[each.transfer.id][1]]


@fails("paging")
class CapsTheLimit(Correct):
    def transfers(self, after, limit):
        return super().transfers(after, min(limit, 500))


@fails("paging")
class IncludesAfter(Correct):
    def transfers(self, after, limit):
        return super().transfers(max(0, after - 1), limit)


@fails("racing-repeats")
class LooksUpIdsBeforeTheLock(Correct):
    def answer_all(self, transfers):
        known = set(self.answered)
        self.wait()
        with self.lock:
            return [
                Answer(each.id, self._answer(each)) if each.id in known else self.book(each, self._check(each))
                for each in transfers
            ]


@fails("racing-contents")
class HasNoUniqueConstraint(Correct):
    def answer_all(self, transfers):
        known = set(self.answered)
        self.wait()
        with self.lock:
            for each in transfers:
                if each.id not in known and self.answered.get(each.id, [each])[0] != each:
                    del self.answered[each.id]
            return super().answer_all(transfers)


@fails("racing-debits")
@fails("racing-withdrawals")
class ChecksFundsWithoutALock(Correct):
    def answer_all(self, transfers):
        answers = []
        for each in transfers:
            refusal = self._check(each)
            self.wait(0.002 * (each is transfers[0]))
            answers.append(self.book(each, refusal))
        return answers


@fails("racing-credits")
@fails("racing-withdrawals")
class WritesBackWhatItRead(Correct):
    def answer_all(self, transfers):
        for each in transfers:
            before = self.balances["alice"]
            self.wait(0.002 * (each is transfers[0]))
            with self.lock:
                if "alice" in (each.debit, each.credit):
                    self.balances["alice"] = before
                self._answer(each)
        return super().answer_all(transfers)


@fails("paging-under-load")
class NumbersBeforeTheCommit(Correct):
    def __init__(self):
        super().__init__()
        self.sequence, self.postings = count(1), {}

    def answer_all(self, transfers):
        postings = {(position := next(self.sequence)): Posting(position, each) for each in transfers}
        self.wait(0.00005 * len(transfers))
        with self.lock:
            self.postings |= postings
            return super().answer_all(transfers)

    def transfers(self, after, limit):
        self.wait()
        with self.lock:
            return [self.postings[each] for each in sorted(x for x in self.postings if x > after)[:limit]]


@fails("kills")
class KeepsAnswersInMemory(Correct):
    def recover(self):
        self.answered.clear()


@fails("kills")
class KeepsRefusalsInMemory(Correct):
    def recover(self):
        self.answered = {key: each for key, each in self.answered.items() if each[1] is None}


@fails("kills")
class CommitsAsynchronously(Correct):
    def recover(self):
        lost = self.applied.pop()
        self.balances[lost.debit] += lost.amount_minor
        self.balances[lost.credit] -= lost.amount_minor
        del self.answered[lost.id]


@fails("kills")
class ListsBeforeTheCommit(Correct):
    """Lists a transfer that is under way when the ledger dies, and that is lost."""

    under_way = None

    def transfer(self, transfers):
        if self.is_down:
            self.under_way = transfers[-1]
        return super().transfer(transfers)

    def transfers(self, after, limit):
        self.wait()
        with self.lock:
            everything = [*self.applied, *([self.under_way] if self.is_down and self.under_way else [])]
        return [Posting(*each) for each in enumerate(everything[after : after + limit], after + 1)]


@fails("recovery")
class CountsPositionsAgain(Correct):
    """A refusal uses up a position, but only until the next start."""

    forgotten = 0

    def transfers(self, after, limit):
        with self.lock:
            answers = [each for n, each in enumerate(self.answered.values()) if n >= self.forgotten or not each[1]]
        postings = [Posting(n, transfer) for n, (transfer, refusal) in enumerate(answers, 1) if not refusal]
        return [each for each in postings if each.position > after][:limit]

    def recover(self):
        self.forgotten = len(self.answered)


@fails("recovery")
class RecoversOnlyTheIds(Correct):
    recovered = frozenset()

    def _answer(self, transfer):
        return self.answered[transfer.id][1] if transfer.id in self.recovered else super()._answer(transfer)

    def recover(self):
        self.recovered = set(self.answered)


@fails("recovery")
class RecoversDoubles(Correct):
    def recover(self):
        self.applied = [replace(each, amount_minor=int(float(each.amount_minor))) for each in self.applied]


@fails("recovery")
class KeepsFreezesInMemory(Correct):
    def recover(self):
        self.statuses = {"carol": "closed"}


@fails("recovery")
class KeepsWithdrawalsInMemory(Correct):
    def recover(self):
        self.balances = dict.fromkeys(self.balances, 0)
        for each in self.applied:
            self.balances[each.debit] -= each.amount_minor
            self.balances[each.credit] += each.amount_minor


@fails("old-ids")
class KeepsOnlyRecentIds(Correct):
    def _answer(self, transfer):
        if len(self.answered) > 400:
            del self.answered[next(iter(self.answered))]
        return super()._answer(transfer)


class BooksReleasesTwice(Correct):
    """Reads meaning into references, which only a node's own transfers show. For the case ``cluster``."""

    def _check(self, transfer):
        if " rest " in transfer.reference:
            self.balances[transfer.credit] += transfer.amount_minor
        return super()._check(transfer)
