"""The supervisor has certificates renewed, and reports the result."""

import asyncio
import sys
import time
from itertools import count

import pytest

from orchestrator.supervisor import renewal
from orchestrator.supervisor.renewal import Renewer
from tests.support.watching import is_alive


async def told_by(command, lines, **times):
    """Return the first lines that a renewer reports."""
    told = []
    enough = asyncio.Event()

    def report(*event):
        told.append(event)
        if len(told) == lines:
            enough.set()

    running = asyncio.create_task(Renewer(command, report, **(times or {"every_s": 0.01})).run())
    async with asyncio.timeout(20):
        await enough.wait()
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
    return told[:lines]


def python(text):
    return [sys.executable, "-c", text]


async def test_every_renewal_is_reported():
    told = await told_by(python("print('HDFC: renewed')"), 2)
    assert told == [("", "renewal", "HDFC: renewed")] * 2


@pytest.mark.parametrize(
    ("command", "said"),
    [
        (python("import sys; sys.exit('error: no authority')"), "error: no authority"),
        (["/nowhere/cluster"], "certificates cannot be renewed: [Errno 2]"),
    ],
)
async def test_a_failed_renewal_is_reported_and_retried(command, said):
    assert all(line.startswith(said) for _, _, line in await told_by(command, 2))


async def test_a_renewal_that_hangs_is_reported_and_killed(tmp_path, monkeypatch):
    monkeypatch.setattr(renewal, "_WITHIN_S", 2.0)
    begun = tmp_path / "begun"
    hangs = f"import os, time; open({str(begun)!r}, 'a').write(f'{{os.getpid()}} '); time.sleep(600)"
    assert "no result within 2 s" in (await told_by(python(hangs), 1))[0][2]
    assert not is_alive(int(begun.read_text().split()[0]))


@pytest.mark.parametrize("leap_s", [400 * 86_400, -7_200])
async def test_a_clock_jump_triggers_a_renewal_at_once(leap_s):
    """Otherwise, after a year's sleep, nodes would have no valid certificate for another half day."""
    leaps = iter([0, 0, leap_s])
    since_s = 0

    def clock():
        nonlocal since_s
        since_s = next(leaps, since_s)
        return time.time() + since_s

    renewed = await told_by(python("print('HDFC: renewed')"), 1, look_every_s=0.01, clock=clock)
    assert renewed == [("", "renewal", "HDFC: renewed")]


async def test_a_clock_jump_during_a_renewal_triggers_another_one(tmp_path):
    made, looks = tmp_path / "made", count()

    def clock():
        return time.time() + 86_400 * ((next(looks) > 1) + made.exists())

    make = python(f"open({str(made)!r}, 'w'); print('renewed')")
    assert len(await told_by(make, 2, look_every_s=0.01, clock=clock)) == 2


async def test_a_renewer_without_a_command_ends_at_once():
    await Renewer((), lambda *_: None).run()
