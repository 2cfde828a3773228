"""Every field of every form explains a wrong entry to a person, beside the field and in the page's language.

If you add a form or a field, `test_every_field_of_every_template_is_tried` fails until one of the functions
``open_*`` leads to it. Give the field an acceptable value in `VALID`, unless it may stay as the page has it.
"""

import gc
import json
import re
from uuid import uuid4

import pytest
from anyio.from_thread import start_blocking_portal

from interbank import MandateTerms
from interbank.v1.admin_pb2 import AddUserRequest
from nodes.core.closed_loop.bank_transfers import State
from nodes.core.models import Kind
from nodes.web.base.pages import load_templates
from nodes.web.options import ConsoleOptions
from orchestrator.admin.client import connect_gateway
from orchestrator.admin.registry.apply import apply_additions
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.ports import reserve_port
from tests.support import camt
from tests.support.authenticator import Authenticator
from tests.support.forms import MarkFields, find_forms, list_sources
from tests.support.pages import Visitor, serve_console
from tests.support.recalls import accept_recall
from tests.support.registry import cached_hash
from tests.support.running_cluster import RunningCluster

# The console, which runs in this process, leaves the temporary files of uploads to the garbage collector.
UNCLOSED_UPLOADS = pytest.mark.filterwarnings("ignore:Unclosed file <tempfile.Spooled:ResourceWarning")
pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.cluster, UNCLOSED_UPLOADS]

