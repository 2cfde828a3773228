"""Keeps certificates from expiring while a cluster is up: the supervisor has them renewed twice a day.

The work is done by a separate process, `cluster certs renew`, since the supervisor loads nothing that
issues certificates. Nodes pick up renewed certificates by themselves. The outcome, or the reason for a
failure, is recorded as an event.

Certificates expire by the wall clock. When that jumps, because the machine was suspended or its time was set,
certificates may be invalid, so they are checked within seconds.
"""

import asyncio
import time
from asyncio.subprocess import DEVNULL, PIPE, STDOUT
from collections.abc import Callable, Sequence

from orchestrator.supervisor.events import Report
from orchestrator.supervisor.processes import clean_environment

EVERY_S = 12 * 60 * 60.0
_WITHIN_S = 120.0
_LOOK_EVERY_S = 5.0
_LEAP_S = 60.0


class Renewer:
    """Runs ``command`` periodically; ``clock`` returns seconds since 1970."""

    def __init__(
        self,
        command: Sequence[str],
        report: Report,
        *,
        every_s: float = EVERY_S,
        look_every_s: float = _LOOK_EVERY_S,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self._command = command
        self._report = report
        self._every_s = every_s
        self._look_every_s = min(look_every_s, every_s)
        self._clock = clock

    async def run(self) -> None:
        """Renew expiring certificates until cancelled, first after one interval, since `up` has just done so."""
        apart_s = self._find_apart()
        while self._command:
            await self._rest(apart_s)
            # Read before renewing: if the clock jumps during the renewal, its certificates may be invalid as well.
            apart_s = self._find_apart()
            for line in await self._renew():
                self._report("", "renewal", line)

    async def _rest(self, apart_s: float) -> None:
        """Return when the next check is due, or when the clocks are no longer ``apart_s`` apart."""
        until_s = time.monotonic() + self._every_s
        while time.monotonic() < until_s:
            if abs(self._find_apart() - apart_s) > _LEAP_S:
                return
            await asyncio.sleep(self._look_every_s)

    def _find_apart(self) -> float:
        """Return how far the wall clock is ahead of the monotonic clock."""
        return self._clock() - time.monotonic()

    async def _renew(self) -> list[str]:
        try:
            process = await asyncio.create_subprocess_exec(
                *self._command,
                stdin=DEVNULL,
                stdout=PIPE,
                stderr=STDOUT,
                start_new_session=True,
                env=clean_environment(),
            )
        except OSError as error:
            return [f"certificates cannot be renewed: {error}"]
        try:
            async with asyncio.timeout(_WITHIN_S):
                printed, _ = await process.communicate()
        except TimeoutError:
            return [f"certificates were not renewed: no result within {_WITHIN_S:g} s"]
        finally:
            if process.returncode is None:
                process.kill()
                await process.wait()
        return printed.decode(errors="replace").splitlines()
