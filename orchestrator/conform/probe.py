"""What a case works with: calls whose results are checked, and the balances that the ledger must have."""

import secrets
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import cycle, pairwise, zip_longest
from typing import Any, NamedTuple

from interbank.connector import CLEARING, OWN_ACCOUNTS, SUSPENSE, Account, Posting, Refusal, Transfer
from nodes.core.ledger import BALANCE_MAX
from nodes.core.outbox import PAGE
from orchestrator.conform.settings import HINTS
from orchestrator.conform.target import LOG_NAME, Target

APPLIED = None
"""The refusal of a transfer that has none."""
_CASE_TIMEOUT_S = 300.0
_RETURN_TIMEOUT_S = 60.0
_ATTEMPTS = 20
_PAUSE_S = 0.02
_SHOWN_MAX = 6


class Failure(Exception):
    """The ledger has broken the contract. ``sent`` and ``got`` are lines for the report."""

    def __init__(self, problem: str, sent: Sequence[str] = (), got: Sequence[str] = ()) -> None:
        super().__init__(problem)
        self.problem, self.sent, self.got = problem, sent, got


class CallFailed(Failure):
    """A call has raised an error, or has had an invalid response."""


class TimedOut(Failure):
    """A call has had no response in time."""


class CannotRun(Failure):
    """A case lacks something, so it says nothing about the ledger. ``hints`` say what to add to the settings."""

    hints: Sequence[str] = ()


class NotApplicable(Failure):
    """The settings say that the ledger does not have what a case is about."""


class Case(NamedTuple):
    """What a connector must do, by which ``rule`` of the guide, and the usual ``cause`` if it does not."""

    name: str
    rule: str
    claim: str
    cause: str
    run: Callable[["Probe"], None]


def case(rule: str, claim: str, cause: str) -> Callable[[Callable[["Probe"], None]], Case]:
    """Turn a function into a `Case` of that name."""
    return lambda run: Case(run.__name__.replace("_", "-"), rule, claim, cause, run)


