"""A semester's members help themselves by mail, in a cluster made by `cluster init` with a real mail server.

To save screenshots, set the environment variable SCREENSHOTS to a directory.
"""

import re
from types import SimpleNamespace

import pytest
from playwright.sync_api import expect

from orchestrator.config.cluster_yaml import load_config
from tests.support.browser import PHONE, Device, button, look_at
from tests.support.pages import HOSTILE, Visitor
from tests.support.running_cluster import call
from tests.support.smtp import SmtpServer, link_in
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(400)]

INIT = "init", "--name=Campus Pay", "--currency=EUR", "--time-zone=UTC", "--bank=UNI", "--free-ports"
ANNA, JONAS, MISTYPED = "anna@campus.example", "jonas@campus.example", "jonas@campsu.example"
MEMBERS = f"""name,bank,display_name,email,language
m1,UNI,Anna Schmidt,{ANNA},de
m2,UNI,Jonas Weber,{MISTYPED},en
m3,UNI,Mia Braun,mia@campus.example,
"""
FORGOTTEN, PASSWORD = "seven green lanterns", "violet tram at noon"


@pytest.fixture
def campus(tmp_path):
    def run(*arguments):
        done = call(folder, *arguments)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    (folder := tmp_path / "campus").mkdir()
    run(*INIT)
    with SmtpServer(tmp_path / "smtp") as smtp:
        smtp.configure(folder)
        smtp.refused[MISTYPED] = "550 5.1.1 No such user"
        try:
            run("up")
            wallet_url, console_url = (
                f"http://{it.address}" for it in load_config(folder / "cluster.yaml").console.replicas
            )
            yield SimpleNamespace(run=run, smtp=smtp, wallet_url=wallet_url, console_url=console_url)
        finally:
            call(folder, "down")


class Office:
    """Two operators with passkeys. ``clicks`` counts the links and buttons that they have pressed."""

    def __init__(self, campus, open_page):
        self.clicks = 0
        self.olga, self.omar = (open_page(campus, "", "/login") for _ in range(2))
        for name, page in ("olga", self.olga), ("omar", self.omar):
            Device(page)
            page.goto(re.search(r"http\S+", campus.run("user", "add", name, "--role=operator", "--invite"))[0])
            button(page, "Create a passkey").click()
            page.get_by_role("link", name="Log in").click()
            button(page, "Log in with a passkey").click()
            expect(button(page, "Log out")).to_be_visible()

    def press(self, page, *names):
        for name in names:
            self.clicks += 1
            page.get_by_role("link", name=name).or_(page.get_by_role("button", name=name)).first.click()

    def propose_and_accept(self, reason):
        """Send Olga's form, and let Omar accept it. Return the clicks since the previous change."""
        self.olga.get_by_label("Reason").fill(reason)
        self.clicks += 1
        self.olga.locator("form:has([name=reason]) button").first.click()
        link = self.olga.get_by_role("link", name="View the proposal").get_attribute("href")
        self.press(self.omar, "Proposals")
        self.clicks += 1
        self.omar.locator(f"main a[href='{link}']").first.click()
        self.press(self.omar, "Accept")
        expect(self.omar.locator("h1 + .badge")).to_have_text("done")
        self.olga.goto(link)
        clicks, self.clicks = self.clicks, 0
        return clicks

    def await_mail_state(self, user, state):
        def is_shown():
            self.olga.goto(f"/users/{user}")
            return self.olga.locator("#mail .badge").all_inner_texts() == [state]

        wait_until(is_shown, f"the mail of {user} is {state}")
        look_at(self.olga, f"member-mail-{state}")


def choose_password(page, link, password):
    page.goto(link)
    for field in "new_password", "repeated":
        page.locator(f"[name={field}]").fill(password)
    look_at(page, f"activation-{password.split()[0]}")
    page.locator("[action='/activate/password'] button").click()
    page.wait_for_url("**/account")


def log_in(campus, user, password):
    return Visitor(campus.wallet_url).post("/login", user=user, password=password).status


