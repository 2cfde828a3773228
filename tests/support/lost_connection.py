"""Sends a form in the browser while the connection fails. The page's clock must be installed."""

from typing import NamedTuple

import pytest
from playwright.sync_api import Locator, expect

from tests.support.browser import is_submission

FAULTS = "request lost", "answer lost", "offline"

_SWALLOW_ANSWER_OF_UPLOAD = """() => {
  const fetch = window.fetch;
  window.fetch = async (url, request) => {
    if (!(request?.body instanceof FormData)) return fetch(url, request);
    window.fetch = fetch;
    await (await fetch(url, request)).text();
    return new Promise(() => {});
  };
}"""
"""`Route.fetch` leaves out the files, so the browser sends an upload itself."""


class Form(NamedTuple):
    """A form that is filled in. Its ``button`` moves ``amount``, and the page then shows ``outcome``."""

    button: Locator
    outcome: str
    amount: int
    has_passkey: bool = False


class Network:
    """Swallows the requests that would move money, without closing their connections, until it is repaired."""

    def __init__(self, form, loses_answer):
        self.page, self.swallowed = form.button.page, []
        self._form, self._loses_answer, self._is_broken = form, loses_answer, True
        self.page.route("**/*", self._route)
        if loses_answer:
            self.page.evaluate(_SWALLOW_ANSWER_OF_UPLOAD)

    def _route(self, route):
        is_confirmed = "x-passkey-credential" in route.request.headers or not self._form.has_passkey
        if not (self._is_broken and is_submission(route.request) and is_confirmed):
            route.fallback()
            return
        if self._loses_answer and not self.swallowed:
            if "multipart" in route.request.headers.get("content-type", ""):
                upload = route.request
                self.page.on("requestfinished", lambda it: it == upload and self.swallowed.append(route))
                route.fallback()
                return
            cookies = self.page.context.cookies()
            route.fetch()
            self.page.context.clear_cookies()  # They were part of the answer.
            self.page.context.add_cookies(cookies)
        self.swallowed.append(route)

    def wait_for_loss(self):
        for _ in range(1500):
            if self.swallowed:
                return
            self.page.wait_for_timeout(20)  # Playwright runs a route's handler only during one of its calls.
        pytest.fail("the form has sent nothing")

    def repair(self):
        self._is_broken = False


def wait_for_outcome(form):
    page = form.button.page
    outcome = (
        page.locator("h1, .receipt, #last-sale, .notice.green, #file, .card .spread")
        .filter(has_text=form.outcome)
        .first
    )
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


def press_despite(form, fault, has_happened_once):
    """Press the button during one of the `FAULTS`, and require that the page finds the outcome afterwards."""
    page = form.button.page
    expect(form.button).to_be_enabled()
    if fault == "offline":
        page.context.set_offline(True)
        form.button.click()
        expect(page.locator("#checking .while-offline")).to_be_visible()
        page.context.set_offline(False)
    else:
        network = lose(form, is_answer=fault == "answer lost")
        assert has_happened_once() == (fault == "answer lost")
        network.repair()
    wait_for_outcome(form)
    assert has_happened_once()
