"""Webhooks from a real cluster, verified by the library of the specification."""

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, datetime

import pytest

import interbank
from orchestrator.config.paths import ClusterFolder
from tests.support import webhooks
from tests.support.http_api import ENDPOINTS, Customer, await_payments, verified
from tests.support.http_api import receiver as receiver
from tests.support.logs import read_lines
from tests.support.running_cluster import RunningCluster
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.cluster]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with RunningCluster(tmp_path_factory.mktemp("cluster"), is_web=True, has_sbi=False) as cluster:
        with (cluster.folder / "cluster.yaml").open("a") as config:
            config.write("clients: [stolen]\n")
        cluster.run("up")
        yield cluster


@pytest.fixture(scope="module")
def pay(cluster):
    """Return a function with which alice pays bob, and which returns the payment's id."""
    with interbank.Client(
        f"localhost:{cluster.gateway_port}", certs=cluster.folder / "certs", name="shell"
    ) as alice:
        alice.login("alice", "alice123")
        yield lambda memo="": alice.pay("alice@ICICI", "bob@HDFC", "1", "INR", memo=memo, timeout=60).payment_id


@pytest.fixture(scope="module")
def session(cluster):
    with Customer(cluster, "bob") as bob:
        assert bob.log_in()
        yield bob


@pytest.fixture
def bob(session):
    yield session
    for endpoint in session.call("GET", ENDPOINTS)["data"]:
        assert session.delete(f"{ENDPOINTS}/{endpoint['id']}").status_code == 204


def kill(cluster, name):
    os.kill(cluster.nodes()[name].pid, signal.SIGKILL)


def test_a_new_endpoint_gets_the_later_events_of_the_feed(bob, pay, receiver):
    pay()
    endpoint = bob.register(receiver.url)
    payment_id = pay("₹ <b>")
    (attempt,) = bob.attempts(endpoint, 1)
    event = bob.call("GET", "/v1/events")["data"][-1]
    assert verified(endpoint, receiver.file) == [event]
    assert receiver.requests()[0]["headers"]["webhook-id"] == event["id"] == attempt["event_id"]
    assert (attempt["status_code"], attempt["error"], attempt["next_attempt_at"]) == (204, None, None)
    assert bob.call("GET", f"/v1/webhook_attempts?payment_id={payment_id}")["data"] == [attempt]


def test_a_shop_learns_that_its_request_is_paid_and_gets_its_metadata(cluster, receiver):
    with Customer(cluster, "shop") as shop, Customer(cluster, "alice") as alice:
        for customer in shop, alice:
            assert customer.log_in()
            customer.headers["Idempotency-Key"] = "order-1042"
        endpoint = shop.register(receiver.url, event_types=["payment_request.paid"])
        order = {"payee_account": "shop@HDFC", "amount_minor": "100", "currency": "INR", "metadata": {"cart": "7"}}
        request = shop.call("POST", "/v1/payment_requests", **order)
        payment = alice.call("POST", "/v1/checkout/approve", url=request["url"], payer_account="alice@ICICI")
        (attempt,) = shop.attempts(endpoint, 1)
        (event,) = verified(endpoint, receiver.file)
        assert (event["type"], attempt["payment_id"]) == ("payment_request.paid", request["id"])
        assert event["data"] == shop.call("GET", "/v1/payment_requests/order-1042")
        assert event["data"].items() >= (order | {"status": "paid", "payment_id": payment["id"]}).items()


def test_only_its_owner_sees_an_endpoint_and_never_its_secret_again(cluster, bob, receiver):
    endpoint = bob.register(receiver.url)
    path, event_id = endpoint["path"], bob.call("POST", f"{endpoint['path']}/test")["event_id"]
    bob.attempts(endpoint, 1)
    for response in bob.get(ENDPOINTS), bob.get(path), bob.patch(path, json={}):
        assert endpoint["id"] in response.text
        assert "whsec_" not in response.text
    assert not [log for log in cluster.folder.glob("logs/**/api*.*") if b"whsec_" in log.read_bytes()]
    with Customer(cluster, "alice") as alice:
        assert alice.get(ENDPOINTS).status_code == 401
        alice.log_in()
        assert alice.call("GET", ENDPOINTS)["data"] == alice.attempts(endpoint, 0) == []
        responses = [alice.get(path), alice.patch(path, json={}), alice.delete(path)]
        for action in "rotate_secret", "test", "replay", f"deliveries/{event_id}/retry":
            responses.append(alice.post(f"{path}/{action}", json={"cursor": ""}))
        assert {each.status_code for each in responses} == {404}


