"""The system's Chromium, driven by Playwright, for the tests of the console."""

import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import Browser, Locator, Page, Request, expect, sync_playwright
lazy from axe_playwright_python.sync_playwright import Axe

from tests.support.running_cluster import RunningCluster
from tests.support.tools import skip_for_lack_of

_TIMEOUT_MS = 30_000
_FIND_SERIOUS_VIOLATIONS = """async options => (await axe.run(options)).violations
  .filter(({ impact }) => ["serious", "critical"].includes(impact))
  .flatMap(({ help, nodes }) => nodes.map(({ html }) => `${help}: ${html}`))"""


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    """Playwright keeps an event loop running in this thread, so asynchronous tests need another module."""
    with launch_chromium() as browser:
        yield browser


@contextmanager
def launch_chromium(*arguments: str) -> Iterator[Browser]:
    """Run Chromium with further command-line arguments, for a module that overrides the fixture `browser`."""
    # The shell is the same engine without the browser's own interface, which costs more than the pages do.
    program = shutil.which("chromium-headless-shell") or shutil.which("chromium")
    if program is None:
        skip_for_lack_of("chromium-headless-shell or chromium on the PATH")
    expect.set_options(timeout=_TIMEOUT_MS)
    with (
        sync_playwright() as playwright,
        playwright.chromium.launch(executable_path=program, args=arguments) as browser,
    ):
        yield browser


@pytest.fixture
def open_page(browser: Browser) -> Iterator[Callable[..., Page]]:
    """``open_page(cluster, user, path="/")`` logs a demo user in, or with "" nobody, and opens the path.

    Further options are those of `Browser.new_context`. A script's error or a violation of the content security
    policy fails the test.
    """
    contexts, errors = [], []

    def open_page(cluster: RunningCluster, user: str, path: str = "/", **options: Any) -> Page:
        context = browser.new_context(base_url=cluster.console_url, **options)
        contexts.append(context)
        context.set_default_timeout(_TIMEOUT_MS)
        context.on("weberror", lambda error: errors.append(str(error.error)))
        context.on("console", lambda line: errors.append(line.text) if "Security Policy" in line.text else None)
        if user:
            form = {"user": user, "password": f"{user}123"}
            response = context.request.post("/login", form=form, max_redirects=0)
            assert response.status == 303, response.text()
        page = context.new_page()
        page.goto(path)
        return page

    yield open_page
    for context in contexts:
        context.close()
    assert not errors


def assert_accessible(page: Page) -> None:
    """Require that axe-core has no serious finding, in the light and in the dark scheme."""
    # `Axe.run` would load the script for each scheme, and send back every result, which doubles the cost.
    if not page.evaluate("'axe' in window"):
        page.evaluate(Axe().axe_script)
    for scheme, rules in (("dark", {"runOnly": ["color-contrast", "link-in-text-block"]}), ("light", {})):
        page.emulate_media(color_scheme=scheme)
        serious = page.evaluate(_FIND_SERIOUS_VIOLATIONS, {"resultTypes": ["violations"], **rules})
        assert not serious, f"{page.url}, {scheme}: {serious}"


def assert_finished(page: Page) -> None:
    """Require that the page is accessible, and fits a narrow window."""
    page.set_viewport_size({"width": 380, "height": 800})
    assert page.evaluate("document.documentElement.scrollWidth") <= 380
    assert_accessible(page)


def button(page: Page, name: str) -> Locator:
    """Return the button with exactly this name."""
    return page.get_by_role("button", name=name, exact=True)


def unfold_logins(page: Page) -> None:
    """Show the password form and the providers, which the approval page folds."""
    page.locator("[name=password]:not([type=hidden])").wait_for(state="attached")
    for summary in page.locator(".other-logins:not([open]) summary").all():
        summary.click()


def is_submission(request: Request) -> bool:
    """Return whether a request sends a form. The click or key press before it may cause a report of activity."""
    return request.method == "POST" and not request.url.endswith("/activity")


def confirm(page: Page, reason: str) -> None:
    """Send an operator's form."""
    page.get_by_label("Reason").fill(reason)
    button(page, "Confirm").click()


PHONE = {"width": 390, "height": 844}


class Device:
    """A virtual authenticator of a page. It starts with ``credentials``, as if they had been synchronized."""

    def __init__(self, page, credentials=()):
        self._browser = page.context.new_cdp_session(page)
        self._browser.send("WebAuthn.enable")
        self.replace(credentials)

    def replace(self, credentials=()):
        """Unplug the authenticator, if there is one, and plug another in."""
        if hasattr(self, "_id"):
            self._send("removeVirtualAuthenticator")
        options = {"protocol": "ctap2", "transport": "usb", "hasResidentKey": True}
        options |= {"hasUserVerification": True, "isUserVerified": True}
        self._id = self._browser.send("WebAuthn.addVirtualAuthenticator", {"options": options})["authenticatorId"]
        for credential in credentials:
            self._send("addCredential", credential=credential)

    @property
    def credentials(self):
        return self._send("getCredentials")["credentials"]

    def misbehave(self, **bits):
        self._send("setResponseOverrideBits", **bits)

    def _send(self, method, **fields):
        return self._browser.send(f"WebAuthn.{method}", {"authenticatorId": self._id, **fields})


def look_at(page, name):
    assert_finished(page)
    page.set_viewport_size(PHONE)
    if folder := os.environ.get("SCREENSHOTS"):
        page.screenshot(path=Path(folder) / f"{name}.png", full_page=True)
