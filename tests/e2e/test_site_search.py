"""The documentation site's own search, in a real browser, finds the guide that a reader is looking for."""

import subprocess
from pathlib import Path

import pytest
from playwright.sync_api import expect

from tests.support.browser import browser  # noqa: F401

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]


@pytest.fixture(scope="module")
def search_page():
    """Build the site, unless it is newer than every page, as it is in `make test-all`."""
    index = ROOT / "build/site/searchindex.js"
    if not index.exists() or any(
        page.stat().st_mtime > index.stat().st_mtime for page in ROOT.glob("docs/**/*.md")
    ):
        subprocess.run(["make", "--old-file=setup", "docs"], cwd=ROOT, check=True)
    return index.with_name("search.html").as_uri()


@pytest.mark.parametrize(
    ("query", "guide"),
    [("forgot password", "accounts"), ("webhook retry", "webhooks"), ("change currency", "configuration")],
)
def test_the_right_guide_is_among_the_first_three_results(browser, search_page, query, guide):  # noqa: F811
    with browser.new_page() as page:
        page.goto(f"{search_page}?q={query}")
        expect(page.locator(".search-summary")).not_to_be_empty()
        links = [link.get_attribute("href") for link in page.locator("ul.search > li > a").all()[:3]]
    assert f"docs/how-to/{guide}.html" in [link.partition("#")[0] for link in links], links
