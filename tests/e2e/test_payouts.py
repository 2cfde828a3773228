"""Office staff pay out the stalls in a cluster that is not a demo.

To save screenshots, set the environment variable SCREENSHOTS to a directory.
"""

import csv
import os
import re
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from uuid import uuid4

import pytest
from playwright.sync_api import expect

from interbank.v1.admin_pb2 import AddUserRequest, ChangeUserRequest
from nodes.core.closed_loop.batches import payout_row
from nodes.core.validation import format_payment_id
from nodes.gateway.services.bulk_funding.attempts import Series
from orchestrator.admin.client import connect_gateway
from orchestrator.admin.registry.apply import apply_declarations
from orchestrator.config.cluster_yaml import load_config
from tests.support.browser import assert_accessible, button
from tests.support.pages import Visitor
from tests.support.registry import cached_hash
from tests.support.running_cluster import RunningCluster
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("payouts")
    with RunningCluster(folder, is_web=True, has_sbi=False) as cluster:
        path = folder / "cluster.yaml"
        path.write_text(re.sub(r"(?m)^ *demo: .*\n", "", path.read_text()) + "\nliveness: {hung_after: 5m}\n")
        cluster.run("up")
        cluster.config = load_config(path)
        with connect_gateway(cluster.config) as cluster.admin, cluster.client("alice") as cluster.alice:
            cluster.dave, cluster.eve = log_in(cluster, "dave"), log_in(cluster, "eve")
            yield cluster


def log_in(cluster, user):
    visitor = Visitor(cluster.console_url)
    assert visitor.post("/login", user=user, password=f"{user}123").status == 303
    return visitor


def add_user(cluster, role, **fields):
    name = f"user{uuid4().hex[:8]}"
    fields |= {"password_hash": cached_hash(f"{name}123"), "actor": "dave", "reason": "new"}
    cluster.admin.add_user(AddUserRequest(name=name, role=role, **fields))
    wait_until(
        lambda: not any(it.is_pending for it in cluster.admin.list_users(prefix=name).users[0].accounts), name
    )
    return name


def add_stall(cluster, takings, name="Stall", **merchant):
    merchant["name"] = f"{name} {uuid4().hex[:6]}"
    stall = add_user(cluster, "ROLE_CUSTOMER", accounts=[{"bank": "HDFC"}], merchant=merchant) + "@HDFC"
    sell(cluster, stall, takings)
    return stall


def sell(cluster, stall, amount):
    sale = cluster.alice.pay("alice@ICICI", stall, amount, "INR")
    assert sale.outcome == "committed"
    return sale


def change(cluster, stall, verb, amount=""):
    page = cluster.dave.get(f"/accounts/{stall}", verb=verb, amount=amount)
    assert page.form(reason="by hand").submit().select("#receipt")


def close_window(cluster):
    return cluster.dave.get("/settlement").form("/close").submit().location


def offers(cluster, window):
    boxes = cluster.dave.get(f"{window}/payouts").select("[name=stall]")
    return {account: int(minor) for account, minor in (box.get("value").split("=") for box in boxes)}


def pay_out(cluster, window, amounts_minor):
    ticked = [f"{account}={minor}" for account, minor in amounts_minor.items()]
    return cluster.dave.post(f"{window}/payouts", stall=ticked)


def download(cluster, path):
    rows = [*csv.DictReader(cluster.eve.get(f"{path}/export").text.removeprefix("\ufeff").splitlines())]
    assert len({row["account"] for row in rows}) == len(rows)
    return {row["account"]: row for row in rows}


def paid(cluster, window):
    return {account: row["amount"] for account, row in download(cluster, f"{window}/payouts").items()}


@contextmanager
def second_operator(cluster):
    operator = log_in(cluster, add_user(cluster, "ROLE_OPERATOR"))
    apply_declarations(cluster.config.model_copy(update={"second_approver": True}), "dave")
    try:
        yield operator
    finally:
        apply_declarations(cluster.config.model_copy(update={"second_approver": False}), "dave")


