"""The choice of a language, its formats, the operator's links, and the check of the catalogues."""

import asyncio
from datetime import UTC, datetime
from types import SimpleNamespace

import httpx
import lxml.html
import pytest
from babel import Locale
from babel.messages import Catalog
from fastapi import APIRouter, Request

from interbank.names import PeerKind
from interbank.v1 import access_pb2, checkout_pb2, payment_pb2
from nodes.core.kinds import Kind
from nodes.presentation.mandates import PERIODS, describe_period
from nodes.web.base import formats, sessions
from nodes.web.base.i18n import ENGLISH, _, current_locale, negotiate
from nodes.web.base.pages import live, load_templates, page
from nodes.web.base.state import Console
from nodes.web.customers.app import CUSTOMER_SCREENS, Screens, create_app
from orchestrator.config.schema import OperatorConfig
from tests.support.console_options import console_options
from tests.support.credentials import Authority
from tests.support.pages import ALICE, LoginStub
from tests.support.translations import catalogue_problems, unmarked_text

LINKS = {"help_url": "mailto:a@x.org", "imprint_url": "https://x.org/i", "privacy_url": "https://x.org/p?a&b"}
LOGIN = {"user": "alice", "password": "alice123"}

router = APIRouter()


@router.get("/layout")
async def layout(request: Request, session: sessions.CurrentSession):
    return page(request, "layout.html.j2")


@router.get("/stream")
async def stream(request: Request, session: sessions.CurrentSession):
    words = ["paid", "open"]

    async def next_word():
        await asyncio.sleep(0)
        session.has_ended = len(words) == 1
        return _(words.pop())

    return await live(request, next_word, interval_s=0)


@router.get("/bug")
async def bug():
    raise RuntimeError


@pytest.fixture
def config():
    links = (f"--{name.replace('_', '-')}={url}" for name, url in LINKS.items())
    return console_options("--time-zone=Europe/Berlin", "--operator-name=<Uni>", *links)


@pytest.fixture
def browser(tmp_path, config):
    server = SimpleNamespace(tls=Authority(tmp_path).tls(PeerKind.CLIENT, "console"))
    screens = [Screens([], [router]), CUSTOMER_SCREENS]
    app = create_app(Console(config, server, LoginStub()), asyncio.Event(), screens)
    transport = httpx.ASGITransport(app, raise_app_exceptions=False)
    headers = {"accept": "text/html", "accept-language": "de-DE,de;q=0.9"}
    return httpx.AsyncClient(transport=transport, base_url="http://localhost", headers=headers)


@pytest.mark.parametrize(
    ("header", "language"),
    [
        ("", "en"),
        ("DE-at", "de"),
        ("en-GB,de", "en"),
        ("zz, en;q=0.5, de; q=0.8", "de"),
        ("de;q=0", "en"),
        ("de-CH,de;q=0", "en"),
        ("*,../de,de;q=nan,-,;", "en"),
    ],
)
def test_the_most_preferred_available_language_is_chosen(header, language):
    assert str(negotiate(header)) == language


async def test_concurrent_visitors_each_get_their_own_language(browser):
    pages = await asyncio.gather(
        *(browser.get("/login", headers={"accept-language": tag}) for tag in ("de", "zz"))
    )
    assert [lxml.html.fromstring(shown.text).findtext(".//h1") for shown in pages] == ["Anmelden", "Log in"]
    assert {shown.headers["vary"] for shown in pages} == {"Accept-Language"}


@pytest.mark.parametrize("path", ["/login", "/activate", "/pay/mistyped", "/nowhere", "/bug"])
async def test_every_kind_of_page_has_its_language_and_the_operators_name_and_links(browser, path):
    html = lxml.html.fromstring((await browser.get(path)).text)
    assert html.get("lang") == "de"
    assert "<Uni>" in html.body.text_content()
    assert html.xpath("//footer//a/@href") == list(LINKS.values())


@pytest.mark.parametrize(("role", "language"), [("CUSTOMER", "de"), ("OPERATOR", "en"), ("AUDITOR", "en")])
async def test_only_a_customers_pages_are_translated(browser, monkeypatch, role, language):
    monkeypatch.setitem(ALICE, "role", access_pb2.Role.Value(f"ROLE_{role}"))
    await browser.post("/login", data=LOGIN)
    shown = (await browser.get("/layout")).raise_for_status()
    assert lxml.html.fromstring(shown.text).get("lang") == language


