"""Two replicas each of the API and the console. Consecutive requests go to different ones."""

import itertools
import os
import re
import signal
import ssl
import threading

import httpx
import pytest
import yaml

import interbank
from nodes.storage import database_at
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.ports import reserve_port
from orchestrator.output.errors import NEEDS_ATTENTION
from tests.support.http_api import ENDPOINTS, Customer, await_payments, verified
from tests.support.http_api import receiver as receiver
from tests.support.replicated import ReplicatedCluster
from tests.support.running_cluster import call
from tests.support.safeguards import decline_safeguards
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(300)]


BALANCER = "api.example.org"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with ReplicatedCluster(tmp_path_factory.mktemp("replicas"), is_web=True, has_sbi=False) as cluster:
        path = cluster.folder / "cluster.yaml"
        settings = yaml.safe_load(path.read_text())
        settings["banks"] = {name: {"address": bank["replicas"][0]} for name, bank in settings["banks"].items()}
        for name in "api", "console":
            settings[name]["replicas"] = [settings[name].pop("address"), f"localhost:{reserve_port()}"]
        settings["api"]["address"] = f"{BALANCER}:443"
        settings["liveness"] = {"hung_after": "60s"}  # so that a frozen process stays frozen
        path.write_text(yaml.safe_dump(settings))
        decline_safeguards(path)
        cluster.config = load_config(path)
        cluster.printed = cluster.run("up").stderr
        cluster.urls = {name: node.url for name, node in cluster.nodes().items()}
        yield cluster


@pytest.fixture(scope="module")
def pay(cluster):
    with interbank.Client(
        cluster.config.addresses["gateway"], certs=cluster.folder / "certs", name="shell"
    ) as alice:
        alice.login("alice", "alice123")
        yield lambda: alice.pay("alice@ICICI", "bob@HDFC", "1", "INR", timeout=60).payment_id


def roles(cluster):
    """Return the replica of the API that sends and the other one, once both serve."""

    def find():
        nodes = [each for each in cluster.nodes().values() if each.node == "api" and each.is_ready]
        nodes.sort(key=lambda node: not node.replica["is_leader"])
        return nodes if [each.replica["is_leader"] for each in nodes] == [True, False] else None

    while not (found := find()):
        wait_until(find, "one sender and one follower")
    return found


@pytest.fixture
def bob(cluster):
    """Log in at the sender, and make all further requests at the other replica."""
    sender, follower = roles(cluster)
    with Customer(cluster, "bob") as bob:
        bob.base_url = sender.url
        assert bob.log_in()
        bob.base_url = follower.url
        yield bob
        for endpoint in bob.call("GET", ENDPOINTS)["data"]:
            assert bob.delete(f"{ENDPOINTS}/{endpoint['id']}").status_code == 204


def wait_for_restart(cluster, node):
    wait_until(lambda: cluster.nodes()[node.name].pid not in (None, node.pid), "the restart")
    return cluster.nodes()[node.name].pid


def test_every_replica_answers_to_the_name_of_the_load_balancer(cluster, bob):
    assert f"The HTTP API is at {cluster.urls['api-1']} and {cluster.urls['api-2']}\n" in cluster.printed
    for name in "api-1", "api-2":
        url, extensions = cluster.urls[name] + ENDPOINTS, {"sni_hostname": BALANCER}
        assert bob.get(url, headers={"host": BALANCER, "connection": "close"}, extensions=extensions).is_success


def test_what_is_changed_at_another_replica_reaches_the_sender_and_is_sent_once(bob, pay, receiver):
    endpoint = bob.register(f"{receiver.url}/old")
    await_payments(endpoint, receiver.file, [first := pay()])
    bob.call("PATCH", endpoint["path"], url=f"{receiver.url}/new")
    await_payments(endpoint, receiver.file, [second := pay()])
    bob.call("POST", f"{endpoint['path']}/test")
    bob.attempts(endpoint, 3)
    bob.call("POST", f"{endpoint['path']}/replay", cursor=verified(endpoint, receiver.file)[0]["cursor"])
    bob.attempts(endpoint, 4)
    assert [each["data"].get("id") for each in verified(endpoint, receiver.file)] == [first, second, None, second]
    assert [each["path"] for each in receiver.requests()] == ["/old", "/new", "/new", "/new"]


@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_another_replica_sends_what_a_lost_sender_had_begun_and_what_follows(cluster, bob, pay, receiver, fault):
    sender, follower = roles(cluster)
    endpoint, answer = bob.register(receiver.url), threading.Event()
    receiver.respond = lambda _: answer.wait() and (204, {})
    await_payments(endpoint, receiver.file, [unanswered := pay()])
    if fault == "kill":
        os.kill(sender.pid, signal.SIGKILL)
        os.kill(wait_for_restart(cluster, sender), signal.SIGSTOP)  # or it might win the lease itself
    else:
        assert sender.name in cluster.run("chaos", "pause", "api", "--hold").stderr
    answer.set()
    later = pay()
    assert {each["payment_id"] for each in bob.attempts(endpoint, 2)} == {unanswered, later}
    # The status reports the last health checks, which can be older than the failover.
    wait_until(lambda: cluster.nodes()[follower.name].replica["is_leader"], "a health check of the new sender")
    os.kill(cluster.nodes()[sender.name].pid, signal.SIGCONT)
    cluster.run("chaos", "resume", sender.name)
    assert roles(cluster)[0].name == follower.name
    await_payments(endpoint, receiver.file, [last := pay()])
    sent = sorted(each["data"]["id"] for each in verified(endpoint, receiver.file))
    assert sent == sorted([unanswered, unanswered, later, last])


