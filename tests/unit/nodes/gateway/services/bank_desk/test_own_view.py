"""What each of three banks sees of its own business, through its commands and a gateway without a network."""

import csv
import io
import json
from collections import Counter

import pytest
from msgspec.structs import replace

from interbank.names import format_transaction_id
from interbank.v1 import member_bank_pb2 as pb
from nodes.common.clock import clock
from nodes.core.history.step_back import take_settings_back
from nodes.core.short_references import short_reference
from nodes.core.users.banks import Bank
from nodes.core.users.registry_log import RegistryChange
from nodes.core.users.webhooks import Truncation
from nodes.rpc.errors import FailedPrecondition, InvalidArgument, NotFound
from nodes.storage.gateway_tables import save_truncations
from tests.support.fake_admin import FakeAdmin
from tests.support.gateway.scheme import scheme as scheme
from tests.support.lazy_names import replace_everywhere

FORMULA = "=cmd|' /C calc'!A0 \u2066rent"


def id_of(transaction):
    return format_transaction_id(*transaction.key)


def codes(status):
    return [(warning.code, warning.subject) for warning in status.warnings]


async def fill_window(scheme):
    """HDFC owes ICICI 250, SBI owes HDFC 70, and ICICI owes SBI 33."""
    await scheme.pay("alice@HDFC", "bob@ICICI", 300)
    await scheme.pay("bob@ICICI", "alice@HDFC", 50)
    await scheme.pay("bob@SBI", "bob@HDFC", 70)
    await scheme.pay("alice@ICICI", "bob@SBI", 33)
    await scheme.pay("alice@HDFC", "bob@HDFC", 9)
    await scheme.pay("alice@HDFC", "bob@SBI", 5000)
    await scheme.reverse(await scheme.pay("bob@HDFC", "alice@SBI", 20))


async def test_the_status_shows_gross_debts_and_claims_until_they_are_settled(scheme):
    await fill_window(scheme)
    await scheme.close(1)
    await scheme.pay("bob@SBI", "bob@HDFC", 4)
    status = await scheme.call("HDFC", pb.GetBankStatusRequest())
    position = status.position
    assert (position.net_minor, position.debts_minor, position.claims_minor) == ("-176", "250", "70")
    assert (position.open_window, position.open_window_minor, position.cap_minor) == (2, "4", "")
    assert [(debt.window, debt.other_bank, debt.amount_minor) for debt in status.debts] == [(1, "ICICI", "250")]
    assert [(debt.window, debt.other_bank, debt.amount_minor) for debt in status.claims] == [(1, "SBI", "70")]
    assert codes(status) == [("debt_open", "ICICI")]
    await scheme.settle(1)
    status = await scheme.call("HDFC", pb.GetBankStatusRequest())
    assert (status.position.net_minor, [*status.debts, *status.claims], codes(status)) == ("4", [], [])


async def test_a_bank_is_not_told_to_pay_a_debt_that_nobody_can_confirm(scheme):
    await scheme.pay("bob@SBI", "bob@HDFC", 70)
    await scheme.close(1)
    await scheme.pay("bob@HDFC", "bob@SBI", 5)
    await scheme.close(2)
    with pytest.raises(FailedPrecondition) as refusal:
        await scheme.call("SBI", pb.ConfirmClaimRequest(window=2, debtor="HDFC", reference="wire"))
    status = await scheme.call("HDFC", pb.GetBankStatusRequest())
    assert (codes(status), status.debts[0].obstacle) == ([("debt_blocked", "SBI")], refusal.value.message)
    assert refusal.value.message in await scheme.run("HDFC", "report", "2")
    await scheme.settle(1)
    assert codes(await scheme.call("HDFC", pb.GetBankStatusRequest())) == [("debt_open", "SBI")]


async def test_both_banks_see_that_the_first_debt_after_a_loss_may_have_been_billed_before(scheme):
    await scheme.pay("bob@SBI", "bob@HDFC", 1)
    await scheme.close(1)
    lost = save_truncations([Truncation(1, 1, clock.now_us(), 0, True)])
    await scheme.gateway.engine.query(lambda state: state.store.commit(lost))
    for number in 2, 3:
        await scheme.pay("bob@SBI", "bob@HDFC", 70)
        await scheme.close(number)
    debtor, creditor = [await scheme.call(bank, pb.GetBankStatusRequest()) for bank in ("SBI", "HDFC")]
    for debts in debtor.debts, creditor.claims:
        assert [debt.is_rebilled for debt in debts] == [False, True, False]
    assert (codes(debtor)[-1], codes(creditor)) == (("debt_rebilled", "HDFC"), [("debt_rebilled", "SBI")])
    assert (await scheme.call("SBI", pb.GetBankReportRequest(window=2))).counterparties[0].is_rebilled


