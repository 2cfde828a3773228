"""The second approver in a browser, on a cluster whose gateway is killed and fails over."""

import json
import os
import signal

import pytest
from playwright.sync_api import expect

from interbank import Unauthenticated
from nodes.control.client import send_command
from nodes.security.passwords import hash_password
from tests.support.browser import assert_finished, button, confirm, is_submission
from tests.support.failpoints import held_at
from tests.support.logs import read_lines
from tests.support.pages import activate
from tests.support.replicated import ReplicatedCluster
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(300)]

HOSTILE = "<img src=x onerror=alert(1)> {{7*7}}"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Add olga as the second operator, and turn the setting on while the cluster runs."""
    folder = tmp_path_factory.mktemp("cluster")
    # With a shorter lease, a busy machine could cause a failover, which drops the activation links.
    with ReplicatedCluster(folder, is_test=True, is_web=True, has_sbi=False, lease_duration="5s") as cluster:
        file, config = cluster.folder / "users.json", cluster.folder / "cluster.yaml"
        olga = {"name": "olga", "role": "operator", "password_hash": hash_password("olga123")}
        file.write_text(json.dumps({"users": [*json.loads(file.read_text())["users"], olga]}))
        cluster.run("up")
        config.write_text(f"{config.read_text()}\nsecond_approver: true\n")
        assert "differ from cluster.yaml" in cluster.run("doctor", expect=None).stdout
        assert "second approver: required" in cluster.run("apply").stderr
        yield cluster


def balance(cluster):
    [account] = json.loads(cluster.run("account", "ls", "--of", "bob", "--bank", "HDFC", "-o", "json").stdout)[
        "accounts"
    ]
    return int(account["posted_minor"])


def proposal_link(page):
    """Return the link to the proposal that the page's form has just made."""
    expect(page.get_by_text("Waiting for a second operator")).to_be_visible()
    return page.get_by_role("link", name="View the proposal").get_attribute("href")


def propose_deposit(cluster, open_page, verb="deposit", amount="500", reason="cash"):
    page = open_page(cluster, "dave", f"/accounts/bob@HDFC?verb={verb}&amount={amount}")
    confirm(page, reason)
    return page, proposal_link(page)


def send_again(page):
    with page.expect_response(lambda response: is_submission(response.request)) as sent:
        button(page, "Send again").click()
    return sent.value


def facts(page):
    labels, texts = (page.locator(f".facts {tag}").all_inner_texts() for tag in ("dt", "dd"))
    return dict(zip(labels, texts, strict=True))


def post(page, path, **form):
    token = page.locator("[name=csrf_token]").first.input_value()
    return page.request.post(path, form={"csrf_token": token} | form)


def audited(cluster, action):
    files = cluster.folder.glob("logs/gateway-*/audit.log")
    return [record for file in files for record in read_lines(file) if record["action"] == action]


@pytest.mark.ci
def test_a_deposit_waits_until_another_operator_accepts_it(cluster, open_page):
    before = balance(cluster)
    dave, link = propose_deposit(cluster, open_page, reason=HOSTILE)
    send_again(dave)
    assert proposal_link(dave) == link
    assert_finished(dave)
    accept_path = link.replace("?", "/accept?")
    eve = open_page(cluster, "eve", link)
    expect(eve.locator("main").get_by_role("button")).to_have_count(0)
    assert [post(page, accept_path).status for page in (dave, eve)] == [403, 403]
    assert balance(cluster) == before

    olga = open_page(cluster, "olga", "/users")
    count = olga.get_by_role("link", name="Proposals 1 waiting")
    wait_until(lambda: olga.reload() and count.is_visible(), "the count in the navigation")
    count.click()
    expect(olga.get_by_role("rowheader")).to_have_text(["Deposit ₹500.00 into bob@HDFC"])
    assert_finished(olga)
    olga.get_by_role("rowheader").get_by_role("link").click()
    expect(button(olga, "Accept")).to_be_visible()
    assert {"Account": "bob@HDFC", "Amount": "₹500.00", "Reason": HOSTILE}.items() <= facts(olga).items()
    assert_finished(olga)
    button(olga, "Accept").click()
    expect(olga.locator(".notice")).to_have_text("Accepted by olga. The change has taken effect.")
    assert post(olga, accept_path).ok
    send_again(dave)
    expect(dave.locator(".receipt")).to_contain_text("Deposited ₹500.00 into bob@HDFC")
    assert balance(cluster) == before + 50_000
    assert ("dave", "olga") in [(record["user"], record.get("approver")) for record in audited(cluster, "deposit")]


@pytest.mark.ci
def test_a_refusal_by_the_bank_is_explained_to_both_operators(cluster, open_page):
    dave, link = propose_deposit(cluster, open_page, "withdraw", "99999999")
    olga = open_page(cluster, "olga", link)
    button(olga, "Accept").click()
    expect(olga.locator(".notice")).to_contain_text(
        "but refused: the transaction was declined (the account had too little money available)"
    )
    send_again(dave)
    expect(dave.locator(".answer")).to_contain_text("Declined: the account had too little money available")


