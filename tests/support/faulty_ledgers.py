"""A correct ledger in memory with everything that the conformance kit needs, and ledgers with one mistake each.

`FAULTS` has, for each case of the kit, the ledgers that it must find. Where a real ledger waits for its database,
these sleep, so that other threads can get in between.
"""

import random
import secrets
import threading
import time
from collections import defaultdict
from dataclasses import replace
from itertools import count

from interbank.connector import CLEARING, OWN_ACCOUNTS, SETTLEMENT, SUSPENSE, UNAPPLIED, Account, Answer, Posting
from orchestrator.lab.conform.settings import Accounts
from orchestrator.lab.conform.target import Target
from tests.support.memory_ledger import MemoryLedger

FAULTS = defaultdict(list)
ACCOUNTS = Accounts(first="alice", second="bob", closed="carol", unlinked="treasury", foreign="dan", held="erin")
COMMANDS = "withdraw", "freeze", "unfreeze", "open", "close", "unlink", "restart", "pause", "resume", "disconnect"


class Correct(MemoryLedger):
    raises = False
    """Whether the mistake is that a call fails."""

    def __init__(self):
        super().__init__(alice=0, bob=0, carol=0, dan=0, erin=50)
        self.statuses["carol"], self.currencies, self.holds = "closed", {"dan": "USD"}, {"erin": 30}
        self.is_down, self.is_connected, self.running = False, True, threading.Event()
        self.running.set()

    def target(self, **changes):
        commands = {name: getattr(self, name) for name in COMMANDS}
        return replace(Target([self], self.currency, ACCOUNTS, commands, pause_s=0.15), **changes)

    def transfer(self, transfers):
        self.wait()
        self.reach()
        if self.is_down:
            raise ConnectionError("the ledger is down")
        self.validate(transfers)
        return self.answer_all(transfers)

    def accounts(self, names):
        self.wait(0)
        self.reach()
        return [
            replace(
                account,
                currency=self.currencies.get(account.name, self.currency),
                available_minor=account.balance_minor - self.holds.get(account.name, 0),
            )
            for account in super().accounts(names)
        ]

    def transfers(self, after, limit):
        self.wait(0)
        self.reach()
        return super().transfers(after, limit)

    def reach(self):
        """Stand for the connector's request to its ledger."""
        if not self.running.wait(0.03):
            raise TimeoutError("the ledger does not answer")
        if not self.is_connected:
            raise ConnectionError("the connection was lost")

    def validate(self, transfers):
        if any(transfer.amount_minor < 1 or transfer.debit == transfer.credit for transfer in transfers):
            raise ValueError("a transfer is malformed")

    def answer_all(self, transfers):
        return super().transfer(transfers)

    def _check(self, transfer):
        held_minor = self.holds.get(transfer.debit, 0)
        if refusal := super()._check(replace(transfer, amount_minor=transfer.amount_minor + held_minor)):
            return refusal
        if self.currencies.keys() & {transfer.debit, transfer.credit}:
            return "currency_mismatch"
        largest = max(-self.balances[transfer.debit], self.balances[transfer.credit]) + transfer.amount_minor
        return "declined" if largest >= 2**63 else None

    def open(self, ACCOUNT):  # noqa: N803
        self.balances[ACCOUNT] = 0
        return True

    def close(self, ACCOUNT):  # noqa: N803
        self.statuses[ACCOUNT] = "closed"
        return True

    def unlink(self, ACCOUNT):  # noqa: N803
        del self.balances[ACCOUNT]
        return True

    def pause(self):
        self.running.clear()
        return True

    def resume(self):
        self.running.set()
        return True

    def disconnect(self):
        self.is_connected = False
        time.sleep(0.1)
        self.is_connected = True
        return True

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
@fails("new-account")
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
        return list(map(self.book, transfers, [self._check(each) for each in transfers], strict=False))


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
    raises = True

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


# -- mistakes in lookups and lists ------------------------------------------------


def shows(case, name, change):
    """Register a ledger that shows each account with a change."""

    def accounts(self, names):
        return [change(self, account) for account in Correct.accounts(self, names)]

    fails(case)(type(name, (Correct,), {"accounts": accounts}))