async def test_a_claim_needs_attention_after_a_week(scheme, monkeypatch):
    await scheme.pay("bob@SBI", "bob@HDFC", 70)
    await scheme.close(1)
    assert not codes(await scheme.call("HDFC", pb.GetBankStatusRequest()))
    later_us = clock.now_us() + 7 * 86_400 * 10**6
    monkeypatch.setattr("nodes.gateway.services.bank_desk.status.clock", FakeAdmin(now_us=lambda: later_us))
    assert codes(await scheme.call("HDFC", pb.GetBankStatusRequest())) == [("claim_overdue", "SBI")]


async def test_only_the_bank_itself_is_warned_when_80_percent_of_its_cap_is_used(scheme):
    await scheme.declare("HDFC", net_debit_cap_minor=100)
    await scheme.pay("alice@HDFC", "bob@ICICI", 79)
    assert not codes(await scheme.call("HDFC", pb.GetBankStatusRequest()))
    await scheme.pay("alice@HDFC", "bob@ICICI", 1)
    status = await scheme.call("HDFC", pb.GetBankStatusRequest())
    assert (status.position.cap_minor, status.position.cap_used_minor) == ("100", "80")
    assert codes(status) == [("cap_nearly_reached", "")]
    assert not codes(await scheme.call("ICICI", pb.GetBankStatusRequest()))


@pytest.mark.parametrize(("bank", "net_minor", "count"), [("HDFC", -180, 6), ("ICICI", 217, 3), ("SBI", -37, 4)])
async def test_the_items_add_up_to_the_report_in_json_and_in_csv(scheme, monkeypatch, bank, net_minor, count):
    monkeypatch.setattr("nodes.gateway.services.bank_desk.payments._PAGE_MAX", 2)
    await fill_window(scheme)
    await scheme.close(1)
    await scheme.pay("alice@HDFC", "bob@ICICI", 1)
    report = json.loads(await scheme.run(bank, "report", "--items", "-o", "json"))
    assert (report["window"], report["net_minor"], len(report["items"])) == (1, net_minor, count)
    assert report["out_count"] + report["in_count"] + report["within_count"] == count
    sums = Counter()
    for item in report["items"]:
        sums[item["other_bank"]] += item["net_minor"]
    assert sums == Counter({totals["other_bank"]: totals["net_minor"] for totals in report["counterparties"]})
    rows = list(csv.DictReader(io.StringIO((await scheme.run(bank, "report", "1", "-o", "csv")).lstrip("\ufeff"))))
    assert sum(int(row["net"].replace(".", "")) for row in rows) == net_minor
    assert [row["transaction_id"] for row in rows] == [item["transaction_id"] for item in report["items"]]
    assert sum(item["net_minor"] for item in await scheme.items(bank, "--window", "1", "--all")) == net_minor


async def test_the_items_of_an_open_window_end_where_its_report_ends(scheme):
    first = await scheme.pay("alice@HDFC", "bob@ICICI", 1)
    report = await scheme.call("HDFC", pb.GetBankReportRequest())
    await scheme.pay("alice@HDFC", "bob@ICICI", 2)
    assert await scheme.listed("HDFC", window=1, page_token=report.items_page_token) == [id_of(first)]
    with pytest.raises(NotFound):
        await scheme.call("HDFC", pb.GetBankReportRequest(window=2))


async def test_a_report_whose_items_are_missing_fails(scheme, monkeypatch):
    await scheme.pay("alice@HDFC", "bob@ICICI", 1)
    replace_everywhere(monkeypatch, "orchestrator.admin.bank.items.fetch_items", lambda *_, **__: [])
    await scheme.run("HDFC", "report", "--items", exit_code=8)


async def test_a_settlement_shows_the_debtor_as_the_payer_in_the_window_in_which_it_was_confirmed(scheme):
    await scheme.pay("alice@HDFC", "bob@ICICI", 7)
    await scheme.close(1)
    await scheme.settle(1)
    newest = (await scheme.items("HDFC", "--all"))[:2]
    fields = [(item["kind"], item["window"], item["direction"], item["net_minor"]) for item in newest]
    assert fields == [("settlement", 2, "out", 0), ("payment", 1, "out", -7)]
    assert json.loads(await scheme.run("ICICI", "report", "-o", "json"))["counterparties"][0]["is_settled"]


