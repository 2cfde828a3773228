"""Every form that moves money learns its outcome, and moves the money once, whatever becomes of the connection.

The pages' clock is moved forward, so that no test waits for a real timeout. The last test
turns the second approver on.
"""

import json
import re
from itertools import count
from typing import NamedTuple

import pytest
from playwright.sync_api import Locator, expect

from interbank import MandateTerms
from nodes.core.closed_loop.top_up import reference_of
from nodes.security.passwords import hash_password
from tests.support import camt
from tests.support.browser import PHONE, Device, button, is_submission, look_at
from tests.support.running_cluster import RunningCluster

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.cluster]

AMOUNTS = count(3)
"""Each payment has its own amount, so that none is taken for a duplicate."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with RunningCluster(tmp_path_factory.mktemp("lost"), is_web=True, has_sbi=False) as cluster:
        file, account = cluster.folder / "users.json", {"HDFC": "9,000.00"}
        added = {
            "pia": {"role": "customer", "accounts": account},
            "desk": {"role": "customer", "accounts": account, "merchant": {"name": "Desk", "cashier": True}},
            "olga": {"role": "operator"},
        }
        users = [{"name": name, "password_hash": hash_password(f"{name}123")} | it for name, it in added.items()]
        file.write_text(json.dumps({"users": json.loads(file.read_text())["users"] + users}))
        config, iban = cluster.folder / "cluster.yaml", f"    iban: {camt.IBAN}\n    account_holder: Union\n"
        config.write_text(config.read_text().replace("  HDFC:\n", f"  HDFC:\n{iban}"))
        cluster.run("up")
        with (
            cluster.client("shop") as cluster.shop,
            cluster.client("alice") as cluster.alice,
            cluster.client("desk") as cluster.desk,
        ):
            cluster.passkeys, cluster.booked = {}, []
            yield cluster


class Form(NamedTuple):
    """A form that is filled in. Its ``button`` changes a balance in `read_balances` by ``amount``."""

    button: Locator
    outcome: str
    amount: int
    has_passkey: bool = False


class Site:
    """Opens each form for a new amount."""

    def __init__(self, cluster, open_page, **options):
        self.cluster, self.amount = cluster, next(AMOUNTS)
        self._open_page = lambda user, path: open_page(cluster, user, path, viewport=PHONE, **options)

    def open(self, user, path):
        page = self._open_page(user, "/livez")
        page.clock.install()
        page.goto(path)
        return page

    def open_with_passkey(self, user, path, is_logged_in=True):
        if user not in self.cluster.passkeys:
            device = Device(page := self._open_page(user, "/security"))
            page.locator("[action='/security/passkeys'] [name=name]").fill("Phone")
            page.locator("[action='/security/passkeys'] [name=password]").fill(f"{user}123")
            button(page, "Add a passkey").click()
            expect(page.get_by_text("Your passkey has replaced your password")).to_be_visible()
            self.cluster.passkeys[user] = device.credentials
        page = self.open("", "/login")
        Device(page, self.cluster.passkeys[user])
        if is_logged_in:
            button(page, "Log in with a passkey").click()
            expect(button(page, "Log out")).to_be_visible()
        page.goto(path)
        return page

    def ask(self, **terms):
        return self.cluster.shop.create_payment_request("shop@HDFC", str(self.amount), "INR", **terms)

    def pay(self):
        return self.cluster.alice.pay("alice@HDFC", "shop@HDFC", str(self.amount), "INR").transaction_id

    def fill(self, page, label, outcome, **options):
        for name, text in ("amount", str(self.amount)), ("reason", "Test"):
            if (field := page.locator(f"[name={name}]:visible")).count():
                field.fill(text)
        return Form(page.locator("form").get_by_role("button", name=label).first, outcome, self.amount, **options)

    def transfer(self):
        return self.fill(self.open("bob", "/send?payee=alice@HDFC"), re.compile("Pay|Bezahlen"), "You paid")

    def printed_code_with_passkey(self):
        return self.fill(self.open_with_passkey("pia", "/to/shop@HDFC"), "Pay", "You paid", has_passkey=True)

    def printed_code_with_login(self):
        page = self.open_with_passkey("pia", "/to/shop@HDFC", is_logged_in=False)
        return self.fill(page, "Pay with a passkey", "You paid", has_passkey=True)

    def request(self):
        return self.fill(self.open("bob", self.ask().url), "Pay", "You paid")

    def request_with_passkey(self):
        return self.fill(self.open_with_passkey("pia", self.ask().url), "Pay", "You paid", has_passkey=True)

    def request_with_login(self):
        page = self.open_with_passkey("pia", self.ask().url, is_logged_in=False)
        return self.fill(page, "Pay with a passkey", "You paid", has_passkey=True)

    def cash_desk(self):
        return self.fill(self.open("desk", "/send?payee=alice@HDFC"), "Top up", "Topped up")

    def refund(self, original=""):
        page = self.open("shop", f"/payments/{original or self.pay()}")
        expect(button(page, "Refund")).to_be_visible()
        return self.fill(page, "Refund", "Refunded ₹")

    def capture(self):
        held = self.cluster.alice.authorize("alice@HDFC", "shop@HDFC", str(self.amount), "INR")
        page = self.open("shop", f"/payments/{held.transaction_id}")
        expect(button(page, "Capture")).to_be_visible()
        return self.fill(page, "Capture", "Captured ₹")

    def charge(self):
        asked = self.ask(mandate=MandateTerms(per_charge_minor=50_000, per_period_minor=50_000, period="day"))
        granted = self.cluster.alice.approve(asked.url, "alice@HDFC", grants_mandate=True, password="alice123")
        return self.fill(self.open("shop", f"/account/mandates/{granted.mandate_id}"), "Charge", "Charged ₹")

    def undo(self):
        page = self.open("shop", "/account/receive")
        page.on("dialog", lambda dialog: dialog.accept())
        self.fill(page, "Show a code", "").button.click()
        expect(page.locator(".qr-code")).to_be_visible()
        self.cluster.alice.approve(next(iter(self.cluster.shop.payment_requests())).url, "alice@HDFC")
        button(page, "Next sale").click()
        return Form(page.locator("#last-sale button"), "given back", self.amount)

    def deposit(self):
        page = self.open("dave", f"/accounts/alice@HDFC?verb=deposit&amount={self.amount}")
        return self.fill(page, "Confirm", "Deposited")

    def withdrawal_with_passkey(self):
        page = self.open_with_passkey("olga", f"/accounts/alice@HDFC?verb=withdraw&amount={self.amount}")
        return self.fill(page, "Confirm", "Withdrew", has_passkey=True)

    def reversal(self):
        return self.fill(self.open("dave", f"/reversals/{self.pay()}"), "Confirm", "Returned")

    def hand_in(self):
        self.cluster.desk.pay("desk@HDFC", "alice@HDFC", str(self.amount), "INR")
        return self.fill(self.open("dave", "/drawers/desk@HDFC"), "Confirm", "Recorded the cash")

    def list_of_deposits(self):
        form = self.open("dave", "/top-ups").locator("form:has([name=is_cash])")
        form.get_by_label("Name of the list").fill(f"allowance-{self.amount}")
        form.get_by_label("Text for the members").fill("Allowance")
        content = f"account,amount\nalice@HDFC,{self.amount}\n".encode()
        form.locator("[type=file]").set_input_files(
            {"name": "list.csv", "mimeType": "text/csv", "buffer": content}
        )
        button(form, "Preview").click()
        return Form(button(form, "Deposit"), "Every row has been completed", self.amount)

    def book(self, text):
        """Return the path of a statement with one more transfer."""
        self.cluster.booked.append(camt.booking(camt.DAY, str(self.amount), text).replace('"EUR"', '"INR"'))
        (path := self.cluster.folder / "statement.xml").write_bytes(
            camt.file_of(*self.cluster.booked, currency="INR")
        )
        return path

    def statement(self):
        form = self.open("dave", "/top-ups").get_by_role("form", name="Upload a bank statement")
        form.locator("[type=file]").set_input_files(self.book(reference_of("alice@HDFC")))
        button(form, "Preview").click()
        return Form(button(form, "Import the statement"), "imported", self.amount)

    def assignment(self):
        self.cluster.run("account", "deposit-statement", self.book("lunch money"), "--yes", expect=3)
        page = self.open("dave", "/top-ups")
        page.goto(page.locator("#unmatched a").first.get_attribute("href") + "?account=alice@HDFC")
        return self.fill(page, "Confirm", "Credited")

    def acceptance(self):
        config = self.cluster.folder / "cluster.yaml"
        if "\nsecond_approver: true" not in config.read_text():
            config.write_text(f"{config.read_text()}\nsecond_approver: true\n")
            self.cluster.run("apply", "--add-only")
        (proposal := self.deposit().button).click()
        link = proposal.page.get_by_role("link", name="View the proposal").get_attribute("href")
        return self.fill(self.open_with_passkey("olga", link), "Accept", "has taken effect", has_passkey=True)


FAULTS = "request lost", "answer lost", "offline"
FORMS = [
    *(Site.transfer, Site.printed_code_with_passkey, Site.printed_code_with_login),
    *(Site.request, Site.request_with_passkey, Site.request_with_login),
    *(Site.cash_desk, Site.refund, Site.capture, Site.charge, Site.undo),
    *(Site.deposit, Site.withdrawal_with_passkey, Site.reversal, Site.hand_in, Site.list_of_deposits),
    *(Site.statement, Site.assignment),
]


class Network:
    """Swallows the requests that would move money, without closing their connections, until it is repaired."""

    def __init__(self, form, loses_answer):
        self.page, self.swallowed = form.button.page, []
        self._form, self._loses_answer, self._is_broken = form, loses_answer, True
        self.page.route("**/*", self._route)

    def _route(self, route):
        is_confirmed = "x-passkey-credential" in route.request.headers or not self._form.has_passkey
        if not (self._is_broken and is_submission(route.request) and is_confirmed):
            route.continue_()
            return
        if self._loses_answer and not self.swallowed:
            cookies = self.page.context.cookies()
            route.fetch()
            self.page.context.clear_cookies()  # They were part of the answer.
            self.page.context.add_cookies(cookies)
        self.swallowed.append(route)

    def wait_for_loss(self):
        while not self.swallowed:
            self.page.wait_for_timeout(20)  # Playwright runs a route's handler only during one of its calls.

    def repair(self):
        self._is_broken = False


def read_balances(cluster):
    clients = cluster.alice, cluster.shop, cluster.desk
    return [it.posted_minor for client in clients for it in client.balances().balances if "@HDFC" in it.account]


def moved_since(cluster, before):
    return max(abs(new - old) for new, old in zip(read_balances(cluster), before, strict=True)) / 100


def wait_for_outcome(form):
    page = form.button.page
    outcome = page.locator("h1, .receipt, #last-sale, .notice.green").filter(has_text=form.outcome).first
    for _ in range(30):
        page.clock.fast_forward(8000)
        try:
            return expect(outcome).to_be_visible(timeout=1000)
        except AssertionError:
            continue
    pytest.fail(f"no outcome: {page.locator('body').inner_text()}")


def lose(form, is_answer):
    """Press the button, and require that within ten seconds the page shows only that it is checking."""
    network = Network(form, is_answer)
    form.button.click()
    network.wait_for_loss()
    expect(network.page.locator(".leave:visible")).to_have_count(0)
    network.page.clock.fast_forward(9000)
    expect(network.page.locator("#checking .while-online")).to_be_visible()
    expect(network.page.locator("a:visible, button:visible")).to_have_count(0)
    return network


def send_despite(cluster, form, fault):
    page, before = form.button.page, read_balances(cluster)
    expect(form.button).to_be_enabled()
    if fault == "offline":
        page.context.set_offline(True)
        form.button.click()
        expect(page.locator("#checking .while-offline")).to_be_visible()
        page.context.set_offline(False)
    else:
        lose(form, is_answer=fault == "answer lost").repair()
    wait_for_outcome(form)
    assert moved_since(cluster, before) == form.amount


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("open_form", FORMS, ids=lambda method: method.__name__)
def test_a_form_finds_its_outcome_and_moves_the_money_once(cluster, open_page, open_form, fault):
    send_despite(cluster, open_form(Site(cluster, open_page)), fault)


def test_the_notices_are_german_and_fit_a_phone(cluster, open_page):
    form = Site(cluster, open_page, locale="de").transfer()
    page = lose(form, is_answer=False).page
    expect(page.locator("#checking")).to_contain_text("nicht")
    look_at(page, "checking")
    page.context.set_offline(True)
    page.clock.fast_forward(9000)
    expect(page.locator("#checking .while-offline")).to_be_visible()
    look_at(page, "offline")


def test_the_error_page_of_a_proxy_is_no_outcome(cluster, open_page):
    form = Site(cluster, open_page).refund()
    page, before = form.button.page, read_balances(cluster)
    page.route("**/transactions", lambda route: (route.fetch(), route.fulfill(status=502)), times=2)
    form.button.click()
    wait_for_outcome(form)
    assert moved_since(cluster, before) == form.amount


@pytest.mark.parametrize("open_form", [Site.deposit, Site.charge], ids=lambda method: method.__name__)
def test_a_form_that_is_reloaded_before_its_answer_keeps_its_payment_id(cluster, open_page, open_form):
    form = open_form(Site(cluster, open_page))
    page, before = form.button.page, read_balances(cluster)
    lose(form, is_answer=True).repair()
    page.reload()
    expect(page.locator(".unanswered")).to_be_visible()
    form.button.click()
    wait_for_outcome(form)
    assert moved_since(cluster, before) == form.amount
    page.reload()
    expect(form.button).to_be_visible()
    expect(page.locator(".unanswered")).to_have_count(0)


def test_a_reloaded_refund_form_warns_of_the_same_refund(cluster, open_page):
    site = Site(cluster, open_page)
    original = cluster.alice.pay("alice@HDFC", "shop@HDFC", "500", "INR").transaction_id
    before = read_balances(cluster)
    (first := site.refund(original)).button.click()
    wait_for_outcome(first)
    (second := site.refund(original)).button.click()
    expect(second.button.page.locator(".duplicate")).to_be_visible()
    look_at(second.button.page, "refund-again")
    assert moved_since(cluster, before) == site.amount
    second.button.click()
    wait_for_outcome(second)
    assert moved_since(cluster, before) == 2 * site.amount


@pytest.mark.parametrize("open_form", [Site.request, Site.request_with_login], ids=lambda method: method.__name__)
def test_a_stalls_code_warns_who_has_just_paid_its_amount_by_the_printed_code(cluster, open_page, open_form):
    site = Site(cluster, open_page)
    code, before = open_form(site), read_balances(cluster)
    if code.has_passkey:
        printed = site.printed_code_with_login()
    else:
        printed = site.fill(site.open("bob", "/to/shop@HDFC"), "Pay", "You paid")
    printed.button.click()
    wait_for_outcome(printed)
    code.button.click()
    page = code.button.page
    expect(page.locator(".duplicate")).to_be_visible()
    look_at(page, "code-again")
    assert moved_since(cluster, before) == site.amount
    assert "You paid" in page.request.get(page.locator(".duplicate a").get_attribute("href")).text()
    button(page, "Pay again").click()
    wait_for_outcome(code)
    assert moved_since(cluster, before) == 2 * site.amount


def test_a_second_tab_says_that_its_other_amount_was_not_paid(cluster, open_page):
    first, before = Site(cluster, open_page, locale="de").transfer(), read_balances(cluster)
    (tab := first.button.page.context.new_page()).goto(first.button.page.url)
    first.button.click()
    expect(first.button.page.locator(".short-reference")).to_be_visible()
    expect(first.button.page.locator(".unsent, .repeated")).to_have_count(0)
    tab.locator("[name=amount]").fill("7,77")
    button(tab, "Bezahlen").click()
    expect(tab.locator(".unsent")).to_contain_text("7,77")
    look_at(tab, "second-tab")
    assert moved_since(cluster, before) == first.amount


@pytest.mark.parametrize("fault", FAULTS)
def test_an_acceptance_finds_its_outcome_and_moves_the_money_once(cluster, open_page, fault):
    send_despite(cluster, Site(cluster, open_page).acceptance(), fault)
