"""Each debt is settled by itself, by its creditor or by an operator, at three banks with real ledgers."""

import asyncio
import json

import pytest
from msgspec.structs import replace

from interbank.v1 import member_bank_pb2
from interbank.v1 import settlement_pb2 as pb
from nodes.common.clock import Clock, clock
from nodes.core.models import Kind, Reason
from nodes.gateway.batch import store_window
from nodes.gateway.services.settlement.positions import warn_of_overdue_debts
from nodes.rpc.errors import FailedPrecondition, InvalidArgument, NotFound, Unavailable
from tests.support.gateway.scheme import scheme as scheme

WEEK_US = 7 * 86_400_000_000


@pytest.fixture(autouse=True)
async def _debts(scheme):
    """In window 1, ICICI owes HDFC 700, and HDFC owes SBI 300."""
    await scheme.pay("alice@ICICI", "bob@HDFC", 700)
    await scheme.pay("alice@HDFC", "bob@SBI", 300)
    await scheme.close(1)


async def confirm(scheme, creditor, debtor, reference="wire", window=1):
    request = member_bank_pb2.ConfirmClaimRequest(window=window, debtor=debtor, reference=reference)
    return await scheme.call(creditor, request)


async def settle_debt(scheme, debtor, creditor, reference="wire"):
    request = pb.SettleDebtRequest(number=1, debtor=debtor, creditor=creditor, reference=reference, actor="eve")
    return await scheme.operate(request)


async def read_window(scheme, number=1):
    return (await scheme.operate(pb.GetWindowRequest(number=number))).window


async def read_caps(scheme):
    """Return how much of its cap each bank uses, and its gross open debts."""
    positions = (await scheme.operate(pb.GetPositionsRequest())).positions
    return {bank: (int(it.cap_used_minor), int(it.debts_minor)) for bank, it in positions.items()}


async def count_settlements(scheme):
    decisions = await scheme.gateway.engine.query(lambda state: state.store.read_decisions(0, 1000))
    return sum(it.is_committed and it.transaction.kind is Kind.SETTLEMENT for it in decisions)


def confirmations(window):
    return [(it.debtor, it.reference, it.settled_by) for it in window.settlements]


async def test_a_confirmation_frees_the_debtors_cap_and_leaves_the_creditor_with_its_own_debt(scheme):
    assert await read_caps(scheme) == {"HDFC": (0, 300), "ICICI": (700, 700), "SBI": (0, 0)}
    claim = await confirm(scheme, "HDFC", "ICICI")
    assert (claim.creditor, claim.amount_minor, claim.replayed) == ("HDFC", "700", False)
    assert await read_caps(scheme) == {"HDFC": (300, 300), "ICICI": (0, 0), "SBI": (0, 0)}
    assert (await read_window(scheme)).needs_settlement
    [left] = (await scheme.operate(pb.GetPositionsRequest())).open_debts
    assert (left.window, left.debt.debtor, left.is_overdue) == (1, "HDFC", False)


async def test_a_paid_creditor_that_is_then_over_its_cap_cannot_pay_other_banks(scheme):
    await scheme.declare("HDFC", net_debit_cap_minor=200)
    await confirm(scheme, "HDFC", "ICICI")
    payment = await scheme.pay("alice@HDFC", "bob@SBI", 1)
    decisions = await scheme.gateway.engine.query(lambda state: state.store.load_decisions([payment.key]))
    assert decisions[payment.key].reason is Reason.BANK_LIMIT_EXCEEDED


async def test_each_debt_keeps_its_first_reference_through_repeats_and_a_restart(scheme):
    await confirm(scheme, "HDFC", "ICICI", "first")
    await scheme.restart()
    again = await confirm(scheme, "HDFC", "ICICI", "other")
    assert (again.replayed, again.reference) == (True, "first")
    assert (await settle_debt(scheme, "ICICI", "HDFC", "other")).replayed
    await scheme.settle(1)
    await scheme.restart()
    window = await read_window(scheme)
    assert confirmations(window) == [("ICICI", "first", "HDFC"), ("HDFC", "wire", "eve")]
    assert (window.state, window.reference) == (pb.WINDOW_STATE_SETTLED, "first; wire")
    assert await count_settlements(scheme) == 2


async def test_overlapping_confirmations_settle_a_debt_once(scheme):
    responses = await asyncio.gather(confirm(scheme, "HDFC", "ICICI"), settle_debt(scheme, "ICICI", "HDFC"))
    assert sorted(response.replayed for response in responses) == [False, True]
    assert await count_settlements(scheme) == 1


async def test_a_window_is_settled_with_its_last_debt_even_if_the_gateway_dies_before_it_stores_that(scheme):
    for debt in list(scheme.gateway.state.windows.open_debts()):
        await scheme.submit(debt.settlement(debt.debtor.encode().ljust(16), debt.creditor, "wire"))
    await scheme.restart()
    window = await read_window(scheme)
    assert (window.state, window.needs_settlement, window.reference) == (pb.WINDOW_STATE_SETTLED, False, "wire")
    assert (await scheme.operate(pb.ListWindowsRequest())).windows[1].state == pb.WINDOW_STATE_SETTLED
    again = await scheme.operate(pb.SettleWindowRequest(number=1, actor="eve", reference="other"))
    assert (again.replayed, again.window) == (True, window)


