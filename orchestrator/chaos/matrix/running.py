"""Runs the cells: orders each crash, provokes it, waits for recovery, and judges the result."""

import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import NamedTuple

from interbank import ClientError, OutboxError, PaymentRequest, new_payment_id
from interbank.tls import CertificateError
from nodes.common.failpoints import fired_at_s
from nodes.storage.sqlite.database import DatabaseError
from orchestrator.chaos.crash_registry import Provocation
from orchestrator.chaos.crashing import Crash, Crashing
from orchestrator.chaos.matrix.cells import SHELL, Row, is_on_fresh_ground, provocation_of
from orchestrator.chaos.matrix.ground import BANKS, PAYERS, Ground
from orchestrator.chaos.matrix.judging import (
    audit_files,
    find_lies,
    find_lingering,
    find_money_faults,
    find_shell_faults,
)
from orchestrator.chaos.matrix.load import Load, Told
from orchestrator.chaos.matrix.provocations import Scene, provoke
from orchestrator.output.errors import CommandError
from orchestrator.supervisor.control import SupervisorNotRunning, SupervisorTimeout

_HIT_WITHIN_S = 12.0
_ORDER_LAPSES_S = 120.0
_PAYS_WITHIN_S = 20.0
_POLL_S = 0.01
_SETTLED_S = 0.3
_FAILURES = (
    CommandError,
    ClientError,
    SupervisorNotRunning,
    SupervisorTimeout,
    CertificateError,
    DatabaseError,
    OutboxError,
)
"""Errors that count against the cell: its row reports them, and the next cell is tried."""


class Matrix:
    """One run of the matrix; ``tell`` receives each row as soon as it is known."""

    def __init__(self, main: Ground, fresh: Ground, tell: Callable[[Row], None]) -> None:
        self._main = main
        self._fresh = fresh
        self._tell = tell
        self._load: Load | None = None
        self._judged = 0
        self._number = 0
        self._is_hit = False

    def run(self, crashes: Iterable[Crash]) -> tuple[list[Row], list[str]]:
        """Return the rows, and the findings of the final audit of all files."""
        rows = []
        try:
            for crash in crashes:
                self._number += 1
                row = self._run_one(crash)
                rows.append(row)
                self._tell(row)
            return rows, self._audit()
        finally:
            if self._load is not None:
                self._load.stop()

    @property
    def told_count(self) -> int:
        """How many outcomes were reported to callers."""
        return len(self._load.told) if self._load is not None else 0

    # -- a cell ---------------------------------------------------------------------

    def _run_one(self, crash: Crash) -> Row:
        self._is_hit = False
        try:
            return self._run_fresh(crash) if is_on_fresh_ground(crash.point) else self._run_loaded(crash)
        except _FAILURES as error:
            return Row(crash, self._is_hit, None, failure=_describe(error))

    def _run_loaded(self, crash: Crash) -> Row:
        load = self._start_load()
        load.resume()
        strike = self._strike(self._main, crash)
        self._main.bring_back()
        if strike.at_s is None:
            return Row(crash, False, None)
        back_at_s = self._wait_back(load, crash, strike)
        load.pause()
        return self._judge(load, crash, strike, back_at_s - strike.at_s)

    def _run_fresh(self, crash: Crash) -> Row:
        strike = self._strike(self._fresh, crash)
        self._fresh.bring_back()
        self._pay_once()
        after_s = time.time() - strike.at_s if strike.at_s is not None else None
        in_doubt = tuple(find_lingering(self._fresh))
        return Row(crash, self._is_hit, after_s, tuple(find_money_faults(self._fresh, 1)), in_doubt)

    def _strike(self, ground: Ground, crash: Crash) -> "_Strike":
        crashing = Crashing(ground.config)
        path = ground.folder.failpoint_file(crash.process)
        scene = Scene(ground, crash.process, lambda: fired_at_s(path) is not None, f"matrix {self._number}")
        steps = provoke(provocation_of(crash), scene)
        next(steps)
        starts = _count_starts(ground, crash.process)
        with crashing.ordered(crash, _ORDER_LAPSES_S):
            with suppress(*_FAILURES):
                next(steps, None)
            ends_s = time.monotonic() + _HIT_WITHIN_S
            while (at_s := fired_at_s(path)) is None and time.monotonic() < ends_s:
                time.sleep(_POLL_S)
        next(steps, None)
        time.sleep(_SETTLED_S)  # enough time for a dying process to take its children with it
        self._is_hit = at_s is not None
        return _Strike(at_s, starts, scene)

    def _wait_back(self, load: Load, crash: Crash, strike: "_Strike") -> float:
        """Return when payments work as before the crash; for a shell, when another has sent what it left."""
        if crash.process != SHELL:
            assert strike.at_s is not None
            return load.wait_paid_since(strike.at_s, _PAYS_WITHIN_S)
        strike.scene.shell("outbox send")
        return time.time()

    # -- what is checked ------------------------------------------------------------

    def _judge(self, load: Load, crash: Crash, strike: "_Strike", after_s: float) -> Row:
        in_doubt = find_lingering(self._main)
        committed = sum(told.result.outcome == "committed" for told in load.told)
        money = [*find_money_faults(self._main, committed), *self._find_unmoved(crash, strike)]
        lies = [*find_lies(load.told[self._judged :], load.clients)]
        self._judged = len(load.told)
        if crash.process == SHELL:
            is_saved = crash.point.process == "client" and not crash.point.name.endswith(".unsaved")
            lies += find_shell_faults(self._main, strike.scene.memo, strike.scene.said, is_saved=is_saved)
        return Row(crash, True, after_s, tuple(money), tuple(in_doubt), tuple(lies))

    def _find_unmoved(self, crash: Crash, strike: "_Strike") -> list[str]:
        """Return a line if a node keeps running after its disk failed: it cannot know what is durable."""
        is_node = crash.process == "gateway" or crash.process in BANKS
        killed_before = provocation_of(crash) is Provocation.RESTART
        is_same = _count_starts(self._main, crash.process) == strike.starts + killed_before
        return [f"{crash.process} keeps running although its disk has failed"] if is_node and is_same else []

    def _pay_once(self) -> None:
        """Make one payment in the fresh cluster."""
        request = PaymentRequest(
            new_payment_id(), f"{PAYERS[0]}@{BANKS[0]}", f"{PAYERS[1]}@{BANKS[1]}", 100, "INR", ""
        )
        with self._fresh.connect(PAYERS[0]) as client:
            result = client.pay(request)
        if result.outcome != "committed":
            raise CommandError(f"the first payment is {result.outcome}: {result.reason}")

    def _start_load(self) -> Load:
        if self._load is None:
            self._main.run("up")
            self._load = Load(self._main)
        return self._load

    def _audit(self) -> list[str]:
        if self._load is None:
            return []
        told: list[Told] = self._load.told
        try:
            self._load.pause()
            self._main.run("down")
            return audit_files(self._main, told)
        except _FAILURES as error:
            return [_describe(error)]


class _Strike(NamedTuple):
    """An ordered crash: ``at_s`` is None if it did not happen; ``starts`` counts the node's earlier starts."""

    at_s: float | None
    starts: int
    scene: Scene


def _count_starts(ground: Ground, process: str) -> int:
    """Return how often the current supervisor has started a node; 0 if it is not a node or not up."""
    with suppress(SupervisorNotRunning, SupervisorTimeout, KeyError):
        return int(ground.nodes()[process]["starts"])
    return 0


def _describe(error: Exception) -> str:
    return str(error) or type(error).__name__