def test_a_backup_from_another_host_has_the_webhooks_although_a_replica_is_frozen(
    cluster, bob, receiver, tmp_path
):
    endpoint = bob.register(receiver.url, description="line\u2028separator")
    bob.call("POST", f"{endpoint['path']}/test")
    bob.attempts(endpoint, 1)
    cluster.run("export", "operator", str(elsewhere := tmp_path / "elsewhere"))
    cluster.run("chaos", "pause", "api-1", "--hold")
    try:
        done = call(elsewhere, "backup", "saved")
        assert done.returncode == 0, done.stderr
        wait_until(lambda: not cluster.nodes()["api-1"].is_ready, "a failed health check")
        assert ("api-1", "replica_not_serving") in cluster.warnings(NEEDS_ATTENTION)
    finally:
        cluster.run("chaos", "resume", "api")

    with database_at(elsewhere / "saved/state/gateway.db").read_gateway() as saved:
        assert endpoint["secret"] in {each.secret for each in saved.side_tables["webhook_endpoint"]}


class Browser(httpx.Client):
    """Sends each request to the next replica of the console."""

    def __init__(self, cluster, user):
        super().__init__(trust_env=False, timeout=30)
        self._urls = itertools.cycle([cluster.urls["console-1"], cluster.urls["console-2"]])
        form = {"user": user, "password": f"{user}123"}
        wait_until(lambda: self.post("/login", data=form).status_code == 303, "a login")

    def request(self, method, url, **options):
        return super().request(method, next(self._urls) + url, **options)


def test_a_session_its_forms_and_its_logout_hold_at_every_replica_of_the_console(cluster):
    dave = Browser(cluster, "dave")
    page = dave.get("/accounts/bob@HDFC?verb=deposit&amount=7").text
    form = dict(re.findall(r'type="hidden" name="(\w+)" value="(.*?)"', page)) | {"reason": "twice"}
    for _ in range(2):
        assert "Deposited" in dave.post("/accounts/bob@HDFC", data=form).text
    for _ in range(2):
        assert dave.post("/accounts/bob@HDFC", data=form | {"csrf_token": "other"}).json()["code"] == "csrf"
    assert dave.get("/payments/export?kind=deposit").text.count("twice") == 1
    assert "without replicas" in dave.post("/chaos", data=form | {"action": "load on"}).json()["detail"]
    cookies = dict(dave.cookies)
    dave.post("/logout", data=form)
    dave.cookies.update(cookies)
    assert [dave.get("/accounts").status_code for _ in range(2)] == [401, 401]
    dave.close()


def test_the_audit_log_has_the_records_of_every_replica_of_the_gateway(cluster):
    first = cluster.leader("gateway")
    Browser(cluster, "charlie").close()
    cluster.run("chaos", "pause", first, "--hold")
    try:
        Browser(cluster, "charlie").close()
        eve = Browser(cluster, "eve")
        assert f"{first} is unavailable" in eve.get("/audit-log").text
    finally:
        cluster.run("chaos", "resume", first)

    def replicas():
        return re.findall(r"<dd>(gateway-\d)</dd>", eve.get("/audit-log?user=charlie&action=login").text)

    wait_until(lambda: first in replicas(), "the former leader follows")
    assert replicas()[0] != first == replicas()[-1]
    eve.close()
    alice = Browser(cluster, "alice")
    assert alice.get(f"/audit-log?before={first}:").status_code == 403, "a follower asks the leader first"
    alice.close()


def test_commands_know_the_replicas(cluster):
    before = {each.name: each.pid for each in roles(cluster)}
    cluster.run("restart", "api")
    assert all(each.pid != before[each.name] for each in roles(cluster))
    assert "such as console-1" in cluster.run("chaos", "kill", "console", expect=1).stderr
    logged = cluster.run("logs", "console", "--grep", "started", "-o", "json").stdout
    assert len(logged.splitlines()) == 2


def test_only_a_valid_certificate_of_the_operator_reads_the_status(cluster):
    def connect(name):
        context = ssl.create_default_context(cafile=cluster.config.folder.ca_certificate)
        context.load_cert_chain(cluster.config.folder.certificate(name), cluster.config.folder.key(name))
        return httpx.Client(base_url=cluster.urls["api-2"], verify=context, trust_env=False, timeout=30)

    for name in "shell", "console", "api":
        with connect(name) as client:
            assert "instance" not in client.get("/readyz").json()
    with connect("operator") as operator:
        assert "instance" in operator.get("/readyz").json()
        cluster.run("certs", "rotate", "operator", "--revoke")
        assert "instance" not in operator.get("/readyz").json()
