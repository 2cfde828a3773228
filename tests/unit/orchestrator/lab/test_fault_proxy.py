"""Bytes pass the proxy unchanged unless a fault delays, holds or resets them. Held bytes pass after healing."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from orchestrator.config.links import Link
from orchestrator.config.ports import reserve_port
from orchestrator.lab.fault_proxy import HEALTHY, Impairment, Relay, combine
from tests.support.proxy_faults import fault
from tests.support.timing import until

DEADLINE_S = 10.0
NEVER_S = 1e9


class ProxiedLink:
    """The link HDFC->gateway with a gateway behind it, and a bank's connection through it."""

    def __init__(self, relay, address, arrivals):
        self.relay = relay
        self.writers = []
        self._address = address
        self._arrivals = arrivals

    async def connect(self):
        host, _, port = self._address.rpartition(":")
        return self._keep(Peer(*await asyncio.open_connection(host, int(port))))

    async def accept(self):
        """Return the gateway's end of the next connection that reaches it."""
        return self._keep(await asyncio.wait_for(self._arrivals.get(), DEADLINE_S))

    def _keep(self, peer):
        self.writers.append(peer.writer)
        return peer

    async def open(self):
        return await self.connect(), await self.accept()

    def inject(self, text, **amounts):
        """Replace all faults with one."""
        self.relay.set_faults([fault(text, **amounts)])

    def heal(self):
        self.relay.set_faults([])


class Peer:
    """One end of a connection."""

    def __init__(self, reader, writer):
        self.reader, self.writer = reader, writer

    def send(self, data):
        self.writer.write(data)

    async def receives(self, data):
        return await asyncio.wait_for(self.reader.readexactly(len(data)), DEADLINE_S) == data

    async def receives_nothing(self):
        try:
            await asyncio.wait_for(self.reader.read(1), 0.05)
        except TimeoutError:
            return True
        return False

    async def read_to_end(self):
        """Return all bytes until the connection ends. Raises ConnectionResetError if it is reset."""
        return await asyncio.wait_for(self.reader.read(), DEADLINE_S)


