"""The cases that make concurrent calls or kill processes. A failed call is retried, as a node would retry it.

A locking bug shows only if calls overlap at the right moment, so each race is run many times.
"""

import secrets
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from itertools import batched

from interbank.connector import CLEARING, SETTLEMENT, SUSPENSE, UNAPPLIED, Posting, Transfer
from nodes.core.own_ledger.outbox import PAGE
from orchestrator.lab.conform.probe import (
    APPLIED,
    CannotRun,
    Case,
    Failure,
    Probe,
    case,
    describe,
    expect_unchanged,
)

_THREADS = 8
_ROUNDS = 24
_WITHDRAWALS = 32
_KILLS = 3
_LONG_LISTS = 40
_LONG_LISTS_S = 4.0


@case(
    "rule 2",
    "A transfer that arrives on many connections at once is applied only once, and every connection receives the"
    " same answer.",
    "The transfer ID is looked up before the lock is acquired, the ID has no unique constraint, or the lock"
    " works only within one process.",
)
def racing_repeats(probe: Probe) -> None:
    def send_and_find(transfers: list[Transfer], after: int) -> None:
        probe.insist(transfers)
        if transfers[-1] not in [posting.transfer for posting in probe.read_list(after)]:
            got = ["applied, but right afterwards it was not listed"]
            raise Failure("an applied transfer is not listed", describe(transfers[-1:]), got)

    probe.begin()
    start = after = probe.begin_list()
    for number in range(_ROUNDS):
        probe.set_balances({probe.first: 100})
        transfers = [probe.new(probe.first, SUSPENSE, 100)] if number % 3 == 0 else []
        transfers += probe.round_trips(CLEARING, probe.second, number % 3 * 3)
        race([partial(send_and_find, transfers, after)] * _THREADS)
        probe.check_balances([f"on {_THREADS} connections at once:", *describe(transfers)])
        after = probe.check_list(start)[-1].position


