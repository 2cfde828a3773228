"""The Payments screen and a payment's page, in a browser, for each role and through real faults."""

import csv
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from types import SimpleNamespace

import pytest
from playwright.sync_api import expect

from interbank import PaymentOrder
from interbank.models import new_payment_id
from interbank.names import transaction_id_from_key
from orchestrator.chaos.failpoints import Crash, armed, get_failpoint
from orchestrator.chaos.harness.cluster import ClusterHandle
from orchestrator.config.paths import ClusterFolder
from orchestrator.ops.admin_client import connect_bank
from orchestrator.waiting import poll
from tests.support.browser import assert_accessible
from tests.support.running_cluster import DEADLINE_S, RunningCluster
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

MEMO = '<img src=x onerror=alert(1)>"</td>{{7*7}}'


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with RunningCluster(tmp_path_factory.mktemp("payments"), is_test=True, is_web=True) as cluster:
        cluster.run("up")
        cluster.handle = ClusterHandle(ClusterFolder(cluster.folder))
        yield cluster


@pytest.fixture(scope="module")
def clients(cluster):
    with ExitStack() as stack:
        names = "alice", "bob", "charlie"
        clients = {name: stack.enter_context(cluster.handle.connect(retry=True)) for name in names}
        for name, client in clients.items():
            client.login(name, f"{name}123")
        yield SimpleNamespace(**clients)


@pytest.fixture(scope="module")
def ids(clients):
    """Alice and charlie have both used the key "rent"."""
    alice, bob = clients.alice, clients.bob
    declined = bob.pay("bob@HDFC", "alice@SBI", "9000.00", "INR").payment_id
    alice.pay_many([PaymentOrder(new_payment_id(), "alice@ICICI", "alice@SBI", 1, "INR") for _ in range(30)])
    rent = alice.pay("alice@ICICI", "bob@HDFC", "12.00", "INR", idempotency_key="rent", memo=MEMO).payment_id
    clients.charlie.pay("charlie@SBI", "charlie@ICICI", "34.00", "INR", idempotency_key="rent", memo="private")
    authorization = alice.authorize("alice@ICICI", "bob@HDFC", "8.00", "INR").transaction_id
    capture = bob.capture(authorization, "7.00", "INR").transaction_id
    refund = bob.refund(capture, "2.00", "INR").transaction_id
    return SimpleNamespace(
        rent=rent, declined=declined, authorization=authorization, capture=capture, refund=refund
    )


def amounts(page):
    """Leave out the openings of the accounts, whose order varies."""
    rows = page.get_by_role("group", name="Payments").get_by_role("row")
    return rows.filter(has_not_text="opening balance").get_by_role("link")


def steps(page):
    return page.get_by_role("list", name="The steps of the diagram").get_by_role("listitem")


def search(page, text):
    page.get_by_role("searchbox").fill(text)
    with page.expect_navigation():
        page.keyboard.press("Enter")


def test_one_box_finds_a_key_a_user_an_account_a_bank_and_an_id(cluster, open_page, ids):
    page = open_page(cluster, "dave", "/payments")
    for text, found in {
        "rent": ["₹34.00", "₹12.00"],
        " Charlie": ["₹34.00"],
        "bob@icici": [],
        "hdfc": ["₹2.00", "₹7.00", "₹8.00", "₹12.00", "₹9,000.00"],
        MEMO: [],
    }.items():
        search(page, text)
        expect(amounts(page)).to_have_text(found)
    expect(page.get_by_text("No payment matches")).to_be_visible()
    search(page, ids.declined.upper())
    expect(page.get_by_text("It was not paid: HDFC found less than ₹9,000.00")).to_be_visible()
    expect(steps(page)).to_contain_text(["HDFC: refused", "HDFC to gateway: vote no", "decision: abort"])


