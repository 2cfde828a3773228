"""The cases in which the ledger fails while the connector keeps running and must report the failure correctly."""

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial

from interbank.connector import CLEARING, SUSPENSE
from interbank.deadlines import deadlines
from orchestrator.lab.conform.concurrent import race, repeating
from orchestrator.lab.conform.probe import APPLIED, Case, Failure, Probe, case, describe

_FUNDS_MINOR = 10**9
_OUTAGES = 3
"""A connector may ask its ledger several times for one call, and an outage interrupts only one of those steps."""
_READ_INTERVAL_S = 0.01


@case(
    "rule 1 and the rules on errors",
    "While the ledger is paused, calls either wait or fail. After it resumes, each retried transfer is applied"
    " exactly once.",
    "A timeout is reported as a refusal, a success or an empty result. Or the connector retries with a new ID,"
    " or stores the error as the answer. After a timeout, fail the call, because the ledger may still apply the"
    " transfer.",
)
def paused_ledger(probe: Probe) -> None:
    probe.require("pause", "resume")
    traffic, long_s = _Traffic(probe), probe.target.pause_s
    for pause_s in (long_s, *[min(long_s, deadlines.ledger_call_s + 1)] * (_OUTAGES - 1)):
        debit = probe.new(probe.first, SUSPENSE, 1)
        with repeating(traffic.calls), ThreadPoolExecutor(1) as pool:
            try:
                probe.run_command("pause")
                answer = pool.submit(probe.insist, [debit])
                is_early = bool(wait([answer], pause_s).done)
            finally:
                probe.run_command("resume")
            answer.result()
        if is_early:
            problem = (
                "a debit was answered while the ledger should have been paused: either the connector answered"
                " without the ledger, or `commands.pause` does not pause it"
            )
            raise Failure(problem, describe([debit]), ["applied, before the command `resume`"])
        traffic.check("the commands `pause` and `resume`")


@case(
    "the rules on errors",
    "Losing the connection to the ledger causes nothing worse than a failed call, and the connector reconnects"
    " automatically.",
    "The error is reported as a refusal or an empty result, or a transfer is booked again after the reply to its"
    " commit was lost. If calls keep failing, the connector is still using the broken connection.",
)
def lost_connection(probe: Probe) -> None:
    probe.require("disconnect")
    traffic = _Traffic(probe)
    for _ in range(_OUTAGES):
        with repeating(traffic.calls):
            probe.run_command("disconnect")
        traffic.check("the command `disconnect`")


class _Traffic:
    """Calls of every sort whose results are known. Each is repeated until it has an answer, as the node does."""

    def __init__(self, probe: Probe) -> None:
        probe.begin(_FUNDS_MINOR)
        self._probe, self._start = probe, probe.begin_list()
        self._earlier = [probe.new(probe.first, SUSPENSE, 10), probe.new(probe.second, SUSPENSE, 10)]
        probe.expect((self._earlier[0], APPLIED), (self._earlier[1], "insufficient_funds"))
        self._listed = probe.check_list(self._start)
        probe.may_be_down = True
        writers = [partial(self._write, probe.first, SUSPENSE), partial(self._write, CLEARING, probe.second)] * 2
        self.calls: list[Callable[[], None]] = [*writers, self._repeat, self._look_up, self._list]
        race(self.calls)

    def check(self, cause: str) -> None:
        """Compare the ledger with the answers. First replace the broken connections, which may fail once each."""
        for _ in range(3):
            race(self.calls * 2)
        self._probe.check_balances([f"transfers on several connections, during {cause}"])
        self._probe.check_list(self._start)
        self._probe.errors.clear()

    def _write(self, debit: str, credit: str) -> None:
        self._probe.insist([self._probe.new(debit, credit, 1)])

    def _repeat(self) -> None:
        self._probe.send(self._earlier)
        time.sleep(_READ_INTERVAL_S)

    def _look_up(self) -> None:
        name = self._probe.first
        account = self._probe.accounts([name]).get(name)
        if (
            account is None
            or account.status != "active"
            or min(account.balance_minor, account.available_minor) < 1
        ):
            problem = "expected an error, or an active account with money"
            raise Failure(problem, [f"accounts([{name!r}])"], [str(account or "no account")])
        time.sleep(_READ_INTERVAL_S)

    def _list(self) -> None:
        if (page := self._probe.page(self._start, 1)) != self._listed:
            sent, got = f"transfers(after={self._start}, limit=1)", str(page or "an empty page")
            raise Failure("expected an error, or the transfer that was listed before", [sent], [got])
        time.sleep(_READ_INTERVAL_S)


CASES = [value for value in globals().values() if isinstance(value, Case)]
