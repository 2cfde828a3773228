"""The idle timeout, with a fake clock and a gateway that accepts every token."""

import asyncio
import re
import time
from types import SimpleNamespace

import httpx
import pytest
from fastapi import APIRouter, Request

from interbank.names import PeerKind
from nodes.common.clock import clock as process_clock
from nodes.web.base import sessions
from nodes.web.base.pages import live
from nodes.web.base.state import Console
from nodes.web.customers.app import CUSTOMER_SCREENS, Screens, create_app
from tests.support.console_options import console_options
from tests.support.credentials import Authority
from tests.support.pages import LoginStub
from tests.support.retention import is_retained
from tests.support.timing import run_ready_tasks

TIMEOUT_S = 900
CONSOLE, APPROVAL = "/activity", f"/pay/{'a' * 43}/activity"


@pytest.fixture
def clock(clock, monkeypatch):
    clock.now_s = int(time.time())
    monkeypatch.setattr(process_clock, "now_s", clock)
    return clock


@pytest.fixture
def start_replica(tmp_path, clock):
    """Return a function that starts a console without any memory of sessions, and returns its browser."""
    server, router = SimpleNamespace(tls=Authority(tmp_path).tls(PeerKind.CLIENT, "console")), APIRouter()

    @router.get("/minutes")
    async def stream_minutes(request: Request, _: sessions.CurrentSession):
        minutes = iter(range(1, 61))

        async def pass_a_minute():
            clock.now_s += 60
            return f"minute {next(minutes)}"

        return await live(request, pass_a_minute, interval_s=0)

    def start(cookies=None, timeout_s=TIMEOUT_S):
        sessions._sessions.clear()
        console = Console(console_options(f"--idle-timeout={timeout_s}s"), server, LoginStub())
        app = create_app(console, asyncio.Event(), [Screens([], [router]), CUSTOMER_SCREENS])
        return httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost", cookies=cookies)

    return start


@pytest.fixture
async def browser(start_replica):
    browser = start_replica()
    await browser.post("/login", data={"user": "alice", "password": "alice123"})
    return browser


async def act(browser, path):
    """Report activity, as the page's script does. The cookie contains the CSRF token, so a thief knows it too."""
    kind = "session" if path == CONSOLE else "checkout"
    [cookie] = (value for name, value in browser.cookies.items() if name.startswith(kind))
    return await browser.post(path, data={"csrf_token": cookie.split(".")[-3]})


async def is_valid(browser, path):
    return {200: True, 401: False}[(await browser.get(path)).status_code]


@pytest.mark.slow
async def test_the_console_keeps_no_token_between_requests(start_replica):
    async def visit() -> str:
        async with start_replica() as browser:
            await browser.post("/login", data={"user": "alice", "password": "alice123"})
            assert await is_valid(browser, CONSOLE)
            [cookie] = (value for name, value in browser.cookies.items() if name.startswith("session"))
        return cookie.split(".")[2][::-1]

    backwards = await visit()
    await run_ready_tasks()
    assert not is_retained(backwards)


@pytest.mark.parametrize("path", [CONSOLE, APPROVAL])
async def test_a_session_ends_one_timeout_after_the_last_activity_at_any_replica(
    browser, start_replica, clock, path
):
    for _ in range(3):
        clock.now_s += TIMEOUT_S - 1
        browser = start_replica(browser.cookies)
        assert (await act(browser, path)).is_success
    clock.now_s += TIMEOUT_S - 1
    assert await is_valid(browser, path)
    clock.now_s += 1
    assert not await is_valid(browser, path)


async def test_no_page_extends_a_session(browser, clock):
    clock.now_s += TIMEOUT_S - 1
    for path in ("/", "/login", CONSOLE, APPROVAL):
        assert not (await browser.get(path)).is_error
    clock.now_s += 1
    assert (await is_valid(browser, CONSOLE), await is_valid(browser, APPROVAL)) == (False, False)


@pytest.mark.parametrize("path", [CONSOLE, APPROVAL])
async def test_no_copy_of_an_idle_cookie_revives_it_even_at_a_new_replica_with_a_longer_timeout(
    browser, start_replica, clock, path
):
    first = httpx.Cookies(browser.cookies)
    clock.now_s += 60
    await act(browser, path)
    deadline = clock.now_s = clock.now_s + TIMEOUT_S
    edited = {
        name: value.replace(f".{deadline}.", f".{deadline + 60}.") for name, value in browser.cookies.items()
    }
    assert edited != dict(browser.cookies)
    for copy in (first, browser.cookies, edited):
        thief = start_replica(copy, timeout_s=3600)
        assert (await act(thief, path)).status_code == 401
        assert not await is_valid(thief, path)


@pytest.mark.parametrize(
    ("active", "other", "is_extended"), [(CONSOLE, APPROVAL, True), (APPROVAL, CONSOLE, False)]
)
async def test_the_console_extends_the_approval_pages_cookie_but_not_the_other_way_round(
    browser, clock, active, other, is_extended
):
    clock.now_s += TIMEOUT_S - 1
    await act(browser, active)
    clock.now_s += 1
    assert await is_valid(browser, other) == is_extended


async def test_a_stream_delivers_nothing_from_the_deadline_on(browser):
    assert re.findall(r"minute (\d+)", (await browser.get("/minutes")).text)[-1] == "14"


@pytest.mark.parametrize("idle_s", [TIMEOUT_S, 12 * 3600])
async def test_the_login_page_explains_the_timeout_and_leads_back(browser, clock, idle_s):
    assert "inactive" not in (await browser.get("/login")).text
    clock.now_s += idle_s
    page = await browser.get("/security", headers={"Accept": "text/html"}, follow_redirects=True)
    assert "You were logged out because you were inactive" in page.text
    assert 'action="/login?next=%2Fsecurity"' in page.text
