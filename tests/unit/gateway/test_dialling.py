"""How the gateway dials a bank: persistently, at a bounded rate, and again with each new certificate."""

import asyncio
import gc
from contextlib import asynccontextmanager, suppress
from functools import partial
from types import SimpleNamespace
from weakref import ref

import pytest

from interbank.v1 import bank_pb2 as pb
from nodes.common.tasks import first_to_end
from nodes.core.hash_chain import ChainHead
from nodes.core.models import DecisionMessage
from nodes.core.validation import ProtocolError
from nodes.gateway import __main__ as gateway_main
from nodes.gateway.banks import connection as bank_link
from nodes.gateway.banks import stream as bank_stream
from nodes.gateway.banks.connection import BankConnection, StaleDatabaseError
from nodes.gateway.banks.stream import BankStream, Batch
from tests.support.silent_log import SILENT
from tests.support.watching import until

TRIES = 2000


class Gateway:
    """A gateway that ignores everything."""

    def __init__(self, heads=None):
        self.divergence = heads

    def bank_connected(self, *_):
        pass

    bank_responded = bank_disconnected = bank_connected


class Line(BankConnection):
    """A link to HDFC; subclasses say what its streams do."""

    def __init__(self):
        super().__init__("HDFC", lambda *_: None, Gateway(), SILENT, token_keys=list)


class Refused(Line):
    """A link that every bank refuses; counts how often it dials."""

    def __init__(self):
        super().__init__()
        self.dialled = 0
        self._has_dialled = asyncio.Event()

    async def wait_for(self, tries):
        while self.dialled < tries:
            await asyncio.wait_for(self._has_dialled.wait(), 30)
            self._has_dialled.clear()

    async def _hold_streams(self):
        self.dialled += 1
        self._has_dialled.set()
        raise StaleDatabaseError("its books are others")


class Opened:
    """A stream on which nothing is said."""

    def __init__(self):
        self._ends = asyncio.Event()

    async def carry(self):
        await self._ends.wait()

    def end(self):
        self._ends.set()


class Renewed(Line):
    """A link whose streams open when `let_open` says so."""

    def __init__(self):
        super().__init__()
        self._opening = asyncio.Semaphore(0)
        self.is_opening = asyncio.Event()

    async def let_open(self):
        """Let one stream open, and let everything happen that follows from it."""
        await asyncio.wait_for(self.is_opening.wait(), 30)
        self.is_opening.clear()
        self._opening.release()
        for _ in range(10):
            await asyncio.sleep(0)

    async def _open_stream(self):
        self.is_opening.set()
        await self._opening.acquire()
        return Opened(), pb.TransactResponse()


class Mute(Line):
    """A link to a bank that answers no query."""

    def __init__(self):
        super().__init__()
        self.asked = 0

    @asynccontextmanager
    async def _asking(self):
        self.asked += 1
        raise ConnectionError("HDFC does not answer")
        yield


async def test_a_bank_that_does_not_answer_is_left_alone_for_a_moment(monkeypatch):
    line = Mute()
    for _ in range(100):
        with pytest.raises(ConnectionError, match="HDFC does not answer"):
            await line.balances("alice")
    assert line.asked == 1
    monkeypatch.setattr(bank_link, "_LEFT_ALONE_S", 0.0)
    line._asked_again_s = 0.0
    for _ in range(2):
        with pytest.raises(ConnectionError):
            await line.balances("alice")
    assert line.asked == 3


async def test_a_long_outage_of_a_bank_does_not_end_the_gateway(monkeypatch):
    monkeypatch.setattr(bank_link, "_RETRY_MAX_S", 0.0)
    monkeypatch.setattr(bank_link, "_DIALS_APART_S", 0.0)
    line = Refused()
    line.dial("localhost:1")
    dialling = asyncio.create_task(line.run())
    await line.wait_for(TRIES)
    assert not dialling.done()
    assert line.is_tried.is_set(), "a gateway that starts waits for it no more"
    dialling.cancel()


async def test_repeated_registrations_schedule_only_one_dial():
    line = Refused()
    dialling = asyncio.create_task(line.run())
    for tries in range(1, 51):
        line.dial("localhost:1")
        await line.wait_for(tries)
    await asyncio.sleep(0)
    due = [handle for handle in asyncio.get_running_loop()._scheduled if not handle.cancelled()]
    assert len([handle for handle in due if handle._callback == line._dial_now.set]) == 1
    dialling.cancel()


async def call_in(line, times, monkeypatch):
    """Have the bank of ``line`` register this many times; return the pauses before each dial."""
    pauses = []

    async def pause(seconds):
        pauses.append(seconds)

    dialling = asyncio.create_task(line.run())
    monkeypatch.setattr(asyncio, "sleep", pause)
    for tries in range(1, times + 1):
        line.dial("localhost:1")
        await line.wait_for(tries)
    dialling.cancel()
    return pauses


