"""Retakes the pictures of the console, the approval page, the wallet and the till: `make screenshot`."""

import re
import shlex
import shutil
import tempfile
from base64 import b64encode
from pathlib import Path
from urllib.parse import urljoin

from playwright.sync_api import Browser, Page, expect, sync_playwright

from interbank import MandateTerms
from tests.support.browser import button
from tests.support.running_cluster import ROOT, RunningCluster, call

_IMAGES = ROOT / "docs/images"
_PASSWORD = "violet tram at noon"
_CHART_MS = 18_000
"""How long the load runs before the kill, so that the charts have something to show."""


def take_console(browser: Browser, cluster: RunningCluster) -> None:
    page = browser.new_page(viewport={"width": 1280, "height": 900})
    page.goto(cluster.console_url)
    button(page, "Log in as dave").click()
    page.get_by_role("switch", name="Demo load").click()
    page.wait_for_timeout(_CHART_MS)
    page.get_by_role("button", name="Kill ICICI").click()
    page.mouse.move(0, 0)
    expect(page.locator("#ledgers")).to_contain_text("checked after the last fault")
    expect(page.locator("#toast")).to_be_empty()
    charts = page.locator("#charts").bounding_box()
    assert charts
    page.set_viewport_size({"width": 1280, "height": round(charts["y"] + charts["height"]) + 14})
    page.screenshot(path=_IMAGES / "console.png")
    page.close()


def take_approval(browser: Browser, cluster: RunningCluster) -> None:
    """Show a payment, its receipt and a mandate side by side."""
    terms = MandateTerms(per_charge_minor=19_900, per_period_minor=19_900, period="month")
    with cluster.client("shop") as shop:
        order = shop.create_payment_request("shop@HDFC", "250.00", "INR", description="Two bags of coffee")
        club = shop.create_payment_request("shop@HDFC", "199.00", "INR", description="Tea club", mandate=terms)
    page = browser.new_page(viewport={"width": 390, "height": 700})
    approve = page.locator("form.approval .primary")
    page.goto(order.url)
    button(page, "Log in as alice").click()
    expect(approve).to_be_enabled()
    shots = [page.screenshot(full_page=True, animations="disabled")]
    approve.click()
    expect(page.locator(".short-reference")).to_be_visible()
    shots.append(page.screenshot(full_page=True, animations="disabled"))
    page.goto(club.url)
    button(page, "Log in as alice").click()
    expect(approve).to_be_enabled()
    shots.append(page.screenshot(full_page=True, animations="disabled"))
    images = "".join(f'<img src="data:image/png;base64,{b64encode(shot).decode()}">' for shot in shots)
    sheet = browser.new_page()
    sheet.set_content(f'<main style="display: inline-flex; align-items: start; gap: 14px">{images}</main>')
    sheet.locator("main").screenshot(path=_IMAGES / "approval.png")


def _open_phone(browser: Browser, url: str) -> Page:
    page = browser.new_page(viewport={"width": 390, "height": 572}, device_scale_factor=2)
    page.goto(url)
    return page


def _activate(browser: Browser, invitation: str) -> Page:
    page = _open_phone(browser, invitation)
    for name in "new_password", "repeated":
        page.locator(f"[name={name}]").fill(_PASSWORD)
    button(page, "Set the password").click()
    expect(page.get_by_role("link", name="Send money")).to_be_visible()
    return page


def take_wallet(browser: Browser, invitation: str) -> None:
    page = _activate(browser, invitation)
    page.get_by_role("link", name="Send money").click()
    page.locator("[name=payee]").fill("cafe@FEST")
    button(page, "Continue").click()
    page.locator("[name=amount]").fill("3.50")
    button(page, "Pay").click()
    expect(page.locator(".short-reference")).to_be_visible()
    page.goto(urljoin(invitation, "/"))
    expect(page.get_by_text("Lakeside Café")).to_be_visible()
    page.screenshot(path=_IMAGES / "wallet.png", animations="disabled")


def take_till(browser: Browser, invitation: str) -> None:
    """Pair a second phone with the invited stall, and show the code of a sale on it."""
    owner = _activate(browser, invitation)
    owner.goto(urljoin(invitation, "/account/tills"))
    owner.locator("[name=name]").fill("Counter 1")
    owner.locator("[name=password]").fill(_PASSWORD)
    button(owner, "Show a code").click()
    till = _open_phone(browser, owner.locator(".secret").inner_text())
    button(till, "Use this phone as a till").click()
    till.locator("[name=amount]").fill("3.50")
    button(till, "Show a code").click()
    expect(till.get_by_text("Not paid yet")).to_be_visible()
    till.screenshot(path=_IMAGES / "till.png", animations="disabled")


def take_closed_loop(browser: Browser, parent: Path) -> None:
    """Follow the README's closed loop, including its steps in the browser."""
    section = (ROOT / "README.md").read_text().partition("## Run a closed loop")[2].partition("\n```\n")[0]
    init, *commands = map(shlex.split, re.findall(r"(?m)^\$ \S+/cluster (.*)", section))
    call(parent, *init).check_returncode()
    folder = parent / init[1]
    try:
        output = "".join(call(folder, *command).stdout for command in commands)
        cafe, anna = re.findall(r"\S+/activate#\S+", output)[-2:]
        take_wallet(browser, anna)
        take_till(browser, cafe)
    finally:
        call(folder, "down")


def main() -> None:
    expect.set_options(timeout=60_000)
    with (
        tempfile.TemporaryDirectory() as folder,
        sync_playwright() as playwright,
        playwright.chromium.launch(
            executable_path=shutil.which("chromium-headless-shell") or shutil.which("chromium")
        ) as browser,
    ):
        take_closed_loop(browser, Path(folder))
        with RunningCluster(Path(folder, "demo"), is_web=True) as cluster:
            cluster.run("up")
            take_approval(browser, cluster)
            take_console(browser, cluster)


if __name__ == "__main__":
    main()