WRONG = "9" * 2000, "a\x01\u202eb", "", "0", "1,250", "a,b", "abc"
"""Those that a text field accepts come last, because a form that has succeeded may be used up."""
VALID = {
    "amount": "1,50",
    "float_amount": "100",
    "reason": "Test",
    "name": "new",
    "merchant_name": "New Stall",
    "iban": "IBAN: DE02-1203-0000-0000-2020-51",
    "holder": "Pia Berg",
    "new_password": "plover-quince-Xylem",
    "repeated": "plover-quince-Xylem",
    "operator_password": "dave123",
    "disposition": "1",
    "reference": "RTGS 1",
    "scope": "read",
    "url": "https://shop.example/hook",
}
JARGON = re.compile(r"\b[a-z]+(?:_[a-z]+)+\b|\bminor\b|U\+[0-9A-F]{4}|(?<![\w-])--[a-z][a-z-]*", re.IGNORECASE)
"""Matches the name of an API's field, a code point, or a command's option."""
SAME_ROUTE_AS_ANOTHER_FORM = {"first_passkey.html.j2"}
"""This page follows a login at a provider, and posts the fields of the security page to the same route."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    def load_marked_templates(*packages):
        templates = load_templates(*packages)
        templates.add_extension(MarkFields)
        return templates

    with RunningCluster(tmp_path_factory.mktemp("entries"), is_web=True, has_sbi=False) as cluster:
        file, account = cluster.folder / "users.json", {"HDFC": "9,000.00"}
        added = {name: {"role": "customer", "accounts": account} for name in ("pia", "kim", "lea")} | {
            "desk": {"role": "customer", "accounts": account, "merchant": {"name": "Desk", "cashier": True}},
            "olga": {"role": "operator"},
        }
        users = [{"name": name, "password_hash": cached_hash(f"{name}123")} | it for name, it in added.items()]
        file.write_text(json.dumps({"users": json.loads(file.read_text())["users"] + users}))
        path, address = cluster.folder / "cluster.yaml", f"localhost:{reserve_port()}"
        own, iban = (
            cluster.console_url.removeprefix("http://"),
            f"    iban: {camt.IBAN}\n    account_holder: Union\n",
        )
        text = path.read_text().replace(f"address: {own}", f"replicas: ['{own}']\n  address: {address}")
        path.write_text(text.replace("  HDFC:\n", f"  HDFC:\n{iban}") + "\nliveness: {hung_after: 5m}\n")
        cluster.run("up")
        cluster.config, cluster.url = load_config(path), f"http://{address}"
        with pytest.MonkeyPatch.context() as patch, start_blocking_portal() as portal:
            patch.setattr("nodes.web.customers.app.load_templates", load_marked_templates)
            patch.setattr(ConsoleOptions, "offers_new_link", True)
            with (
                serve_console(portal, cluster.config, address) as (cluster.gateway, _),
                connect_gateway(cluster.config) as cluster.admin,
                cluster.client("alice") as cluster.alice,
                cluster.client("shop") as cluster.shop,
            ):
                yield cluster
    gc.collect()


class Staff(Visitor):
    """A visitor whose pages are always in English."""


def log_in(cluster, user, kind=Visitor):
    visitor = kind(cluster.url)
    assert visitor.post("/login", user=user, password=f"{user}123").status == 303
    return visitor


def forms_at(visitor, *paths, **valid):
    for path in paths:
        page = visitor.get(path)
        while page.location:
            page = page.follow()
        assert page.status == 200, (path, page)
        yield from find_forms(page, VALID | valid)


def open_public_pages(cluster):
    visitor = Visitor(cluster.url)
    yield from forms_at(visitor, "/login", "/new-link", "/to/shop@HDFC", user="lea", password="lea123")
    invited = cluster.admin.call(
        AddUserRequest(name="ida", role="ROLE_CUSTOMER", invite=True, actor="dave", reason="New")
    )
    for token in invited.link.token, f"c{invited.link.token[1:]}":  # The second link asks for a code.
        yield from find_forms(visitor.post("/activate", token=token), VALID)


def open_wallet(cluster):
    paths = "/account", "/account/statement", "/account/payout", "/send", "/send?payee=bob@HDFC", "/security"
    yield from forms_at(log_in(cluster, "pia"), *paths, password="pia123")
    yield from forms_at(log_in(cluster, "desk"), "/account/desk")

    kim = log_in(cluster, "kim")
    form = kim.get("/security").form("/passkeys", name="Phone", password="kim123")
    form.submit({"X-Passkey-Created": Authenticator(cluster.url).create(form.submit().response.json()["options"])})
    yield from forms_at(kim, "/security")


def open_stall(cluster):
    shop, sale = log_in(cluster, "shop"), cluster.alice.pay("alice@HDFC", "shop@HDFC", "500", "INR")
    terms = MandateTerms(per_charge_minor=50_000, per_period_minor=50_000, period="day")
    asked = cluster.shop.create_payment_request("shop@HDFC", "1", "INR", mandate=terms)
    granted = cluster.alice.approve(asked.url, "alice@HDFC", grants_mandate=True, password="alice123")
    mandate = {"period": "day", "per_charge": "1", "per_period": "2"}
    paths = "receive", "requests", "takings", "takings/search?q=alice", "tills", "api-keys", "webhooks"
    paths += f"mandates/{granted.mandate_id}", f"payments/{sale.transaction_id}/actions"
    yield from forms_at(shop, *(f"/account/{path}" for path in paths), password="shop123", **mandate)

    link = shop.get("/account/tills").form(name="Till", password="shop123").submit().texts(".secret")[0]
    (till := Visitor(cluster.url)).post("/till/pair", token=link.partition("#")[2], is_confirmed="true")
    yield from forms_at(till, "/till")


def open_members(cluster, dave):
    yield from forms_at(dave, "/users", "/users/_new", "/users/_new?verb=add&name=new", "/users/_leave/list")
    yield from forms_at(dave, "/users/_new/merchant?kind=cashier", "/users/_import/file")
    yield from forms_at(dave, "/users/lea", "/users/lea/leave", "/users/lea/lost-phone")
    yield from forms_at(dave, "/users/lea?verb=display-name", "/users/lea?verb=invite", "/users/desk")
    yield from forms_at(dave, "/users/shop")
    cluster.alice.create_api_key("Key", ["read"], password="alice123")
    yield from forms_at(dave, "/users/alice")


def statement(*bookings, **balances):
    entries = (booking.replace('"EUR"', '"INR"') for booking in bookings)
    return camt.file_of(*entries, currency="INR", **balances)


def open_money(cluster, dave):
    sale = cluster.alice.pay("alice@ICICI", "shop@HDFC", "50", "INR")
    yield from forms_at(dave, "/payments", "/accounts", "/audit-log", f"/reversals/{sale.transaction_id}")
    yield from forms_at(dave, f"/recalls/{accept_recall(cluster, sale.transaction_id, '1')}")
    yield from forms_at(dave, "/accounts/lea@HDFC", "/accounts/lea@HDFC?verb=deposit&amount=1")
    yield from forms_at(dave, "/drawers/desk@HDFC", "/drawers/desk@HDFC?resize=true")
    window = dave.get("/settlement").form("/close").submit().location

    def add_debt(found):
        found.window.debts.add(debtor="SBI", creditor="HDFC", amount_minor="1", currency="INR")

    with cluster.gateway.intercepting("GetWindow", edit=add_debt):
        yield from forms_at(dave, window, debt="SBI/HDFC")

    def add_file(preview):
        preview.run.pain_version = "09"
        preview.payouts.add(state="PAYOUT_STATE_PLANNED", account="lea@HDFC", amount_minor=1)

    cluster.run("payout", "confirm-account", "--bank=HDFC", "--no-statements")
    with cluster.gateway.intercepting("PreviewPayoutRun", edit=add_file):
        yield from forms_at(dave, "/payouts/new?bank=HDFC")

    def add_payout(listed):
        listed.payouts.add(state="PAYOUT_STATE_RETURNED", id="a", name="Lea", iban="DE1", run_id="a")

    with cluster.gateway.intercepting("ListPayouts", edit=add_payout):
        yield from forms_at(dave, "/payouts", payout="a", resolution="paid_by_hand")

    def add_deposit(listed):
        listed.transactions.add(transaction_id=sale.transaction_id, account="lea@HDFC", amount_minor=1)

    with cluster.gateway.intercepting("ListRescued", edit=add_deposit):
        yield from forms_at(dave, "/drawers/rescued", id=sale.transaction_id)

    def add_hold(collected):
        hold = collected.transactions.add(bank="HDFC").hold
        hold.kind, hold.currency = Kind.PAYMENT, "INR"
        hold.key.payment_id, hold.key.payer, hold.key.epoch = lost.bytes, "lea", 1

    lost = uuid4()
    with cluster.gateway.intercepting("CollectInDoubt", edit=add_hold):
        yield from forms_at(dave, f"/in-doubt/HDFC/{lost}?of=lea&epoch=1&verb=abort")


def open_statements(cluster, dave):
    def upload(content):
        return next(form for form in forms_at(dave, "/top-ups", file=content) if "statement" in form.url)

    first = upload(statement(camt.booking(camt.DAY, "5", "lunch"))).with_answer()
    yield first
    first.submit()
    yield upload(statement(camt.booking("2026-12-30", "5", "gap"), opening="77")).with_answer()
    yield from forms_at(dave, "/top-ups", file=b"account,amount\nlea@HDFC,1\n")
    yield from forms_at(dave, "/top-ups/several?verb=dismiss&kind=all")

    def lack_statements(found, final_date):
        found.statements.confirmable_date, found.statements.final_date = camt.DAY, final_date
        found.statements.is_current = False
        found.corrections.add(id="a")

    for final_date in "", camt.DAY:
        with cluster.gateway.intercepting(
            "GetPayoutEvidence", edit=lambda it, day=final_date: lack_statements(it, day)
        ):
            yield from forms_at(dave, "/payouts/evidence?bank=HDFC")

    def add_debit(found):
        found.entries.add(id="a", state=State.PAYOUT_MISMATCH).entry.currency = "INR"

    with cluster.gateway.intercepting("GetPayoutEvidence", edit=add_debit):
        yield from forms_at(dave, "/payouts/evidence?bank=HDFC", entry="a")
    credit = dave.get("/top-ups").attribute("#unmatched tbody a", "href")
    yield from forms_at(dave, credit, f"{credit}?account=lea@HDFC")

    def recall(transfer):
        transfer.state, transfer.entry.is_reversal, transfer.entry.is_credit = State.REVERSAL, True, False

    def dismiss(transfer):
        transfer.state, transfer.is_open, transfer.entry.is_credit = State.DISMISSED, False, True

    def debit(transfer):
        transfer.state, transfer.is_open, transfer.can_be_settlement = State.DEBIT, False, True

    for change in recall, dismiss, debit:
        with cluster.gateway.intercepting(
            "ListUnmatchedTransfers", edit=lambda it, edit=change: edit(it.transfers[0])
        ):
            yield from forms_at(dave, credit)


@pytest.fixture(scope="module")
def forms(cluster):
    """Return each form once. Staff's changes then wait for a second operator, so they leave every form usable."""
    dave = log_in(cluster, "dave", Staff)
    found = [*open_public_pages(cluster), *open_wallet(cluster), *open_stall(cluster)]
    found += [*open_members(cluster, dave), *open_money(cluster, dave), *open_statements(cluster, dave)]
    apply_additions(cluster.config.model_copy(update={"second_approver": True}), "dave")
    dave.get("/accounts/lea@HDFC?verb=deposit&amount=7").form(reason="Test").submit()
    found += forms_at(
        log_in(cluster, "olga", Staff), dave.get("/proposals").attribute("a[href^='/proposals/']", "href")
    )
    return list({(form.url, form.sources): form for form in found}.values())


