"""The trial in the guide to pretix. Unlike the other tests, it uses SQLite, plain HTTP and a running timer."""

import re
import subprocess

import pytest
from playwright.sync_api import expect

from tests.integrations.shops.pretix.shop import (
    check_out,
    clean_environment,
    log_in_as_staff,
    refund_in_back_office,
    save_settings,
    visiting,
)
from tests.integrations.shops.shop_support import (
    ShopCluster,
    Totals,
    log_in_to_approve,
    require_environment,
    wait_until_listening,
)
from tests.support.browser import button
from tests.support.running_cluster import ROOT
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(600)]

GUIDE = (ROOT / "docs/how-to/pretix.md").read_text()


@pytest.fixture
def cluster(tmp_path_factory):
    python, folder = require_environment(".venv-pretix"), tmp_path_factory.mktemp("trial")
    with (
        ShopCluster(tmp_path_factory.mktemp("cluster"), payment_timeout_s=4) as cluster,
        (folder / "log").open("w") as log,
    ):
        port = cluster.ports["8000"]
        cluster.add_origin(f"http://localhost:{port}")
        command = [python, ROOT / "integrations/shops/pretix/trial.py", folder / "data", port]
        with subprocess.Popen(command, env=clean_environment(), stdout=log, stderr=log) as trial:
            try:
                wait_until_listening(int(port), trial, folder / "log")
                yield cluster
            finally:
                trial.kill()
    assert "Traceback" not in (folder / "log").read_text()


def test_a_newcomer_connects_sells_and_refunds_while_a_bank_is_away(cluster, browser):
    settings_url, shop_url, orders_url = map(cluster.with_own_ports, re.findall(r"<(http://localhost.*?)>", GUIDE))
    api_key = cluster.shell_json("shop", re.search(r"'(key create .*)'", GUIDE)[1])["secret"]
    with visiting(browser) as page:
        page.goto(settings_url)
        log_in_as_staff(page)
        save_settings(page, cluster.api_url, api_key, cluster.ca.read_text())
        expect(page.get_by_text("Your changes have been saved.")).to_be_visible()

        page.goto(shop_url)
        check_out(page)
        log_in_to_approve(page)
        with cluster.killing_at("HDFC", "bank.decision.received"):
            button(page, "Pay ₹250.00").click(no_wait_after=True)
        # A receipt that answers the click returns to the shop by itself, maybe before the bank is back.
        link = page.locator("a:not([data-follow])", has_text="Return to Example Shop")
        thanks = page.get_by_text("We successfully received your payment.")
        link.or_(thanks).wait_for()
        if link.count():
            link.click()
        expect(thanks).to_be_visible()
        with page.expect_download():
            page.get_by_role("button", name=re.compile("Download|PDF")).first.click()

        code = page.url.split("/order/")[1].split("/")[0]
        page.goto(orders_url)
        page.get_by_role("link", name=code).click()
        cluster.run("chaos", "pause", "HDFC", "--hold")
        try:
            refund_in_back_office(page)
            expect(page.get_by_text("pretix retries this refund automatically.")).to_be_visible()
        finally:
            cluster.run("chaos", "resume", "HDFC")
        wait_until(lambda: "in transit" not in page.request.get(page.url).text(), "the refund is done")
    assert Totals(25_000, 25_000) in cluster.ledger().values()