@pytest.mark.parametrize(
    ("field", "value"),
    [("url", "https://169.254.169.254"), ("url", "http://8.8.8.8"), ("description", "\0"), ("event_types", ["x"])],
)
def test_an_invalid_field_is_named_and_changes_nothing(bob, receiver, field, value):
    path = bob.register(receiver.url)["path"]
    before, body = bob.call("GET", ENDPOINTS), {"url": receiver.url, field: value}
    for response in bob.post(ENDPOINTS, json=body), bob.patch(path, json=body):
        assert (response.status_code, response.json()["errors"][0]["field"].split(".")[0]) == (400, field)
    assert bob.call("GET", ENDPOINTS) == before


def test_concurrent_requests_cannot_exceed_the_cap_on_endpoints(bob, receiver):
    with ThreadPoolExecutor(12) as pool:
        statuses = pool.map(lambda _: bob.post(ENDPOINTS, json={"url": receiver.url}).status_code, range(12))
    assert sorted(statuses) == [201] * 10 + [409] * 2


def test_both_secrets_verify_after_a_rotation(bob, receiver):
    endpoint = bob.register(receiver.url)
    rotated = bob.call("POST", f"{endpoint['path']}/rotate_secret")
    bob.call("POST", f"{endpoint['path']}/test")
    bob.attempts(endpoint, 1)
    assert rotated["secret"] != endpoint["secret"]
    for each in endpoint, rotated:
        assert [event["type"] for event in verified(each, receiver.file)] == ["webhook.test"]


def test_a_failing_event_waits_as_asked_without_holding_up_others_and_can_be_retried_now(bob, pay, receiver):
    endpoint = bob.register(receiver.url)
    receiver.respond = lambda request: (302, {"Retry-After": "1000"}) if "poison" in request["body"] else (200, {})
    pay("poison")
    (failed,) = bob.attempts(endpoint, 1)
    delay = datetime.fromisoformat(failed["next_attempt_at"]) - datetime.fromisoformat(failed["attempted_at"])
    assert (failed["error"], 1000 <= delay.total_seconds() < 1200) == ("HTTP 302", True)
    await_payments(endpoint, receiver.file, [pay()])
    receiver.respond = lambda _: (200, {})
    bob.call("POST", f"{endpoint['path']}/deliveries/{failed['event_id']}/retry")
    attempts = bob.attempts(endpoint, 3)
    assert (attempts[2]["event_id"], attempts[2]["error"]) == (failed["event_id"], None)
    page = bob.call("GET", "/v1/webhook_attempts?limit=2")
    assert bob.call("GET", f"/v1/webhook_attempts?cursor={page['next_cursor']}")["data"] == [failed]


def test_410_disables_an_endpoint_which_catches_up_once_it_is_enabled(bob, pay, receiver):
    receiver.respond = lambda request: (410 if request["path"] == "/old" else 200, {})
    endpoint = bob.register(f"{receiver.url}/old")
    pay()
    (gone,) = bob.attempts(endpoint, 1)
    assert bob.call("GET", endpoint["path"])["disabled_reason"] == "gone"
    assert bob.post(f"{endpoint['path']}/test").status_code == 409
    missed = pay()
    assert bob.call("PATCH", endpoint["path"], enabled=True, url=f"{receiver.url}/new")["enabled"]
    await_payments(endpoint, receiver.file, [missed])
    assert ([each["path"] for each in receiver.requests()].count("/old"), bool(gone["next_attempt_at"])) == (
        1,
        True,
    )


def test_a_replay_sends_the_wanted_types_of_events_after_a_cursor_again(bob, pay, receiver):
    endpoint = bob.register(receiver.url)
    filtered = bob.register(receiver.url, event_types=["refund.committed"])
    pay()
    bob.attempts(endpoint, 1)
    ids = [pay(), pay()]
    bob.attempts(endpoint, 3)
    assert bob.post(f"{endpoint['path']}/replay", json={"cursor": "x"}).json()["errors"][0]["field"] == "cursor"
    for each in filtered, endpoint:
        bob.call("POST", f"{each['path']}/replay", cursor=verified(endpoint, receiver.file)[0]["cursor"])
    assert sorted(each["payment_id"] for each in bob.attempts(endpoint, 5)[3:]) == sorted(ids)
    assert bob.attempts(filtered, 0) == []


