"""A row ID is committed at most once, against a real engine and real ledgers."""

import asyncio
from uuid import UUID

import pytest
from msgspec.structs import replace

from interbank.file_registration import file_payment_id
from nodes.core.funding.batches import Row, account_of
from nodes.core.models import BY_OPERATOR, Kind, Reason
from nodes.gateway.services.bulk_funding.codec import parse_row
from nodes.gateway.services.bulk_funding.funder import Funder
from nodes.gateway.services.payments.attempts import load_outcomes
from nodes.rpc.errors import DataLoss, InvalidArgument, Unavailable
from tests.support.gateway.engine import settle
from tests.support.gateway.funding import start_with_banks

ALICE, BOB = Row("alice@HDFC", 100, "why", "r1"), Row("bob@HDFC", 200, "why", "r1")


def attempt_id(number):
    return UUID(file_payment_id("", "r1", 0x1D1D0000 + number)).bytes


class Office:
    def __init__(self, gateway, banks):
        self.engine, self.submitter, self.banks, self.hdfc = (
            gateway.engine,
            gateway.submitter,
            banks,
            banks["HDFC"],
        )

    async def order(self, *rows, kind=Kind.DEPOSIT):
        return await Funder(self.engine, self.submitter, "INR").order(kind, rows, "eve")

    async def use(self, number, kind, row):
        await self.submitter.submit(replace(parse_row(kind, row, "INR", "eve"), payment_id=attempt_id(number)))

    async def outcomes(self):
        return await self.engine.query(lambda state: load_outcomes(state.store, ["r1", "unused"]))


@pytest.fixture
async def office(administered, tmp_path, monkeypatch):
    banks = await start_with_banks(administered, tmp_path)
    monkeypatch.setattr("nodes.gateway.services.payments.submitter.current_caller", lambda: None)
    yield Office(administered, banks)
    for bank in banks.values():
        await bank.state.store.close()


async def test_a_committed_row_id_is_returned_for_any_account_and_kind(office):
    [first] = await office.order(ALICE)
    assert first.transaction.payment_id == attempt_id(0)
    assert await office.order(ALICE, BOB) + await office.order(BOB, kind=Kind.WITHDRAWAL) == [first] * 3
    assert (await office.outcomes(), office.hdfc.gains()) == ({"r1": first}, [100, 0])


async def test_concurrent_runs_commit_a_row_id_once_even_if_a_later_id_is_used_meanwhile(office):
    office.hdfc.is_silent = True
    runs = [asyncio.create_task(office.order(ALICE))]
    while not office.engine.coordinator.in_flight:
        await settle(office.engine)
    await office.use(3, Kind.FREEZE, Row("bob@ICICI", 0, "why"))
    runs += [asyncio.create_task(office.order(row)) for row in (BOB, ALICE)]
    for _ in range(10):
        await settle(office.engine)
    office.hdfc.respond()
    assert {account_of(decision.transaction) for [decision] in await asyncio.gather(*runs)} == {"alice@HDFC"}
    assert office.hdfc.gains() == [100, 0]


async def test_neither_a_decline_nor_a_freeze_blocks_a_row_id(office):
    [declined] = await office.order(ALICE._replace(account="nobody@HDFC"))
    for number in (1, 2, 0xFFFF):
        await office.use(number, Kind.FREEZE, Row("bob@ICICI", 0, "why"))
    assert (declined.reason, await office.outcomes()) == (Reason.PAYEE_ACCOUNT_NOT_FOUND, {"r1": declined})
    [committed] = await office.order(BOB)
    assert (await office.outcomes(), office.hdfc.gains()) == ({"r1": committed}, [0, 200])


async def test_a_commit_is_found_after_a_recovery_has_lost_the_declines_before_it(office):
    await office.use(700, Kind.DEPOSIT, ALICE)
    await office.order(ALICE)
    assert office.hdfc.gains() == [100, 0]


async def test_a_row_waits_for_an_attempt_that_a_recovery_has_left_in_doubt(office):
    office.engine.coordinator.contradicted[attempt_id(2), BY_OPERATOR] = None
    with pytest.raises(DataLoss):
        await office.order(ALICE)
    assert office.hdfc.gains() == [0, 0]


async def test_a_bank_that_is_down_holds_up_only_its_own_rows(office):
    rows = [Row(f"alice@{bank}", 1, "why", f"{bank}{n}") for bank in ("ICICI", "HDFC") for n in range(300)]
    office.engine.coordinator.connected["ICICI"] = False
    with pytest.raises(Unavailable):
        await office.order(*rows)
    assert [bank.gains() for bank in office.banks.values()] == [[300, 0], [0, 0]]
    office.engine.coordinator.connected["ICICI"] = True
    assert [account_of(found.transaction) for found in await office.order(*rows)] == [row.account for row in rows]
    assert [bank.gains() for bank in office.banks.values()] == [[300, 0], [300, 0]]


async def test_a_malformed_row_moves_no_money(office):
    with pytest.raises(InvalidArgument):
        await office.order(ALICE, Row("bob@HDFC", 0, "why", "r2"))
    assert office.hdfc.gains() == [0, 0]
