"""Runs the cases against a target, one after another. A case that could not run does not count as passed."""

import re
import time
from collections.abc import Collection, Iterator
from contextlib import suppress
from typing import Literal, NamedTuple

from interbank import ClientError
from interbank.connector import CLEARING, OWN_ACCOUNTS, Connector
from interbank.http_connector import HttpConnectorError
from nodes.common.errors import CommandError
from nodes.core.own_ledger.outbox import PAGE
from orchestrator.lab.conform import concurrent, outages, sequential
from orchestrator.lab.conform.probe import CannotRun, Case, Failure, NotApplicable, Probe, TimedOut, case
from orchestrator.lab.conform.target import Target
from orchestrator.lab.conform.whole_cluster import cluster

_TIMEOUTS_MAX = 3
_NODES_REFERENCE = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12} ")


class Result(NamedTuple):
    """The result of one case. ``errors`` lists the errors from calls that succeeded when they were retried."""

    case: Case
    failure: Failure | None
    seconds: float = 0.0
    errors: tuple[str, ...] = ()

    @property
    def outcome(self) -> Literal["passed", "failed", "not run", "skipped"]:
        """The outcome of the case, as it appears in the report."""
        if self.failure is None:
            return "passed"
        if isinstance(self.failure, NotApplicable):
            return "skipped"
        return "not run" if isinstance(self.failure, CannotRun) else "failed"


@case(
    "mutual TLS",
    "The server responds only to clients that present a certificate issued by its CA.",
    "The server does not request a client certificate, or does not verify it. In Node.js, you must also set"
    " `rejectUnauthorized`.",
)
def client_certificate(probe: Probe) -> None:
    def call_all(stranger: Connector) -> Iterator[str]:
        for name, arguments in (
            ("transfer", [[probe.new("nobody-at-all", "nobody-either", 1)]]),
            ("accounts", [[probe.first]]),
            ("transfers", [0, 1]),
        ):
            with suppress(HttpConnectorError):
                getattr(stranger, name)(*arguments)
                yield name

    probe.begin()  # or a server that is down would pass
    for description, stranger in probe.target.strangers.items():
        if answered := list(call_all(stranger)):
            raise Failure(
                "the connector accepts calls from unauthenticated clients",
                [f"calls with {description}"],
                [f"these calls were answered: {answered}"],
            )


@case(
    "the limits of a call",
    "The server accepts a request body of 4 MiB, and ignores unknown fields.",
    "The web framework or a proxy has a lower size limit, such as 1 MB, or the JSON parser rejects unknown"
    " fields.",
)
def large_body(probe: Probe) -> None:
    probe.begin()
    assert probe.target.padded
    try:
        probe.target.padded.accounts([probe.first])
        probe.target.padded.transfer([credit := probe.new(CLEARING, probe.first, 1)])
    except HttpConnectorError as error:
        sent = ["a lookup and a transfer, each with an unknown field `padding` that fills the body to 4 MiB"]
        raise Failure("the call failed", sent, [str(error)]) from error
    probe.apply(credit)


_HTTP_CASES = client_certificate, large_body
CASES = [*sequential.CASES, *_HTTP_CASES, *concurrent.CASES, *outages.CASES, cluster]


def require_test_ledger(target: Target) -> None:
    """Raise `CommandError` unless the ledger responds and no node has used it for other customers.

    If a node were using this ledger, it would find the kit's transfers, which it did not order, and stop.
    """
    try:
        page = target.connectors[0].transfers(0, PAGE)
    except HttpConnectorError as error:
        raise CommandError(f"no case was run, because transfers(after=0, limit={PAGE}) failed: {error}") from error
    known = {*target.accounts.names, *OWN_ACCOUNTS}
    for transfer in (each.transfer for each in page):
        if _NODES_REFERENCE.match(transfer.reference) and not {transfer.debit, transfer.credit} <= known:
            raise CommandError(
                "no case was run, because a node has used this ledger for accounts other than the test accounts:"
                " use a separate ledger for conformance tests"
            )


def run_cases(target: Target, only: Collection[str] = ()) -> Iterator[Result]:
    """Yield the result of every case that applies to the target.

    If ``only`` is not empty, the cases that it does not list are reported as not run.
    """
    timeouts = 0
    for each in CASES:
        if each in _HTTP_CASES and not target.strangers:
            continue  # a connector in Python has no server
        if only and each.name not in only:
            yield Result(each, CannotRun("this case was not selected"))
        elif each.name in target.not_applicable:
            yield Result(each, NotApplicable("the settings list this case under `not_applicable`"))
        elif timeouts == _TIMEOUTS_MAX:
            yield Result(each, CannotRun(f"{timeouts} earlier cases timed out while waiting for the ledger"))
        else:
            yield (result := _run_case(each, Probe(target)))
            timeouts += isinstance(result.failure, TimedOut)


def _run_case(each: Case, probe: Probe) -> Result:
    started_s, failure = time.monotonic(), None
    try:
        each.run(probe)
    except Failure as error:
        failure = error
    except (CommandError, ClientError) as error:  # of a command, or of the temporary cluster
        failure = CannotRun(" ".join([str(error), *getattr(error, "__notes__", ())]))
    return Result(each, failure, time.monotonic() - started_s, tuple(probe.errors))