async def test_both_banks_see_a_reversal_but_not_the_operators_reason(scheme):
    await scheme.declare("HDFC", reads_memos=True)
    payment = await scheme.pay("alice@HDFC", "bob@ICICI", 20)
    await scheme.reverse(payment)
    for bank, user, net_minor in (("HDFC", "alice", 20), ("ICICI", "bob", -20)):
        item, _ = await scheme.items(bank, "--account", user)
        assert (item["kind"], item["net_minor"], item["memo"]) == ("reversal", net_minor, "")
        assert item["original_transaction_id"] == id_of(payment)


async def test_each_filter_selects_its_payments(scheme):
    first = await scheme.pay("alice@HDFC", "bob@ICICI", 1)
    await scheme.close(1)
    second = await scheme.pay("alice@SBI", "bob@HDFC", 2)
    newest, _ = await scheme.items("HDFC")
    for arguments, expected in {
        ("--window", "1"): [first],
        ("--account", "Alice"): [first],
        ("--account", "bob@hdfc"): [second],
        ("--reference", f"Ref {short_reference(id_of(first))}"): [first],
        ("--id", id_of(second)): [second],
        ("--id", newest["ledger_reference"].split()[0]): [second],
        ("--since", newest["time"]): [second],
        ("--until", newest["time"]): [first],
        ("--until", newest["time"][:10]): [second, first],
        ("--until", "1970-01-01 00:00Z"): [],
        ("--limit", "1"): [second],
    }.items():
        found = [item["transaction_id"] for item in await scheme.items("HDFC", *arguments)]
        assert found == list(map(id_of, expected)), arguments


async def test_a_transaction_in_which_a_bank_took_no_part_is_like_one_that_does_not_exist(scheme):
    await scheme.declare("HDFC", net_debit_cap_minor=0)
    hidden = [
        await scheme.pay("alice@ICICI", "bob@SBI", 33),
        await scheme.pay("alice@SBI", "bob@SBI", 33),
        await scheme.pay("alice@HDFC", "bob@SBI", 33),  # The gateway declines it without asking any bank.
    ]
    searches = [{}, {"account": "alice"}, {"account": "bob"}, {"window": 1}]
    for transaction in hidden:
        searches += [
            {"transaction_id": id_of(transaction)},
            {"short_reference": short_reference(id_of(transaction))},
        ]
    for search in searches:
        request = pb.ListBankPaymentsRequest(include_all=True, page_size=1, **search)
        assert await scheme.call("HDFC", request) == pb.ListBankPaymentsResponse(), search
    assert await scheme.listed("SBI", include_all=True) == [id_of(hidden[1]), id_of(hidden[0])]
    await scheme.close(1)
    for request in (pb.GetBankStatusRequest(), pb.GetBankReportRequest(window=1)):
        assert "SBI" not in str(await scheme.call("HDFC", request))
    with pytest.raises(InvalidArgument):
        await scheme.listed("HDFC", account="bob@SBI")


async def test_a_bank_does_not_learn_why_another_bank_declined(scheme):
    await scheme.pay("alice@HDFC", "bob@SBI", 5000)
    await scheme.pay("alice@SBI", "bob@SBI", 5000)
    assert not await scheme.items("SBI")
    declines = [
        (item["outcome"], item["reason"], item["net_minor"]) for item in await scheme.items("SBI", "--all")
    ]
    assert declines == [("declined", "insufficient_funds", 0), ("declined", "", 0)]


async def test_only_a_bank_with_the_setting_reads_memos_and_they_stay_text(scheme):
    await scheme.pay("alice@HDFC", "bob@ICICI", 1, FORMULA)
    assert [item["memo"] for item in await scheme.items("HDFC")] == [""]
    await scheme.declare("HDFC", reads_memos=True)
    assert [item["memo"] for item in await scheme.items("HDFC")] == [FORMULA]
    assert [item["memo"] for item in await scheme.items("ICICI")] == [""]
    assert "\\u2066rent" in await scheme.run("HDFC", "payments")
    for dialect in ("standard", "de"):
        assert f"'{FORMULA}" in await scheme.run("HDFC", "payments", "-o", "csv", "--dialect", dialect)
    await scheme.declare("HDFC")
    assert [item["memo"] for item in await scheme.items("HDFC")] == [""]


@pytest.mark.parametrize(("then", "now"), [(False, True), (True, False), (True, True)])
def test_going_back_never_grants_memos(then, now):
    settings = RegistryChange(1, "eve", "", 1)
    old, new = (replace(settings, banks=(Bank("HDFC", reads_memos=value),)) for value in (then, now))
    assert take_settings_back(old, new).banks[0].reads_memos == (then and now)
