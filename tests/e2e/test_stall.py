"""A member pays a stall, and both use a phone that is set to German.

To save a screenshot of every step, set the environment variable SCREENSHOTS to a directory.
"""

import os
import re
import signal
from pathlib import Path

import pytest
import segno
from playwright.sync_api import expect

from tests.support.browser import assert_accessible, button, unfold_logins
from tests.support.replicated import ReplicatedCluster
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

PHONE = {"viewport": {"width": 390, "height": 700}, "locale": "de-DE"}
NEW_PASSWORD = "plover-quince-Xylem"
SMALL = {"width": 375, "height": 553}
ZOOMED = {"width": 195, "height": 350}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("stall")
    with ReplicatedCluster(folder, is_web=True, has_sbi=False, lease_duration="3s") as cluster:
        config = folder / "cluster.yaml"
        text = re.sub(r"(?m)^ *(demo|currency): .*\n", "", config.read_text())
        config.write_text(f"{text}\ncurrency: EUR\nliveness: {{hung_after: 5m}}\n")
        cluster.run("up")
        yield cluster


@pytest.fixture
def stall(cluster, open_page):
    return open_page(cluster, "shop", "/account/receive", **PHONE)


def check_step(page, name):
    """Require that a page is German and fits the phone's width, also at 200 % zoom."""
    if folder := os.environ.get("SCREENSHOTS"):
        page.screenshot(path=Path(folder, f"{name}.png"))
    expect(page.locator("html")).to_have_attribute("lang", "de")
    for viewport in (ZOOMED, PHONE["viewport"]):
        page.set_viewport_size(viewport)
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), (name, viewport)


def assert_shows_code(page, link):
    modules = page.locator(".qr-code path").last.get_attribute("d")
    assert f'd="{modules}"' in segno.make_qr(link).svg_inline(omitsize=True, light="#fff", border=3)


def read_minor(element):
    return int(re.sub(r"\D", "", element.inner_text()))


def assert_received(stall, member, amount):
    """Require that the stall sees the member's payment without scrolling."""
    newest = stall.locator(".received li").first
    expect(newest.locator(".short-reference")).to_have_text(member.locator(".short-reference").inner_text())
    expect(newest).to_contain_text(amount)
    expect(newest).to_be_in_viewport(ratio=1)


@pytest.mark.ci
def test_a_member_scans_the_printed_code_and_the_stall_sees_the_same_reference(cluster, open_page, stall):
    check_step(stall, "01-stall-waiting")
    stall.get_by_role("link", name="Code drucken").click()
    assert_shows_code(stall, link := stall.locator(".poster code").inner_text())
    check_step(stall, "02-stall-poster")
    stall.emulate_media(media="print")
    assert stall.locator("body").inner_text().split() == stall.locator(".poster").inner_text().split()
    stall.emulate_media(media="screen")
    stall.get_by_role("link", name="Zahlungseingänge").click()

    member = open_page(cluster, "", link, **PHONE)
    member.locator("[name=amount]").fill("3,50")
    unfold_logins(member)
    member.locator("[name=user]").fill("alice")
    member.locator("[name=password]").fill("alice123")
    check_step(member, "03-member-login")
    member.keyboard.press("Enter")
    expect(confirm := button(member, "Bezahlen")).to_be_in_viewport()
    check_step(member, "05-member-confirmation")
    before_minor = read_minor(member.locator(".account:has(:checked) .balance"))
    confirm.click()
    assert_received(stall, member, "3,50 €")
    assert read_minor(member.locator(".balance")) == before_minor - 350
    check_step(member, "06-member-receipt")
    check_step(stall, "07-stall-paid")
    assert_accessible(stall)


@pytest.mark.ci
def test_a_members_code_opens_from_another_site_without_a_second_login_or_an_amount(cluster, open_page):
    link = f"{cluster.console_url}/to/bob@HDFC"
    assert_shows_code(open_page(cluster, "bob", "/account/receive", **PHONE), link)
    cashier = open_page(cluster, "alice", **PHONE)

    def follow(url):
        cashier.goto(f"data:text/html,<a href='{url}'>link</a>")
        cashier.get_by_role("link").click()

    follow(f"{link}?amount_minor=900")
    expect(cashier.locator("[name=amount]")).to_be_empty()
    expect(button(cashier, "Bezahlen")).to_be_visible()
    follow(cashier.url)
    expect(cashier.locator("[data-state=login_first]")).to_be_visible()
    cashier.context.clear_cookies(name=re.compile("session-"))
    follow(link)
    expect(cashier.locator("[data-state=login_first]")).to_be_visible()