async def test_a_bank_that_registers_endlessly_is_dialled_at_a_bounded_rate(monkeypatch):
    pauses = await call_in(Refused(), 3, monkeypatch)
    assert pauses[0] <= 0
    assert all(0 < each <= bank_link._DIALS_APART_S for each in pauses[1:])


class Fickle(Refused):
    """Its streams open, and end at once."""

    async def _hold_streams(self):
        self._has_opened = True
        await super()._hold_streams()


class Absurd(Refused):
    """Its bank opens each stream with an impossible message."""

    async def _hold_streams(self):
        with suppress(ConnectionError):
            await super()._hold_streams()
        raise ProtocolError("it begins with nonsense")


@pytest.mark.parametrize("line", [Fickle, Absurd])
async def test_dialling_backs_off_from_a_bank_whose_streams_end_at_once(monkeypatch, line):
    pauses = await call_in(line(), 8, monkeypatch)
    assert [round(each, 1) for each in pauses[1:]] == [0.1, 0.2, 0.4, 0.8, 1.6, 2.0, 2.0]


async def test_a_link_is_renewed_only_once_it_uses_a_stream_opened_since():
    line = Renewed()
    assert line.is_renewed, "nothing is said on it at all"
    line.dial("localhost:1")
    dialling = asyncio.create_task(line.run())
    await line.let_open()
    assert line.is_renewed
    line.renew()
    await asyncio.wait_for(line.is_opening.wait(), 30)
    assert line.is_connected
    assert not line.is_renewed
    line.renew()  # again, while the first renewal is in progress
    await line.let_open()
    assert not line.is_renewed
    await line.let_open()
    assert line.is_renewed
    dialling.cancel()


async def test_a_failed_renewal_keeps_the_old_stream_and_is_retried(monkeypatch):
    monkeypatch.setattr(bank_link, "_RENEWAL_RETRY_S", 0)
    line = Renewed()
    line.dial("localhost:1")
    dialling = asyncio.create_task(line.run())
    await line.let_open()
    open_stream = line._open_stream

    async def fail():
        line._open_stream = open_stream
        raise ConnectionError("reset")

    line._open_stream = fail
    line.renew()
    await asyncio.wait_for(line.is_opening.wait(), 30)
    assert (line.is_connected, line.is_renewed, line.renewal_fault) == (True, False, "reset")
    await line.let_open()
    assert (line.is_renewed, line.renewal_fault) == (True, "")
    dialling.cancel()


class Channel:
    """A channel whose calls fail once it is closed; nothing is said on its stream."""

    def __init__(self):
        self.is_closed = False

    def unary_unary(self, *_, **__):
        return self._call

    def stream_stream(self, *_, **__):
        return lambda: SimpleNamespace(read=asyncio.Event().wait, cancel=lambda: None)

    async def _call(self, *_, **__):
        if self.is_closed:
            raise ConnectionError("the line was closed")
        return pb.GetTransactionsResponse()

    async def close(self, grace_s):
        self.is_closed = True
        self.grace_s = grace_s


async def test_a_query_on_a_replaced_stream_has_time_to_be_answered(monkeypatch):
    monkeypatch.setattr(bank_stream, "_LAST_ANSWERS_WITHIN_S", 0)
    channel = Channel()
    stream = BankStream(channel, lambda _: None, SILENT, list)
    stream._call.done_writing = partial(asyncio.sleep, 0)
    stream.end()
    await asyncio.wait_for(stream.carry(), 20)
    assert channel.grace_s == bank_stream.CALL_TIMEOUT_S


@pytest.mark.parametrize("rounds", range(8))
async def test_a_query_made_at_any_moment_while_a_bank_dies_is_answered_or_fails(rounds):
    line = Refused()
    stream = line._stream = BankStream(Channel(), lambda _: None, SILENT, list)
    stream._has_begun = True
    carrying = asyncio.create_task(stream.carry())
    for _ in range(5):
        await asyncio.sleep(0)
    stream.disconnect("the bank is gone")
    for _ in range(rounds):
        await asyncio.sleep(0)
    with suppress(ConnectionError):
        assert await line.transactions(bytes(16)) == pb.GetTransactionsResponse()
    with pytest.raises(ConnectionError, match="the bank is gone"):
        await carrying


@pytest.mark.parametrize("is_silent", [False, True])
async def test_a_gateway_that_stops_closes_its_links_once_the_banks_have_its_decisions(monkeypatch, is_silent):
    monkeypatch.setattr(gateway_main, "_LAST_DECISIONS_WITHIN_S", 0.01 if is_silent else 20)
    line = Refused()
    stream = line._stream = BankStream(Channel(), lambda _: None, SILENT, list)
    stream.send(Batch([], [DecisionMessage(bytes(16), "alice", 1, commit=True)], ChainHead(1, 1, bytes(32))))
    banks = gateway_main.Banks(SimpleNamespace(links={"HDFC": line}), None, SILENT, None)
    leaving = asyncio.create_task(banks.leave())
    if not is_silent:
        for _ in range(20):
            await asyncio.sleep(0)
        assert not leaving.done()
        stream._note_taken(1)
        stream._note_done(1)
    await asyncio.wait_for(leaving, 10)


