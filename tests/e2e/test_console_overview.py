"""Overview and Chaos in a browser."""

import re
import subprocess
from contextlib import contextmanager, suppress
from types import SimpleNamespace

import httpx
import pytest
from playwright.sync_api import expect

from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.ports import reserve_port
from orchestrator.supervisor.confinement import CredentialCopies
from orchestrator.supervisor.lifecycle.planner import make_plan
from tests.support.browser import assert_accessible
from tests.support.running_cluster import RunningCluster, environment
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, browser):
    with RunningCluster(tmp_path_factory.mktemp("cluster"), is_test=True, is_web=True) as cluster:
        cluster.run("up")
        yield cluster


@contextmanager
def exported_console(cluster, folder, *, demo):
    """Run a second console, which has no supervisor in its folder and the standard profile."""
    text = (cluster.folder / "cluster.yaml").read_text().replace("profile: test", "")
    (folder / "cluster.yaml").write_text(text if demo else text.replace("\ndemo: true", ""))
    for name in ("certs", "users.json"):
        (folder / name).symlink_to(cluster.folder / name)
    [spec] = (node for node in make_plan(load_config(folder / "cluster.yaml")).nodes if node.role == "console")
    (folder / "state").mkdir()
    CredentialCopies(spec.copies).update()
    address = f"localhost:{reserve_port()}"

    def is_ready():
        with suppress(httpx.TransportError):
            return httpx.get(f"http://{address}/readyz", trust_env=False)

    (folder / "logs").mkdir()
    with subprocess.Popen([*spec.command, "--listen", address], env=environment()) as process:
        try:
            wait_until(is_ready, "the console")
            yield SimpleNamespace(console_url=f"http://{address}")
        finally:
            process.kill()


def button(page, name):
    return page.get_by_role("button", name=name, exact=True)


def post(page, action):
    token = page.locator("[name=csrf_token]").first.input_value()
    return page.request.post("/chaos", form={"action": action, "csrf_token": token})


def wait_for_payments(cluster):
    """Return once every worker of the load could have paid again."""
    log = cluster.folder / "logs" / "transactions.json"

    def count():
        return log.read_bytes().lower().count(b'"committed"')

    before = count()
    wait_until(lambda: count() > before + 35, "more payments")


def test_a_click_kills_a_bank_in_the_middle_of_a_payment_and_the_load_outlives_faults(cluster, open_page):
    # Without a graphics card, the moving dots would take more of the processor than the whole cluster.
    page = open_page(cluster, "dave", reduced_motion="reduce")
    switch = page.get_by_role("switch", name="Demo load")
    expect(switch).not_to_be_checked()
    switch.click()
    expect(switch).to_be_checked()
    wait_for_payments(cluster)

    # The button covers the node. It is absent while the supervisor is slow to report, and a click would be lost.
    page.locator("#node-ICICI", has=button(page, "Kill ICICI")).click()
    expect(page.locator("#toast")).to_contain_text("./cluster chaos kill ICICI")
    expect(page.locator("#node-ICICI")).to_contain_text("Recovered after")
    expect(page.locator(".chart").first).to_have_attribute("data-chart", re.compile("ICICI down"))
    hits = page.locator("#affected li", has_text="ICICI down").get_by_role("link")
    payment = open_page(cluster, "dave", hits.first.get_attribute("href"))

    def shows_outage(url):
        payment.goto(url)  # an error page, if a node is slow to answer
        return payment.locator("main svg .outage").count() > 0

    # The list may begin with a payment that ICICI had posted, and whose answer was still on its way.
    wait_until(
        lambda: any(map(shows_outage, hits.evaluate_all("links => links.map(link => link.href)"))),
        "a payment that the kill has interrupted",
    )
    expect(payment.locator("main")).to_contain_text("Demo load")
    payment.close()

    cluster.shell("alice", "logout everywhere")
    button(page, "Kill gateway").press("Enter")
    expect(page.locator("#events")).to_contain_text(re.compile(r"gateway\s*terminated"))
    wait_for_payments(cluster)
    expect(page.locator(".clients")).to_contain_text("per second")
    switch.click()
    expect(page.locator(".clients")).to_contain_text("Idle")
    # Only now, because under load a busy machine misses health checks, and each of those is a later fault.
    expect(page.locator("#ledgers")).to_contain_text(
        re.compile("add up, as of.*38,000.00 INR.*after the last fault", re.S)
    )
    expect(page.locator("#warnings")).not_to_contain_text("demo load")
    assert_accessible(page)
    balances = cluster.shell_json("bob", "balance")["balances"]
    assert abs(sum(each["posted_minor"] for each in balances) - 700_000) < 5_250, "one amount for each worker"


@pytest.mark.ci
def test_pauses_and_cuts_are_shown_and_healed(cluster, open_page):
    page = open_page(cluster, "dave", "/chaos", viewport={"width": 380, "height": 800}, reduced_motion="reduce")
    for injection, remedy in (("Pause SBI", "Resume SBI"), ("Cut link to HDFC", "Heal link to HDFC")):
        button(page, injection).click()
        button(page, remedy).click()
        expect(button(page, injection)).to_be_visible()

    button(page, "Pause SBI").click()
    expect(page.locator("#node-SBI")).to_contain_text("Paused")
    button(page, "Cut link to HDFC").click()
    expect(page.locator(".tall .is-cut")).to_have_count(1)
    assert page.evaluate("document.documentElement.scrollWidth") <= 380
    assert_accessible(page)
    button(page, "Heal all").click()
    expect(page.locator("#toast")).to_contain_text("Healed: partition gateway->HDFC, pause SBI")
    expect(page.locator(".is-cut")).to_have_count(0)
    assert [post(page, action).status for action in ("kill console", "kill", "cut gateway")] == [400] * 3


def test_without_demo_and_a_supervisor_the_overview_works_and_chaos_is_refused(cluster, open_page, tmp_path):
    with exported_console(cluster, tmp_path, demo=False) as console:
        page = open_page(console, "dave")
        expect(page.locator(".replica", has_text=": serving")).to_have_count(4)
        expect(page.locator("#ledgers")).to_contain_text("38,000.00 INR")
        expect(page.locator("#attention")).not_to_contain_text(re.compile("Checking|cannot be checked"))
        expect(page.locator("main button")).to_have_count(0)
        expect(page.locator("#outstanding")).to_contain_text("38,000.00")
        assert_accessible(page)
        page.goto("/chaos")
        expect(page.locator("main")).to_contain_text("write demo: true into cluster.yaml")
        assert [post(page, action).status for action in ("load on", "kill SBI")] == [403] * 2


@pytest.mark.ci
def test_chaos_says_what_it_lacks(cluster, open_page, tmp_path):
    with exported_console(cluster, tmp_path, demo=True) as console:
        page = open_page(console, "dave", "/chaos")
        expect(page.locator("#cluster")).to_contain_text("Injecting faults needs the supervisor")
        expect(page.locator("#cluster")).to_contain_text("Cutting a link needs profile: test")
        assert post(page, "kill SBI").status == 409