@pytest.mark.ci
def test_a_link_from_another_site_opens_a_members_screens_but_none_for_staff(cluster, open_page):
    def follow(page, path):
        page.goto(f"data:text/html,<a href='{cluster.console_url}{path}'>link</a>")
        page.get_by_role("link").click()

    member, operator = open_page(cluster, "alice", **PHONE), open_page(cluster, "dave")
    for path, selector in (
        ("/", ".purse"),
        ("/account", ".purse"),
        ("/account/receive/poster?bank=ICICI", ".poster"),
    ):
        follow(member, path)
        expect(member.locator(selector)).to_contain_text("ICICI")
    member.context.clear_cookies(name=re.compile("session-"))
    for page, path in (member, "/account"), (operator, "/users"):
        follow(page, path)
        expect(page.locator("[name=password]")).to_be_visible()


@pytest.mark.ci
@pytest.mark.parametrize(
    ("user", "path"), [("alice", "/account/statement"), ("alice", "/to/shop@HDFC"), ("dave", "/users")]
)
def test_a_page_that_the_back_button_restores_after_a_logout_asks_for_a_login(cluster, open_page, user, path):
    page = open_page(cluster, user, path)
    page.context.clear_cookies()
    # Chromium does not keep these pages in memory, but WebKit does.
    restore = "dispatchEvent(new PageTransitionEvent('pageshow', {persisted: true})) && document.body.hidden"
    assert page.evaluate(restore)
    expect(page.locator("[type=password]")).to_be_attached()


@pytest.mark.ci
def test_a_wallet_at_200_percent_zoom_shows_the_name_and_the_balance_without_scrolling(cluster, open_page):
    member = open_page(cluster, "alice", **PHONE)
    check_step(member, "00-member-wallet")
    member.set_viewport_size(ZOOMED)
    for selector in (".funds h1", ".funds strong"):
        expect(member.locator(selector).first).to_be_in_viewport(ratio=1)


@pytest.mark.ci
def test_staff_can_neither_pay_nor_receive(cluster, open_page):
    operator = open_page(cluster, "dave")
    for path in ("/send", "/account/receive", "/account/receive/poster"):
        assert operator.goto(path).status == 403, path


@pytest.mark.ci
def test_a_mistyped_payee_can_be_corrected_in_its_field(cluster, open_page):
    member = open_page(cluster, "alice", "/send", **PHONE)
    member.locator("[name=payee]").fill("sohp@HDFC")
    check_step(member, "14-member-recipient")
    member.keyboard.press("Enter")
    expect(member.locator(".notice.red")).to_be_visible()
    check_step(member, "15-member-mistyped")
    member.locator("[name=payee]").fill("shop@HDFC")
    member.keyboard.press("Enter")
    expect(member.locator("[data-kind=merchant]")).to_contain_text("shop@HDFC")


COUNT_TONES = """
    window.tones = 0;
    const start = OscillatorNode.prototype.start;
    OscillatorNode.prototype.start = function (when) {
        window.tones += this.context.state === "running";
        start.call(this, when);
    };
"""


def check_screen(page, state, name):
    """Require that the sale screen reaches a state, and fits a small phone without scrolling."""
    expect(page.locator("#screen")).to_have_attribute("data-state", state)
    check_step(page, name)
    page.set_viewport_size(SMALL)
    if folder := os.environ.get("SCREENSHOTS"):
        page.screenshot(path=Path(folder, f"{name}-small.png"))
    assert page.evaluate("document.documentElement.scrollHeight <= innerHeight"), name


def sell(page, shop, amount):
    """Show a code, and return its link."""
    expect(page.locator("[name=amount]")).to_be_focused()
    page.keyboard.type(amount)
    button(page, "Code zeigen").click()
    expect(page.locator(".qr-code")).to_be_visible()
    assert_shows_code(page, link := next(iter(shop.payment_requests())).url)
    return link


