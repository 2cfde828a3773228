"""A member calls the office, and staff find her, her balance and her payments.

To save a screenshot of every page, set the environment variable SCREENSHOTS to a directory.
"""

import os
from pathlib import Path

import pytest
from playwright.sync_api import expect

from nodes.core.short_references import short_reference
from tests.support.browser import assert_accessible
from tests.support.running_cluster import RunningCluster

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

CONTACT = "anna.schmidt@students.campus.example, 48213"


@pytest.fixture
def cluster(tmp_path):
    with RunningCluster(tmp_path, is_web=True, has_sbi=False) as cluster:
        cluster.run("up")
        yield cluster


def check_page(page, name):
    if folder := os.environ.get("SCREENSHOTS"):
        page.screenshot(path=Path(folder, f"{name}.png"))
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), name
    assert_accessible(page)


@pytest.mark.ci
def test_an_auditor_finds_a_member_among_her_namesakes_and_sees_her_money_with_a_bank_down(cluster, open_page):
    cluster.run("user", "set", "alice", "--display-name", "Anna Schmidt", "--contact", CONTACT)
    cluster.run("user", "add", "m2", "--invite", "--display-name", "Anna Schmidt", "--contact", "anna@example.org")
    cluster.run("account", "deposit", "alice@ICICI", "20", "--reason", "cash", "--id", "cash-1")
    with cluster.client("alice") as alice:
        alice.pay("alice@ICICI", "bob@HDFC", "1", "INR")
        alice.pay("alice@ICICI", "shop@HDFC", "9999999", "INR")
        lunch = alice.pay("alice@ICICI", "shop@HDFC", "6.90", "INR")
        [balance] = [balance for balance in alice.balances().balances if balance.account == "alice@ICICI"]
    page = open_page(cluster, "eve", "/users?q=schmidt", viewport={"width": 390, "height": 900})
    expect(page.locator("tbody tr")).to_contain_text([CONTACT, "invited"])
    check_page(page, "users")
    for path in "accounts", "payments":
        page.goto(f"{cluster.console_url}/{path}?q=alice")
        expect(page.locator("tbody tr").first).to_contain_text("Anna Schmidt")
        check_page(page, path)

    for name in "member", "member-with-a-bank-down":
        page.goto(f"{cluster.console_url}/users/alice")
        expect(page.locator("h1")).to_have_text("Anna Schmidt")
        expect(page.locator(".contact")).to_contain_text(CONTACT)
        newest = page.locator("tbody tr").first
        expect(newest).to_contain_text(short_reference(lunch.transaction_id))
        expect(newest.get_by_role("link")).to_have_attribute("href", f"/payments/{lunch.transaction_id}")
        check_page(page, name)
        card = page.locator(".stats .card", has_text="alice@ICICI")
        if name == "member":
            expect(card).to_contain_text(f"{balance.available_minor / 100:,.2f}")
            cluster.run("chaos", "pause", "ICICI", "--hold")
    expect(card).to_contain_text("unavailable")
    cluster.run("chaos", "resume", "ICICI")
