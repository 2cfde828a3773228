"""The probe that each case uses to call the connector, check its responses, and track the expected balances."""

import secrets
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import cycle, pairwise, zip_longest
from typing import Any, NamedTuple

from interbank.connector import CLEARING, OWN_ACCOUNTS, SUSPENSE, Account, Posting, Refusal, Transfer
from nodes.common import waiting
from nodes.core.ledger import BALANCE_MAX
from nodes.core.own_ledger.outbox import PAGE
from orchestrator.lab.conform.settings import HINTS
from orchestrator.lab.conform.target import LOG_NAME, Target

APPLIED = None
"""The value of ``refusal`` for a transfer that was applied."""
_CASE_TIMEOUT_S = 300.0
_ATTEMPTS = 20
_PAUSE_S = 0.02
_SHOWN_MAX = 6


class Failure(Exception):
    """The ledger has violated the connector contract.

    ``sent`` and ``got`` are lines for the report, which describe the request and the response.
    """

    def __init__(self, problem: str, sent: Sequence[str] = (), got: Sequence[str] = ()) -> None:
        super().__init__(problem)
        self.problem, self.sent, self.got = problem, sent, got


class CallFailed(Failure):
    """A call raised an error or returned an invalid response."""


class TimedOut(Failure):
    """A call did not return in time."""


class CannotRun(Failure):
    """A case could not run because a prerequisite is missing. ``hints`` describe the settings to add."""

    hints: Sequence[str] = ()


class NotApplicable(Failure):
    """According to the settings, the ledger does not have the feature that a case tests."""


class Case(NamedTuple):
    """A test case.

    ``claim`` states what the connector must do, and ``rule`` refers to the corresponding rule in the guide.
    ``cause`` describes the mistakes that usually make the case fail.
    """

    name: str
    rule: str
    claim: str
    cause: str
    run: Callable[[Probe], None]


def case(rule: str, claim: str, cause: str) -> Callable[[Callable[[Probe], None]], Case]:
    """Return a decorator that turns a function into a `Case` named after the function."""
    return lambda run: Case(run.__name__.replace("_", "-"), rule, claim, cause, run)