def hides(case, name, is_hidden):
    """Register a ledger that leaves some applied transfers out of its list."""

    def transfers(self, after, limit):
        postings = Correct.transfers(self, after, len(self.applied))
        return [posting for posting in postings if not is_hidden(self, posting.transfer)][:limit]

    fails(case)(type(name, (Correct,), {"transfers": transfers}))


shows("transfer", "ShowsNothingAsAvailable", lambda _, account: replace(account, available_minor=0))
shows("held-funds", "HidesHolds", lambda _, account: replace(account, available_minor=account.balance_minor))
shows("foreign-account", "ShowsOneCurrency", lambda _, account: replace(account, currency="INR"))
shows(
    "frozen-account",
    "ShowsFrozenAsClosed",
    lambda _, account: replace(account, status=account.status.replace("frozen", "closed")),
)
hides(
    "all-pairs",
    "ListsOnlySuspenseAndClearing",
    lambda _, sent: not {sent.debit, sent.credit} & {SUSPENSE, CLEARING},
)
hides("all-pairs", "ListsOnlyCustomers", lambda _, sent: sent.debit[0] == sent.credit[0] == "@")
hides("closing-account", "HidesClosedAccounts", lambda self, sent: self.statuses.get(sent.credit) == "closed")
hides("unlinking-account", "HidesUnlinkedAccounts", lambda self, sent: sent.credit not in self.balances)
hides("frozen-account", "HidesFrozenAccounts", lambda self, sent: self.statuses.get(sent.debit) == "frozen")
hides("references", "HidesCorrections", lambda _, sent: sent.reference.startswith("correction"))
lists("distinct-ids", "DropsLeadingZeros", lambda sent: replace(sent, id=sent.id.lstrip("0")))
lists(
    "references",
    "StoresNumbers",
    lambda sent: replace(sent, reference=str(int(sent.reference))) if sent.reference.isdigit() else sent,
)


@fails("lookup-order")
class PairsAccountsByPosition(Correct):
    def accounts(self, names):
        linked = [name for name in names if name in self.balances]
        found = super().accounts(sorted(linked, key=["alice", "bob", *OWN_ACCOUNTS].index))
        return [replace(account, name=name) for name, account in zip(linked, found, strict=True)]


@fails("other-business")
class DoesNotLowerTheAvailableAmount(Correct):
    withdrawn_minor = 0

    def withdraw(self, ACCOUNT, AMOUNT_MINOR):  # noqa: N803
        self.withdrawn_minor += AMOUNT_MINOR
        return super().withdraw(ACCOUNT, AMOUNT_MINOR)

    def accounts(self, names):
        found = super().accounts(names)
        return [
            replace(account, available_minor=account.balance_minor + self.withdrawn_minor) for account in found
        ]


@fails("other-business")
class RemovesWithdrawalsAfterTheLimit(Correct):
    def withdraw(self, ACCOUNT, AMOUNT_MINOR):  # noqa: N803
        self.applied.append(None)
        return super().withdraw(ACCOUNT, AMOUNT_MINOR)

    def transfers(self, after, limit):
        return [posting for posting in super().transfers(after, limit) if posting.transfer]


@fails("closing-account")
@fails("frozen-account")
class ListsChangesOfStatus(Correct):
    """Some ledgers close or freeze an account with a transfer."""

    def close(self, ACCOUNT, status="closed"):  # noqa: N803
        self.applied.append(replace(self.applied[-1], id=secrets.token_hex(16)))
        self.statuses[ACCOUNT] = status
        return True

    def freeze(self, ACCOUNT):  # noqa: N803
        return self.close(ACCOUNT, "frozen")


@fails("paging")
class ReadsAFewExtraRows(ListsRefusals):
    def transfers(self, after, limit):
        rows = super().transfers(after, limit + 100)
        return [row for row in rows if not self.answered[row.transfer.id][1]][:limit]


@fails("paging")
class WrapsAroundAtTheLastPosition(Correct):
    def transfers(self, after, limit):
        return super().transfers(after % (2**63 - 1), limit)


