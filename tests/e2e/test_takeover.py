"""What an operator and a victim can do after a theft, on a whole cluster. The tests run in order."""

import json
import re

import httpx
import pytest
from playwright.sync_api import expect

from interbank import MandateTerms, Unauthenticated
from tests.support.browser import assert_finished, button, confirm
from tests.support.running_cluster import RunningCluster

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

TERMS = MandateTerms(per_charge_minor=90_000, per_period_minor=90_000, period="day")
NEW_PASSWORD = "plover-quince-Xylem"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with RunningCluster(tmp_path_factory.mktemp("takeover"), is_web=True, has_sbi=False) as cluster:
        cluster.run("up")
        yield cluster


def grant(cluster, payer):
    with cluster.client("shop") as shop, cluster.client(payer) as client:
        link = shop.create_payment_request("shop@HDFC", "1", "INR", mandate=TERMS).url
        account = client.balances().balances[0].account
        return client.approve(link, account, grants_mandate=True, password=f"{payer}123").mandate_id


def charge(cluster, mandate_id):
    with cluster.client("shop") as shop:
        return shop.charge(mandate_id, "1", "INR").reason


def test_a_password_change_lists_the_mandates_and_an_operator_revokes_and_resets(cluster, open_page):
    first, second, third, fourth = (grant(cluster, "bob") for _ in range(4))
    page = open_page(cluster, "bob", "/security")
    page.on("dialog", lambda dialog: dialog.accept())
    page.get_by_label("Current password").fill("bob123")
    for field in page.get_by_label(re.compile("^New password")).all():
        field.fill(NEW_PASSWORD)
    button(page, "Change password").click()
    listed = page.get_by_role("list", name="Mandates").get_by_role("listitem")
    expect(listed).to_have_count(4)
    assert_finished(page)
    button(listed.first, "Revoke").click()
    expect(listed).to_have_count(3)

    page = open_page(cluster, "dave", "/users/bob")
    assert_finished(page)
    form = page.get_by_role("form", name=f"Revoke {third}")
    form.get_by_label("Reason").fill("unknown merchant")
    button(form, "Revoke").click()
    expect(page.locator("#receipt")).to_have_text("Revoked a mandate of bob")
    cluster.run("user", "revoke-mandate", "bob", second)
    cluster.run("user", "passwd", "bob", "--keep-mandates", stdin=NEW_PASSWORD)
    mandates = json.loads(cluster.run("user", "mandates", "bob", "-o", "json").stdout)["mandates"]
    assert [mandate["revoked_by"] for mandate in mandates] == ["bob", "@operator", "@operator", ""]
    assert f"revoked the mandate {first}" in cluster.run("user", "passwd", "bob", stdin=NEW_PASSWORD).stderr
    assert {charge(cluster, mandate_id) for mandate_id in (first, second, third, fourth)} == {"mandate_revoked"}


def test_a_secured_account_stays_so_after_a_restore_and_a_recovery(cluster, open_page, tmp_path):
    cluster.run("user", "set", "alice", "--merchant", "Alice's Attic")
    mandate_id = grant(cluster, "alice")
    with cluster.client("alice") as thief:
        key = thief.create_api_key("left behind", "read", password="alice123").key
        link = thief.create_payment_request("alice@HDFC", "5", "INR").url
        reserved = thief.authorize("alice@ICICI", "shop@HDFC", "7", "INR")
    cluster.run("backup", str(tmp_path / "backup"))

    report = json.loads(cluster.run("user", "secure", "alice", "--reason", "phished", "-o", "json").stdout)
    assert (report["ended_api_key_ids"], report["cancelled_requests"]) == ([key.id], 1)
    assert [mandate["mandate_id"] for mandate in report["revoked_mandates"]] == [mandate_id]
    assert [payment["payment_id"] for payment in report["open_authorizations"]] == [reserved.payment_id]
    page = open_page(cluster, "dave", "/users/alice?verb=secure")
    confirm(page, "again")
    expect(page.get_by_role("list", name="Open authorizations")).to_contain_text("₹7.00 from alice@ICICI")
    assert_finished(page)
    cluster.run(*report["next_steps"][0].split()[1:])
    assert "still open" not in cluster.run("user", "secure", "alice", "--reason", "once more").stderr

    def assert_secured():
        with pytest.raises(Unauthenticated):
            cluster.client("alice")
        assert "no password" in cluster.run("user", "ls", "alice").stdout
        assert charge(cluster, mandate_id) == "mandate_revoked"
        assert "invalidated" in cluster.run("user", "keys", "alice").stderr
        assert httpx.get(f"{link}/status", trust_env=False).text != "open"
        cluster.run("audit")

    assert_secured()
    cluster.run("down")
    cluster.run("restore", "--yes", str(tmp_path / "backup"))
    cluster.run("up")
    cluster.run("user", "enable", "alice", "--reason", "checked after the restore")
    assert_secured()
    cluster.run("down")
    for path in (cluster.folder / "state").glob("gateway.db*"):
        path.unlink()
    cluster.run("recover", "--yes")
    cluster.run("up")
    assert_secured()
