"""The supervisor runs the HTTP API and the console, and payments depend on neither."""

import json
import socket
import ssl
import time
from datetime import timedelta

import httpx
import pytest

from nodes.telemetry.warning_codes import WarningCode
from orchestrator.config.cluster_yaml import load_config
from orchestrator.output.errors import NEEDS_ATTENTION
from orchestrator.pki import certificates
from orchestrator.pki.authority import load_authority
from tests.support.running_cluster import DEADLINE_S, RunningCluster
from tests.support.safeguards import decline_safeguards
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(300)]

PUBLIC_URL = "https://pay.example.org"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Start a cluster whose console listens on all interfaces, while another program has the API's port."""
    with RunningCluster(tmp_path_factory.mktemp("web"), is_web=True, has_sbi=False) as cluster:
        config, port = cluster.folder / "cluster.yaml", cluster.ports["5080"]
        keys = f"  listen: 0.0.0.0\n  public_url: {PUBLIC_URL}\n  trusted_proxies: [127.0.0.1/32]\n"
        config.write_text(config.read_text().replace(f":{port}\n", f":{port}\n{keys}"))
        decline_safeguards(config)
        cluster.console_url = f"https://localhost:{port}"
        with socket.create_server(("127.0.0.1", int(cluster.ports["5443"]))):
            cluster.first_up = cluster.run("up", expect=None)
            cluster.first_payment = cluster.shell("alice", "pay bob@HDFC 1 from ICICI")
        wait_until(lambda: cluster.nodes()["api"].is_ready, "the API has its port")
        yield cluster


def connect(cluster):
    certs = cluster.folder / "certs"
    context = ssl.create_default_context(cafile=certs / "ca/ca.crt")
    context.load_cert_chain(certs / "client/shell.crt", certs / "client/shell.key")
    return httpx.Client(verify=context, trust_env=False, timeout=30)


def log_in(cluster):
    with connect(cluster) as client:
        return client.post(f"{cluster.api_url}/v1/sessions", json={"user": "alice", "password": "alice123"})


def test_a_taken_port_only_needs_attention(cluster):
    done = cluster.first_up
    assert done.returncode == NEEDS_ATTENTION, done.stdout + done.stderr
    assert f"api cannot listen at localhost:{cluster.ports['5443']}: port" in done.stderr
    assert "Not all nodes are ready" not in done.stderr
    assert "Paid" in cluster.first_payment


def test_up_prints_urls_that_answer(cluster):
    printed = cluster.run("up").stderr
    with connect(cluster) as client:
        for url, path in (cluster.api_url, "/openapi.json"), (cluster.console_url, "/login"):
            assert f" is at {url}\n" in printed
            assert client.get(url + path).status_code == 200
    logged = map(json.loads, cluster.run("logs", "--grep", "/login|/openapi", "-o", "json").stdout.splitlines())
    assert {line["node"] for line in logged} == {"api", "console"}


def test_the_console_accepts_a_login_from_its_public_url(cluster):
    with connect(cluster) as client:
        form = {"user": "alice", "password": "alice123"}
        response = client.post(f"{cluster.console_url}/login", data=form, headers={"Origin": PUBLIC_URL})
    assert response.status_code == 303


def test_only_the_supervisor_gets_the_details_of_the_status(cluster):
    with connect(cluster) as client:
        assert client.get(f"{cluster.console_url}/readyz?instance=guess").json() == {"is_ready": True}


def test_a_failed_reload_is_a_warning(cluster):
    path = cluster.folder / "certs/api/api.crt"
    content = path.read_bytes()
    path.write_text("damaged")
    try:
        wait_until(lambda: ("api", "file_unusable") in cluster.warnings(), "the API warns")
    finally:
        path.write_bytes(content)
    wait_until(lambda: not cluster.nodes()["api"].warnings, "the warning is gone")


def test_a_revoked_api_cannot_forward_until_it_has_a_new_certificate(cluster):
    cluster.run("certs", "revoke", "api")
    assert log_in(cluster).status_code == 403
    assert ("api", "certificate_revoked") in cluster.warnings(NEEDS_ATTENTION)
    with connect(cluster) as client:
        response = client.get(f"{cluster.api_url}/readyz")
    assert (response.status_code, response.json()["is_ready"]) == (503, False)
    cluster.run("certs", "rotate", "api")
    assert log_in(cluster).status_code == 201


def test_both_follow_a_rotation_of_the_authority_without_a_restart(cluster):
    before = cluster.nodes()
    cluster.run("certs", "rotate", "--ca")
    assert log_in(cluster).status_code == 201
    rows = {
        row["name"]: row for row in json.loads(cluster.run("certs", "ls", "-o", "json").stdout)["certificates"]
    }
    for name in "api", "console":
        assert rows[name]["served_serial"] == rows[name]["serial"] != before[name].certificate["serial"]
        assert cluster.nodes()[name].pid == before[name].pid


def test_processes_whose_certificates_expire_say_so_and_recover_without_a_restart(cluster, monkeypatch):
    config, before = load_config(cluster.folder / "cluster.yaml"), cluster.nodes()
    monkeypatch.setattr(certificates, "LEAF_LIFETIME", timedelta(seconds=5))
    for leaf in certificates.list_leaves(config):
        certificates.issue_leaf(leaf, load_authority(config.folder))

    def all_expired():
        return all(
            not node.is_ready
            and (node.reason_code == "certificate_error" or node.has_warning(WarningCode.CERTIFICATE_INVALID))
            for node in cluster.nodes().values()
        )

    wait_until(all_expired, "every process names the cause")
    hung_at_s = time.monotonic() + config.liveness.hung_after + config.liveness.interval
    response = httpx.get(f"{cluster.console_url}/readyz", verify=False, trust_env=False, timeout=DEADLINE_S)
    assert response.status_code == 503
    assert response.json()["not_ready_reason"]
    for member in config.web_members:  # Kubernetes would not restart them either
        url = config.web[member.node].url_at(member.config.address)
        assert httpx.get(f"{url}/livez", verify=False, trust_env=False, timeout=DEADLINE_S).status_code == 200
    wait_until(
        lambda: not all_expired() or time.monotonic() > hung_at_s, "the time in which a node counts as hung"
    )
    assert all_expired()
    cluster.run("certs", "renew")
    wait_until(lambda: all(each.is_ready for each in cluster.nodes().values()), "all serve again")
    assert [each.pid for each in cluster.nodes().values()] == [each.pid for each in before.values()]
    cluster.shell("alice", "pay bob@HDFC 2 from ICICI")