def audited(cluster, endpoint, action):
    lines = read_lines(ClusterFolder(cluster.folder).audit_log("gateway"))
    return [
        each
        for each in lines
        if (each.get("endpoint"), each["action"]) == (endpoint["id"], f"{action}-webhook-endpoint")
    ]


def test_the_audit_log_has_each_change_with_its_user_and_no_secret(cluster, bob, receiver):
    endpoint = bob.register(f"{receiver.url}/hunter2")
    bob.call("PATCH", endpoint["path"], url="http://127.0.0.2?hunter2", enabled=False)
    bob.call("POST", f"{endpoint['path']}/rotate_secret")
    bob.call("POST", f"{endpoint['path']}/replay", cursor="")
    bob.delete(endpoint["path"])
    assert [(each["user"], each["change"], each["origin"]) for each in audited(cluster, endpoint, "change")] == [
        ("bob", "create", receiver.url),
        *(("bob", change, "http://127.0.0.2") for change in ("url disable", "rotate_secret", "replay", "delete")),
    ]


def test_a_revocation_suspends_what_that_client_registered_or_changed(cluster, bob, pay, receiver):
    untouched, diverted = bob.register(receiver.url), bob.register(receiver.url)
    with Customer(cluster, "bob", "stolen") as thief:
        thief.log_in()
        planted = thief.register(f"{receiver.url}/thief")
        thief.call("PATCH", diverted["path"], url=f"{receiver.url}/thief")
        cluster.run("certs", "revoke", "stolen")
        wait_until(lambda: thief.get("/v1/balances").status_code == 403, "the gateway knows")
    missed = pay()
    wait_until(lambda: all(audited(cluster, each, "suspend") for each in (planted, diverted)), "the suspensions")
    assert [each["disabled_reason"] for each in bob.call("GET", ENDPOINTS)["data"]] == [
        "suspended",
        "suspended",
        None,
    ]
    for action in "test", f"deliveries/{bob.attempts(untouched, 1)[0]['event_id']}/retry":
        assert bob.post(f"{planted['path']}/{action}").status_code == 409
    assert not bob.call("POST", f"{planted['path']}/replay", cursor="")["enabled"]
    bob.call("PATCH", diverted["path"], url=receiver.url, enabled=True)
    assert bob.attempts(diverted, 1)[0]["payment_id"] == missed
    assert {each["path"] for each in receiver.requests()} == {"/"}


@pytest.mark.parametrize("by", ["user", "operator"])
def test_a_new_password_stops_a_queued_retry_until_the_user_confirms(cluster, receiver, by):
    user, old, new, changed = f"changed-by-{by}", "correct horse 1", "battery staple 2", threading.Event()
    cluster.run("user", "add", user, stdin=old)
    receiver.respond = lambda _: (changed.wait(60), (503, {"Retry-After": "1"}))[1]
    with Customer(cluster, user) as customer:
        customer.log_in(password=old)
        endpoint = customer.register(receiver.url)
        customer.call("POST", f"{endpoint['path']}/test")
        wait_until(receiver.requests, "the first attempt")
        if by == "user":
            customer.log_in(password=old, new_password=new)
        else:
            cluster.run("user", "passwd", user, stdin=new)
        changed.set()
        wait_until(lambda: audited(cluster, endpoint, "suspend"), "the suspension")
        assert customer.log_in(password=new)
        assert (customer.call("GET", endpoint["path"])["disabled_reason"], len(receiver.requests())) == (
            "suspended",
            1,
        )
        receiver.respond = lambda _: (204, {})
        customer.call("PATCH", endpoint["path"], enabled=True)
        assert customer.attempts(endpoint, 2)[1]["error"] is None


def test_an_endpoint_from_before_its_user_was_secured_cannot_be_confirmed(cluster, receiver):
    first, second = "a first long phrase", "a second long phrase"
    cluster.run("user", "add", "frank", stdin=first)
    with Customer(cluster, "frank") as frank:
        assert frank.log_in(password=first)
        endpoint = frank.register(receiver.url)
        cluster.run("user", "secure", "frank", "--reason", "phished")
        cluster.run("user", "passwd", "frank", stdin=second)
        assert frank.log_in(password=second)
        refused = frank.patch(endpoint["path"], json={"enabled": True})
        assert (refused.status_code, refused.json()["code"]) == (409, "account_secured")