def pair_till(cluster, open_page, stall, name):
    stall.goto("/account/tills")
    stall.locator("[name=name]").fill(name)
    stall.locator("[name=password]").fill("shop123")
    button(stall, "Code zeigen").click()
    assert_shows_code(stall, link := stall.locator(".secret").inner_text())
    check_step(stall, "till-1-code")
    phone = open_page(cluster, "", link, **PHONE)
    expect(confirm := button(phone, "Dieses Handy als Kasse nutzen")).to_be_visible()
    check_step(phone, "till-2-confirmation")
    confirm.click()
    phone.wait_for_url("**/till")
    phone.on("dialog", lambda dialog: dialog.accept())
    return phone


def test_two_tills_and_the_poster_take_equal_payments_and_each_till_knows_its_own(cluster, open_page, stall):
    lena, tom = (pair_till(cluster, open_page, stall, name) for name in ("Lenas Handy am Fenster", "Tom"))
    for till in (lena, tom):
        till.evaluate(f"() => {{ {COUNT_TONES} }}")  # Loading a page would remove the counter.
    check_screen(lena, "new", "sale-1-amount")
    with cluster.client("shop") as shop, cluster.client("alice") as alice:
        for _ in range(5):  # More screens than a till may have streams.
            sell(lena, shop, "28")
            button(lena, "Abbrechen").click()
            expect(lena.locator("#cancelled")).to_be_visible()
        check_screen(lena, "new", "sale-2-cancelled")
        lenas_link, toms_link = (sell(till, shop, "2,80") for till in (lena, tom))
        alice.pay("alice@HDFC", "shop@HDFC", "2.80", "EUR")
        alice.approve(toms_link, "alice@HDFC")
        check_screen(tom, "paid", "sale-4-paid")
        assert_accessible(tom)
        check_screen(lena, "open", "sale-3-code")
        assert lena.evaluate("tones") == 0

        lena.context.set_offline(True)
        cluster.run("restart", "console")  # Chromium's offline mode keeps open streams.
        expect(lena.locator(".offline")).to_be_visible()
        check_screen(lena, "open", "sale-5-offline")
        alice.approve(lenas_link, "alice@HDFC")
        lena.context.set_offline(False)
    check_screen(lena, "paid", "sale-4-paid")
    for till in (lena, tom):
        expect(till.locator("#connection")).to_be_empty()
        wait_until(lambda till=till: till.evaluate("tones") == 2, "one sound of two tones")

    button(tom, "Nächster Verkauf").click()
    check_screen(tom, "new", "sale-6-next")
    assert_accessible(tom)
    button(lena, "Rückgängig").click()
    expect(lena.locator("#last-sale")).to_contain_text("zurück")
    check_screen(lena, "new", "sale-7-undone")
    assert [till.evaluate("tones") for till in (lena, tom)] == [2, 2]
    tom.get_by_role("link", name="Zahlungen und Schicht").click()
    expect(tom.locator(".origin")).to_have_text(["Nicht diese Kasse", "Diese Kasse", "Nicht diese Kasse"])
    check_step(tom, "sale-8-payments")
    stall.goto("/account")
    expect(stall.locator(".undo")).to_contain_text("Lenas Handy")
    check_step(stall, "sale-9-history")


@pytest.mark.ci
def test_the_owner_sells_on_the_same_screen_even_without_scripts(cluster, open_page):
    stall = open_page(cluster, "shop", "/account/receive", java_script_enabled=False, **PHONE)
    with cluster.client("shop") as shop, cluster.client("alice") as alice:
        alice.approve(sell(stall, shop, "4,20"), "alice@HDFC")
    button(stall, "Abbrechen").click()
    expect(stall.locator(".is-paid .amount")).to_have_text("4,20 €")
    button(stall, "Nächster Verkauf").click()
    check_screen(stall, "new", "sale-10-owner")


