"""The wallet tells a member how to top up, as soon as the administrator has applied the settings.

To save a screenshot of every step, set the environment variable SCREENSHOTS to a directory.
"""

import os
import re
from pathlib import Path

import pytest
import segno
from playwright.sync_api import expect

from nodes.core.funding.top_up import find_references, reference_of
from tests.support.browser import assert_accessible
from tests.support.replicated import ReplicatedCluster

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

IBAN, HOLDER, TEXT = "DE89 3704 0044 0532 0130 00", "Studierendenwerk Köln", "Pay <b>cash</b> at the library."


@pytest.fixture
def cluster(tmp_path):
    with ReplicatedCluster(tmp_path, is_web=True, has_sbi=False, lease_duration="3s") as cluster:
        config = tmp_path / "cluster.yaml"
        text = re.sub(r"(?m)^ *(demo|currency): .*\n", "", config.read_text())
        config.write_text(f"{text}\ncurrency: EUR\nliveness: {{hung_after: 5m}}\n")
        cluster.run("up")
        yield cluster


def check_step(page, name):
    if folder := os.environ.get("SCREENSHOTS"):
        page.screenshot(path=Path(folder, f"{name}.png"), full_page=True)
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")


@pytest.mark.ci
def test_a_member_sees_the_iban_of_her_own_bank_with_her_reference_and_a_code(cluster, open_page, tmp_path):
    page = open_page(cluster, "alice", "/account/top-up", viewport={"width": 390, "height": 700}, locale="de-DE")
    expect(page.locator(".top-up .notice")).to_be_visible()
    page.goto("/account")
    expect(page.locator("#top-up")).to_have_count(0)

    config = tmp_path / "cluster.yaml"
    settings = f"    iban: {IBAN}\n    account_holder: {HOLDER}\n    top_up_text: {TEXT}\n"
    config.write_text(re.sub(r"(?m)^  HDFC:\n", rf"\g<0>{settings}", config.read_text()))
    cluster.run("apply", "--add-only")
    expect(page.locator("#top-up")).to_be_visible()
    check_step(page, "wallet")

    page.goto("/to/shop@HDFC")
    expect(page.locator("#top-up")).to_have_count(0)
    page.locator("[name=amount]").fill("90000")
    page.locator("[name=bank][value=HDFC]").check()
    page.locator(".approval .primary").click()
    expect(page.locator("#top-up")).to_be_visible()
    check_step(page, "declined")
    page.locator("#top-up").click()
    expect(page.get_by_text(TEXT)).to_be_visible()
    check_step(page, "top-up")
    holder, iban, reference = page.locator(".transfer code").all_inner_texts()
    assert (holder, iban, find_references(reference)) == (HOLDER, IBAN, {reference_of("alice@HDFC")})
    payload = f"BCD\n002\n1\nSCT\n\n{HOLDER}\n{IBAN.replace(' ', '')}\n\n\n{reference_of('alice@HDFC')}"
    drawing = segno.make_qr(payload.encode(), error="M", boost_error=False).svg_inline(light="#fff")
    assert page.locator(".qr-code path").last.get_attribute("d") in drawing
    assert_accessible(page)

    cluster.run("account", "deposit", "alice@HDFC", "90000", "--id=cash", "--reason=cash")
    page.go_back()
    expect(page.locator("#funded")).to_be_visible()
    expect(page.locator(".notice.red, #top-up")).to_have_count(0)
    check_step(page, "funded")
    page.go_forward()
    page.locator("#back").click()
    expect(page.locator("[name=amount]")).to_have_value(re.compile(r"90\.?000"))
    expect(page.locator(".notice.red")).to_have_count(0)
    page.goto("/account/top-up?payment=//elsewhere.example")
    expect(page.locator("#back")).to_have_count(0)
    assert "all records agree" in cluster.run("audit").stdout
