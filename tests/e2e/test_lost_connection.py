"""Every form that moves money learns its outcome, and moves the money once, whatever becomes of the connection.

The pages' clock is moved forward, so that no test waits for a real timeout. The last test
turns the second approver on.
"""

import json
import re
from itertools import count

import pytest
from playwright.sync_api import expect

from interbank import MandateTerms
from nodes.core.funding.top_up import reference_of
from nodes.security.passwords import hash_password
from tests.support import camt
from tests.support.browser import PHONE, Device, button, look_at
from tests.support.lost_connection import FAULTS, Form, lose, press_despite, wait_for_outcome
from tests.support.payout_evidence import vouch_for_accounts
from tests.support.recalls import accept_recall
from tests.support.running_cluster import RunningCluster

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

AMOUNTS = count(3)
"""Each payment has its own amount, so that none is taken for a duplicate."""
# All forms share the script that sends them again, and only a lost answer can make one pay twice.
with_each_fault = pytest.mark.parametrize(
    "fault", [pytest.param(fault, marks=pytest.mark.ci if fault == "answer lost" else ()) for fault in FAULTS]
)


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
            cluster.passkeys, cluster.booked, cluster.windows = {}, [], count(1)
            yield cluster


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

    def recall(self):
        paid = self.cluster.alice.pay("alice@ICICI", "shop@HDFC", str(self.amount), "INR").transaction_id
        page = self.open("dave", f"/recalls/{accept_recall(self.cluster, paid, str(self.amount))}")
        page.get_by_label("Reason", exact=True).fill("Test")
        return Form(button(page, "Confirm"), "Returned", self.amount)

    def hand_in(self):
        self.cluster.desk.pay("desk@HDFC", "alice@HDFC", str(self.amount), "INR")
        page = self.open("dave", "/drawers/desk@HDFC")
        page.get_by_label("Counted").fill(str(self.amount))
        return self.fill(page, "Confirm", "Recorded the cash")

    def larger_float(self):
        page = self.open("dave", "/drawers/desk@HDFC?resize=true")
        float_minor = int(page.locator("[name=previous_minor]").input_value())
        form = self.fill(page, "Confirm", "Changed the float")
        page.locator("[name=amount]").fill(str(float_minor // 100 + self.amount))
        return form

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


FORMS = [
    *(Site.printed_code_with_passkey, Site.printed_code_with_login, Site.request, Site.request_with_passkey),
    *(Site.cash_desk, Site.refund, Site.capture, Site.charge, Site.undo),
    *(Site.deposit, Site.withdrawal_with_passkey, Site.reversal, Site.hand_in, Site.list_of_deposits),
    *(Site.larger_float, Site.statement, Site.assignment, Site.recall),
]


def read_balances(cluster):
    clients = cluster.alice, cluster.shop, cluster.desk
    return [it.posted_minor for client in clients for it in client.balances().balances if "@HDFC" in it.account]


def moved_since(cluster, before):
    return max(abs(new - old) for new, old in zip(read_balances(cluster), before, strict=True)) / 100


def send_despite(cluster, form, fault):
    before = read_balances(cluster)
    press_despite(form, fault, lambda: moved_since(cluster, before) == form.amount)


@pytest.mark.ci
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("open_form", [Site.transfer, Site.request_with_login], ids=lambda method: method.__name__)
def test_a_payment_finds_its_outcome_and_moves_the_money_once(cluster, open_page, open_form, fault):
    send_despite(cluster, open_form(Site(cluster, open_page)), fault)


@with_each_fault
@pytest.mark.parametrize("open_form", FORMS, ids=lambda method: method.__name__)
def test_a_form_finds_its_outcome_and_moves_the_money_once(cluster, open_page, open_form, fault):
    send_despite(cluster, open_form(Site(cluster, open_page)), fault)


def open_account(site, *options):
    """Return the name of a new user, to whom alice has paid the site's amount."""
    site.cluster.run("user", "add", name := f"user{site.amount}", "--invite", "--account=HDFC", *options)
    assert site.cluster.alice.pay("alice@HDFC", f"{name}@HDFC", str(site.amount), "INR").outcome == "committed"
    return name


def list_withdrawals(cluster, name):
    payments = cluster.report("payment", "ls", f"--of={name}")["payments"]
    return [int(it["amount_minor"]) / 100 for it in payments if "withdraw" in it["kind"].lower()]


@with_each_fault
def test_a_member_leaves_once(cluster, open_page, fault):
    name = open_account(site := Site(cluster, open_page))
    page = site.open("dave", "/users/_leave/list")
    page.get_by_label("Paste the list").fill(name)
    button(page, "Preview").click()
    expect(button(page, "Confirm")).to_be_visible()
    form = site.fill(page, "Confirm", "1 member has left")
    press_despite(form, fault, lambda: list_withdrawals(cluster, name) == [site.amount])


@with_each_fault
def test_a_run_starts_once_and_its_window_is_settled_once(cluster, open_page, fault):
    site = Site(cluster, open_page)
    name = open_account(site, f"--merchant=Stall {site.amount}")
    cluster.run("user", "iban", name, "--set=NL91ABNA0417164300", "--account-holder=Stall")
    assert cluster.alice.pay("alice@ICICI", "shop@HDFC", str(site.amount), "INR").outcome == "committed"
    cluster.run("settlement", "close", str(window := next(cluster.windows)))
    vouch_for_accounts(cluster.folder)

    page = site.open("dave", f"/payouts/new?bank=HDFC&window={window}")
    page.route("**/progress", lambda route: route.abort())  # It would find the outcome before the form does.
    button(page, "Plan the run").click()
    form = Form(button(page, "Start the run"), "The spreadsheet of the transfers", site.amount)
    press_despite(form, fault, lambda: list_withdrawals(cluster, name) == [site.amount])

    page = site.open("dave", f"/settlement/{window}")
    page.get_by_label("Reference of their transfers").fill("RTGS")
    form = Form(button(page, f"Settle window {window}"), "ICICI paid HDFC", site.amount)
    press_despite(form, fault, lambda: cluster.report("settlement", "show", str(window))["state"] == "settled")


@pytest.mark.ci
def test_the_notices_are_german_and_fit_a_phone(cluster, open_page):
    form = Site(cluster, open_page, locale="de").transfer()
    page = lose(form, is_answer=False).page
    expect(page.locator("#checking")).to_contain_text("nicht")
    look_at(page, "checking")
    page.context.set_offline(True)
    page.clock.fast_forward(9000)
    expect(page.locator("#checking .while-offline")).to_be_visible()
    look_at(page, "offline")


@pytest.mark.ci
def test_the_error_page_of_a_proxy_is_no_outcome(cluster, open_page):
    form = Site(cluster, open_page).refund()
    page, before = form.button.page, read_balances(cluster)
    page.route("**/transactions", lambda route: (route.fetch(), route.fulfill(status=502)), times=2)
    form.button.click()
    wait_for_outcome(form)
    assert moved_since(cluster, before) == form.amount


@pytest.mark.ci
@pytest.mark.parametrize("open_form", [Site.deposit, Site.charge], ids=lambda method: method.__name__)
def test_a_form_that_is_reloaded_before_its_answer_keeps_its_payment_id(cluster, open_page, open_form):
    form = open_form(Site(cluster, open_page))
    page, before = form.button.page, read_balances(cluster)
    network = lose(form, is_answer=True)
    page.reload()
    expect(page.locator(".unanswered")).to_be_visible()
    network.repair()
    form.button.click()
    wait_for_outcome(form)
    assert moved_since(cluster, before) == form.amount
    page.reload()
    expect(form.button).to_be_visible()
    expect(page.locator(".unanswered")).to_have_count(0)


@pytest.mark.ci
def test_an_outcome_that_arrives_while_the_page_is_being_reloaded_is_not_lost(cluster, open_page):
    form = Site(cluster, open_page).deposit()
    page = form.button.page
    network = lose(form, is_answer=True)
    page.evaluate("dispatchEvent(new Event('beforeunload'))")  # The new page takes long to come.
    network.repair()
    wait_for_outcome(form)
    page.reload()
    expect(page.locator(".unanswered")).to_be_visible()


@pytest.mark.ci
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


@pytest.mark.ci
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


@pytest.mark.ci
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


@with_each_fault
def test_an_acceptance_finds_its_outcome_and_moves_the_money_once(cluster, open_page, fault):
    send_despite(cluster, Site(cluster, open_page).acceptance(), fault)