def test_every_field_of_every_template_is_tried(forms):
    missing = list_sources().difference(*(form.sources for form in forms))
    missing = {source for source in missing if source.partition(":")[0] not in SAME_ROUTE_AS_ANOTHER_FORM}
    assert not missing, f"no page of this test shows {sorted(missing)}"


def read_text(page):
    """Return what a person reads, without the commands that the demo teaches or that are for administrators."""
    if page.code:
        return page.response.json()["detail"]
    for element in page.select(".command, .technical, script"):
        element.drop_tree()
    return " ".join(page.select("html")[0].itertext())


def read_explanation(page):
    """Return the field beside which a page explains a mistake, and the explanation."""
    if page.code:
        return page.response.json().get("field"), page.response.json()["detail"]
    if page.select("[data-field]"):
        return page.attribute("[data-field]", "data-field"), page.texts("[data-field]")[0]
    return None, " ".join(page.texts(".notice.red, .toast, .narrow > p:first-of-type"))


@pytest.mark.parametrize("typed", ["Pia Berg", "104821", "pai@HDFC", "pia@gmail", "shop@HDFC", "desk@HDFC"])
def test_a_cashier_stays_at_the_desk_unless_she_has_entered_a_member(cluster, typed):
    [form] = forms_at(log_in(cluster, "desk"), "/account/desk")
    page = form.submit(payee=typed)
    assert (page.status, read_explanation(page)[0], page.texts("h1")) == (400, "payee", ["Cash desk"])
    assert form.submit(payee="Pia@hdfc").follow().follow().select("[data-top-up]")