@fails("listing")
class MovesARepeatToTheEnd(Correct):
    def _answer(self, transfer):
        if transfer in self.applied:
            self.applied[self.applied.index(transfer)] = None
            self.applied.append(transfer)
        return super()._answer(transfer)

    def transfers(self, after, limit):
        return [posting for posting in super().transfers(after, len(self.applied)) if posting.transfer][:limit]


# -- mistakes in the checks ---------------------------------------------------------

overlooks("all-pairs", "ChecksFundsOnlyForSuspense", "insufficient_funds", lambda sent: sent.credit == UNAPPLIED)
overlooks("held-funds", "SpendsHeldFunds", "insufficient_funds", lambda sent: sent.debit == "erin")
overlooks("foreign-account", "ComparesWithASetting", "currency_mismatch", lambda sent: sent.currency == "INR")
overlooks("foreign-account", "ComparesOnlyTheCustomer", "currency_mismatch", lambda sent: sent.currency == "USD")
overlooks(
    "references", "LetsCorrectionsOverdraw", "insufficient_funds", lambda sent: "correction" in sent.reference
)
overlooks("huge-amounts", "OverflowsOnlyDownwards", "declined", lambda sent: sent.credit == "bob")
overlooks("huge-amounts", "OverflowsOnlyUpwards", "declined", lambda sent: sent.debit == UNAPPLIED)


@fails("all-pairs")
class LimitsTheOwnAccounts(Correct):
    def _check(self, transfer):
        is_limited = transfer.debit == SETTLEMENT and transfer.amount_minor > 10**12
        return "declined" if is_limited else super()._check(transfer)


@fails("currency")
class RaisesForAnUnknownCurrency(Correct):
    raises = True

    def _check(self, transfer):
        ["INR", "EUR", "USD"].index(transfer.currency)
        return super()._check(transfer)


@fails("malformed")
class AcceptsAnything(Correct):
    def validate(self, transfers):
        pass


@fails("malformed")
class RefusesOneAccountOnBothSides(Correct):
    def validate(self, transfers):
        super().validate([transfer for transfer in transfers if transfer.debit != transfer.credit])

    def _check(self, transfer):
        return "declined" if transfer.debit == transfer.credit else super()._check(transfer)


@fails("similar-names")
class PutsNamesIntoUrls(IgnoresCase):
    def resolve(self, name):
        return name.partition("?")[0]


@fails("new-account")
class ShortensNames(Correct):
    def accounts(self, names):
        linked = {name[:32]: name for name in self.balances}
        found = ((name, linked[name[:32]]) for name in names if name[:32] in linked)
        return [replace(Correct.accounts(self, [real])[0], name=name) for name, real in found]


@fails("new-account")
class ReadsTheLinksOnce(Correct):
    def open(self, ACCOUNT):  # noqa: N803
        return True


@fails("closing-account")
class CachesTheStatus(Correct):
    def close(self, ACCOUNT):  # noqa: N803
        return True


# -- mistakes about ids ---------------------------------------------------------------


def checks_first(case, name, refusal):
    """Register a ledger that gives one refusal before it looks for a stored answer, and does not store it."""

    def answer(self, transfer):
        return refusal if self._check(transfer) == refusal else Correct._answer(self, transfer)

    fails(case)(type(name, (Correct,), {"_answer": answer}))


def identifies_by(name, identity):
    """Register a ledger that takes a transfer with a known ``identity`` for a repeat."""

    def answer(self, transfer):
        same = (sent for sent, _ in self.answered.values() if identity(sent) == identity(transfer))
        return Correct._answer(self, next(same, transfer))

    fails("distinct-ids")(type(name, (Correct,), {"_answer": answer}))


checks_first("closing-account", "ChecksClosedBeforeTheId", "account_closed")
checks_first("frozen-account", "ChecksFrozenBeforeTheId", "account_frozen")
checks_first("other-content", "ChecksTheLinksBeforeTheId", "account_not_found")
checks_first("other-content", "ChecksTheCurrencyBeforeTheId", "currency_mismatch")
checks_first("huge-amounts", "ChecksTheRangeBeforeTheId", "declined")
identifies_by("KeepsHalfOfTheId", lambda sent: sent.id[16:])
identifies_by("SetsTheVersionOfAUuid", lambda sent: sent.id[:12] + sent.id[13:])
identifies_by("IdentifiesByTheReference", lambda sent: sent.reference)


