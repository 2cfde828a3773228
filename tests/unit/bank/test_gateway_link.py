"""How a bank calls the gateway, also while the gateway does not answer."""

import asyncio
import time
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from interbank.names import Identity, PeerKind
from interbank.v1 import registry_pb2
from nodes.bank import gateway_client as gateway_link
from nodes.bank.gateway_client import GatewayClient
from nodes.core.ledger import Hold
from tests.support.silent_log import SILENT


@pytest.mark.parametrize("failures", [1, 5, 5000])
async def test_the_pause_between_retries_is_bounded_however_long_the_gateway_is_away(monkeypatch, failures):
    waits = []

    async def sleep(seconds):
        waits.append(seconds)

    monkeypatch.setattr(asyncio, "sleep", sleep)
    await GatewayClient("", None, None, None)._pause(failures)
    assert 0 < waits[0] <= gateway_link._WAIT_MAX_S


def link_with(holds, asked):
    """Return the link of a bank with these holds; ``asked`` gets their payers. The gateway decides nothing."""

    async def get_decisions(request, **_):
        asked.append([each.payer for each in request.transactions])
        return registry_pb2.GetDecisionsResponse()

    ledger = SimpleNamespace(holds={each.key: each for each in holds})
    link = GatewayClient("", None, SimpleNamespace(ledger=ledger, receive_decisions=lambda _: None), SILENT)
    link._registry = SimpleNamespace(GetDecisions=get_decisions)
    return link


async def test_a_recent_hold_is_asked_about_only_on_request():
    now_us = time.time_ns() // 1000
    young = Hold(bytes(16), "alice", 1, "alice", "@SBI/INR", 5, "INR", now_us)
    old = young._replace(payer="bob", at_us=1)
    before_the_clock_was_set_back = young._replace(payer="carol", at_us=now_us + 3_600_000_000)
    asked = []
    assert await link_with([old, young], asked)._inquire(older_than_s=60) == (1, 0)
    assert await link_with([young], asked)._inquire(older_than_s=60) == (0, 0)
    assert await link_with([old, young], asked).ask_now() == (2, 0)
    assert await link_with([before_the_clock_was_set_back, old], asked)._inquire(older_than_s=60) == (2, 0)
    assert asked == [["bob"], ["bob", "alice"], ["carol", "bob"]]


async def test_holds_that_nobody_can_decide_do_not_keep_a_bank_from_asking_about_newer_ones(monkeypatch):
    monkeypatch.setattr(gateway_link, "INQUIRY_MAX", 2)
    asked = []
    link = link_with([Hold(bytes(16), payer, 1, payer, "@SBI/INR", 5, "INR", 1) for payer in "abc"], asked)
    for _ in range(3):
        await link.ask_now()
    assert asked == [["a", "b"], ["c"], ["a", "b"]]


class Registry:
    """The gateway: answers one call with each of the given answers, and then no more."""

    def __init__(self, *answers):
        self.answers = list(answers)
        self.asked = []
        self.failures = []
        self.is_done = asyncio.Event()

    async def _answer(self, request, **_):
        if not self.answers:
            self.is_done.set()
            await asyncio.Event().wait()
        self.asked.append(type(request).__name__)
        answer = self.answers.pop(0)
        if isinstance(answer, Exception):
            raise answer
        return answer

    RegisterBank = GetDecisions = _answer


REGISTERED = registry_pb2.RegisterBankResponse(epoch=1)


async def run(monkeypatch, registry, *, streams, receive=lambda _: None):
    """Let a bank that holds one transaction call the gateway until that has given all its answers."""
    held = Hold(bytes(16), "alice", 1, "alice", "@SBI/INR", 5, "INR", 1)
    loop = SimpleNamespace(ledger=SimpleNamespace(holds={held.key: held}), receive_decisions=receive)
    tls = SimpleNamespace(identity=Identity("payments.test", PeerKind.BANK, "HDFC"))
    monkeypatch.setattr(gateway_link, "dial", lambda *_: registry)
    monkeypatch.setattr(gateway_link, "log_calls", lambda channel, *_: nullcontext(channel))
    monkeypatch.setattr(gateway_link.registry_pb2_grpc, "RegistryServiceStub", lambda channel: channel)

    async def pause(_, failures):
        registry.failures.append(failures)
        await asyncio.sleep(0)

    monkeypatch.setattr(GatewayClient, "_pause", pause)
    service = SimpleNamespace(bank="HDFC", streams=streams)
    link = GatewayClient("localhost:2", SimpleNamespace(tls=tls), loop, SILENT)
    running = asyncio.create_task(link.run(service, "localhost:1"))
    is_done = asyncio.create_task(registry.is_done.wait())
    await asyncio.wait([running, is_done], timeout=20, return_when=asyncio.FIRST_COMPLETED)
    assert not running.done(), "it goes on whatever comes"
    running.cancel()
    assert is_done.done()
    return link


async def test_a_bank_asks_about_its_holds_even_while_the_gateway_is_connected(monkeypatch):
    registry = Registry(registry_pb2.GetDecisionsResponse())
    await run(monkeypatch, registry, streams=1)
    assert registry.asked == ["GetDecisionsRequest"]


async def test_a_bank_keeps_registering_and_asking_whatever_the_gateway_answers(monkeypatch):
    def refuse(_):
        raise ValueError("epoch: must be 1 or more")

    away = ConnectionError("the line was closed")
    registry = Registry(away, REGISTERED, away, REGISTERED, registry_pb2.GetDecisionsResponse())
    link = await run(monkeypatch, registry, streams=0, receive=refuse)
    assert registry.asked == ["RegisterBankRequest"] * 2 + ["GetDecisionsRequest", "RegisterBankRequest"] + [
        "GetDecisionsRequest"
    ]
    assert link.failure == ""
    assert registry.failures == [1, 2, 0]
