"""Open pages time out in a browser. tests/unit/nodes/web/base/test_idle_timeout.py has the exact rules."""

import httpx
import pytest
from playwright.sync_api import expect

from tests.support.browser import assert_finished, button
from tests.support.running_cluster import DEADLINE_S, RunningCluster, with_setting
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

EXPLANATION = "You were logged out because you were inactive"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with RunningCluster(tmp_path_factory.mktemp("idle"), is_web=True, has_sbi=False) as cluster:
        config = cluster.folder / "cluster.yaml"
        config.write_text(with_setting(config.read_text(), "console", "idle_timeout: 12s"))
        cluster.run("up")
        yield cluster


def read_form(page, selector):
    return page.locator(selector).first.evaluate("form => Object.fromEntries(new FormData(form))")


def count_payments(cluster, user):
    with cluster.client(user) as client:
        return len(list(client.history()))


def test_a_page_that_updates_itself_times_out_and_its_late_form_pays_nothing(cluster, open_page):
    before, page = count_payments(cluster, "alice"), open_page(cluster, "alice", "/account?kind=payment")
    link = page.request.get("/send?payee=bob@HDFC").url
    form = read_form(page, "form[action='/logout']") | {"bank": "ICICI", "amount": "1"}
    expect(page.get_by_text(EXPLANATION)).to_be_visible()
    assert page.request.post(link, form=form, max_redirects=0).status == 303
    assert count_payments(cluster, "alice") == before
    assert_finished(page)

    button(page, "Log in as alice").click()
    expect(page).to_have_url("/account?kind=payment")
    assert page.request.post(link, form=form, max_redirects=0).status == 303
    form |= read_form(page, "form[action='/logout']")  # the new session's CSRF token
    assert all(page.request.post(link, form=form).ok for _ in range(2))
    assert count_payments(cluster, "alice") == before + 1


def test_typing_in_one_tab_keeps_another_current_after_the_first_cookie_has_expired(cluster, open_page):
    watching = open_page(cluster, "bob", "/account")
    first = {cookie["name"]: cookie["value"] for cookie in watching.context.cookies()}
    typing = watching.context.new_page()
    typing.goto("/account/api-keys")

    def type_and_check(condition):
        typing.locator("[name=name]").press("x")
        return condition()

    with httpx.Client(base_url=cluster.console_url, cookies=first, trust_env=False, timeout=DEADLINE_S) as copy:
        wait_until(lambda: type_and_check(lambda: copy.get("/activity").status_code == 401), "the copy to expire")
    cluster.shell("charlie", "pay bob@HDFC 1 from ICICI memo later")
    wait_until(lambda: type_and_check(watching.get_by_text("later").count), "the stream to show the payment")
    assert typing.locator("[name=name]").input_value().startswith("x")


def test_a_stall_that_nobody_touches_outlasts_the_timeout(cluster, open_page):
    stall, later = open_page(cluster, "shop", "/account/receive"), open_page(cluster, "shop", "/account")
    expect(later.get_by_text(EXPLANATION)).to_be_visible()
    cluster.shell("charlie", "pay shop@HDFC 1 from ICICI memo tea")
    stall.get_by_role("link", name="Incoming payments").click()
    expect(stall.locator(".received")).to_contain_text("tea")
    assert stall.request.get("/activity").ok


def test_the_approval_page_times_out_and_a_late_approval_pays_nothing(cluster, open_page):
    with cluster.client("shop") as shop:
        url = shop.create_payment_request("shop@HDFC", "250", "INR", description="Coffee").url
    before, page = count_payments(cluster, "alice"), open_page(cluster, "alice", url)
    form = read_form(page, "form.approval")
    expect(button(page, "Pay with a passkey")).to_be_visible()
    assert EXPLANATION in page.request.post(url, form=form).text()

    button(page, "Log in as alice").click()
    expect(page.get_by_role("heading", name="Choose an account")).to_be_visible()
    assert count_payments(cluster, "alice") == before
    button(page, "Pay ₹250.00").click()
    expect(page.get_by_role("heading", name="You paid ₹250.00")).to_be_visible()
    assert count_payments(cluster, "alice") == before + 1
