"""The section that times each of `STEPS` once, after a start, while a member pays every 50 ms."""

import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from threading import Event
from typing import NamedTuple

import click
import psutil

from interbank import Client, ClientError, PaymentOrder, PaymentResult
from interbank.arguments import new_payment_id
from nodes.common.errors import CommandError
from nodes.core.process_names import GATEWAY
from orchestrator.lab.bench.campus import BANK
from tests.benchmarks.growth.answers import read_answers
from tests.benchmarks.growth.figures import Figure, Settings, format_number
from tests.benchmarks.growth.shop import History, require
from tests.benchmarks.growth.steps import STEPS, Step
from tests.benchmarks.growth.visit import PAYEE, PAYER, Visit, fund_payer
from tests.benchmarks.slices import node_pids

_INTERVAL_S = 0.05
_WAIT_TARGET_MS = 250


class _Timing(NamedTuple):
    duration_s: float
    gateway_cpu_s: float
    longest_wait_s: float
    failed_payments: int


def _pay(client: Client, is_done: Event) -> tuple[float, int]:
    """Pay until ``is_done``. Return the longest wait, and the number of payments that have not committed."""
    longest_s, failed = 0.0, 0
    while True:
        order = PaymentOrder(new_payment_id(), f"{PAYER}@{BANK}", f"{PAYEE}@{BANK}", 1, "EUR")
        started_s = time.monotonic()
        try:
            [result] = client.pay_many([order])
            failed += not (isinstance(result, PaymentResult) and result.outcome == "committed")
        except ClientError:
            failed += 1
        longest_s = max(longest_s, wait_s := time.monotonic() - started_s)
        if is_done.wait(max(_INTERVAL_S - wait_s, 0)):
            return longest_s, failed


def _time_step(step: Step, visit: Visit, payer: Client, gateway: psutil.Process) -> _Timing:
    action, is_done = step.prepare(visit), Event()
    with ThreadPoolExecutor(1) as thread:
        paying, started_s, cpu_s = thread.submit(_pay, payer, is_done), time.monotonic(), _cpu_s(gateway)
        try:
            action()
            duration_s = time.monotonic() - started_s
        finally:
            is_done.set()
        timing = _Timing(duration_s, _cpu_s(gateway) - cpu_s, *paying.result())
    if step.check:
        step.check(visit)
    return timing


def _cpu_s(process: psutil.Process) -> float:
    return float(sum(process.cpu_times()[:2]))


def _time_steps(history: History, steps: Sequence[Step], problems: list[str]) -> dict[str, _Timing]:
    """Return the timing of each step by its title. A step that fails is described in ``problems`` instead."""
    answers, timings = read_answers(history), {}
    with history.copy() as shop, ExitStack() as clients:
        # With the longer deadlines of the other sections, no slow page would fail, and no payment either.
        shop.folder.config.write_text(shop.folder.config.read_text().replace(", payment_timeout: 30s", ""))
        shop.serve()
        fund_payer(shop)
        visit, gateway = Visit(history, shop, answers, clients), psutil.Process(node_pids(shop)[GATEWAY])
        payer = clients.enter_context(shop.connect(PAYER, renew=True))
        for step in steps:
            try:
                timings[step.title] = timing = _time_step(step, visit, payer, gateway)
                click.echo(f"{step.title}: {timing.duration_s:.2f} s. {_describe(timing)}", err=True)
            except CommandError as error:
                problems.append(f"{step.title}, with {history.payments:,} payments: {error}")
                click.echo(problems[-1], err=True)
    return timings


def _describe(timing: _Timing) -> str:
    cpu_s, wait_ms = timing.gateway_cpu_s, 1000 * timing.longest_wait_s
    return f"The gateway worked for {cpu_s:.2f} s, and the payer waited up to {wait_ms:,.0f} ms."


def measure_steps(histories: Sequence[History], settings: Settings) -> Iterator[Figure]:
    """Time the steps at every size. A baseline runs those that have a target."""
    steps = [it for it in STEPS if not settings.step_texts or any(map(it.title.__contains__, settings.step_texts))]
    problems, smallest = list[str](), dict[str, _Timing]()
    for history in histories:
        size, timings = history.payments, _time_steps(history, steps, problems)
        for title, timing in timings.items():
            growth = timing.duration_s / smallest[title].duration_s if title in smallest else None
            note = f"{f'It grows by a factor of {format_number(growth)}. ' if growth else ''}{_describe(timing)}"
            yield Figure(f"{title} (ms)", size, 1000 * timing.duration_s, note)
        smallest = smallest or timings
        waits_s = {it.title: timings[it.title].longest_wait_s for it in steps if it.title in timings}
        if short := [it.title for it in steps if it.title in timings and not it.is_one_commit]:
            worst = max(short, key=waits_s.__getitem__)
            title = "The payer's longest wait, except during the import of a statement (ms)"
            yield Figure(title, size, 1000 * waits_s[worst], f"It was during {worst}.", at_most=_WAIT_TARGET_MS)
        failed = sum(timing.failed_payments for timing in timings.values())
        yield Figure("Payments that did not commit", size, failed, at_most=0)
    for baseline in settings.baselines[-1:]:
        compared = [it for it in steps if (it.duration_target or it.wait_target) and it.title in timings]
        theirs = _time_steps(baseline, compared, problems)
        for step in (it for it in compared if it.title in theirs):
            ours, other = timings[step.title], theirs[step.title]
            for what, target, ours_s, theirs_s in (
                ("duration", step.duration_target, ours.duration_s, other.duration_s),
                ("the payer's longest wait", step.wait_target, ours.longest_wait_s, other.longest_wait_s),
            ):
                if target:
                    title, note = (
                        f"{step.title}: {what} relative to the baseline",
                        f"{ours_s:.2f} against {theirs_s:.2f} s.",
                    )
                    yield Figure(title, baseline.payments, ours_s / theirs_s, note, at_most=target)
    require(not problems, "\n".join(problems))