class Probe:
    """The state of one running case. It is thread-safe, and every method can raise `Failure`."""

    def __init__(self, target: Target) -> None:
        self.target, self.first, self.second = target, target.accounts.first, target.accounts.second
        self.answered: dict[str, tuple[Transfer, Refusal | None]] = {}
        self.balances: dict[str, int] = {}
        """The expected balances: the balances at `begin`, plus the effect of each transfer applied since."""
        self.errors: list[str] = []
        """The errors from calls that were retried."""
        self.may_be_down = False
        """Whether to retry every failed call until the ledger is available again, as needed after a restart."""
        self._connectors = {name: cycle(target.connectors) for name in ("transfer", "accounts", "transfers")}
        self._lock, self._deadline = threading.Lock(), waiting.Deadline(_CASE_TIMEOUT_S)

    # -- preparing --------------------------------------------------------------

    def begin(self, first_minor: int = 0) -> None:
        """Set the first account's balance to ``first_minor``, and empty the second and the suspense account.

        Raises `CannotRun` if the accounts cannot be prepared.
        """
        try:
            self.balances = self.read_balances()
            self.set_balances({self.first: first_minor, self.second: 0, SUSPENSE: 0})
        except TimedOut:
            raise
        except Failure as failure:
            problem = f"the test accounts cannot be prepared: {failure.problem}"
            raise CannotRun(problem, failure.sent, failure.got) from failure

    def set_balances(self, wanted_minor: dict[str, int]) -> None:
        """Set account balances by transferring the differences from or to the clearing account."""
        for name, minor in wanted_minor.items():
            if change := minor - self.balances[name]:
                self.apply(self.new(*((CLEARING, name) if change > 0 else (name, CLEARING)), abs(change)))

    def new(self, debit: str, credit: str, amount_minor: int, **changes: Any) -> Transfer:
        """Return a new transfer with a random ID."""
        key = secrets.token_hex(16)
        transfer = Transfer(key, debit, credit, amount_minor, self.target.currency, f"conform {key}")
        return replace(transfer, **changes) if changes else transfer

    def round_trips(self, source: str, name: str, count: int) -> list[Transfer]:
        """Return ``count`` pairs of transfers to an account and back.

        The two amounts differ, so the balance reveals the loss of either transfer.
        """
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
            raise CannotRun(f"`commands.{name}` failed: see {LOG_NAME}")

    # -- transfer ---------------------------------------------------------------

    def send(self, transfers: Sequence[Transfer], *, may_fail: bool = False) -> list[Refusal | None]:
        """Send transfers, and return their answers after checking them against all earlier answers.

        If ``may_fail`` is true, a call that fails is retried.
        """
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
                        "expected an error, because the transfer ID was reused with different content",
                        sent,
                        [_word(answer.refusal)],
                    )
                if refusal != answer.refusal:
                    got = [f"first {_word(refusal)}, then {_word(answer.refusal)}"]
                    raise Failure(
                        "the same transfer ID received two different answers", describe(transfers, index), got
                    )
        return [each.refusal for each in answers]

    def expect(self, *steps: tuple[Transfer, *tuple[Refusal | None, ...]]) -> None:
        """Send one list of transfers, and check the answers and the resulting balances.

        Each step consists of a transfer followed by its acceptable answers.
        """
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
        """Send transfers, and require that all of them are applied."""
        self.expect(*((each, APPLIED) for each in transfers))

    def insist(self, transfers: Sequence[Transfer]) -> None:
        """Send transfers that must be applied while other threads run. Retry after errors, as a node does."""
        for index, answer in enumerate(self.send(transfers, may_fail=True)):
            if answer is not APPLIED:
                raise Failure("expected the transfer to be applied", describe(transfers, index), [answer])

    def attempt(self, transfers: Sequence[Transfer]) -> None:
        """Send transfers once, and ignore the error if the call fails."""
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
                raise Failure(
                    "an account was returned twice, or under a name that was not requested", sent, [str(each)]
                )
            if max(abs(each.balance_minor), abs(each.available_minor)) > BALANCE_MAX:
                raise Failure("a balance is outside the supported range of ±(2**63 - 1)", sent, [str(each)])
        return {each.name: each for each in accounts}

    def read_balances(self) -> dict[str, int]:
        """Return the balances of the two test accounts and of the internal accounts."""
        found = self.accounts(names := [self.first, self.second, *OWN_ACCOUNTS])
        if missing := [name for name in names if name not in found]:
            raise Failure(f"{', '.join(missing)} not found", [f"accounts({names})"], [f"only {list(found)}"])
        return {name: found[name].balance_minor for name in names}

    def check_balances(self, sent: Sequence[str]) -> None:
        """Compare the ledger's balances with the expected `balances`. No other call may be in progress."""
        actual = self.read_balances()
        if wrong := [(name, minor) for name, minor in self.balances.items() if actual[name] != minor]:
            got = [f"{name} has {actual[name]}, but must have {minor}" for name, minor in wrong]
            raise Failure("the balances do not match the answers", sent, got)

    # -- transfers --------------------------------------------------------------

    def page(self, after: int, limit: int = PAGE) -> list[Posting]:
        """Return one page of the ledger's list of transfers, after checking its length and its positions."""
        sent = [f"transfers(after={after}, limit={limit})"]
        page: list[Posting] = self._call("transfers", lambda: sent, after, limit)
        if len(page) > limit:
            raise Failure("the page is longer than its limit", sent, [f"{len(page)} transfers"])
        for earlier, later in pairwise([after, *(each.position for each in page)]):
            if not earlier < later <= BALANCE_MAX:
                problem = "positions must be greater than `after`, be in ascending order, and fit into 63 bits"
                raise Failure(problem, sent, [f"position {later} follows {earlier}"])
        return page

    def read_list(self, after: int) -> list[Posting]:
        """Read the list of transfers as a node does, stopping at the first page that is not full."""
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
        """Return the transfers listed after ``start``, and check that they are exactly the applied transfers."""
        postings, sent = self.read_list(start), [f"transfers(after={start}, limit={PAGE}), up to a short page"]
        counts = Counter(each.transfer.id for each in postings)
        for posting in postings:
            transfer, refusal = self.answered.get(posting.transfer.id, (None, None))
            got = [f"at {posting.position}: {_show(posting.transfer)}"]
            if transfer is None:
                raise Failure("the list contains a transfer that the kit did not send", sent, got)
            if refusal is not APPLIED or counts[transfer.id] > 1:
                problem = "a refused transfer is listed" if refusal else "a transfer is listed twice"
                raise Failure(problem, describe([transfer]), got)
            if posting.transfer != transfer:
                raise Failure(
                    "a transfer is listed with different content than was sent", describe([transfer]), got
                )
        if lost := [each for each, refusal in self.answered.values() if not refusal and each.id not in counts]:
            got = [f"{len(postings)} transfers above position {start}; {len(lost)} applied transfers are missing"]
            raise Failure("an applied transfer is not listed", describe(lost[:1]), got)
        return postings

    def begin_list(self) -> int:
        """Forget all answers so far, and return the ``start`` for `check_list`."""
        self.answered.clear()
        return self.end_of_list()

    def _call(self, name: str, sent: Callable[[], list[str]], *arguments: object, may_fail: bool = False) -> Any:
        attempts, outage = 0, waiting.Deadline(waiting.TIMEOUT_S + self.target.pause_s)
        while True:
            with self._lock:
                if self._deadline.has_expired():
                    break
                connector = next(self._connectors[name])
            try:
                return getattr(connector, name)(*arguments)
            except Exception as error:
                attempts, is_awaited = attempts + 1, self.may_be_down and not outage.has_expired()
                if isinstance(error.__cause__, TimeoutError) and not is_awaited:
                    raise TimedOut("the call did not return", sent(), [str(error)]) from error
                if not (is_awaited or (may_fail and attempts < _ATTEMPTS)):
                    problem = f"the call failed {attempts} times" if attempts > 1 else "the call failed"
                    raise CallFailed(problem, sent(), [str(error)]) from error
                self.errors.append(str(error))
            time.sleep(_PAUSE_S * min(attempts, 5))
        raise TimedOut(f"the case did not finish within {_CASE_TIMEOUT_S:g} s", sent())


def describe(transfers: Sequence[Transfer], marked: int | None = None) -> list[str]:
    """Return report lines for a ``transfer`` call: its first few items, or the items up to index ``marked``."""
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
    error = CannotRun(f"this case needs {' and '.join(f'`{name}`' for name in settings)} in the settings")
    error.hints = [f"{name}: {HINTS[name]}" for name in settings]
    return error


def _show(transfer: Transfer) -> str:
    sides = f"from {transfer.debit!r} to {transfer.credit!r}"
    text = f"{transfer.id}: {transfer.amount_minor} {transfer.currency} {sides}"
    return text if transfer.reference == f"conform {transfer.id}" else f"{text}, reference {transfer.reference!r}"


def _word(refusal: object) -> str:
    return str(refusal or "applied")