@pytest.mark.ci
def test_a_stall_is_paid_once_and_stays_in_the_spreadsheet_which_lists_nothing_unpaid(cluster):
    first, second = add_stall(cluster, "10", "=Café"), add_stall(cluster, "20")
    cashier, window = add_stall(cluster, "5", is_cashier=True), close_window(cluster)
    sell(cluster, first, "30")
    offered = offers(cluster, window)
    assert (offered[first], offered[second], cashier in offered, paid(cluster, window)) == (1000, 2000, False, {})
    for forged in {first: 1001}, {cashier: 500}, {"alice@ICICI": 1}, {first: 0}, {}:
        assert pay_out(cluster, window, forged).select(".notice.red"), forged
    for _ in range(2):
        assert pay_out(cluster, window, {first: 1000}).location
        assert paid(cluster, window) == {first: "10.00"}
    assert download(cluster, f"{window}/payouts")[first]["name"].startswith("'=Café")
    assert pay_out(cluster, window, {first: 1000, second: 2000}).location
    user = second.partition("@")[0]
    cluster.admin.change_user(ChangeUserRequest(name=user, remove_merchant=True, actor="dave", reason="left"))
    assert paid(cluster, window) == {first: "10.00", second: "20.00"}
    assert not cluster.eve.get(f"{window}/payouts").select("main form")
    assert offers(cluster, close_window(cluster))[first] == 3000


def upload_list(cluster, content, kind="withdrawal", reason="why", **options):
    """Return the preview of a list, or the answer to its confirmation if the preview offers one."""
    fields = {"csrf_token": cluster.dave.csrf_token("/"), "kind": kind, "name": uuid4().hex, "reason": reason}
    fields |= options
    send = partial(cluster.dave.request, "POST", "/top-ups/list", files={"file": ("list.csv", content.encode())})
    preview = send(data=fields)
    if not preview.select("[name=previewed]"):
        return preview, None
    return preview, send(data=fields | {"previewed": preview.attribute("[name=previewed]", "value")})


@pytest.mark.ci
def test_the_rows_of_a_list_can_be_marked_as_cash(cluster):
    stall = add_stall(cluster, "10")
    upload_list(cluster, f"account,amount\n{stall},1\n", is_cash="true")
    found = cluster.dave.get("/payments", q=stall, kind="withdrawal")
    assert found.follow("tbody [href^='/payments/']").select("#cash")


@pytest.mark.ci
def test_neither_a_list_nor_a_single_withdrawal_can_pass_for_a_payout(cluster):
    cashier, window = add_stall(cluster, "10", is_cashier=True), close_window(cluster)
    row = payout_row(int(window.rpartition("/")[2]), cashier, 1000, 1)
    (path := cluster.folder / "cash.csv").write_text(f"id,account,amount\n{row.row_id},{cashier},10\n")
    preview, answer = upload_list(cluster, path.read_text(), reason=row.reason)
    assert (preview.status, answer) == (400, None)
    cluster.run("account", "withdraw-file", str(path), "--id", "cash", "--reason", row.reason, "--yes", expect=1)
    derived = format_payment_id(Series.of_row_id(row.row_id).first_id)
    cluster.run("account", "withdraw", cashier, "10", "--id", derived, "--reason", row.reason, expect=2)
    assert paid(cluster, window) == {}


@pytest.mark.ci
def test_the_approver_reads_the_warnings_of_a_list_on_a_phone_and_cannot_repeat_its_decline(cluster, open_page):
    friend, other = add_stall(cluster, "1"), add_stall(cluster, "1")
    with second_operator(cluster) as approver:
        content = f"account,amount\n{other},30\n" + f"{friend},20\n" * 21
        preview, answer = upload_list(cluster, content, "deposit")
        link = answer.attribute("a", "href")
        page = open_page(cluster, "eve", link, viewport={"width": 390, "height": 700})
        expect(page.locator(".facts")).to_contain_text(f"₹420.00 for {friend}")
        [warning] = [text for text in preview.texts(".notice.amber") if friend in text]
        expect(page.locator(".warning")).to_contain_text(warning, ignore_case=True)
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
        if folder := os.environ.get("SCREENSHOTS"):
            page.screenshot(path=Path(folder, "proposal.png"), full_page=True)
        change(cluster, friend, "freeze")
        approver.get(link).form("/accept").submit()
        wait_until(lambda: "except for the declined" in approver.get(link).text, "the end of the proposal")
        assert not approver.get(link).select("main form")


def test_takings_are_paid_once_in_whichever_order_the_windows_are_paid_out(cluster):
    in_order, reverse, by_hand = (add_stall(cluster, "10") for _ in range(3))
    windows = []
    for _ in range(2):
        windows.append(close_window(cluster))
        for stall in in_order, reverse, by_hand:
            sell(cluster, stall, "15")
    january, february = windows
    change(cluster, by_hand, "withdraw", "4")
    assert pay_out(cluster, january, {in_order: 1000}).location
    assert pay_out(cluster, february, {reverse: 2500}).location
    first, second = offers(cluster, january), offers(cluster, february)
    assert (reverse in first, first[by_hand], second[in_order], second[by_hand]) == (False, 600, 1500, 2100)
    assert pay_out(cluster, january, {reverse: 1000}).select(".notice.red")


