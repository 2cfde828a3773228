"""Declared accounts are opened once, whatever their bank answers at first."""

import asyncio

import pytest

from interbank.v1 import bank_pb2
from nodes.common.tasks import cancel_all
from nodes.core.models import Reason, Vote, VoteKind
from nodes.gateway.registry import opening
from nodes.wire.codec import votes_to_proto
from tests.support.gateway.administered import entry
from tests.support.gateway.engine import settle
from tests.support.gateway.parts import FakeConnection
from tests.support.statuses import codes_from


async def open_accounts(gateway, refusals):
    """Run the opener until it is done. HDFC declines once for each user in ``refusals``, with that reason."""
    engine, running = gateway.engine, asyncio.create_task(gateway.access.opener.run())
    async with asyncio.timeout(30):
        while gateway.access.opener.remaining:
            for key, pending in engine.coordinator.in_flight.items():
                reason = refusals.pop(pending.transaction.payee, Reason.NONE)
                vote = Vote(*key, engine.epoch, VoteKind.NO if reason else VoteKind.YES, reason)
                engine.bank_responded("HDFC", bank_pb2.TransactResponse(votes=votes_to_proto([vote])))
            await settle(engine)
    await cancel_all(running)
    decisions = await gateway.store.read_decisions(0, 99)
    return sorted(
        (made.transaction.payee, made.transaction.amount_minor) for made in decisions if made.is_committed
    )


@pytest.mark.slow
async def test_a_failed_opening_is_retried_and_a_refused_one_waits_for_its_correction(administered, monkeypatch):
    monkeypatch.setattr(opening, "_IN_FLIGHT_MAX", 2)
    monkeypatch.setattr(opening, "_RETRY_INTERVAL_S", 0)
    gateway, users = administered, [entry(name, accounts={"HDFC": minor}) for minor, name in enumerate("abcd", 1)]
    await gateway.start()
    await gateway.apply(users)
    gateway.engine.banks.add(FakeConnection("HDFC"))
    gateway.engine.bank_connected("HDFC", bank_pb2.TransactResponse())
    gateway.engine.divergence.may_lack_records = lambda _: False
    await settle(gateway.engine)
    refusals = {"a": Reason.ABORTED_BY_BANK, "b": Reason.ACCOUNT_EXISTS, "d": Reason.OPENING_BALANCE_DIFFERS}
    assert await open_accounts(gateway, refusals) == [("a", 1), ("c", 3)]
    assert codes_from(gateway.access.describe) == ["account_refused HDFC"]
    await gateway.apply([*users[:3], entry("d", accounts={"HDFC": 0})])
    assert await open_accounts(gateway, {}) == [("a", 1), ("c", 3), ("d", 0)]
    assert (codes_from(gateway.access.describe), await gateway.store.registry.count_pending()) == ([], {})