@pytest.mark.ci
def test_securing_locks_a_user_out_and_the_command_to_enable_them_restores_their_key(cluster, open_page):
    with cluster.client("charlie") as charlie:
        charlie.create_api_key("till", "read", password="charlie123")
    dave = open_page(cluster, "dave", "/users/charlie?verb=secure")
    confirm(dave, "false alarm")
    assert proposal_link(dave)
    with pytest.raises(Unauthenticated):
        cluster.client("charlie")
    dave.goto("/users/charlie")
    expect(dave.get_by_role("list", name="API keys").locator(".badge")).to_have_text("suspended")
    assert '"suspended"' in cluster.run("user", "keys", "charlie", "-o", "json").stdout
    cluster.run("user", "enable", "charlie")
    with cluster.client("charlie") as charlie:
        assert [key.status for key in charlie.api_keys()] == ["active"]


def test_a_new_cashier_her_lost_phone_and_her_departure_take_one_proposal_each(cluster, open_page):
    phone = {"viewport": {"width": 390, "height": 844}}
    dave, olga = open_page(cluster, "dave", "/users", **phone), open_page(cluster, "olga", **phone)

    def propose_and_accept(**fields):
        for name, text in fields.items():
            dave.locator(f"[name={name}]").fill(text)
        confirm(dave, "why")
        olga.goto(link := proposal_link(dave))
        assert dave.request.get("/users/desk").ok or "merchant_name" in fields, "her page opens meanwhile"
        button(olga, "Accept").click()
        expect(olga.get_by_text("The change has taken effect")).to_be_visible()
        dave.goto(link)

    def activate_with_both_parts(password):
        url, code = (page.locator(".secret").inner_text() for page in (dave, olga))
        assert [activate(url, password, given).status for given in ("", code)] == [404, 200]

    dave.get_by_role("link", name="Add a cashier").click()
    dave.locator("[name=bank]").select_option("HDFC")
    propose_and_accept(merchant_name="Cash Desk", name="desk", float_amount="50", operator_password="dave123")
    activate_with_both_parts("seven green kettles")

    dave.goto("/users/desk")
    button(dave, "Replace a lost phone…").click()
    propose_and_accept(operator_password="dave123")
    activate_with_both_parts("eight yellow kettles")

    dave.goto("/users/desk")
    button(dave, "Let them leave…").click()
    propose_and_accept()
    dave.goto("/users/desk")
    expect(dave.locator("#task li", has_text="₹50.00").locator(".badge")).to_have_text("done")


def test_a_rejected_replacement_of_a_phone_shows_the_lock_and_how_to_undo_it(cluster, open_page):
    cluster.run("user", "add", "pia", "--account", "HDFC", "--invite")
    cluster.run("user", "secure", "pia", "--reason", "why")
    dave, olga = open_page(cluster, "dave", "/users/pia"), open_page(cluster, "olga")
    expect(dave.locator("#task a")).to_have_text("Create an activation link…")  # Nothing can be sent to her.
    dave.goto("/users/pia/lost-phone")
    dave.locator("[name=operator_password]").fill("dave123")
    confirm(dave, "why")
    olga.goto(proposal_link(dave))
    expect(dave.locator("main")).not_to_contain_text("mailed")
    button(olga, "Reject").click()
    expect(olga.locator("#locked-out a")).to_have_attribute("href", "/users/pia")
    cluster.run("user", "enable", "pia")
    olga.reload()
    expect(olga.locator("#locked-out")).to_have_count(0)


def test_a_hand_in_is_proposed_and_accepted_on_phones(cluster, open_page):
    phone = {"viewport": {"width": 390, "height": 844}}
    users = json.loads((file := cluster.folder / "users.json").read_text())["users"]
    carla = {"name": "carla", "role": "customer", "password_hash": hash_password("carla123")}
    carla |= {"accounts": {"HDFC": 500}, "merchant": {"name": "Front Desk", "cashier": True}}
    file.write_text(json.dumps({"users": [*users, carla]}))
    cluster.run("apply")
    wait_until(lambda: "carla@" in cluster.run("account", "ls", "--of", "carla").stdout, "the account")
    cluster.shell("carla", "pay bob@HDFC 50 from HDFC")
    carla, dave = open_page(cluster, "carla", "/account/desk", **phone), open_page(cluster, "dave", **phone)
    for path in ("/drawers", "/drawers/carla@HDFC?resize=true", "/accounts/carla@HDFC", "/drawers/carla@HDFC"):
        dave.goto(path)
        assert_finished(dave)
    dave.locator("[name=amount]").fill("48")
    confirm(dave, "Monday")
    olga = open_page(cluster, "olga", proposal_link(dave), **phone)
    button(olga, "Accept").click()
    expect(carla.locator(".drawer strong")).to_have_text("₹2.00")
    expect(carla.locator(".last-hand-in")).to_contain_text("₹48.00")
    assert_finished(carla)