async def test_a_window_is_settled_at_the_time_of_its_last_debt(scheme):
    window = (await scheme.operate(pb.SettleWindowRequest(number=1, actor="eve", reference="wire"))).window
    assert window.settled_at == window.settlements[-1].settled_at


async def test_a_window_that_an_earlier_release_settled_in_two_steps_shows_both_references(scheme):
    windows = scheme.gateway.state.windows
    for debt, reference in zip(list(windows.open_debts()), ("first", "last"), strict=True):
        await scheme.submit(debt.settlement(reference.encode().ljust(16), "eve", reference))
    settled = replace(windows.closed[1], settled_at_us=clock.now_us(), settled_by="eve", reference="last")
    await scheme.gateway.engine.query(lambda state: store_window(state, settled, clock.now_us()))
    await scheme.restart()
    assert confirmations(await read_window(scheme)) == [("HDFC", "first", "eve"), ("ICICI", "last", "eve")]


@pytest.mark.parametrize(
    ("creditor", "debtor", "fields", "error"),
    [
        ("ICICI", "HDFC", {}, FailedPrecondition),  # The caller is the debtor.
        ("ICICI", "ICICI", {}, FailedPrecondition),
        ("SBI", "ICICI", {}, NotFound),  # It owes another bank.
        ("HDFC", "ICICI", {"window": 2}, FailedPrecondition),
        ("HDFC", "ICICI", {"window": 3}, NotFound),
        ("HDFC", "ICICI", {"window": 0}, InvalidArgument),
        ("HDFC", "icici\n", {}, InvalidArgument),
        ("HDFC", "ICICI", {"reference": " "}, InvalidArgument),
        ("HDFC", "ICICI", {"reference": "\x1b[2J"}, InvalidArgument),
    ],
)
async def test_a_bank_confirms_nothing_but_its_own_claim_of_a_closed_window(
    scheme, creditor, debtor, fields, error
):
    with pytest.raises(error):
        await confirm(scheme, creditor, debtor, **fields)
    assert await count_settlements(scheme) == 0


async def test_a_bank_learns_nothing_about_another_pair(scheme):
    async def observe():
        with pytest.raises(NotFound) as refusal:
            await confirm(scheme, "SBI", "ICICI")
        requests = member_bank_pb2.GetBankReportRequest(window=1), member_bank_pb2.GetBankStatusRequest()
        return refusal.value.message, [await scheme.call("SBI", request) for request in requests]

    await confirm(scheme, "SBI", "HDFC")
    before = await observe()
    await confirm(scheme, "HDFC", "ICICI")
    assert await observe() == before


async def test_a_pair_settles_in_order_and_the_refusal_names_the_debt_in_the_way(scheme):
    await scheme.pay("alice@HDFC", "bob@ICICI", 50)
    await scheme.pay("alice@SBI", "bob@ICICI", 20)
    await scheme.close(2)
    with pytest.raises(FailedPrecondition, match=r"₹7\.00 .*ICICI .*HDFC .*window 1"):
        await confirm(scheme, "ICICI", "HDFC", window=2)
    await confirm(scheme, "ICICI", "SBI", window=2)
    await confirm(scheme, "HDFC", "ICICI")
    await confirm(scheme, "ICICI", "HDFC", window=2)
    states = [(await read_window(scheme, number)).state for number in (1, 2)]
    assert states == [pb.WINDOW_STATE_CLOSED, pb.WINDOW_STATE_SETTLED]


async def test_a_debt_stays_open_while_its_debtor_is_down_and_delays_no_other(scheme):
    scheme.gateway.engine.coordinator.connected["ICICI"] = False
    with pytest.raises(Unavailable, match="ICICI is unavailable"):
        await confirm(scheme, "HDFC", "ICICI")
    assert confirmations((await settle_debt(scheme, "HDFC", "SBI")).window) == [("HDFC", "wire", "eve")]


async def test_a_debtor_is_warned_of_after_a_week_until_its_debt_is_settled(scheme, monkeypatch):
    windows = scheme.gateway.state.windows

    def warned(age_us):
        now_us = windows.closed[1].closed_at_us + age_us
        monkeypatch.setattr("nodes.gateway.services.settlement.positions.clock", Clock(lambda: now_us))
        return [warning.subject for warning in warn_of_overdue_debts(windows)]

    assert (warned(WEEK_US - 1), warned(WEEK_US)) == ([], ["HDFC", "ICICI"])
    await confirm(scheme, "HDFC", "ICICI")
    assert warned(WEEK_US) == ["HDFC"]


async def test_the_command_confirms_a_claim_whose_reference_the_debtor_finds_in_its_report(scheme):
    claim = json.loads(await scheme.run("HDFC", "confirm", "1", "icici", "--reference", "RTGS 7", "-o", "json"))
    assert (claim["debtor"], claim["amount_minor"], claim["replayed"]) == ("ICICI", 700, False)
    [totals] = json.loads(await scheme.run("ICICI", "report", "1", "-o", "json"))["counterparties"]
    assert (totals["is_settled"], totals["reference"]) == (True, "RTGS 7")
