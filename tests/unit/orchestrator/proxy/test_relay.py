"""Bytes pass the proxy unchanged unless a fault delays, holds or resets them. Held bytes pass after healing."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from orchestrator.config.ports import reserve_port
from orchestrator.proxy.addresses import Link
from orchestrator.proxy.relay import Relay
from tests.support.watching import until
from tests.unit.orchestrator.proxy.written import fault

DEADLINE_S = 10.0
NEVER_S = 1e9


class Line:
    """The link HDFC->gateway with a gateway behind it, and a bank's connection through it."""

    def __init__(self, relay, address, arrivals):
        self.relay = relay
        self.writers = []
        self._address = address
        self._arrivals = arrivals

    async def call(self):
        host, _, port = self._address.rpartition(":")
        return self._keep(Ends(*await asyncio.open_connection(host, int(port))))

    async def answer(self):
        """Return the gateway's end of the next connection that reaches it."""
        return self._keep(await asyncio.wait_for(self._arrivals.get(), DEADLINE_S))

    def _keep(self, ends):
        self.writers.append(ends.writer)
        return ends

    async def open(self):
        return await self.call(), await self.answer()

    def break_by(self, text, **amounts):
        """Replace all faults with one that does not end."""
        self.relay.set_faults([fault(text, NEVER_S, **amounts)])

    def heal(self):
        self.relay.set_faults([])


class Ends:
    """One end of a connection."""

    def __init__(self, reader, writer):
        self.reader, self.writer = reader, writer

    def say(self, words):
        self.writer.write(words)

    async def hears(self, words):
        return await asyncio.wait_for(self.reader.readexactly(len(words)), DEADLINE_S) == words

    async def hears_nothing(self):
        try:
            await asyncio.wait_for(self.reader.read(1), 0.05)
        except TimeoutError:
            return True
        return False

    async def end(self):
        """Return all bytes until the connection ends. Raises ConnectionResetError if it is reset."""
        return await asyncio.wait_for(self.reader.read(), DEADLINE_S)