@fails("unlinking-account")
class ChecksTheLinkBeforeTheId(Correct):
    """Stores its refusals and compares the content, so only the removal of a link reveals the mistake."""

    def _answer(self, transfer):
        stored = super()._answer(transfer)
        return stored if {transfer.debit, transfer.credit} <= self.balances.keys() else "account_not_found"


@fails("closing-account")
class ForgetsClosedAccounts(ForgetsRefusals):
    forgotten = "account_closed"


@fails("refusal-is-final")
class GuessesTheReasonOfARepeat(Correct):
    """The ledger remembers only that an id has failed."""

    def _answer(self, transfer):
        is_repeat = transfer.id in self.answered
        refusal = super()._answer(transfer)
        return "insufficient_funds" if refusal and is_repeat else refusal


@fails("other-content")
class ComparesPartOfTheReference(Correct):
    def _answer(self, transfer):
        first = self.answered.get(transfer.id, [transfer])[0]
        is_same = first.reference[:140] == transfer.reference[:140]
        return super()._answer(replace(transfer, reference=first.reference) if is_same else transfer)


@fails("other-content")
class OverwritesTheReference(Correct):
    """It keeps the references in a store of its own, which it writes before the ledger has compared the fields."""

    def _answer(self, transfer):
        self.applied = [
            replace(sent, reference=transfer.reference) if sent.id == transfer.id else sent
            for sent in self.applied
        ]
        return super()._answer(transfer)


@fails("long-mixed-list")
class NumbersRefusalsWithinEachPart(Correct):
    def answer_all(self, transfers):
        answers = super().answer_all(transfers)
        refusals = {index % 500: answer.refusal for index, answer in enumerate(answers) if answer.refusal}
        return [Answer(answer.id, refusals.get(index)) for index, answer in enumerate(answers)]


@fails("long-mixed-list")
class RunsThePartsInAnyOrder(Correct):
    def answer_all(self, transfers):
        super().answer_all(transfers[250:])
        return super().answer_all(transfers)


@fails("racing-repeats")
class AnswersARepeatBeforeItIsListed(Correct):
    unlisted = frozenset()

    def answer_all(self, transfers):
        with self.lock:
            new = {transfer.id for transfer in transfers} - self.answered.keys()
            self.unlisted |= new
            answers = super().answer_all(transfers)
        self.wait(0.02 * bool(new))
        with self.lock:
            self.unlisted -= new
        return answers

    def transfers(self, after, limit):
        return [posting for posting in super().transfers(after, limit) if posting.transfer.id not in self.unlisted]


@fails("racing-refusals")
class StoresRefusalsAfterTheLock(Correct):
    def _answer(self, transfer):
        return (
            super()._answer(transfer)
            if transfer.id in self.answered
            else self._check(transfer) or super()._answer(transfer)
        )

    def answer_all(self, transfers):
        answers = super().answer_all(transfers)
        self.wait(0.003)
        for transfer, answer in zip(transfers, answers, strict=True):
            self.answered.setdefault(transfer.id, (transfer, answer.refusal))
        return answers


@fails("racing-readers")
class DebitsAndThenReverses(Correct):
    def answer_all(self, transfers):
        for transfer in [sent for sent in transfers if sent.credit == "carol"]:
            self.balances[transfer.debit] -= transfer.amount_minor
            self.wait()
            self.balances[transfer.debit] += transfer.amount_minor
        return super().answer_all(transfers)


@fails("racing-readers")
class ListsWhatItRollsBack(Correct):
    def answer_all(self, transfers):
        before = dict(self.balances), dict(self.answered), list(self.applied)
        try:
            return super().answer_all(transfers)
        except ValueError:
            self.wait(0.003)
            self.balances, self.answered, self.applied = before
            raise


@fails("kills")
class WritesRefusalsLate(Correct):
    def recover(self):
        newest = [key for key, (_, refusal) in self.answered.items() if refusal][1:][-1:]
        for key in newest:
            del self.answered[key]


@fails("old-ids")
class KeepsOnlyRecentRefusals(Correct):
    def answer_all(self, transfers):
        answers = super().answer_all(transfers)
        for key in [key for key, (_, refusal) in self.answered.items() if refusal][:-1000]:
            del self.answered[key]
        return answers


