"""An operator's decision on a payment in doubt learns its outcome, whatever becomes of the connection."""

import shutil

import pytest

from tests.support.browser import button
from tests.support.lost_connection import FAULTS, Form, press_despite
from tests.support.lost_holds import LOST, insert_holds
from tests.support.running_cluster import RunningCluster

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(300)]

PAYMENT_IDS = {fault: f"{LOST[:-1]}{number}" for number, fault in enumerate(FAULTS)}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with RunningCluster(tmp_path_factory.mktemp("cluster"), is_web=True, has_sbi=False) as cluster:
        cluster.run("up")
        cluster.shell("alice", "pay bob@HDFC 1 from ICICI")
        cluster.run("down")
        for payment_id in PAYMENT_IDS.values():
            insert_holds(cluster, payment_id)
        for file in cluster.folder.glob("state/gateway.db*"):
            file.unlink()
        shutil.rmtree(cluster.folder / "commit-log")  # A complete log would prove that there was no decision.
        cluster.run("recover", "--reason", "the disk failed", "--by", "eve", "--accept-loss")
        cluster.run("up", expect=None)  # It fails if the start is so slow that the holds count as stuck.
        yield cluster


def read_balance_minor(cluster):
    accounts = cluster.report("account", "ls", "--of", "bob")["accounts"]
    return sum(int(account["posted_minor"]) for account in accounts)


@pytest.mark.parametrize("fault", FAULTS)
def test_a_decision_finds_its_outcome_and_moves_the_money_once(cluster, open_page, fault):
    page, before_minor = open_page(cluster, "dave", "/livez"), read_balance_minor(cluster)
    page.clock.install()
    page.goto(f"/in-doubt/ICICI/{PAYMENT_IDS[fault]}?of=alice&epoch=1&verb=commit")
    page.get_by_label("Reason").fill("case 7")
    form = Form(button(page, "Confirm"), "Resolved as committed", 7)
    press_despite(form, fault, lambda: read_balance_minor(cluster) - before_minor == 700)