@asynccontextmanager
async def make_line(*, is_up=True):
    arrivals = asyncio.Queue()
    server = await asyncio.start_server(lambda *ends: arrivals.put_nowait(Ends(*ends)), "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    if not is_up:
        server.close()
    address = f"127.0.0.1:{reserve_port()}"
    relay = Relay([Link("HDFC", "gateway", address, f"127.0.0.1:{port}")], roll=lambda: 0.5)
    await relay.listen()
    line = Line(relay, address, arrivals)
    try:
        yield line
    finally:
        for writer in line.writers:
            writer.transport.abort()
        relay.close()
        server.close()


@pytest.fixture
async def line():
    async with make_line() as line:
        yield line


async def test_without_faults_bytes_and_the_close_pass_through(line):
    bank, gateway = await line.open()
    bank.say(b"prepare")
    assert await gateway.hears(b"prepare")
    gateway.say(b"yes")
    assert await bank.hears(b"yes")
    large = bytes(range(256)) * 40_000
    bank.say(large)
    assert await gateway.hears(large)
    bank.writer.close()
    assert await gateway.end() == b""


async def test_a_delay_affects_one_direction_and_keeps_the_order(line):
    bank, gateway = await line.open()
    line.break_by("delay HDFC->gateway", delay_s=0.1, jitter_s=0.1)
    clock = asyncio.get_running_loop().time
    began_s = clock()
    for word in (b"a", b"b", b"c"):
        bank.say(word)
    gateway.say(b"now")
    assert await bank.hears(b"now")
    assert clock() - began_s < 0.15
    assert await gateway.hears(b"abc")
    assert clock() - began_s >= 0.15


async def test_a_cut_holds_back_one_direction_and_loses_nothing(line):
    bank, gateway = await line.open()
    line.break_by("cut HDFC->gateway")
    bank.say(b"vote")
    gateway.say(b"prepare")
    assert await bank.hears(b"prepare")
    assert await gateway.hears_nothing()
    line.heal()
    assert await gateway.hears(b"vote")


async def test_each_fault_ends_at_its_own_time(line):
    bank, gateway = await line.open()
    soon_s = asyncio.get_running_loop().time() + 0.1
    line.relay.set_faults([fault("cut HDFC->gateway", soon_s), fault("delay gateway->HDFC", NEVER_S)])
    bank.say(b"vote")
    assert await gateway.hears(b"vote")


async def test_delayed_bytes_pass_as_soon_as_the_fault_is_healed(line):
    bank, gateway = await line.open()
    line.break_by("delay HDFC->gateway", delay_s=NEVER_S)
    bank.say(b"vote")
    assert await gateway.hears_nothing()
    line.heal()
    assert await gateway.hears(b"vote")


async def test_a_cut_also_holds_back_new_connections(line):
    line.break_by("cut HDFC->gateway")
    bank = await line.call()
    bank.say(b"register")
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(line.answer(), 0.05)
    line.heal()
    assert await (await line.answer()).hears(b"register")


async def test_the_death_of_a_peer_is_not_seen_through_a_cut(line):
    bank, gateway = await line.open()
    line.break_by("cut HDFC->gateway")
    bank.say(b"last words")
    bank.writer.transport.abort()
    assert await gateway.hears_nothing()
    line.heal()
    assert await gateway.end() == b"last words"


async def test_a_connection_abandoned_during_a_cut_never_arrives(line):
    line.break_by("cut HDFC->gateway")
    bank = await line.call()
    bank.writer.transport.abort()
    await until(lambda: not line.relay.connections)
    line.heal()
    again, gateway = await line.open()
    again.say(b"x")
    assert await gateway.hears(b"x")


async def test_a_reset_interrupts_data_and_both_sides_see_it(line):
    bank, gateway = await line.open()
    line.break_by("reset HDFC->gateway")
    gateway.say(b"unharmed")
    assert await bank.hears(b"unharmed")
    bank.say(b"half")
    with pytest.raises(ConnectionResetError):
        await bank.end()
    with pytest.raises(ConnectionResetError):
        await gateway.end()
    line.heal()
    again, gateway = await line.open()
    again.say(b"whole")
    assert await gateway.hears(b"whole")


async def test_a_limit_caps_the_rate(line):
    bank, gateway = await line.open()
    line.break_by("limit HDFC->gateway", bytes_per_s=100_000)
    clock = asyncio.get_running_loop().time
    began_s = clock()
    bank.say(bytes(10_000))
    assert await gateway.hears(bytes(10_000))
    assert clock() - began_s >= 0.09


@pytest.mark.parametrize("kept", [(), (fault("delay HDFC->gateway", NEVER_S, delay_s=0.01),)])
async def test_a_healed_limit_delays_neither_what_it_held_back_nor_anything_later(line, kept):
    bank, gateway = await line.open()
    line.relay.set_faults([fault("limit HDFC->gateway", NEVER_S, bytes_per_s=1), *kept])
    bank.say(b"a vote that takes minutes")
    assert await gateway.hears_nothing()
    line.relay.set_faults(kept)
    assert await gateway.hears(b"a vote that takes minutes")
    line.break_by("delay HDFC->gateway", delay_s=0.02)
    bank.say(b"the next")
    assert await gateway.hears(b"the next")


async def test_held_back_bytes_are_bounded_by_back_pressure(line):
    bank, gateway = await line.open()
    line.break_by("cut HDFC->gateway")
    flood = bytes(32 * 1024 * 1024)
    bank.say(flood)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(bank.writer.drain(), 0.2)
    line.heal()
    assert await gateway.hears(flood)


async def test_a_connection_to_a_stopped_node_is_reset():
    async with make_line(is_up=False) as line:
        bank = await line.call()
        with pytest.raises(ConnectionResetError):
            await bank.end()
        assert not line.relay.connections