def test_a_payer_learns_why_she_cannot_pay_herself_or_an_email_address(cluster):
    desk = log_in(cluster, "desk")
    assert "yourself" in desk.get("/send", payee="desk@HDFC").follow().text
    assert read_explanation(desk.get("/send", payee="jonas@gmail"))[0] == "payee"
    unknown = desk.get("/to/jonas@gmail").follow()
    assert (len(unknown.select(".notice.red")), unknown.select("form.approval")) == (1, [])


def test_staff_may_write_a_decimal_comma(cluster):
    dave, sale = log_in(cluster, "dave"), cluster.alice.pay("alice@HDFC", "shop@HDFC", "12.40", "INR")
    assert dave.get("/payments", amount="12,40").select(f"[href*='{sale.transaction_id}']")
    with cluster.gateway.intercepting("HandInCash") as requests:
        dave.get("/drawers/desk@HDFC").form(amount="145,50", reason="Evening").submit()
    assert [request.amount_minor for request in requests] == [14550]


def find_faults(form, name, text):
    """Submit a form with ``text`` in one field, and yield what is wrong with the answer."""
    kind = form.fields[name].get("type", "text")
    entry = {name: text.encode() if kind == "file" else text}
    if name == "new_password":
        entry["repeated"] = text
    page = form.submit(**entry)
    field, explanation = read_explanation(page)
    if page.status >= 500:
        yield f"has the status {page.status}: {explanation}"
    shown = read_text(page) if page.status >= 400 else explanation  # The audit log's records do quote the API.
    shown = re.sub(r"txn_[\w-]+", "", shown)  # A random ID may look like the name of a field.
    if jargon := set(JARGON.findall(shown)) - set(JARGON.findall(read_text(form.page))):
        yield f"shows {jargon}: {explanation}"
    if re.match(rf"(?i)({'|'.join(form.values)}|{name}|memo):", explanation.replace(" ", "_")):
        yield f"begins with the name of a field: {explanation}"
    # A browser itself refuses what is not a date or a number, and the mistakes in a list have line numbers.
    is_mistake = page.status == 400 or (page.status == 403 and kind == "password")
    is_list = kind == "file" or (form.fields[name].tag == "textarea" and page.select("#errors"))
    if not is_mistake or is_list or kind in ("date", "datetime-local", "number"):
        return
    if field not in form.fields:
        yield f"is not explained beside a field: {field}: {explanation}"
    kept = [element.value for element in page.select(f"[name={name}][data-source]")]
    if page.select("main") and kind != "password" and text.isprintable() and text not in kept:
        yield f"loses what was typed: {explanation}"
    if not isinstance(form.page.visitor, Staff) and read_explanation(form.submit("de", **entry))[1] == explanation:
        yield f"is not translated: {explanation}"


def test_every_wrong_entry_is_explained_to_a_person(forms):
    fields = [(form, name) for form in forms for name in form.fields]
    # Wrong passwords come last, because they soon block the user's right password too.
    passwords = [(form, name) for form, name in fields if form.fields[name].get("type") == "password"]
    others = [field for field in fields if field not in passwords]
    faults = [
        f"{form} with {name}={text[:9]!r} {fault}"
        for group in (others, passwords)
        for text in WRONG
        for form, name in group
        for fault in find_faults(form, name, text)
    ]
    assert not faults, "\n".join(sorted(faults))