class Probe:
    """The state of one case. Threads may share it. Every method raises `Failure`."""

    def __init__(self, target: Target) -> None:
        self.target, self.first, self.second = target, target.accounts.first, target.accounts.second
        self.answered: dict[str, tuple[Transfer, Refusal | None]] = {}
        self.balances: dict[str, int] = {}
        """What the ledger's must be: those at `begin`, and the effect of every first answer since."""
        self.errors: list[str] = []
        """Of the calls that were repeated."""
        self.may_be_down = False
        """Whether every call is repeated until the ledger is back, as after a restart."""
        self._connectors = {name: cycle(target.connectors) for name in ("transfer", "accounts", "transfers")}
        self._lock, self._deadline_s = threading.Lock(), time.monotonic() + _CASE_TIMEOUT_S

    # -- preparing --------------------------------------------------------------

    def begin(self, first_minor: int = 0) -> None:
        """Give the first account this balance, and empty the second and suspense. Raises `CannotRun`."""
        try:
            self.balances = self.read_balances()
            self.set_balances({self.first: first_minor, self.second: 0, SUSPENSE: 0})
        except TimedOut:
            raise
        except Failure as failure:
            problem = f"its accounts cannot be prepared: {failure.problem}"
            raise CannotRun(problem, failure.sent, failure.got) from failure

    def set_balances(self, wanted_minor: dict[str, int]) -> None:
        """Move the differences from or to clearing."""
        for name, minor in wanted_minor.items():
            if change := minor - self.balances[name]:
                self.apply(self.new(*((CLEARING, name) if change > 0 else (name, CLEARING)), abs(change)))

    def new(self, debit: str, credit: str, amount_minor: int, **changes: Any) -> Transfer:
        """Return a transfer that no run has sent."""
        key = secrets.token_hex(16)
        transfer = Transfer(key, debit, credit, amount_minor, self.target.currency, f"conform {key}")
        return replace(transfer, **changes) if changes else transfer

    def round_trips(self, source: str, name: str, count: int) -> list[Transfer]:
        """Return ``count`` pairs of transfers to an account and back, which leave a trace if either is lost."""
        return [each for _ in range(count) for each in (self.new(source, name, 3), self.new(name, source, 2))]

    def require(self, *commands: str) -> None:
        """Raise `CannotRun` unless the settings have all of these commands."""
        if missing := [f"commands.{name}" for name in commands if name not in self.target.commands]:
            raise _lacks(missing)

    def test_account(self, role: str) -> str:
        """Return the name of an optional test account, such as ``closed``. Raises `CannotRun`."""
        name: str = getattr(self.target.accounts, role)
        if not name:
            raise _lacks([f"accounts.{role}"])
        return name

    def command(self, name: str) -> Callable[..., bool]:
        """Return one of the institution's commands. Raises `CannotRun`."""
        self.require(name)
        return self.target.commands[name]

    def run_command(self, name: str, **variables: object) -> None:
        """Run a command that must succeed. Raises `CannotRun`."""
        if not self.command(name)(**variables):
            raise CannotRun(f"`commands.{name}` has failed: see {LOG_NAME}")

    # -- transfer ---------------------------------------------------------------

    def send(self, transfers: Sequence[Transfer], *, may_fail: bool = False) -> list[Refusal | None]:
        """Return the answers, which must agree with all earlier ones. With ``may_fail``, errors are repeated."""
        answers = self._call("transfer", lambda: describe(transfers), list(transfers), may_fail=may_fail)
        if [each.id for each in answers] != [each.id for each in transfers]:
            got = [
                f"{len(answers)} answers",
                *(f"{each.id}: {_word(each.refusal)}" for each in answers[:_SHOWN_MAX]),
            ]
            raise Failure("expected one answer for each transfer, in the same order", describe(transfers), got)
        with self._lock:
            for index, (transfer, answer) in enumerate(zip(transfers, answers, strict=True)):
                if transfer.id not in self.answered and answer.refusal is APPLIED:
                    for name, sign in ((transfer.debit, -1), (transfer.credit, 1)):
                        if name in self.balances:
                            self.balances[name] += sign * transfer.amount_minor
                first, refusal = self.answered.setdefault(transfer.id, (transfer, answer.refusal))
                if first != transfer:
                    sent = [f"first {_show(first)}", f"then  {_show(transfer)}"]
                    raise Failure(
                        "expected an error for other content under one id", sent, [_word(answer.refusal)]
                    )
                if refusal != answer.refusal:
                    got = [f"first {_word(refusal)}, then {_word(answer.refusal)}"]
                    raise Failure("an id has had two different answers", describe(transfers, index), got)
        return [each.refusal for each in answers]

    def expect(self, *steps: tuple[Transfer, *tuple[Refusal | None, ...]]) -> None:
        """Send one list. Each step is a transfer, and the answers that it may get. Then check the balances."""
        transfers, before = [step[0] for step in steps], dict(self.balances)
        for index, (step, answer) in enumerate(zip(steps, self.send(transfers), strict=True)):
            if answer not in step[1:]:
                known = [
                    f"{name} had {before[name]} before this call" for name in [step[0].debit] if name in before
                ]
                problem = f"expected {' or '.join(map(_word, step[1:]))}"
                raise Failure(problem, describe(transfers, index), [_word(answer), *known])
        self.check_balances(describe(transfers))

    def apply(self, *transfers: Transfer) -> None:
        """`expect` all to be applied."""
        self.expect(*((each, APPLIED) for each in transfers))

    def insist(self, transfers: Sequence[Transfer]) -> None:
        """Send transfers that must be applied, beside other threads. Errors are repeated, as the node does."""
        for index, answer in enumerate(self.send(transfers, may_fail=True)):
            if answer is not APPLIED:
                raise Failure("expected applied", describe(transfers, index), [answer])

    def attempt(self, transfers: Sequence[Transfer]) -> None:
        """Send transfers once, and allow an error."""
        try:
            self.send(transfers)
        except CallFailed:
            return

    # -- accounts ---------------------------------------------------------------

    def accounts(self, names: Sequence[str]) -> dict[str, Account]:
        """Return the accounts by name."""
        more = f", and {len(names) - _SHOWN_MAX} more" if len(names) > _SHOWN_MAX else ""
        sent = [f"accounts([{', '.join(map(repr, names[:_SHOWN_MAX]))}{more}])"]
        accounts: list[Account] = self._call("accounts", lambda: sent, list(names))
        counts = Counter(each.name for each in accounts)
        for each in accounts:
            if counts[each.name] > 1 or each.name not in names:
                raise Failure("an account came twice, or under a name that was not asked for", sent, [str(each)])
            if max(abs(each.balance_minor), abs(each.available_minor)) > BALANCE_MAX:
                raise Failure("a balance is beyond 2**63 - 1", sent, [str(each)])
        return {each.name: each for each in accounts}

    def read_balances(self) -> dict[str, int]:
        """Return those of the two test accounts and of the own accounts."""
        found = self.accounts(names := [self.first, self.second, *OWN_ACCOUNTS])
        if missing := [name for name in names if name not in found]:
            raise Failure(f"{', '.join(missing)} not found", [f"accounts({names})"], [f"only {list(found)}"])
        return {name: found[name].balance_minor for name in names}

    def check_balances(self, sent: Sequence[str]) -> None:
        """Compare the ledger's balances with `balances`. No call may be under way."""
        actual = self.read_balances()
        if wrong := [(name, minor) for name, minor in self.balances.items() if actual[name] != minor]:
            got = [f"{name} has {actual[name]}, but must have {minor}" for name, minor in wrong]
            raise Failure("the balances do not match the answers", sent, got)

    # -- transfers --------------------------------------------------------------

    def page(self, after: int, limit: int = PAGE) -> list[Posting]:
        """Return one page."""
        sent = [f"transfers(after={after}, limit={limit})"]
        page: list[Posting] = self._call("transfers", lambda: sent, after, limit)
        if len(page) > limit:
            raise Failure("the page is longer than its limit", sent, [f"{len(page)} transfers"])
        for earlier, later in pairwise([after, *(each.position for each in page)]):
            if not earlier < later <= BALANCE_MAX:
                problem = "positions must be above `after`, ascend, and fit into 63 bits"
                raise Failure(problem, sent, [f"position {later} follows {earlier}"])
        return page

    def read_list(self, after: int) -> list[Posting]:
        """Read as the node does, which takes the first short page for the end."""
        postings = page = self.page(after)
        while len(page) == PAGE:
            postings += (page := self.page(page[-1].position))
        return postings

    def end_of_list(self) -> int:
        """Return the highest position, even if pages are too short."""
        position = 0
        while page := self.page(position):
            position = page[-1].position
        return position

    def check_list(self, start: int) -> list[Posting]:
        """Return the list above ``start``, which must be exactly what has been applied since `end_of_list`."""
        postings, sent = self.read_list(start), [f"transfers(after={start}, limit={PAGE}), up to a short page"]
        counts = Counter(each.transfer.id for each in postings)
        for posting in postings:
            transfer, refusal = self.answered.get(posting.transfer.id, (None, None))
            got = [f"at {posting.position}: {_show(posting.transfer)}"]
            if transfer is None:
                raise Failure("the list has a transfer that the kit has not sent", sent, got)
            if refusal is not APPLIED or counts[transfer.id] > 1:
                problem = "a refused transfer is listed" if refusal else "a transfer is listed twice"
                raise Failure(problem, describe([transfer]), got)
            if posting.transfer != transfer:
                raise Failure("a transfer is listed with other content", describe([transfer]), got)
        if lost := [each for each, refusal in self.answered.values() if not refusal and each.id not in counts]:
            got = [f"{len(postings)} transfers above position {start}, without {len(lost)} that were applied"]
            raise Failure("an applied transfer is not listed", describe(lost[:1]), got)
        return postings

    def begin_list(self) -> int:
        """Forget all answers so far, and return the ``start`` for `check_list`."""
        self.answered.clear()
        return self.end_of_list()

    def _call(self, name: str, sent: Callable[[], list[str]], *arguments: object, may_fail: bool = False) -> Any:
        attempts, patience_s = 0, time.monotonic() + _RETURN_TIMEOUT_S + self.target.pause_s
        while time.monotonic() < self._deadline_s:
            with self._lock:
                connector = next(self._connectors[name])
            try:
                return getattr(connector, name)(*arguments)
            except Exception as error:
                attempts, is_awaited = attempts + 1, self.may_be_down and time.monotonic() < patience_s
                if isinstance(error.__cause__, TimeoutError) and not is_awaited:
                    raise TimedOut("the call did not return", sent(), [str(error)]) from error
                if not (is_awaited or (may_fail and attempts < _ATTEMPTS)):
                    problem = f"the call has failed {attempts} times" if attempts > 1 else "the call has failed"
                    raise CallFailed(problem, sent(), [str(error)]) from error
                self.errors.append(str(error))
            time.sleep(_PAUSE_S * min(attempts, 5))
        raise TimedOut(f"the case did not end within {_CASE_TIMEOUT_S:g} s", sent())