def test_disabling_a_user_suspends_an_endpoint_although_the_api_never_saw_it(cluster, bob, receiver):
    endpoint = bob.register(receiver.url)
    cluster.run("user", "disable", "bob")
    cluster.run("user", "enable", "bob")
    kill(cluster, "api")
    wait_until(bob.log_in, "the API is back")
    assert bob.call("GET", endpoint["path"])["disabled_reason"] == "suspended"


def test_no_event_is_lost_when_the_receiver_the_sender_and_the_gateway_are_killed(cluster, bob, pay, tmp_path):
    @contextmanager
    def receiver_until_killed(file, *options):
        command = [sys.executable, webhooks.__file__, str(listener.fileno()), file, *options]
        with subprocess.Popen(command, pass_fds=[listener.fileno()]) as process:
            try:
                yield file
            finally:
                process.kill()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        endpoint = bob.register(f"http://127.0.0.1:{listener.getsockname()[1]}")
        with receiver_until_killed(tmp_path / "dropped", "--hang") as file:
            ids = [pay() for _ in range(3)]
            await_payments(endpoint, file, ids)
        assert all(each["error"] for each in bob.attempts(endpoint, 3))
        with receiver_until_killed(tmp_path / "unanswered", "--hang") as file:
            ids += [pay() for _ in range(12)]  # some in flight, and some only stored
            wait_until(lambda: len(webhooks.recorded(file)) >= 8, "the receiver is busy")
            kill(cluster, "api")
        with receiver_until_killed(tmp_path / "answered") as file:
            ids += [pay() for _ in range(3)]  # while the sender is down
            await_payments(endpoint, file, ids[-3:])
            kill(cluster, "gateway")
            ids += [pay() for _ in range(3)]
            await_payments(endpoint, file, ids)
    wait_until(bob.log_in, "the API has reconnected")


def test_endpoints_keep_their_secrets_and_states_when_all_databases_are_lost(cluster, bob, pay, receiver):
    deleted, disabled = (bob.register(f"{receiver.url}/never") for _ in range(2))
    cluster.run("backup")
    bob.delete(deleted["path"])
    bob.call("PATCH", disabled["path"], enabled=False)
    newer, before = bob.register(receiver.url), bob.call("GET", ENDPOINTS)
    receiver.respond = lambda _: (503, {"Retry-After": "1000"})
    pending = pay()
    bob.attempts(newer, 1)
    cluster.run("down")
    shutil.rmtree(cluster.folder / "state")
    receiver.respond = lambda _: (204, {})
    cluster.run("recover", "--yes")
    cluster.run("up")
    wait_until(lambda: len(receiver.requests()) > 1, "the pending event")
    assert [each["data"]["id"] for each in verified(newer, receiver.file)] == [pending] * 2
    wait_until(bob.log_in, "the API is back")
    assert bob.call("GET", ENDPOINTS) == before


def test_going_back_is_reported_once_and_a_payment_with_a_lost_key_gets_a_new_id(cluster, bob, receiver):
    def pay_order(amount_minor):
        with Customer(cluster, "alice") as alice:
            wait_until(alice.log_in, "the API is back")
            alice.headers["Idempotency-Key"] = "order-1043"
            accounts = {"payer_account": "alice@ICICI", "payee_account": "bob@HDFC"}
            alice.call("POST", "/v1/payments", **accounts, amount_minor=amount_minor, currency="INR")

    endpoint = bob.register(receiver.url, event_types=["payment.committed"])
    cluster.run("backup")
    moment = datetime.now(UTC)
    pay_order("100")
    bob.attempts(endpoint, 1)
    cluster.run("down")
    result = json.loads(cluster.run("recover", "--to", moment.isoformat(), "--yes", "-o", "json").stdout)
    cluster.run("up")
    wait_until(lambda: len(receiver.requests()) > 1, "the report")
    pay_order("200")
    wait_until(lambda: len(receiver.requests()) > 2, "the new payment")
    wait_until(bob.log_in, "the API is back")
    lost, report, new = verified(endpoint, receiver.file)
    assert (report["type"], new["data"]["amount_minor"]) == ("history.truncated", "200")
    assert datetime.fromisoformat(report["data"]["history_ends_at"]).timestamp() == result["ends_at_us"] / 1e6
    assert lost["id"] != new["id"]