# -- mistakes in an outage ------------------------------------------------------------


def swallows(name, call, result):
    """Register two ledgers that return ``result`` from a call: after a timeout, and after a lost connection."""
    for case, error in (("paused-ledger", TimeoutError), ("lost-connection", ConnectionError)):

        def method(self, *arguments, error=error):
            try:
                return getattr(Correct, call)(self, *arguments)
            except error:
                return result(self, *arguments)

        fails(case)(type(f"{name}_{error.__name__}", (Correct,), {call: method}))


def _book_again(self, transfers):
    """Apply the request that has had no reply, under the new id that it was sent with."""
    self.answer_all([replace(transfer, id=secrets.token_hex(16)) for transfer in transfers])
    raise OSError("the outcome is unknown")


swallows("Refuses", "transfer", lambda _, transfers: [Answer(sent.id, "declined") for sent in transfers])
swallows("StoresARefusal", "transfer", lambda self, transfers: [self.book(sent, "declined") for sent in transfers])
swallows(
    "AssumesSuccess",
    "transfer",
    lambda self, transfers: [Answer(sent.id, self.answered.get(sent.id, (sent, None))[1]) for sent in transfers],
)
swallows("UsesANewIdForEachAttempt", "transfer", _book_again)
swallows("FindsNoAccount", "accounts", lambda _, names: [])
swallows("ShowsNoMoney", "accounts", lambda _, names: [Account(name, "INR", "active", 0, 0) for name in names])
swallows("ListsNothing", "transfers", lambda *_: [])


@fails("paused-ledger")
class AnswersFromAQueue(Correct):
    def reach(self):
        pass


@fails("paused-ledger")
class LeavesAnIdInProgress(Correct):
    raises, stuck = True, frozenset()

    def transfer(self, transfers):
        ids = {transfer.id for transfer in transfers}
        if ids & self.stuck:
            raise RuntimeError("the transfer is in progress")
        try:
            return super().transfer(transfers)
        except TimeoutError:
            self.stuck |= ids
            raise


@fails("lost-connection")
class DoesNotReconnect(Correct):
    raises = True

    def disconnect(self):
        self.is_connected = False
        return True


class FollowsTheRecipe(Correct):
    """The guide's recipe, for an API that stores no text and forgets refusals, and whose requests can be late.

    ``booked`` is the ledger's record of each id. ``pending``, ``answered`` and ``applied`` are the connector's.
    """

    def __init__(self):
        super().__init__()
        self.booked, self.pending, self.late = {}, {}, []

    def request(self, transfer):
        """Return the refusal of the ledger, which does not remember it."""
        if transfer.id not in self.booked:
            if refusal := self._check(transfer):
                return refusal
            self.balances[transfer.debit] -= transfer.amount_minor
            self.balances[transfer.credit] += transfer.amount_minor
            self.booked[transfer.id] = "transfer"
        return None

    def transfer(self, transfers):
        self.wait()
        if self.is_down:
            raise ConnectionError("the ledger is down")
        self.validate(transfers)
        with self.lock:
            self.finish()
            for transfer in transfers:
                if transfer.id not in self.answered:
                    self.pending[transfer.id] = transfer
                    self.finish()
                elif self.answered[transfer.id][0] != transfer:
                    raise ValueError(f"transfer {transfer.id} was first sent with other content")
            while self.late and self.running.is_set():
                self.request(self.late.pop())
            return [Answer(transfer.id, self.answered[transfer.id][1]) for transfer in transfers]

    def finish(self):
        for transfer in list(self.pending.values()):
            try:
                self.reach()
            except OSError:
                self.late.append(transfer)
                raise
            refusal = self.request(transfer)
            if self.booked.setdefault(transfer.id, "marker") == "transfer":
                self.applied.append(transfer)
            self.answered[transfer.id] = self.pending.pop(transfer.id), refusal


class BooksReleasesTwice(Correct):
    """Reads meaning into references, which only a node's own transfers show. For the case ``cluster``."""

    def _check(self, transfer):
        if " rest " in transfer.reference:
            self.balances[transfer.credit] += transfer.amount_minor
        return super()._check(transfer)
