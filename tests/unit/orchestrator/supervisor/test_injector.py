"""A fault belongs to the client that injects it. It ends on time, when it is healed, or with its owner."""

import asyncio
import os
import signal
import socket
import subprocess
import sys
from contextlib import AsyncExitStack, aclosing
from dataclasses import replace
from pathlib import Path

import psutil
import pytest

from orchestrator.proxy.addresses import make_links
from orchestrator.supervisor.control import ask, follow
from orchestrator.supervisor.fault_leases import Injector
from orchestrator.supervisor.planning import command_proxy
from tests.support.watching import wait_until, words_of
from tests.unit.orchestrator.cluster_of_fakes import DEADLINE_S

LINKS = make_links({"gateway": "localhost:5000", "HDFC": "localhost:6001"})
CUT = {"kind": "cut", "source": "HDFC", "target": "gateway", "left_s": 60.0, "owner": "a test"}


class Told(list[str]):
    """The events that were reported, as texts."""

    def report(self, node, event, text):
        self.append(f"{node} {event} {text}")


@pytest.fixture
def told():
    return Told()


@pytest.fixture
async def injector(told):
    return Injector(LINKS, (), output=Path(), report=told.report)


async def test_a_fault_lasts_as_long_as_its_owner_listens(injector, told):
    async with aclosing(injector.inject(CUT)) as faults:
        assert str(await anext(faults)) == "cut HDFC->gateway"
        assert [fault["text"] for fault in injector.describe()] == ["cut HDFC->gateway"]
    assert injector.describe() == []
    assert told == [
        "HDFC fault f1 cut HDFC->gateway, for at most 60 s",
        "HDFC healed f1 cut HDFC->gateway: its command has ended",
    ]


async def test_an_owner_is_told_when_somebody_else_heals_the_fault(injector, told):
    async with aclosing(injector.inject(CUT)) as faults:
        fault = await anext(faults)
        assert injector.heal(fault.id) == [fault]
        assert await anext(faults, None) is None
    assert told[1:] == ["HDFC healed f1 cut HDFC->gateway: healed"]


async def test_a_fault_ends_on_time_though_its_owner_still_listens(injector, told):
    async with aclosing(injector.inject({**CUT, "left_s": 0.05})) as faults:
        async with asyncio.timeout(DEADLINE_S):
            assert len([fault async for fault in faults]) == 1
    assert told[1:] == ["HDFC healed f1 cut HDFC->gateway: its time is up"]


async def test_faults_are_healed_by_id_or_all_at_once_and_ids_are_not_reused(injector):
    async with AsyncExitStack() as owners:
        held = [await owners.enter_async_context(aclosing(injector.inject(CUT))) for _ in range(3)]
        first, second, third = [await anext(faults) for faults in held]
        assert injector.heal(second.id) == [second]
        assert injector.heal(second.id) == []
        assert injector.heal("*") == [first, third]
        fourth = await anext(await owners.enter_async_context(aclosing(injector.inject(CUT))))
        assert fourth.id == "f4"


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"target": "SBI"}, "there is no link HDFC->SBI; the gateway is linked with: HDFC, client"),
        ({"source": "*", "target": "SBI"}, "there is no link"),
        ({"left_s": 0}, "a fault can last for more than 0 and at most 24 h"),
        ({"loss": 2}, "not a possible fault"),
        ({"kind": "burn"}, "burn"),
    ],
)
async def test_an_impossible_fault_is_refused(injector, told, fields, message):
    with pytest.raises(ValueError, match=message):
        await anext(injector.inject({**CUT, **fields}))
    assert (injector.describe(), told) == ([], [])


async def test_a_cluster_without_links_has_no_faults(told):
    injector = Injector((), (), output=Path(), report=told.report)
    with pytest.raises(ValueError, match=r"write `profile: test` into cluster\.yaml"):
        await anext(injector.inject(CUT))
    # And no proxy: there is nothing to run.
    await asyncio.wait_for(injector.run(), DEADLINE_S)


@pytest.fixture
def cluster(make_cluster, tmp_path):
    cluster = make_cluster()
    links = make_links({launch.name: launch.address for launch in cluster.launches})
    output = str(tmp_path / "logs" / "proxy.stderr")
    cluster.plan = replace(cluster.plan, links=links, proxy=command_proxy(links), proxy_output=output)
    cluster.up()
    wait_until(lambda: is_listening(cluster), "the proxy listens")
    return cluster


def is_listening(cluster):
    return all(passes(cluster, link.name) for link in cluster.plan.links)


def passes(cluster, name):
    """Tell whether a node answers through a link."""
    host, _, port = next(link.address for link in cluster.plan.links if link.name == name).rpartition(":")
    try:
        with socket.create_connection((host, int(port)), timeout=0.3) as connection:
            connection.sendall(b"?\n")
            return bool(connection.recv(1))
    except OSError:
        return False


def find_proxy(cluster):
    children = psutil.Process(cluster.supervisors[0].pid).children()
    return next(child for child in children if "orchestrator.proxy.relay" in words_of(child))


@pytest.mark.cluster
def test_a_fault_ends_with_its_owner_even_after_kill_9(cluster):
    ask_and_wait = (
        "import sys; from pathlib import Path; from orchestrator.supervisor.control import follow\n"
        f"for answer in follow(Path(sys.argv[1]), {{'do': 'inject', **{CUT!r}}}): print(answer, flush=True)"
    )
    owner = subprocess.Popen([sys.executable, "-c", ask_and_wait, cluster.socket], stdout=subprocess.PIPE)
    assert owner.stdout.readline()
    assert not passes(cluster, "HDFC->gateway")
    assert not passes(cluster, "gateway->HDFC"), "what HDFC answers is cut, too"
    assert passes(cluster, "client->gateway")
    assert [fault["id"] for fault in cluster.nodes()["HDFC"]["faults"]] == ["f1"]
    owner.kill()
    owner.wait(DEADLINE_S)
    owner.stdout.close()
    wait_until(lambda: not cluster.nodes()["HDFC"]["faults"], "healed", within_s=2)
    wait_until(lambda: is_listening(cluster), "all links pass")


@pytest.mark.cluster
def test_a_fault_outlives_the_proxy_and_the_node_but_not_the_supervisor(cluster):
    answers = follow(cluster.socket, {"do": "inject", **CUT})
    next(answers)
    proxy = find_proxy(cluster)
    proxy.kill()
    wait_until(lambda: passes(cluster, "client->gateway"), "another proxy listens")
    assert not passes(cluster, "HDFC->gateway")
    starts = cluster.nodes()["HDFC"]["starts"]
    ask(cluster.socket, {"do": "kill", "node": "HDFC"})
    cluster.wait(lambda nodes: nodes["HDFC"]["is_ready"] and nodes["HDFC"]["starts"] > starts, "HDFC is back")
    assert not passes(cluster, "gateway->HDFC")
    proxy = find_proxy(cluster)
    os.kill(cluster.supervisors[0].pid, signal.SIGKILL)
    proxy.wait(DEADLINE_S)
    answers.close()