def describe(transfers: Sequence[Transfer], marked: int | None = None) -> list[str]:
    """Return lines for a call of ``transfer``: its first few items, or those up to the one that is ``marked``."""
    if len(transfers) == 1:
        return [_show(transfers[0])]
    start = max(0, (marked or 0) - _SHOWN_MAX + 1)
    shown = enumerate(transfers[start : start + _SHOWN_MAX], start)
    lines = [f"{'>' if index == marked else ' '} {index + 1}. {_show(each)}" for index, each in shown]
    return [f"a list of {len(transfers)}:", *lines]


def expect_unchanged(earlier: Sequence[Posting], now: Sequence[Posting], event: str) -> None:
    """Require that the list still begins with what it showed before ``event``."""
    for before, after in zip_longest(earlier, now[: len(earlier)]):
        if before != after:
            got = [f"first {before.transfer.id} at {before.position}"]
            got += [f"then  {after.transfer.id} at {after.position}" if after else "then  the end of the list"]
            raise Failure("the list has changed", [f"transfers(), before and after {event}"], got)


def _lacks(settings: Sequence[str]) -> CannotRun:
    error = CannotRun(f"it needs {' and '.join(f'`{name}`' for name in settings)} in the settings")
    error.hints = [f"{name}: {HINTS[name]}" for name in settings]
    return error


def _show(transfer: Transfer) -> str:
    sides = f"from {transfer.debit!r} to {transfer.credit!r}"
    text = f"{transfer.id}: {transfer.amount_minor} {transfer.currency} {sides}"
    return text if transfer.reference == f"conform {transfer.id}" else f"{text}, reference {transfer.reference!r}"


def _word(refusal: object) -> str:
    return str(refusal or "applied")