@pytest.mark.parametrize("is_till", [True, False], ids=["a till", "the owner"])
def test_a_seller_sees_that_a_payer_was_declined_and_the_code_can_still_be_paid(
    cluster, open_page, stall, is_till
):
    seller = pair_till(cluster, open_page, stall, "Ida") if is_till else stall
    with cluster.client("shop") as shop:
        amount = "9000" if is_till else "9001"  # The same amount again would cause a warning.
        payer = open_page(cluster, "bob", sell(seller, shop, amount), **PHONE)
        expect(seller.locator("#declined")).to_have_count(0)
        payer.locator("[name=bank][value=HDFC]").check()
        payer.locator(".approval .primary").click()
        expect(payer.locator(".notice.red")).to_be_visible()
        expect(payer.locator("#top-up")).to_have_count(0)  # This bank has no instructions for top-ups.
        expect(seller.locator("#declined")).to_be_visible()
        expect(seller.locator("#screen [href$='/payments']")).to_be_visible()
        check_screen(seller, "open", "sale-11-declined")
        assert "bob" not in seller.locator("#screen").inner_text().lower()
        cluster.run("account", "deposit", "bob@HDFC", amount, f"--id=cash-{is_till}", "--reason=cash")
        payer.locator(".approval .primary").click()
        check_screen(seller, "paid", "sale-12-paid-after-all")
        button(seller, "Nächster Verkauf").click()
        sell(seller, shop, "1")
        expect(seller.locator("#declined")).to_have_count(0)


def test_a_till_says_that_its_stall_is_frozen_and_takes_its_code_with_it_when_it_is_unpaired(
    cluster, open_page, stall
):
    till = pair_till(cluster, open_page, stall, "Uta")
    with cluster.client("shop") as shop:
        link = sell(till, shop, "3,33")
        cluster.run("account", "freeze", "shop@HDFC", "--reason=check", "--id=freeze")
        expect(till.locator("#blocked")).to_be_visible()
        check_screen(till, "open", "sale-13-frozen")
        cluster.run("account", "unfreeze", "shop@HDFC", "--reason=checked", "--id=unfreeze")
        expect(till.locator("#blocked")).to_have_count(0)
        stall.goto("/account/tills")
        stall.on("dialog", lambda dialog: dialog.accept())
        stall.locator(".tills li", has_text="Uta").get_by_role("button").click()
        expect(till.locator("#unpaired")).to_be_visible()
        check_step(till, "sale-14-unpaired")
        wait_until(lambda: next(iter(shop.payment_requests())).status == "cancelled", "the code's cancellation")
    expect(open_page(cluster, "bob", link).locator("main")).to_have_attribute("data-state", "closed")


def test_a_sale_shows_its_partial_refund_and_its_till_and_is_no_payment_link(cluster, open_page, stall):
    till = pair_till(cluster, open_page, stall, "Eva")
    with cluster.client("shop") as shop, cluster.client("alice") as alice:
        link = shop.create_payment_request("shop@HDFC", "6.10", "EUR")
        paid = alice.approve(sell(till, shop, "6,20"), "alice@HDFC").transaction_id
        button(till, "Nächster Verkauf").click()
        expect(till.locator("#last-sale")).to_be_visible()
        shop.refund(paid, "2.50", "EUR")
        stall.goto("/account/receive")
        sell(stall, shop, "6,30")
        button(stall, "Abbrechen").click()
    till.reload()
    expect(till.locator("#last-sale")).to_contain_text(re.compile("6,20.*2,50"))
    check_step(till, "sale-15-partly-refunded")
    stall.goto("/account/requests")
    expect(stall.locator("#requests li code").first).to_have_text(link.transaction_id)
    stall.goto(f"/payments/{paid}")
    expect(stall.locator("#till")).to_have_text("Eva")
    check_step(stall, "sale-16-details")
    assert "Eva" not in open_page(cluster, "alice", f"/payments/{paid}").inner_text("main")


@pytest.mark.ci
def test_the_requests_screen_notices_that_a_new_request_was_paid(cluster, stall):
    stall.goto("/account/requests")
    stall.locator("[name=amount]").fill("7")
    button(stall, "Link erstellen").click()
    expect(newest := stall.locator("#requests li").first).to_contain_text("7,00 € offen")
    with cluster.client("alice") as alice:
        alice.approve(stall.locator(".secret").inner_text(), "alice@HDFC")
    expect(newest).to_contain_text(stall.locator(".receipt .short-reference").inner_text())
    check_step(stall, "12-stall-requests")