def test_no_more_is_offered_than_is_available_and_the_report_tells_the_refund_from_the_payout(cluster):
    refunding, frozen = add_stall(cluster, "10"), add_stall(cluster, "10")
    sale, window = sell(cluster, refunding, "3"), close_window(cluster)
    with cluster.client(refunding.partition("@")[0]) as owner:
        owner.refund(sale.transaction_id)
    change(cluster, frozen, "freeze")
    offered = offers(cluster, window)
    assert (offered[refunding], frozen in offered) == (1000, False)
    assert "The account is frozen or closed." in cluster.eve.get(f"{window}/payouts").text
    assert pay_out(cluster, window, {refunding: 1000}).location
    following = close_window(cluster)
    row = download(cluster, following)[refunding]
    assert (row["out"], row["refunds"], row["payouts"], row["name"]) == ("13.00", "3.00", "10.00", row["merchant"])
    [shown] = [text for text in cluster.eve.get(following).texts("[aria-label=Stalls] tr") if refunding in text]
    assert shown.endswith("₹13.00 ₹0.00 ₹3.00 ₹10.00 ₹0.00 ₹0.00")


def test_one_proposal_pays_all_stalls_and_no_other_payout_is_proposed_while_it_waits(cluster):
    first, second = add_stall(cluster, "10"), add_stall(cluster, "20")
    january, february = close_window(cluster), close_window(cluster)
    sell(cluster, first, "50")
    with second_operator(cluster) as approver:
        link = pay_out(cluster, january, {first: 1000, second: 2000}).attribute("a", "href")
        assert paid(cluster, january) == offers(cluster, february) == {}
        assert pay_out(cluster, february, {first: 1000}).select(".notice.red")
        approver.get(link).form("/accept").submit()
        wait_until(lambda: paid(cluster, january) == {first: "10.00", second: "20.00"}, "the payouts")
        assert first not in offers(cluster, february)


def test_a_stall_that_spends_its_takings_while_the_proposal_waits_is_left_for_a_repeat(cluster):
    spender, window = add_stall(cluster, "10"), close_window(cluster)
    following = close_window(cluster)
    with second_operator(cluster) as approver, cluster.client(spender.partition("@")[0]) as owner:
        link = pay_out(cluster, window, {spender: 1000}).attribute("a", "href")
        owner.pay(spender, "alice@ICICI", "1", "INR")
        approver.get(link).form("/accept").submit()
        wait_until(lambda: offers(cluster, window).get(spender) == 900, "the end of the proposal")
        assert cluster.dave.get(f"{window}/payouts").texts(".badge.red").count("declined") == 1
        assert not approver.get(link).select("main form")
        assert offers(cluster, following)[spender] == 900
    assert paid(cluster, window) == {}
    assert pay_out(cluster, window, {spender: 900}).location
    assert paid(cluster, window) == {spender: "9.00"}


def test_staff_meet_no_protocol_and_no_command_and_can_pay_out_on_a_phone(cluster, open_page):
    def check(name):
        if folder := os.environ.get("SCREENSHOTS"):
            page.screenshot(path=Path(folder, f"{name}.png"), full_page=True)
        assert not re.search(r"\./cluster|Two-phase|Took|Held|Reserved", page.locator("main").inner_text()), name
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), name
        assert_accessible(page)

    stall = add_stall(cluster, "10", "Campus Café")
    sale, window = sell(cluster, stall, "6.90"), close_window(cluster)
    page = open_page(cluster, "dave", viewport={"width": 390, "height": 700})
    for path in "/payments", "/accounts", f"/accounts/{stall}", "/settlement", f"/payments/{sale.transaction_id}":
        page.goto(path)
        check(path.replace("/", "-")[1:13])
    expect(page.locator("#summary")).to_contain_text(re.compile(r"alice.* to Campus Café.* \d\d:\d\d", re.I))
    page.get_by_text("Technical details").click()
    cluster.dave.get(f"/reversals/{sale.transaction_id}").form(reason="cold").submit()
    expect(page.locator(".headline .badge")).to_contain_text("refunded")
    expect(page.locator(".commit")).to_be_visible()

    page.goto(window)
    check("window")
    page.get_by_role("link", name="Pay out the stalls").click()
    for box in page.locator(f"[name=stall]:not([value^='{stall}'])").all():
        box.uncheck()
    check("payouts-before")
    button(page, "Pay out the ticked stalls").click()
    expect(page.get_by_role("link", name="Download CSV")).to_be_visible()
    check("payouts-after")
    assert [*paid(cluster, window)] == [stall]
