"""Office staff pay out the stalls in a cluster that is not a demo, and whose runs have only a spreadsheet.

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
from anyio.from_thread import start_blocking_portal
from playwright.sync_api import expect

from interbank import NotStarted
from interbank.v1.admin_pb2 import AddUserRequest, ListUsersRequest
from nodes.core.funding.batches import Row, payout_row_id
from nodes.core.validation import format_payment_id
from nodes.gateway.services.payments.attempts import Series
from orchestrator.admin.client import connect_gateway
from orchestrator.admin.registry.apply import apply_additions
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.ports import reserve_port
from tests.support.browser import PHONE, assert_accessible, button, look_at
from tests.support.pages import HOSTILE, Visitor, serve_console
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
    cluster.admin.call(AddUserRequest(name=name, role=role, **fields))
    wait_until(
        lambda: (
            not any(it.is_pending for it in cluster.admin.call(ListUsersRequest(prefix=name)).users[0].accounts)
        ),
        name,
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


def open_preview(cluster, window, visitor=None):
    return (visitor or cluster.dave).get("/payouts/new", bank="HDFC", window=window.rpartition("/")[2])


def offers(cluster, window):
    """Return the amount that the preview offers to each account, as it is shown."""
    rows = open_preview(cluster, window).select("tr:has([name=excluded])")
    return {row.cssselect("input")[0].get("value"): row.cssselect(".figure")[0].text for row in rows}


def plan(cluster, window, *accounts):
    """Plan a run for only these accounts, and return the answer to the form."""
    others = [account for account in offers(cluster, window) if account not in accounts]
    return open_preview(cluster, window).form("/payouts/new").submit(excluded=others)


def pay_out(cluster, window, *accounts):
    """Return the path of a run that has been carried out."""
    return plan(cluster, window, *accounts).follow().form("/start").submit().location


def read_rows(answer):
    rows = [*csv.DictReader(answer.text.removeprefix("\ufeff").splitlines())]
    assert len({row["account"] for row in rows}) == len(rows)
    return {row["account"]: row for row in rows}


def download(cluster, path):
    return read_rows(cluster.eve.get(f"{path}/export"))


def paid(cluster, run):
    """Return the amount that a run has withdrawn from each account."""
    rows = cluster.report("payout", "show", run.rpartition("/")[2])["payouts"]
    return {row["account"]: f"{row['amount_minor'] / 100:.2f}" for row in rows if row["withdrawal_id"]}


@contextmanager
def second_operator(cluster):
    operator = log_in(cluster, add_user(cluster, "ROLE_OPERATOR"))
    apply_additions(cluster.config.model_copy(update={"second_approver": True}), "dave")
    try:
        yield operator
    finally:
        apply_additions(cluster.config.model_copy(update={"second_approver": False}), "dave")


@pytest.mark.ci
def test_a_stall_is_paid_once_and_a_repeated_download_is_warned_of_first(cluster):
    first, second = add_stall(cluster, "10", f"={HOSTILE}"), add_stall(cluster, "20")
    cashier, window = add_stall(cluster, "5", is_cashier=True), close_window(cluster)
    sell(cluster, first, "30")
    offered = offers(cluster, window)
    assert (offered[first], offered[second], cashier in offered) == ("₹10.00", "₹20.00", False)
    run = plan(cluster, window, first).location
    assert paid(cluster, run) == {}
    assert not any(
        page.select("main form") for page in (cluster.eve.get(run), open_preview(cluster, window, cluster.eve))
    )
    start = cluster.dave.get(run).form("/start")
    for _ in range(2):
        assert start.submit().location == run
        assert paid(cluster, run) == {first: "10.00"}
    assert run in [link.get("href") for link in cluster.eve.get("/payouts").select(".attention a")]
    assert not cluster.eve.get(run).select("main form")

    assert cluster.dave.get(f"{run}/export").status >= 400
    form = cluster.dave.get(run).form("/file")
    assert read_rows(form.submit())[first]["name"].startswith("'=")
    assert [*download(cluster, run)] == [first]
    warned = form.submit()
    assert (warned.status, len(warned.select("#downloads li"))) == (409, 1)
    assert warned.form("/file").submit().status == 409
    assert [*read_rows(warned.form("/file").submit(known_downloads="1"))] == [first]
    assert first not in offers(cluster, window)
    assert offers(cluster, close_window(cluster))[first] == "₹30.00"


@pytest.mark.ci
def test_staff_resolve_one_payout_and_then_all_the_others(cluster):
    stalls = [add_stall(cluster, "10") for _ in range(3)]
    run = pay_out(cluster, close_window(cluster), *stalls)
    page = cluster.dave.get(run)
    form, one = page.form("/resolve", reason=HOSTILE), page.attribute(f"[aria-label$='{stalls[0]}']", "value")
    for mistake in {"resolution": "put_back"}, {"payout": one}, {"payout": one, "resolution": "bank_paid"}:
        assert form.submit(**mistake).select(".notice.red"), mistake
    assert form.submit(payout=one, resolution="paid_by_hand_in_cash").location == run
    assert cluster.dave.get(run).form("/file").submit().select("#file .notice.red")
    assert (
        form.submit(whole_run=page.attribute("[name=whole_run]", "value"), resolution="put_back").location == run
    )
    states = {
        it["account"]: it["state"] for it in cluster.report("payout", "show", run.rpartition("/")[2])["payouts"]
    }
    assert [states[stall] for stall in stalls] == ["paid_by_hand", "put_back", "put_back"]
    offered = offers(cluster, close_window(cluster))
    assert [offered.get(stall) for stall in stalls] == [None, "₹10.00", "₹10.00"]


@pytest.mark.ci
def test_a_download_that_waits_for_the_shipment_says_so_and_can_be_repeated(cluster):
    stall = add_stall(cluster, "10")
    run = pay_out(cluster, close_window(cluster), stall)
    address, waiting = f"localhost:{reserve_port()}", NotStarted("not shipped")
    waiting.reason = "NOT_SHIPPED"
    with start_blocking_portal() as portal, serve_console(portal, cluster.config, address) as (gateway, _):
        with gateway.intercepting("DownloadPayoutFile", error=waiting):
            page = Visitor(f"http://{address}", cluster.dave.cookies).get(run).form("/file").submit()
        assert (len(page.select("#not-shipped")), page.select("#downloads")) == (1, [])
        assert len(read_rows(page.form("/file").submit())) == 1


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
    row = Row(cashier, 1000, "Payout for window 1", payout_row_id(int(window.rpartition("/")[2]), cashier))
    (path := cluster.folder / "cash.csv").write_text(f"id,account,amount\n{row.row_id},{cashier},10\n")
    preview, answer = upload_list(cluster, path.read_text(), reason=row.reason)
    assert (preview.status, answer) == (400, None)
    cluster.run("account", "withdraw-file", str(path), "--id", "cash", "--reason", row.reason, "--yes", expect=1)
    derived = format_payment_id(Series.of_row_id(row.row_id).first_id)
    cluster.run("account", "withdraw", cashier, "10", "--id", derived, "--reason", row.reason, expect=2)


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
    pay_out(cluster, january, in_order)
    outdated = plan(cluster, january, reverse).follow().form("/start")
    pay_out(cluster, february, reverse)
    first, second = offers(cluster, january), offers(cluster, february)
    assert reverse not in first
    assert (first[by_hand], second[in_order], second[by_hand]) == ("₹6.00", "₹15.00", "₹21.00")
    assert paid(cluster, outdated.submit().location) == {}


def test_no_more_is_offered_than_is_available_and_the_report_tells_the_refund_from_the_payout(cluster):
    refunding, frozen = add_stall(cluster, "10"), add_stall(cluster, "10")
    sale, window = sell(cluster, refunding, "3"), close_window(cluster)
    with cluster.client(refunding.partition("@")[0]) as owner:
        owner.refund(sale.transaction_id)
    change(cluster, frozen, "freeze")
    offered = offers(cluster, window)
    assert (offered[refunding], frozen in offered) == ("₹10.00", False)
    assert any(frozen in row and "frozen" in row for row in open_preview(cluster, window).texts("#left-out tr"))
    pay_out(cluster, window, refunding)
    following = close_window(cluster)
    row = download(cluster, following)[refunding]
    assert (row["out"], row["refunds"], row["payouts"], row["name"]) == ("13.00", "3.00", "10.00", row["merchant"])
    [shown] = [text for text in cluster.eve.get(following).texts("[aria-label=Stalls] tr") if refunding in text]
    assert shown.endswith("₹13.00 ₹0.00 ₹3.00 ₹10.00 ₹0.00 ₹0.00")


def test_a_run_leads_to_its_proposal_and_leaves_out_a_stall_that_spends_its_takings_meanwhile(cluster):
    other, spender, window = add_stall(cluster, "20"), add_stall(cluster, "10"), close_window(cluster)
    with second_operator(cluster) as approver, cluster.client(spender.partition("@")[0]) as owner:
        link = plan(cluster, window, other, spender).attribute("a", "href")
        waiting = approver.get("/payouts").follow("#runs tbody a")
        assert (waiting.select("main form"), waiting.attribute("main .button", "href")) == ([], link)
        assert open_preview(cluster, window).select(f".notice [href='{link}']")
        owner.pay(spender, "alice@ICICI", "1", "INR")
        approver.get(link).form("/accept").submit()
        wait_until(lambda: approver.get(link).select("[href^='/payouts/']"), "the end of the proposal")
        run = approver.get(link).attribute("[href^='/payouts/']", "href")
    assert paid(cluster, run) == {other: "20.00"}
    assert spender in cluster.eve.get(run).texts("#left-out")[0]
    assert paid(cluster, pay_out(cluster, window, spender)) == {spender: "9.00"}


def test_a_run_whose_bank_hangs_is_abandoned_and_the_next_one_pays_its_stall(cluster, open_page):
    stall, window = add_stall(cluster, "10"), close_window(cluster)
    run = plan(cluster, window, stall).location
    cluster.run("chaos", "pause", "HDFC", "--hold")
    try:
        assert cluster.dave.get(run).form("/start").submit().status == 503
        page = open_page(cluster, "dave", run, viewport=PHONE)
        look_at(page, "stalls-interrupted")
        button(page, "Abandon the rest").click()
        expect(page.locator("#left-out")).to_contain_text(stall)
        look_at(page, "stalls-abandoned")
        assert cluster.report("payout", "abandon", run.rpartition("/")[2])["run"]["state"] == "sealed"
    finally:
        cluster.run("chaos", "resume", "HDFC")
    wait_until(lambda: offers(cluster, window).get(stall) == "₹10.00", "the bank has released the money")
    assert paid(cluster, pay_out(cluster, window, stall)) == {stall: "10.00"}


def test_staff_meet_no_protocol_and_no_command_and_can_pay_out_on_a_phone(cluster, open_page):
    def check(name):
        if folder := os.environ.get("SCREENSHOTS"):
            page.screenshot(path=Path(folder, f"{name}.png"), full_page=True)
        assert not re.search(r"\./cluster|Two-phase|Took|Held|Reserved", page.locator("main").inner_text()), name
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), name
        assert_accessible(page)

    add_stall(cluster, "1", is_cashier=True)  # Banks with neither a cashier nor an IBAN are offered no payouts.
    wait_until(lambda: cluster.dave.get("/users").select("nav [href='/payouts']"), "the menu's payouts")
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
    page.get_by_role("navigation", name="Banks").get_by_role("link", name="HDFC").click()
    expect(page.get_by_label(f"Leave out: {stall}")).to_be_visible()
    for box in page.locator(f"[name=excluded]:not([value='{stall}'])").all():
        box.check()
    check("stalls-preview")
    button(page, "Plan the run").click()
    expect(button(page, "Start the run")).to_be_visible()
    check("stalls-planned")
    button(page, "Start the run").click()
    with page.expect_download() as spreadsheet:
        button(page, "Download the spreadsheet").click()
    check("stalls-run")
    assert [row["account"] for row in csv.DictReader(spreadsheet.value.path().read_text().splitlines())] == [stall]