@case(
    "rule 2",
    "If a debit arrives on many connections at the same time as the credit that funds it, it is refused on all"
    " connections or on none.",
    "A refusal is returned before it is stored, or is stored after the lock has been released.",
)
def racing_refusals(probe: Probe) -> None:
    probe.begin()
    for _ in range(_ROUNDS * 2):
        probe.set_balances({probe.first: 0})
        debit, credit = probe.new(probe.first, SUSPENSE, 100), probe.new(CLEARING, probe.first, 100)
        lists = [[debit], [credit, debit]] * (_THREADS // 2)
        race([partial(probe.send, transfers, may_fail=True) for transfers in lists])
        probe.send([debit])
        probe.check_balances([f"on {_THREADS} connections at once:", *describe([credit, debit])])


@case(
    "rules 1 and 7",
    "A transfer that is refused, or rolled back by a failed call, is never visible in a balance or in the list"
    " of transfers.",
    "The debit is booked first and then reversed if the credit is refused, or readers can see uncommitted"
    " changes.",
)
def racing_readers(probe: Probe) -> None:
    probe.begin(100)
    start, name, seen = probe.begin_list(), probe.first, list[Posting]()
    probe.apply(earlier := probe.new(CLEARING, probe.second, 1))
    payees = [f"nobody-{secrets.token_hex(8)}", *filter(None, [probe.target.accounts.closed])]

    def look_up() -> None:
        account = probe.accounts([name]).get(name)
        if account is None or account.balance_minor != 100:
            sent = [f"accounts([{name!r}]), while all transfers from that account were being refused"]
            raise Failure("expected the balance 100", sent, [str(account or "no account")])

    def follow() -> None:
        seen.extend(probe.page(seen[-1].position if seen else start))

    with repeating([look_up, follow]):
        for _ in range(_ROUNDS):
            probe.send([probe.new(name, payee, 10) for payee in payees * 5], may_fail=True)
            probe.attempt([*probe.round_trips(CLEARING, probe.second, 10), replace(earlier, amount_minor=2)])
    expect_unchanged(seen, probe.read_list(start), "calls that failed")


@case(
    "rule 3",
    "If two different transfers with the same ID arrive concurrently, only one of them receives an answer.",
    "The transfer ID is protected only by the account locks. Add a unique constraint on the ID, and fail the"
    " call if it is violated.",
)
def racing_contents(probe: Probe) -> None:
    probe.begin()
    for _ in range(_ROUNDS):
        one = probe.new(CLEARING, probe.first, 10)
        rivals = one, replace(one, debit=SETTLEMENT, credit=probe.second)
        race([partial(probe.attempt, [each]) for each in rivals * 2])
        for each in rivals:
            probe.attempt([each])
        probe.check_balances(["at once:", *(line for each in rivals for line in describe([each]))])


@case(
    "rule 4",
    "Concurrent debits from one account are applied until its balance is used up, and the remaining debits are"
    " refused.",
    "The balance is read without a lock, or under a lock that works only within one process. Or a database"
    " conflict is reported as a refusal instead of failing the call.",
)
def racing_debits(probe: Probe) -> None:
    probe.begin()
    for number in range(_ROUNDS):
        name, length = (probe.first, SUSPENSE)[number % 2], (1, 5)[number // 2 % 2]
        covered = 1 if length == 1 else _THREADS * length // 2
        probe.set_balances({name: covered * 10})
        # To different accounts, so that only the lock of the debited one can protect it.
        payees = [CLEARING, SETTLEMENT, UNAPPLIED, probe.second if name == SUSPENSE else SUSPENSE] * (
            _THREADS // 4
        )
        lists = [[probe.new(name, credit, 10) for _ in range(length)] for credit in payees]
        answers = [each for got in race([partial(probe.send, x, may_fail=True) for x in lists]) for each in got]
        sent = [f"{len(answers)} debits of 10 on {_THREADS} connections at once, while {name} had {covered * 10}"]
        if answers.count(APPLIED) != covered or set(answers) != {APPLIED, "insufficient_funds"}:
            got = [f"{answers.count(each)} {each or 'applied'}" for each in set(answers)]
            raise Failure(f"expected {covered} applied, and insufficient_funds for the rest", sent, got)
        probe.check_balances(sent)


@case(
    "rule 1",
    "No balance update is lost when transfers from and to the same accounts run concurrently.",
    "A balance is read, changed and written back while only the debited account, or only the customer's account,"
    " is locked.",
)
def racing_credits(probe: Probe) -> None:
    probe.begin()

    def credit(source: str, name: str) -> None:
        for number in range(_ROUNDS // 2):
            probe.insist(probe.round_trips(source, name, 2) if number % 3 == 0 else [probe.new(source, name, 7)])

    sources, names = (CLEARING, SETTLEMENT, UNAPPLIED), (probe.first, probe.second, SUSPENSE)
    race([partial(credit, source, name) for source in sources for name in names])
    probe.check_balances([f"transfers from each of {sources} to each of {names} and back, all at once"])


@case(
    "rule 4",
    "A debit and a concurrent cash withdrawal cannot both spend the same money, and neither update is lost.",
    "The connector uses a lock that the ledger's other operations do not use, or it writes back a balance that"
    " it read earlier.",
)
def racing_withdrawals(probe: Probe) -> None:
    withdraw, name = probe.command("withdraw"), probe.first
    probe.begin(1)
    probe.run_command("withdraw", ACCOUNT=name, AMOUNT_MINOR=1)
    sent = [f"debits of all 100 that {name} had, and their reversals, during the command `withdraw` for 100"]

    def debit_and_reverse() -> None:
        # The rest of the list keeps the transaction open after the check of funds.
        transfers = [probe.new(name, SUSPENSE, 100), *probe.round_trips(CLEARING, probe.second, 40)]
        if probe.send(transfers, may_fail=True)[0] is APPLIED:
            if (minor := probe.read_balances()[name]) < 0:
                raise Failure(
                    "the debit and the withdrawal both spent the same money", sent, [f"{name} has {minor}"]
                )
            probe.insist([probe.new(SUSPENSE, name, 100)])

    probe.begin()
    for _ in range(_WITHDRAWALS):
        probe.set_balances({name: 100})
        with repeating([debit_and_reverse]):
            is_withdrawn = withdraw(ACCOUNT=name, AMOUNT_MINOR=100)
        probe.balances[name] -= 100 * is_withdrawn
        probe.check_balances(sent)


@case(
    "rule 7",
    "Under load, each transfer is listed as soon as it has been answered, and never appears below a position"
    " that was already listed.",
    "Positions come from a sequence or a clock, so a database transaction can obtain a lower position but commit"
    " later. Assign positions under a lock that is held until the commit.",
)
def paging_under_load(probe: Probe) -> None:
    probe.begin()
    start, seen = probe.begin_list(), list[Posting]()

    def position() -> int:
        return seen[-1].position if seen else start

    def write_briefly(source: str, name: str) -> None:
        after = position()
        probe.insist([transfer := probe.new(source, name, 1)])
        if transfer.id not in {each.transfer.id for each in probe.read_list(after)}:
            got = [f"applied, but right afterwards it was not listed above {after}, which had been listed before"]
            raise Failure("an applied transfer is not listed", describe([transfer]), got)

    # The writers share no account, so only a lock for this purpose can order them.
    brief = [partial(write_briefly, SETTLEMENT, probe.second), partial(write_briefly, UNAPPLIED, SUSPENSE)]
    with repeating([lambda: seen.extend(probe.page(position())), *brief]):
        deadline_s = time.monotonic() + _LONG_LISTS_S
        for number in range(_LONG_LISTS):
            if number < _LONG_LISTS // 4 or time.monotonic() < deadline_s:
                probe.insist(probe.round_trips(CLEARING, probe.first, 100))
    last, known = position(), set(seen)
    if late := [each for each in probe.check_list(start) if each.position <= last and each not in known]:
        sent = ["transfers(), each time after the last position, while other connections made transfers"]
        got = [f"{late[0].transfer.id} appeared at {late[0].position} after a higher position had been listed"]
        raise Failure(f"a reader has missed {len(late)} transfers", sent, got)


@case(
    "rules 1, 2 and 7",
    "Killing the ledger and the connector during calls loses no answer, and leaves no transfer partly applied.",
    "Answers or the position counter are kept only in memory, the answer and the balances are committed"
    " separately, commits are asynchronous, or a repeat or a page exposes uncommitted data. If calls keep"
    " failing, the connector does not reconnect to its database.",
)
def kills(probe: Probe) -> None:
    probe.require("restart")
    probe.begin()
    start, sent = probe.begin_list(), ["lists of transfers on 4 connections, during the command `restart`"]
    probe.expect((short := probe.new(probe.second, SUSPENSE, 10), "insufficient_funds"))
    probe.set_balances({probe.second: 10})
    listed = list[Posting]()

    def follow() -> None:
        listed.extend(probe.page(listed[-1].position if listed else start))

    def overdraw() -> None:
        probe.send([debit := probe.new(probe.second, SUSPENSE, 1000)])
        refused.append(debit)

    for _ in range(_KILLS):
        refused = list[Transfer]()
        known, last = _restart_under_load(probe, probe.first, follow, overdraw)
        probe.check_balances(sent)
        expect_unchanged(listed, now := probe.check_list(start), "the command `restart`")
        listed[:] = now
        # With these funds, a debit whose refusal has been lost is applied.
        probe.set_balances({probe.second: 1000})
        for page in batched(refused, PAGE):
            probe.send(page)
        probe.set_balances({probe.second: 10})
        transfers = [transfer for transfer, _ in probe.answered.values()]
        for repeated in ([short], transfers[max(0, known - 20) : known], transfers[max(0, last - 200) : last]):
            probe.send(repeated)
        probe.check_balances(["transfers from before the command `restart`, again"])
    probe.errors.clear()


@case(
    "rules 2, 3, 4 and 7",
    "Positions, stored fields, refusals, account statuses and withdrawals are all unchanged after a restart.",
    "Some state is kept only in memory, or is rebuilt differently after a restart. For example, positions are"
    " renumbered, amounts are read back as floating-point numbers, or a failed call leaves unwritten changes in"
    " memory.",
)
def recovery(probe: Probe) -> None:
    probe.require("restart", "withdraw", "freeze", "unfreeze")
    probe.begin(100)
    start, first = probe.begin_list(), probe.first
    # A refusal or a failed call may use up a position, and a ledger that counts again closes those gaps.
    short, unknown = probe.new(first, SUSPENSE, 101), probe.new(CLEARING, f"nobody-{secrets.token_hex(8)}", 1)
    credit = probe.new(CLEARING, first, 10, reference=' "Quoted", \\n; and\'|%20 ')
    probe.expect((short, "insufficient_funds"), (unknown, "account_not_found"), (credit, APPLIED))
    probe.attempt([other := probe.new(CLEARING, first, 7), replace(credit, amount_minor=11)])
    probe.apply(other)
    if probe.send([probe.new(SETTLEMENT, first, 2**53 + 1)]) == [APPLIED]:
        probe.apply(probe.new(first, SETTLEMENT, 2**53 + 1))
    probe.run_command("withdraw", ACCOUNT=first, AMOUNT_MINOR=5)
    probe.balances[first] -= 5
    probe.run_command("freeze", ACCOUNT=first)
    try:
        probe.expect((probe.new(first, SUSPENSE, 1), "account_frozen"))
        earlier, listed = [transfer for transfer, _ in probe.answered.values()], probe.check_list(start)
        _restart_under_load(probe, probe.second)
        if (account := probe.accounts([first]).get(first)) is None or account.status != "frozen":
            raise Failure("expected a frozen account", ["the commands `freeze` and `restart`"], [str(account)])
    finally:
        probe.run_command("unfreeze", ACCOUNT=first)
    probe.check_balances(["transfers, a failed call, and the commands `withdraw` and `restart`"])
    expect_unchanged(listed, probe.check_list(start), "the command `restart`")
    probe.send(earlier)
    probe.may_be_down = False  # or the errors that are due now would be repeated
    for each in (credit, short, unknown):
        probe.attempt([replace(each, amount_minor=2)])
        probe.attempt([replace(each, reference="other")])
    probe.may_be_down = True
    probe.check_balances(["transfers from before the command `restart`, again"])
    probe.errors.clear()


@case(
    "rule 2",
    "The ledger still recognizes repeats of its oldest transfers, including transfers from earlier runs of the"
    " kit.",
    "Transfer IDs are kept in a cache with a size limit or an expiry time, only the end of a log is read at"
    " startup, or a clean-up job deletes old IDs.",
)
def old_ids(probe: Probe) -> None:
    probe.begin()
    probe.expect((short := probe.new(probe.second, SUSPENSE, 5), "insufficient_funds"))
    probe.send([probe.new(probe.second, SUSPENSE, 5) for _ in range(PAGE)])
    probe.set_balances({probe.second: 5})
    probe.send([short])
    # In a whole run, the other cases have already put many more behind the oldest.
    probe.insist(probe.round_trips(CLEARING, probe.first, 250))
    for posting in probe.page(0, 10):
        probe.answered[posting.transfer.id] = posting.transfer, APPLIED
        probe.insist([posting.transfer])
        probe.check_balances([f"again, from position {posting.position}:", *describe([posting.transfer])])


def _restart_under_load(probe: Probe, customer: str, *others: Callable[[], object]) -> tuple[int, int]:
    """Return how many transfers had been answered before the command, and how many at its end."""

    def write(source: str, name: str) -> None:
        probe.insist(probe.round_trips(source, name, 5))

    probe.may_be_down = True
    writers = [partial(write, source, name) for source in (CLEARING, SETTLEMENT) for name in (customer, SUSPENSE)]
    race(writers)
    known, errors = len(probe.answered), len(probe.errors)
    with repeating([*writers, *others]):
        probe.run_command("restart")
        last = len(probe.answered)
    race(writers)
    if len(probe.errors) == errors:
        raise CannotRun(
            "no call failed during `commands.restart`: the command must also kill the connector's server"
        )
    return known, last


def race[Result](calls: Sequence[Callable[[], Result]]) -> list[Result]:
    """Start all calls at the same moment in separate threads, and return their results."""
    barrier = threading.Barrier(len(calls))

    def run(call: Callable[[], Result]) -> Result:
        barrier.wait()
        return call()

    with ThreadPoolExecutor(len(calls)) as pool:
        return list(pool.map(run, calls))


@contextmanager
def repeating(calls: Sequence[Callable[[], object]]) -> Iterator[None]:
    """Repeat each call in its own thread until the block exits, and then re-raise any exception from a call."""
    stop = threading.Event()

    def repeat(call: Callable[[], object]) -> None:
        while not stop.is_set():
            call()

    with ThreadPoolExecutor(len(calls)) as pool:
        futures = [pool.submit(repeat, call) for call in calls]
        try:
            yield
        finally:
            stop.set()
    for future in futures:
        future.result()


CASES = [each for each in globals().values() if isinstance(each, Case)]
