"""The guide to the sandbox's container under real Docker. The tests run in order."""

import json

import pytest
import yaml

from orchestrator.lab.sandbox.proxy import KNOWN_API_KEY
from tests.deployments.guide import Guide
from tests.deployments.rig import NEW

GUIDE = Guide("docs/how-to/testing.md")
[COMPOSE] = GUIDE.blocks("Start it with Compose", "yaml")
CURL = f"curl -sS --fail-with-body -H 'Authorization: Bearer {KNOWN_API_KEY}'"
API = "http://localhost:8480/v1"
SHOP = {
    "image": "interbank",
    "entrypoint": "python -m http.server 3000",
    "stop_signal": "SIGKILL",
    "depends_on": {"sandbox": {"condition": "service_healthy"}},
}


@pytest.fixture(scope="module")
def host(rig):
    host = rig.host(1)
    host.start_docker()
    return host


def post(host, path, options="", **body):
    return json.loads(host.run(f"{CURL} {API}/{path} {options} --json '{json.dumps(body)}' | tee /dev/stderr"))


def test_the_compose_file_starts_a_sandbox_that_the_host_and_other_containers_reach(host):
    host.check_out(NEW, "/opt/interbank")
    GUIDE.run(host, "Build the image", cwd="/opt/interbank")
    host.write("/root/compose.yaml", COMPOSE)
    host.write("/root/compose.override.yaml", yaml.safe_dump({"services": {"shop": SHOP}}))
    assert "HDFC" in GUIDE.run(host, "Start it with Compose")
    assert json.loads(host.run("docker logs $(docker compose ps --quiet sandbox)"))["merchant"] == "shop"
    probe = "import httpx; httpx.get('http://sandbox:8080/v1/test/ready').raise_for_status()"
    host.run(f'docker compose exec -T shop python -c "{probe}"')


def test_a_payment_survives_a_crash_and_its_webhooks_reach_a_container_and_the_host(host):
    host.run("systemd-run --unit receiver python3 -m http.server 3000")
    for name in ("shop", "host.docker.internal"):
        post(host, "webhook_endpoints", url=f"http://{name}:3000/webhooks", event_types=["payment.committed"])
    order = {"payee_account": "shop@HDFC", "amount_minor": "100", "currency": "INR"}
    request = post(host, "payment_requests", "-H 'Idempotency-Key: order-1'", **order)
    fault = "-H 'Test-Fault: bank-crashes-after-vote' --dump-header headers"
    post(host, f"test/payment_requests/{request['id']}/approve", fault)
    assert "test-fault-status: fired" in host.read("headers").lower()
    assert json.loads(host.run(f"{CURL} {API}/payment_requests/{request['id']}"))["status"] == "paid"
    for log in ("docker compose logs shop", "journalctl --unit receiver"):
        host.until(f"{log} | grep 'POST /webhooks'")


def test_the_container_stops_cleanly_on_sigterm(host):
    container = host.run("docker compose ps --quiet sandbox; docker compose stop").strip()
    assert host.run(f"docker wait {container}").strip() == "0"
    assert "cluster-sandbox" not in host.run(f"docker diff {container}")


def test_tls_works_from_outside_under_any_name(host):
    compose = yaml.safe_load(COMPOSE.replace(" --plain-http", ""))
    compose["services"]["sandbox"]["healthcheck"] |= yaml.safe_load(*GUIDE.blocks("Use TLS", "yaml"))
    host.write("/root/compose.yaml", yaml.safe_dump(compose))
    host.run("docker compose up --wait sandbox")
    GUIDE.run(host, "Use TLS")
    host.run(f"{CURL} --cacert sandbox-ca.crt --connect-to ::localhost:8480 https://pay.example.org/v1/balances")
    host.run("docker compose down")


def test_the_service_of_the_workflow_becomes_healthy(host):
    workflow = yaml.safe_load(*GUIDE.blocks("Run it in GitHub Actions", "yaml"))
    service = workflow["jobs"]["test"]["services"]["sandbox"]
    host.run("docker run --detach --name service -p {ports[0]} {options} interbank {command}".format(**service))
    host.until("docker inspect --format '{{.State.Health.Status}}' service | grep -x healthy")
    host.run(f"{CURL} {API}/balances; docker rm --force service")
    # tests/e2e/test_docs.py covers the sections that need no container.
    for heading in (
        "Start a sandbox",
        "A subscription's second month",
        "Catch a shop that pays twice",
        "Test with pytest",
    ):
        GUIDE.blocks(heading)
    assert not GUIDE.unused()
