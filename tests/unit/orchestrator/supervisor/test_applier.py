"""When the supervisor runs `cluster apply`. The command here prints users.json, and exits as that file says."""

import asyncio
import os
from types import SimpleNamespace

import pytest

from nodes.common.tasks import cancel_all
from orchestrator.supervisor import applier as module
from tests.support.timing import until

SCRIPT = 'read code text < "$0"; echo "$text" | tee -a "$0.runs"; exit "$code"'


class Supervised:
    def __init__(self, folder, lifeline_fd):
        self.users, self.events = folder / "users.json", []
        self.write(0, "first")
        plan = SimpleNamespace(apply_command=["sh", "-c", SCRIPT, str(self.users)])
        self.applier = module.Applier(plan, lambda _, *event: self.events.append(event), lifeline_fd)

    def write(self, code, text):
        (new := self.users.with_suffix(".new")).write_text(f"{code} {text}\n")
        new.replace(self.users)

    def runs(self):
        return self.users.with_suffix(".json.runs").read_text().splitlines()

    async def wait(self, count):
        await until(lambda: len(self.events) >= count)


@pytest.fixture
async def supervised(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "_RETRY_INTERVAL_S", 0.001)
    with open(os.devnull) as lifeline:  # noqa: ASYNC230, PTH123
        supervised = Supervised(tmp_path, lifeline.fileno())
        running = asyncio.create_task(supervised.applier.run())
        await supervised.wait(1)
        yield supervised
        await cancel_all(running)


async def test_a_refusal_is_shown_until_the_next_request(supervised):
    supervised.write(1, "error: no such bank")
    supervised.applier.request()
    await supervised.wait(2)
    supervised.write(0, "corrected")
    assert supervised.applier.error == "no such bank"
    supervised.applier.request()
    assert not supervised.applier.error
    await supervised.wait(3)
    assert [event for event, _ in supervised.events] == ["applied", "not-applied", "applied"]


async def test_an_apply_that_does_not_reach_the_gateway_is_repeated_and_is_no_refusal(supervised):
    supervised.write(module.OUTCOME_UNKNOWN, "no response")
    supervised.applier.request()
    await until(lambda: supervised.runs().count("no response") >= 3)
    assert (supervised.applier.error, len(supervised.events)) == ("", 1)