@pytest.mark.ci
def test_a_helpers_phone_is_a_till_across_restarts_until_the_owner_unpairs_it(cluster, open_page, stall):
    phone = pair_till(cluster, open_page, stall, "Mias Handy")

    lasting = [cookie for cookie in phone.context.cookies() if cookie["expires"] > 0]
    phone.close()
    cluster.run("restart", "console")
    till = open_page(cluster, "", "/", storage_state={"cookies": lasting}, **PHONE)
    with cluster.client("shop") as shop, cluster.client("alice") as alice:
        alice.approve(sell(till, shop, "4,20"), "alice@HDFC")
        button(till, "Nächster Verkauf").click()
        till.get_by_role("link", name="Zahlungen und Schicht").click()
        expect(till.locator("#shift strong")).to_have_text("4,20 €")
        alice.pay("alice@HDFC", "shop@HDFC", "1", "EUR", memo="Tee")
    expect(till.locator(".received li")).to_have_count(2)
    expect(till.locator("#shift strong")).to_have_text("4,20 €")
    check_step(till, "till-4-paid")
    assert_accessible(till)
    for page in (till, stall):
        page.on("dialog", lambda dialog: dialog.accept())
    button(till, "Neue Schicht beginnen").click()
    expect(till.locator("#shift strong")).to_have_text("0,00 €")
    till.get_by_role("link", name="Zurück zur Kasse").click()

    replicas = [node.pid for node in cluster.nodes().values() if node.node == "HDFC"]
    try:
        for pid in replicas:
            os.kill(pid, signal.SIGSTOP)
        expect(till.locator("#down-HDFC")).to_be_in_viewport()
        check_screen(till, "new", "till-5-bank-down")
    finally:
        for pid in replicas:
            os.kill(pid, signal.SIGCONT)
    expect(till.locator("#down-HDFC")).to_have_count(0)

    stall.goto("/account/tills")
    check_step(stall, "till-6-list")
    button(stall.locator(".tills li", has_text="Mias Handy"), "Entkoppeln").click()
    expect(till.locator("#unpaired")).to_be_visible()
    check_step(till, "till-7-unpaired")


def test_the_screen_warns_while_the_gateway_hangs_and_continues_after_the_failover(cluster, stall, request):
    # She logs in before the outage, because a login is retried for less time than a failover may take.
    request.addfinalizer((alice := cluster.client("alice")).close)

    def pay(memo):
        wait_until(
            lambda: alice.pay("alice@HDFC", "shop@HDFC", "1", "EUR", memo=memo).outcome == "committed", memo
        )
        expect(stall.locator(".received li").first).to_contain_text(memo)

    stall.goto("/account/receive/payments")
    pay("Kaffee")
    leader = cluster.leader("gateway")
    replicas = {name: node.pid for name, node in cluster.nodes().items() if node.node == "gateway"}
    try:
        for pid in replicas.values():
            os.kill(pid, signal.SIGSTOP)
        expect(stall.locator("#connection")).not_to_be_empty()
        check_step(stall, "13-stall-stale")
    finally:
        for name, pid in replicas.items():
            os.kill(pid, signal.SIGKILL if name == leader else signal.SIGCONT)
    pay("Kuchen")
    expect(stall.locator("#connection")).to_be_empty()


@pytest.mark.ci
def test_an_owner_is_told_before_and_after_that_a_new_password_stops_her_tills(cluster, open_page, stall):
    """It changes the stall's password, so it is the last test."""
    pair_till(cluster, open_page, stall, "Ole")
    stall.goto("/security")
    form = stall.locator("[action='/security/password']")
    expect(form.locator("#tills-stop")).to_be_visible()
    form.scroll_into_view_if_needed()
    check_step(stall, "till-5-password")
    for name, text in ("password", "shop123"), ("new_password", NEW_PASSWORD), ("repeated", NEW_PASSWORD):
        form.locator(f"[name={name}]").fill(text)
    form.get_by_role("button").click()
    stall.wait_for_url("**/security?changed=true")
    stall.goto("/account/tills")
    expect(stall.locator("#stopped")).to_contain_text("Ole")
    check_step(stall, "till-6-stopped")
