"""Retakes the README's picture of the console: `make screenshot`."""

import shutil
import tempfile
from pathlib import Path

from playwright.sync_api import expect, sync_playwright

from tests.support.running_cluster import ROOT, RunningCluster

_CHART_MS = 18_000
"""How long the load runs before the kill, so that the charts have something to show."""


def main() -> None:
    expect.set_options(timeout=60_000)
    with (
        tempfile.TemporaryDirectory() as folder,
        RunningCluster(Path(folder), is_web=True) as cluster,
        sync_playwright() as playwright,
        playwright.chromium.launch(
            executable_path=shutil.which("chromium-headless-shell") or shutil.which("chromium")
        ) as browser,
    ):
        cluster.run("up")
        page = browser.new_page(viewport={"width": 1280, "height": 900}, color_scheme="light")
        page.goto(cluster.console_url)
        page.get_by_role("button", name="Log in as dave").click()
        page.get_by_role("switch", name="Demo load").click()
        page.wait_for_timeout(_CHART_MS)
        page.get_by_role("button", name="Kill ICICI").click()
        page.mouse.move(0, 0)
        expect(page.locator("#ledgers")).to_contain_text("checked after the last fault")
        expect(page.locator("#toast")).to_be_empty()
        charts = page.locator("#charts").bounding_box()
        assert charts
        page.set_viewport_size({"width": 1280, "height": round(charts["y"] + charts["height"]) + 14})
        page.screenshot(path=ROOT / "docs/images/console.png")


if __name__ == "__main__":
    main()