@asynccontextmanager
async def make_link(*, is_up=True):
    arrivals = asyncio.Queue()
    server = await asyncio.start_server(lambda *peer: arrivals.put_nowait(Peer(*peer)), "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    if not is_up:
        server.close()
    address = f"127.0.0.1:{reserve_port()}"
    relay = Relay()
    await relay.listen(Link("HDFC", "gateway", address, f"127.0.0.1:{port}"))
    link = ProxiedLink(relay, address, arrivals)
    try:
        yield link
    finally:
        for writer in link.writers:
            writer.transport.abort()
        relay.close()
        server.close()


@pytest.fixture
async def link():
    async with make_link() as link:
        yield link


async def test_without_faults_bytes_and_the_close_pass_through(link):
    bank, gateway = await link.open()
    bank.send(b"prepare")
    assert await gateway.receives(b"prepare")
    gateway.send(b"yes")
    assert await bank.receives(b"yes")
    large = bytes(range(256)) * 40_000
    bank.send(large)
    assert await gateway.receives(large)
    bank.writer.close()
    assert await gateway.read_to_end() == b""


async def test_a_delay_affects_one_direction_and_keeps_the_order(link):
    bank, gateway = await link.open()
    link.inject("delay HDFC->gateway", delay_s=0.1, jitter_s=0.1)
    clock = asyncio.get_running_loop().time
    started_s = clock()
    for word in (b"a", b"b", b"c"):
        bank.send(word)
    gateway.send(b"now")
    assert await bank.receives(b"now")
    assert await gateway.receives(b"abc")
    assert clock() - started_s >= 0.1


async def test_a_cut_holds_back_one_direction_and_loses_nothing(link):
    bank, gateway = await link.open()
    link.inject("cut HDFC->gateway")
    bank.send(b"vote")
    gateway.send(b"prepare")
    assert await bank.receives(b"prepare")
    assert await gateway.receives_nothing()
    link.heal()
    assert await gateway.receives(b"vote")


async def test_delayed_bytes_pass_as_soon_as_the_fault_is_healed(link):
    bank, gateway = await link.open()
    link.inject("delay HDFC->gateway", delay_s=NEVER_S)
    bank.send(b"vote")
    assert await gateway.receives_nothing()
    link.heal()
    assert await gateway.receives(b"vote")


async def test_a_cut_also_holds_back_new_connections(link):
    link.inject("cut HDFC->gateway")
    bank = await link.connect()
    bank.send(b"register")
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(link.accept(), 0.05)
    link.heal()
    assert await (await link.accept()).receives(b"register")


async def test_the_death_of_a_peer_is_not_seen_through_a_cut(link):
    bank, gateway = await link.open()
    link.inject("cut HDFC->gateway")
    bank.send(b"last bytes")
    bank.writer.transport.abort()
    assert await gateway.receives_nothing()
    link.heal()
    assert await gateway.read_to_end() == b"last bytes"


async def test_a_connection_abandoned_during_a_cut_never_arrives(link):
    link.inject("cut HDFC->gateway")
    bank = await link.connect()
    bank.writer.transport.abort()
    await until(lambda: not link.relay.connections)
    link.heal()
    again, gateway = await link.open()
    again.send(b"x")
    assert await gateway.receives(b"x")


async def test_a_reset_interrupts_data_and_both_sides_see_it(link):
    bank, gateway = await link.open()
    link.inject("reset HDFC->gateway")
    gateway.send(b"unharmed")
    assert await bank.receives(b"unharmed")
    bank.send(b"half")
    with pytest.raises(ConnectionResetError):
        await bank.read_to_end()
    with pytest.raises(ConnectionResetError):
        await gateway.read_to_end()
    link.heal()
    again, gateway = await link.open()
    again.send(b"whole")
    assert await gateway.receives(b"whole")


async def test_a_limit_caps_the_rate(link):
    bank, gateway = await link.open()
    link.inject("limit HDFC->gateway", bytes_per_s=100_000)
    clock = asyncio.get_running_loop().time
    started_s = clock()
    bank.send(bytes(10_000))
    assert await gateway.receives(bytes(10_000))
    assert clock() - started_s >= 0.09


@pytest.mark.parametrize("kept", [(), (fault("delay HDFC->gateway", delay_s=0.01),)])
async def test_a_healed_limit_delays_neither_what_it_held_back_nor_anything_later(link, kept):
    bank, gateway = await link.open()
    link.relay.set_faults([fault("limit HDFC->gateway", bytes_per_s=1), *kept])
    bank.send(b"a vote that takes minutes")
    assert await gateway.receives_nothing()
    link.relay.set_faults(kept)
    assert await gateway.receives(b"a vote that takes minutes")
    link.inject("delay HDFC->gateway", delay_s=0.02)
    bank.send(b"the next")
    assert await gateway.receives(b"the next")


async def test_held_back_bytes_are_bounded_by_back_pressure(link):
    bank, gateway = await link.open()
    link.inject("cut HDFC->gateway")
    large = bytes(32 * 1024 * 1024)
    bank.send(large)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(bank.writer.drain(), 0.2)
    link.heal()
    assert await gateway.receives(large)


async def test_a_connection_to_a_stopped_node_is_reset():
    async with make_link(is_up=False) as link:
        bank = await link.connect()
        with pytest.raises(ConnectionResetError):
            await bank.read_to_end()
        assert not link.relay.connections


def test_faults_in_one_direction_are_combined():
    faults = [
        fault("delay HDFC->gateway", delay_s=0.1, jitter_s=0.05),
        fault("delay *->gateway", delay_s=0.2),
        fault("drop HDFC->gateway", loss=0.5),
        fault("drop HDFC->gateway", loss=0.5),
        fault("limit HDFC->gateway", bytes_per_s=1000.0),
        fault("limit HDFC->gateway", bytes_per_s=500.0),
    ]
    impairment = combine(faults, "HDFC", "gateway")
    assert impairment == Impairment(delay_s=pytest.approx(0.3), jitter_s=0.05, loss=0.75, bytes_per_s=500.0)
    assert combine(faults, "gateway", "HDFC") == HEALTHY
    assert combine([*faults, fault("partition gateway->HDFC")], "HDFC", "gateway").is_cut


@pytest.mark.parametrize(
    ("impairment", "fractions", "transit_s"),
    [
        (Impairment(delay_s=0.1), [], 0.1),
        (Impairment(delay_s=0.1, jitter_s=0.2), [0.5], 0.2),
        (Impairment(loss=0.5), [0.9], 0.0),
        (Impairment(loss=0.5), [0.1, 0.9], 0.2),
        (Impairment(loss=0.5), [0.1, 0.1, 0.9], 0.6),
        (Impairment(loss=1.0), [0.0] * 6, 12.6),
    ],
)
def test_each_retransmission_of_a_lost_packet_waits_longer(impairment, fractions, transit_s):
    assert impairment.transit_s(iter(fractions).__next__) == pytest.approx(transit_s)
