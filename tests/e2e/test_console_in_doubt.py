"""The In doubt screen, in a browser, on a console that has only the files of an export."""

import shutil
import subprocess
import sys
from contextlib import suppress
from dataclasses import replace
from urllib.parse import parse_qsl

import httpx
import pytest
from playwright.sync_api import expect

from orchestrator.config.cluster_yaml import load_config
from orchestrator.deploy.processes import describe_process
from tests.support.browser import assert_finished, button, confirm, is_submission
from tests.support.lost_holds import LOST, insert_holds
from tests.support.pages import HOSTILE
from tests.support.running_cluster import RunningCluster, environment
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.cluster, pytest.mark.timeout(300)]

DETAILS = f"/in-doubt/ICICI/{LOST}?of=alice&epoch=1"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Both banks hold a payment of ₹7, whose decision was lost with the gateway's database and its commit log."""
    with RunningCluster(tmp_path_factory.mktemp("cluster"), is_web=True, has_sbi=False) as cluster:
        path, host = cluster.folder / "cluster.yaml", tmp_path_factory.mktemp("console")
        cluster.run("up")
        cluster.shell("alice", "pay bob@HDFC 1 from ICICI")
        cluster.run("down")
        config = load_config(path)
        path.write_text(path.read_text().replace(f"console:\n  address: {config.console.address}\n", ""))
        insert_holds(cluster)
        for file in cluster.folder.glob("state/gateway.db*"):
            file.unlink()
        shutil.rmtree(cluster.folder / "commit-log")  # A complete log would prove that there was no decision.
        cluster.run("recover", "--reason", "the disk failed", "--by", "eve", "--accept-loss")
        cluster.run("up", expect=None)  # It fails if the start is so slow that the holds count as stuck.

        process = describe_process(config, replace(config.web_members[-1], is_local=False))
        for name, content in process.files.items():
            (host / name).touch(mode=0o600)
            (host / name).write_bytes(content)
        arguments = [each.replace(str(process.files_path), str(host)) for each in process.arguments]

        def is_ready():
            with suppress(httpx.ConnectError):
                return httpx.get(f"{cluster.console_url}/readyz", trust_env=False).is_success

        with subprocess.Popen([sys.executable, *arguments], env=environment(), cwd=host) as console:
            try:
                wait_until(is_ready, "the console")
                yield cluster
            finally:
                console.kill()


def test_with_a_second_approver_a_resolution_waits_and_shows_its_amount(cluster, open_page):
    def apply(setting):
        path = cluster.folder / "cluster.yaml"
        path.write_text(f"second_approver: {setting}\n" + path.read_text().removeprefix("second_approver: true\n"))
        cluster.run("apply", "--add-only")

    apply("true")
    page = open_page(cluster, "dave", f"{DETAILS}&verb=commit")
    confirm(page, "case 7")
    page.get_by_role("link", name="View the proposal").click()
    expect(page.locator("h1")).to_have_text("Commit an in-doubt payment of ₹7.00")
    expect(page.locator(".facts")).to_contain_text("alice@ICICI")
    apply("false")
    page.reload()
    expect(page.locator(".notice")).to_contain_text("Cancelled, because the cluster no longer requires")


def test_an_operator_retries_and_resolves_and_a_form_sent_again_decides_once(cluster, open_page):
    page = open_page(cluster, "dave", "/in-doubt")
    assert_finished(page)
    page.get_by_role("link", name="Payment from alice@ICICI").click()
    button(page, "Retry…").click()
    confirm(page, "case 7")
    expect(page.locator("#receipt")).to_contain_text("ICICI asked about 1, and the gateway had a decision on 0")
    page.goto(DETAILS)
    button(page, "Commit…").click()
    expect(page.get_by_text("The banks post ₹7.00 from alice@ICICI to bob@HDFC")).to_be_visible()
    assert_finished(page)
    page.get_by_label("Reason").fill(HOSTILE)
    with page.expect_request(is_submission) as sent:
        button(page, "Confirm").dblclick()
    expect(page.locator("#receipt")).to_have_text("Resolved as committed")
    form = dict(parse_qsl(sent.value.post_data))
    assert "Resolved as committed" in page.request.post(sent.value.url, form=form).text()
    assert "Refused" in page.request.post(sent.value.url, form=form | {"verb": "abort"}).text()
    assert page.request.post("/in-doubt/ICICI/1", form=form).status == 400
    page.get_by_role("link", name="Done").click()
    expect(page.get_by_text("Nothing is in doubt")).to_be_visible()
    [resolved] = [line for line in cluster.run("audit").stdout.splitlines() if LOST in line]
    assert "dave" in resolved