@pytest.mark.ci
def test_it_takes_two_operators_to_close_a_window_and_to_settle_it(cluster, open_page):
    cluster.shell("alice", "pay bob@HDFC 7 from ICICI")
    dave = open_page(cluster, "dave", "/settlement")
    button(dave, "Close window 1").click()
    dave.wait_for_url("**/proposals/*")
    olga = open_page(cluster, "olga", f"/proposals/{dave.url.rpartition('/')[2]}")
    button(olga, "Accept").click()
    expect(olga.locator(".notice")).to_contain_text("The change has taken effect")
    dave.goto("/settlement/1")
    dave.get_by_label("Reference of their transfers").fill("RTGS 4711")
    button(dave, "Settle window 1").click()
    olga.goto(proposal_link(dave))
    assert {"Debt": "ICICI has paid HDFC ₹7.00", "Reference": "RTGS 4711"}.items() <= facts(olga).items()
    button(olga, "Accept").click()
    expect(olga.locator(".notice")).to_contain_text("The change has taken effect")


def test_the_proposer_sees_only_the_link_and_the_approver_only_the_code(cluster, open_page):
    dave = open_page(cluster, "dave", "/users/bob?verb=invite")
    dave.locator("[type=password]").fill("dave123")
    confirm(dave, "lost phone")
    link = proposal_link(dave)
    olga = open_page(cluster, "olga", link)
    button(olga, "Accept").click()
    code = olga.locator(".secret").inner_text()
    dave.goto(link)
    url = dave.locator(".secret").inner_text()
    token = url.partition("/activate#")[2]
    pages = dave, olga, open_page(cluster, "eve", link)
    seen = [[secret for secret in (token, code) if secret in page.content()] for page in pages]
    assert seen == [[token], [code], []]
    for page in pages:
        assert_finished(page)
    assert [activate(url, "a phrase for one person", typed).status for typed in ("", code)] == [404, 200]
    olga.reload()
    assert code not in olga.content()
    logs = "".join(file.read_text() for file in cluster.folder.glob("logs/**/*.log"))
    assert [text in logs for text in ("lost phone", token, code)] == [True, False, False]


def test_a_failover_between_the_acceptance_and_its_answer_deposits_once_and_keeps_the_rest(cluster, open_page):
    before, leader = balance(cluster), cluster.leader("gateway")
    (first, first_link), (second, second_link) = (propose_deposit(cluster, open_page) for _ in range(2))
    olga = open_page(cluster, "olga", first_link)
    for page, other in ((second, first_link), (olga, second_link)):
        expect(page.locator(f"#duplicates a[href='{other.partition('?')[0]}']")).to_be_visible()
    assert_finished(olga)
    # The console's calls alternate between the replicas, and a follower would repeat the acceptance by itself.
    [follower] = {"gateway-1", "gateway-2"} - {leader}
    send_command(cluster.config.folder.control_socket, {"do": "halt", "node": follower, "kill": True})
    wait_until(lambda: cluster.nodes()[follower].state == "STOPPED", "the follower has stopped")
    with held_at(cluster.config.folder.failpoint_file("gateway"), "gateway.decision.after-commit") as is_reached:
        button(olga, "Accept").click()
        wait_until(is_reached, "the commit of the deposit")
        os.kill(cluster.nodes()[leader].pid, signal.SIGKILL)
    send_command(cluster.config.folder.control_socket, {"do": "restart", "node": follower})
    wait_until(lambda: olga.goto(first_link).ok and button(olga, "Finish").is_visible(), "the new leader")
    expect(olga.locator(".notice.green")).to_contain_text("has taken effect, so do not propose it again")
    assert_finished(olga)
    button(olga, "Finish").click()
    expect(olga.locator(".notice")).to_have_text(["Accepted by olga. The change has taken effect."])
    wait_until(lambda: send_again(first).ok, "the outcome of the first deposit")
    expect(first.locator(".receipt")).to_contain_text("Deposited ₹500.00")

    send_again(second)
    assert proposal_link(second) == second_link
    olga.goto(second_link)
    button(olga, "Reject").click()
    expect(olga.get_by_text("Rejected by olga")).to_be_visible()
    cluster.run("up")
    assert balance(cluster) == before + 50_000
    cluster.run("audit")


def test_doctor_notices_when_one_operator_has_disabled_the_other(cluster, open_page):
    dave = open_page(cluster, "dave", "/users/olga?verb=disable")
    confirm(dave, "left the company")
    expect(dave.locator(".receipt")).to_be_visible()
    assert "fewer than two operators can log in" in cluster.run("doctor", expect=None).stdout
    cluster.run("user", "enable", "olga")