def test_an_auditor_filters_and_pages_and_the_first_page_is_live(cluster, open_page, ids, clients):
    page = open_page(cluster, "eve", "/payments?window=1")
    expect(page.get_by_role("cell", name=MEMO)).to_be_visible()
    assert_accessible(page)
    clients.alice.pay("alice@ICICI", "alice@SBI", "56.78", "INR")
    expect(amounts(page).first).to_have_text("₹56.78")
    page.get_by_role("link", name="Search older").click()
    expect(amounts(page).last).to_have_text("₹9,000.00")
    page.get_by_label("Outcome").select_option("declined")
    search(page, "")
    expect(amounts(page)).to_have_text(["₹9,000.00"])


def test_the_opening_of_an_account_is_not_shown_as_paid(cluster, open_page):
    page = open_page(cluster, "dave", "/payments?kind=open&q=charlie@SBI")
    page.get_by_role("link", name="₹6,000.00").click()
    expect(page.locator("#conclusion")).to_contain_text("It was applied")
    expect(page.locator(".headline")).to_contain_text("opened")


def test_a_payment_shows_its_commit_its_memo_as_text_and_its_uuid_lists_the_candidates(cluster, open_page, ids):
    page = open_page(
        cluster,
        "dave",
        f"/payments/{transaction_id_from_key('rent', 'alice')}",
        viewport={"width": 380, "height": 800},
    )
    expect(page.locator("#memo")).to_have_text(MEMO)
    expect(steps(page)).to_contain_text(
        ["client to gateway: payment", "to ICICI: prepare", "HDFC: prepared", "HDFC to gateway: vote yes",
         "decision: commit", "to client: committed", "to HDFC: commit", "HDFC: posted"]
    )  # fmt: skip
    expect(page.get_by_role("link", name="Window 1")).to_have_attribute("href", "/settlement/1")
    expect(page.get_by_text(f"cluster payment explain {transaction_id_from_key('rent', 'alice')}")).to_be_visible()
    assert page.evaluate("document.documentElement.scrollWidth") <= 380
    assert_accessible(page)
    page.goto(f"/payments/{ids.rent}")
    page.get_by_role("link", name=transaction_id_from_key("rent", "charlie")).click()
    expect(page.locator("#memo")).to_have_text("private")


@pytest.mark.parametrize("user", ["dave", "alice", "bob"])
def test_an_authorization_its_capture_and_its_refund_link_to_each_other(cluster, open_page, ids, user):
    page = open_page(cluster, user, f"/payments/{ids.authorization}")
    for name in ("capture", "refund", "capture", "authorization"):
        page.locator(".facts").get_by_role("link", name=getattr(ids, name)).click()
        expect(page.get_by_role("heading", level=1)).to_contain_text(name)


def test_a_customer_sees_only_what_the_gateway_shows_them(cluster, open_page, ids):
    page = open_page(cluster, "", "/login")
    assert page.request.get(f"/payments/{ids.rent}").status == 401
    page = open_page(cluster, "bob", f"/payments/{transaction_id_from_key('rent', 'alice')}")
    assert page.request.get(f"/payments/{ids.rent}").status == 404
    expect(page.get_by_role("button", name="Refund")).to_be_visible()
    assert not re.search("charlie|private|localhost|process|epoch|/settlement|explain", page.inner_html(".live"))
    assert_accessible(page)
    assert page.request.get(f"/payments/{transaction_id_from_key('rent', 'charlie')}").status == 404
    assert [page.request.get(path).status for path in ("/payments", "/payments/live")] == [403, 403]
    page = open_page(cluster, "charlie", f"/payments/{ids.rent}")
    expect(page.locator("#memo")).to_have_text("private")
    assert "alice" not in page.content()
    assert page.request.get(f"/payments/{ids.capture}").status == 404


def test_a_customer_does_not_see_why_an_account_was_frozen(cluster, open_page, clients):
    for verb in ("freeze", "unfreeze"):
        cluster.run("account", verb, "charlie@SBI", "--reason", "suspicious")
    path = f"/payments/{next(clients.charlie.history()).transaction_id}"
    assert "suspicious" in open_page(cluster, "eve", path).content()
    page = open_page(cluster, "charlie", path)
    expect(page.get_by_role("heading", level=1)).to_have_text("unfreeze")
    assert "suspicious" not in page.content()