def forget_the_password(campus, phone, used_link):
    """Return the link that Anna asks for, after she has tried her invitation and her address."""
    phone.context.clear_cookies()
    phone.goto(used_link)
    expect(phone.get_by_role("link", name="Neuen Link anfordern")).to_be_visible()
    look_at(phone, "link-used")
    phone.goto("/login")
    phone.locator("[name=user]").fill(ANNA)
    phone.locator("[name=password]").fill("what was it")
    button(phone, "Anmelden").click()
    expect(phone.locator("main [role=alert]")).to_contain_text("E-Mail-Adresse")
    look_at(phone, "login-with-address")
    phone.get_by_role("link", name="Neuen Link anfordern").click()
    phone.locator("[name=address_or_name]").fill(ANNA.upper())
    look_at(phone, "new-link")
    button(phone, "Link senden").click()
    expect(phone.locator("main [role=status]")).to_be_visible()
    look_at(phone, "new-link-sent")
    return link_in(campus.smtp.wait_for(ANNA, 2))


def test_members_are_invited_and_replace_a_forgotten_password_without_an_operator(campus, open_page):
    office, smtp = Office(campus, open_page), campus.smtp
    olga = office.olga
    office.press(olga, "Users", "Import members")
    file = {"name": "members.csv", "mimeType": "text/csv", "buffer": MEMBERS.encode()}
    olga.get_by_label("CSV file").set_input_files(file)
    office.press(olga, "Preview")
    assert office.propose_and_accept("winter semester") == 7

    invitation = smtp.wait_for(ANNA)
    assert "m1" in invitation.get_content()
    office.await_mail_state("m1", "sent")
    wallet = SimpleNamespace(console_url=campus.wallet_url)
    phone = open_page(wallet, "", "/login", locale="de-DE", viewport=PHONE)
    choose_password(phone, link_in(invitation), FORGOTTEN)
    link = forget_the_password(campus, phone, link_in(invitation))
    assert log_in(campus, "m1", FORGOTTEN) == 303
    choose_password(phone, link, PASSWORD)
    assert [log_in(campus, "m1", password) for password in (FORGOTTEN, PASSWORD)] == [401, 303]
    assert "/activate" not in smtp.wait_for(ANNA, 3).get_content()

    # A mistyped address is shown to staff, and its correction gets the invitation.
    office.await_mail_state("m2", "rejected")
    office.press(olga, "Users")
    expect(olga.locator("#rejected li")).to_contain_text([MISTYPED])
    look_at(olga, "users-rejected")
    office.press(olga, "Jonas Weber", "Change the name or email")
    olga.locator("[name=contact]").fill(JONAS)
    look_at(olga, "address-form")
    assert office.propose_and_accept("mistyped") == 7
    assert "/activate#" in link_in(smtp.wait_for(JONAS))
    olga.goto("/users")
    expect(olga.locator("#rejected")).to_have_count(0)

    # Neither operator sees a link that they have ordered.
    olga.goto("/users/m2?verb=invite")
    office.propose_and_accept("he called")
    token = link_in(smtp.wait_for(JONAS, 2)).partition("#")[2]
    for page in olga, office.omar:
        expect(page.locator("#mailed")).to_be_visible()
        assert token not in page.content()
    look_at(olga, "proposal-mailed")

    # A lost phone holds the mailbox too.
    olga.goto("/users/m1/lost-phone")
    office.propose_and_accept("lost her phone")
    link = re.search(r"http\S+/activate#\w+", olga.content())[0]
    code = office.omar.locator("main code").first.inner_text()
    fields = {"token": link.partition("#")[2], "code": code, "new_password": FORGOTTEN, "repeated": FORGOTTEN}
    assert Visitor(campus.wallet_url).post("/activate/password", **fields).status == 200
    office.await_mail_state("m1", "turned off")
    office.press(olga, "Restore mailed links")
    office.propose_and_accept("new phone")
    office.await_mail_state("m1", "on")

    answers = [
        Visitor(campus.wallet_url).post("/new-link", address_or_name=typed)
        for typed in ("m3", "olga", "nobody@campus.example", HOSTILE)
    ]
    assert {(answer.status, answer.location, answer.text) for answer in answers} == {(303, "/new-link?sent", "")}
    smtp.wait_for("mia@campus.example", 2)