async def test_later_events_of_a_stream_keep_its_language(browser):
    await browser.post("/login", data=LOGIN)
    assert "data: bezahlt" in (await browser.get("/stream")).text


@pytest.mark.parametrize(
    ("expression", "english", "german"),
    [
        ("123450|money('EUR')", "€1,234.50", "1.234,50 €"),
        ("(-5)|money('EUR')", "-€0.05", "-0,05 €"),
        ("(2**63 - 1)|money('EUR')", "€92,233,720,368,547,758.07", "92.233.720.368.547.758,07 €"),
        ("1234|money('ISK')", "ISK 1,234", "1.234 ISK"),
        ("1230|money('IQD')", "IQD 1.230", "1,230 IQD"),
        ("at|time", "2026-03-02 00:04:05", "02.03.2026, 00:04:05"),
        ("at|time('%-d %B %Y')", "2 March 2026", "2. März 2026"),
        ("at|time('%H:%M %Z')", "00:04 CET", "00:04 CET"),
        ("'month'|describe_period", "calendar month", "Kalendermonat"),
        (
            "namespace(kind='deposit', is_payout=false, memo='Bank transfer of 2026-03-02')|memo",
            "Bank transfer of 2 Mar 2026",
            "Überweisung vom 02.03.2026",
        ),
        ("'open'|term", "open", "offen"),
        ("'open'|kind_term", "open", "Kontoeröffnung"),
        ("_('Log in as %(user)s', user='<b>')", "Log in as &lt;b&gt;", "Als &lt;b&gt; anmelden"),
    ],
)
def test_one_template_formats_values_for_each_language(config, expression, english, german):
    template, shown = load_templates().from_string("{{ " + expression + " }}"), []
    for locale in (Locale("de"), ENGLISH):
        current_locale.set(locale)
        shown.append(template.render(config=config, at=datetime(2026, 3, 1, 23, 4, 5, tzinfo=UTC)))
    assert [text.replace("\N{NO-BREAK SPACE}", " ") for text in shown] == [german, english]


def test_every_code_that_a_page_shows_as_a_word_is_in_the_catalogues():
    enums = payment_pb2.Outcome, payment_pb2.AccountStatus, checkout_pb2.MandateStatus
    enums += checkout_pb2.PaymentRequestStatus, checkout_pb2.PaymentState
    codes = [name.rpartition("_")[2] for enum in enums for name, number in enum.items() if number]
    codes += [*Kind.__members__, *map(describe_period, PERIODS)]
    assert {code.lower().replace("_", " ") for code in codes} <= formats.TERMS


@pytest.mark.parametrize(
    ("key", "value"),
    [("help_url", "javascript:alert(1)"), ("privacy_url", "x.org"), ("name", " "), ("name", "a\nb")],
)
def test_an_unusable_name_or_link_is_refused(key, value):
    with pytest.raises(ValueError, match=key):
        OperatorConfig(**{key: value})


@pytest.mark.parametrize(
    ("translation", "is_valid"),
    [
        ("<b>%(amount)s</b> zahlen", True),
        ("", False),
        ("<b>Zahlen</b>", False),
        ("<b>%(betrag)s</b> zahlen", False),
        ("<b>%(amount)s</b> zu 100 %", False),
        ("<b>%(amount)s zahlen", False),
        ('<b>%(amount)s</b> "zahlen"', False),
    ],
)
def test_the_check_finds_missing_and_damaged_translations(translation, is_valid):
    catalogue = Catalog("de")
    catalogue.add("Pay <b>%(amount)s</b>", translation)
    assert any(catalogue_problems(catalogue)) != is_valid


@pytest.mark.parametrize(
    ("template", "is_marked"),
    [
        ("<b class='{{ 'red' if a }}'>{{ _('Pay') }}</b> · {% trans %}to {{ b }}{% endtrans %}", True),
        ("{# english #}Chaos{# endenglish #}<code>cluster up</code>", True),
        ("{# english #}Chaos{# endenglish #}pay", False),
        ("{% macro m() %}{% if a %}{% else %}pay{% endif %}{% endmacro %}", False),
        ("{{ _('paid') if a else 'open' }}", False),
        ("<input placeholder='name'>", False),
        ("<html><body data-text-lost='lost'>", False),
        ("{{ button('Pay') }}", False),
        ("{{ _('Do %(what)s', what='Pay') }}", False),
    ],
)
def test_the_check_finds_text_that_is_not_marked(template, is_marked):
    assert any(unmarked_text(template)) != is_marked