def test_a_payment_is_found_without_its_id_and_exported_without_formulas(cluster, open_page, clients):
    paid = clients.alice.pay("alice@ICICI", "alice@SBI", "9.87", "INR", memo="=cmd()", end_to_end_id="+INV 7")
    page = open_page(cluster, "eve", "/payments?amount=9.87&end_to_end_id=%2BINV+7&first=2020-01-01&last=")
    expect(amounts(page)).to_have_text(["₹9.87"])

    def export(path):
        return list(csv.DictReader(page.request.get(path).body().decode("utf-8-sig").splitlines()))

    [row] = export(page.get_by_role("link", name="Download CSV").get_attribute("href"))
    assert (row["payment_id"], row["amount"]) == (paid.payment_id, "9.87")
    assert (row["memo"], row["end_to_end_id"]) == ("'=cmd()", "'+INV 7")
    day = row["time"][:10]
    assert export(f"/payments/export?amount=9.87&first={day}&last={day}") == [row]
    assert export("/payments/export?last=2020-01-01") == export("/payments/export?first=2999-01-01") == []


def test_bad_input_gets_a_clear_error(cluster, open_page):
    get = open_page(cluster, "dave", "/payments").request.get
    for path in (
        "?kind=gift",
        "?outcome=pending",
        "?window=-1",
        f"?before={2**64}",
        "?bank=%00",
        "?amount=0",
        "?last=9999-12-31",
        "/rent",
    ):
        assert get(f"/payments{path}").status == 400, path
    for path in ("?window=99", f"/{new_payment_id()}"):
        assert get(f"/payments{path}").status == 404, path


def test_a_crash_between_the_decision_and_the_posting_is_drawn_on_its_bank(cluster, open_page, clients):
    with armed(cluster.handle, Crash("HDFC", get_failpoint("bank.decision.received")), DEADLINE_S):
        paid = clients.alice.pay("alice@ICICI", "bob@HDFC", "5.00", "INR")
        page = open_page(cluster, "bob", f"/payments/{paid.transaction_id}")
        expect(steps(page)).to_contain_text(
            ["HDFC: prepared", "decision: commit", "HDFC: crashed", "HDFC: restarted", "HDFC: posted"]
        )
    crash, lifeline = (
        page.locator(f"svg.full {each}").bounding_box() for each in (".outage", "text:text-is('HDFC')")
    )
    assert crash["x"] + crash["width"] / 2 == pytest.approx(lifeline["x"] + lifeline["width"] / 2, abs=2)


def test_no_payment_is_shown_while_the_gateway_is_down_and_its_crash_is_drawn_afterwards(
    cluster, open_page, clients
):
    page, payment_id = open_page(cluster, "dave", "/payments"), new_payment_id()
    cluster.handle.control("pause", "SBI", hold=True)
    with ThreadPoolExecutor() as threads, connect_bank(cluster.handle.config, "ICICI") as bank:
        paying = threads.submit(
            clients.alice.pay,
            "alice@ICICI",
            "charlie@SBI",
            "6",
            "INR",
            idempotency_key=payment_id,
            timeout=DEADLINE_S,
        )
        assert poll(lambda: bank.is_prepared(payment_id))
        cluster.handle.control("kill", "gateway")
        assert poll(lambda: cluster.nodes()["gateway"].starts > 1)
        cluster.handle.control("pause", "gateway", hold=True)  # before it listens
        cluster.handle.control("resume", "SBI")
        page.reload()
        expect(page.get_by_text("The payments cannot be listed")).to_be_visible()
        search(page, payment_id)
        expect(page.get_by_role("link", name="Try again")).to_be_visible()
        cluster.handle.control("resume", "gateway")
        paying.result()
    wait_until(lambda: page.reload().ok, "the console has reconnected")
    expect(steps(page)).to_contain_text(["gateway: crashed", "gateway: paused", "decision: commit"])
