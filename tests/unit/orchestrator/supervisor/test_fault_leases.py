"""A fault ends when its lease expires, when it is healed, or when its client is gone."""

import socket
from contextlib import AsyncExitStack, aclosing
from dataclasses import replace

import pytest

from interbank.names import split_address
from nodes.control.client import stream_command
from orchestrator.config.links import Link, list_routes
from orchestrator.config.ports import reserve_port
from orchestrator.supervisor.fault_leases import FaultLeases
from orchestrator.supervisor.lifecycle.planner import proxy_command
from orchestrator.supervisor.plan import Plan
from orchestrator.supervisor.restart_policy import RestartPolicy
from tests.support.processes import command_line, is_alive
from tests.support.timing import wait_until

CUT = {"kind": "cut", "source": "HDFC", "target": "gateway", "owner": "a test"}


def make_links(addresses):
    routes = list_routes([name for name in addresses if name != "gateway"])
    return [Link(caller, server, f"127.0.0.1:{reserve_port()}", addresses[server]) for caller, server in routes]


@pytest.fixture
def events():
    return []


@pytest.fixture
def leases(events, tmp_path):
    links = make_links({"gateway": "localhost:5000", "HDFC": "localhost:6001"})
    plan = Plan(str(tmp_path), [], RestartPolicy(), [], [], links=links)
    return FaultLeases(plan, lambda *event: events.append(" ".join(event)))


async def test_a_fault_lasts_as_long_as_its_client_listens(leases, events):
    async with aclosing(leases.inject(CUT, 60)) as heartbeats:
        await anext(heartbeats)
        assert [fault["text"] for fault in leases.describe()] == ["cut HDFC->gateway"]
    assert leases.describe() == []
    assert events == [
        "HDFC fault-injected f1 cut HDFC->gateway, for at most 60 s",
        "HDFC fault-healed f1 cut HDFC->gateway: its command has exited",
    ]


async def test_a_lease_expires_while_its_client_listens(leases, events):
    async for _ in leases.inject(CUT, 0.05):
        pass
    assert events[1:] == ["HDFC fault-healed f1 cut HDFC->gateway: its lease has expired"]


async def test_healing_by_id_or_all_at_once_ends_the_clients_streams(leases):
    async with AsyncExitStack() as stack:
        streams = [await stack.enter_async_context(aclosing(leases.inject(CUT, 60))) for _ in range(4)]
        for stream in streams[:3]:
            await anext(stream)
        healed = [[fault.id for fault in leases.heal(fault_id)] for fault_id in ("f2", "f2", "*")]
        assert healed == [["f2"], [], ["f1", "f3"]]
        assert await anext(streams[0], None) is None
        assert (await anext(streams[3]))["id"] == "f4"


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"target": "SBI"}, "there is no connection HDFC->SBI; the gateway's peers are: HDFC, client"),
        ({"source": "*", "target": "SBI"}, "there is no connection"),
    ],
)
async def test_an_invalid_fault_is_rejected(leases, events, fields, message):
    with pytest.raises(ValueError, match=message):
        await anext(leases.inject({**CUT, **fields}, 60))
    assert (leases.describe(), events) == ([], [])


@pytest.mark.cluster
def test_a_fault_survives_the_proxy_but_not_its_client_and_the_proxy_not_the_daemon(make_cluster):
    cluster = make_cluster()
    links = make_links({name: spec.address for name, spec in cluster.specs.items()})
    cluster.plan = replace(cluster.plan, links=links, proxy_command=proxy_command(links))

    def is_open(name):
        address = next(link.address for link in links if link.name == name)
        try:
            with socket.create_connection(split_address(address), timeout=0.3) as connection:
                connection.sendall(b"?\n")
                return bool(connection.recv(1))
        except OSError:
            return False

    def proxy():
        return next(child for child in cluster.daemon().children() if "--link" in command_line(child))

    cluster.up()
    wait_until(lambda: is_open("HDFC->gateway"), "the proxy listens")
    client = stream_command(cluster.socket, {"do": "inject", "fault": CUT, "for_s": 60})
    next(client)
    assert [fault["id"] for fault in cluster.nodes()["HDFC"].faults] == ["f1"]
    proxy().kill()
    wait_until(lambda: cluster.events("proxy-exited") and is_open("client->gateway"), "another proxy listens")
    assert not is_open("HDFC->gateway")
    client.close()
    wait_until(lambda: is_open("HDFC->gateway"), "the fault is healed")
    last_proxy = proxy()
    cluster.daemon().kill()
    wait_until(lambda: not is_alive(last_proxy), "the proxy has exited")