class Bank:
    """A bank that accepts every connection, and opens its stream when `let_open` says so."""

    def __init__(self):
        self.lines = []
        self._is_asked = asyncio.Event()

    def dial(self, *_):
        line = SimpleNamespace(opening=asyncio.get_running_loop().create_future(), is_closed=False)

        async def compare(*_, **__):
            return pb.CompareHeadsResponse()

        async def read():
            self._is_asked.set()
            if line.opening.done():
                await asyncio.Event().wait()
            return await line.opening

        async def close(_=None):
            line.is_closed = True

        line.unary_unary = lambda *_, **__: compare
        line.stream_stream = lambda *_, **__: lambda: SimpleNamespace(read=read, cancel=lambda: None)
        line.close = close
        self.lines.append(line)
        return line

    async def let_open(self):
        """Open the newest stream once the gateway waits for that."""
        await asyncio.wait_for(self._is_asked.wait(), 30)
        self._is_asked.clear()
        self.lines[-1].opening.set_result(pb.TransactResponse())


@pytest.fixture
def bank():
    return Bank()


@pytest.fixture
async def line(bank):
    asked = SimpleNamespace(write=pb.CompareHeadsRequest)
    heads = SimpleNamespace(ask=lambda _: asked, find_difference=lambda *_: "", fault="")
    line = BankConnection("HDFC", bank.dial, Gateway(heads), SILENT, token_keys=list)
    line.dial("localhost:1")
    return line


async def test_a_stream_that_was_opening_when_its_bank_was_revoked_is_not_used(line, bank):
    dialling = asyncio.create_task(line.run())
    await asyncio.wait_for(bank._is_asked.wait(), 30)
    line.renew(within_s=0.0)
    await bank.let_open()
    await asyncio.wait_for(bank._is_asked.wait(), 30)
    assert [each.is_closed for each in bank.lines] == [True, False]
    assert not line.is_connected
    await bank.let_open()
    await asyncio.wait_for(line.is_tried.wait(), 30)
    dialling.cancel()


async def test_a_stream_that_was_opening_when_banks_found_the_gateways_file_old_is_not_used(line, bank):
    dialling = asyncio.create_task(line.run())
    await asyncio.wait_for(bank._is_asked.wait(), 30)
    line._gateway.divergence.gateway_error = "its file is an old copy"
    await bank.let_open()
    await asyncio.wait_for(line.is_tried.wait(), 30)
    assert not line.is_connected
    assert bank.lines[0].is_closed
    dialling.cancel()


async def test_every_disconnect_is_logged_even_if_the_reason_is_the_same(line, bank):
    told = []

    def note(event, details=None, **_):
        told.append((event, details))

    line._log = SimpleNamespace(info=note, warning=note)
    dialling = asyncio.create_task(line.run())
    for times in (1, 2):
        await until(lambda wanted=times: len(bank.lines) == wanted)
        await bank.let_open()
        await until(lambda: line.is_connected)
        line.disconnect("it is gone")
        await until(lambda wanted=times: told.count(("bank_away", "it is gone")) == wanted)
    dialling.cancel()


@pytest.mark.parametrize("rounds", range(8))
async def test_a_gateway_that_stops_at_any_moment_while_a_stream_opens_closes_it(line, bank, rounds):
    dialling = asyncio.create_task(line.run())
    await bank.let_open()
    for _ in range(rounds):
        await asyncio.sleep(0)
    dialling.cancel()
    await asyncio.wait([dialling], timeout=5)
    assert dialling.cancelled()
    assert bank.lines[0].is_closed


async def test_a_new_address_is_used_even_while_the_old_stream_is_open():
    line = Renewed()
    line.dial("localhost:1")
    dialling = asyncio.create_task(line.run())
    await line.let_open()
    assert line.is_connected
    line.dial("localhost:2")
    assert line.address == "localhost:2"
    dialling.cancel()


async def test_a_broken_connection_is_freed_without_the_garbage_collector():
    """The collector rarely runs in a node, and every lost connection to the bank would stay open until then."""
    connections = []

    class Breaking(Renewed):
        async def _open_stream(self):
            await super()._open_stream()
            return SimpleNamespace(carry=carry), pb.TransactResponse()

    async def carry():
        connection = asyncio.Event()
        connections.append(ref(connection))
        await first_to_end(connection.wait(), fail())

    async def fail():
        raise ConnectionError("reset")

    line = Breaking()
    line.dial("localhost:1")
    gc.disable()
    running = asyncio.create_task(line.run())
    try:
        await line.let_open()
        assert [connection() for connection in connections] == [None]
    finally:
        gc.enable()
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
