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
        self.users, self.config, self.events = folder / "users.json", folder / "cluster.yaml", []
        self.write(0, "first")
        declarations = [str(self.users), str(self.config)]
        plan = SimpleNamespace(apply_command=["sh", "-c", SCRIPT, str(self.users)], declarations=declarations)
        self.applier = module.Applier(plan, lambda _, *event: self.events.append(event), lifeline_fd)

    def write(self, code, text):
        (new := self.users.with_suffix(".new")).write_text(f"{code} {text}\n")
        new.replace(self.users)

    def runs(self):
        return self.users.with_suffix(".json.runs").read_text().splitlines()

    async def wait(self, count):
        """Wait for that many events, and then for polls in which a further run would start."""
        await until(lambda: len(self.events) >= count)
        for _ in range(20):
            await asyncio.sleep(module._POLL_INTERVAL_S)


@pytest.fixture
async def supervised(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "_POLL_INTERVAL_S", 0.001)
    monkeypatch.setattr(module, "_RETRY_INTERVAL_S", 0.001)
    with open(os.devnull) as lifeline:  # noqa: ASYNC230, PTH123
        supervised = Supervised(tmp_path, lifeline.fileno())
        running = asyncio.create_task(supervised.applier.run())
        await supervised.wait(1)
        yield supervised
        await cancel_all(running)


async def test_the_files_are_applied_at_the_start_on_request_and_when_the_users_change(supervised):
    supervised.config.write_text("a bank that only `up` may add")
    await supervised.wait(1)
    supervised.applier.request()
    await supervised.wait(2)
    supervised.write(0, "second")
    await supervised.wait(3)
    assert supervised.events == [("applied", "first"), ("applied", "first"), ("applied", "second")]


async def test_a_refusal_is_shown_and_not_repeated_until_either_file_changes(supervised):
    supervised.write(1, "error: no such bank")
    await supervised.wait(2)
    assert (supervised.applier.error, len(supervised.runs())) == ("no such bank", 2)
    supervised.config.write_text("the bank")
    assert not supervised.applier.error
    await supervised.wait(3)
    supervised.write(0, "corrected")
    await supervised.wait(4)
    assert [event for event, _ in supervised.events] == ["applied", "not-applied", "not-applied", "applied"]
    assert not supervised.applier.error


async def test_an_apply_that_does_not_reach_the_gateway_is_repeated_and_is_no_refusal(supervised):
    supervised.write(module.OUTCOME_UNKNOWN, "no response")
    await until(lambda: supervised.runs().count("no response") >= 3)
    assert (supervised.applier.error, len(supervised.events)) == ("", 1)
