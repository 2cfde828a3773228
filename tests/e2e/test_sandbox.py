"""`cluster sandbox`. The guide to testing runs its ordinary path from Node.js."""

import json
import ssl
import subprocess
from pathlib import Path

import httpx
import pytest
from openapi_spec_validator import OpenAPIV31SpecValidator

from interbank_http import Client
from orchestrator.config.paths import init_folder
from orchestrator.lab.sandbox.proxy import KNOWN_API_KEY
from tests.support.processes import processes_of
from tests.support.running_cluster import call
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.cluster]


@pytest.fixture(scope="module")
def sandbox(tmp_path_factory):
    """Yield what `sandbox up` printed. The sandbox must vanish with its owner."""
    parent = tmp_path_factory.mktemp("sandbox")
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as owner:
        options = f"--owner-pid={owner.pid}", "--origin=http://localhost:3000"
        started = call(parent, "sandbox", "up", *options, TMPDIR=str(parent))
        assert started.returncode == 0, started.stderr
        details = json.loads(started.stdout)
        yield details
    folder = Path(details["cluster_file"]).parent
    wait_until(lambda: not folder.exists() and not processes_of(folder), "the sandbox is gone")


@pytest.fixture
def http(sandbox):
    """Yield an HTTP client of the sandbox, with the known API key."""
    with connect(sandbox, headers={"Authorization": f"Bearer {KNOWN_API_KEY}"}) as client:
        yield client


def connect(sandbox, *, has_certificate=False, **options):
    context = ssl.create_default_context(cafile=sandbox["ca_file"])
    if has_certificate:
        context.load_cert_chain(sandbox["client_certificate_file"], sandbox["client_key_file"])
    return httpx.Client(base_url=sandbox["api_url"], verify=context, trust_env=False, timeout=300, **options)


def test_the_known_key_is_the_merchants_and_readiness_needs_no_key(sandbox, http):
    assert http.get("/v1/api_keys/current").json()["user"] == "shop"
    with connect(sandbox) as anybody:
        assert anybody.get("/v1/test/ready", extensions={"sni_hostname": "any.example"}).status_code == 200
        assert anybody.get("/v1/test/ca.crt").text == Path(sandbox["ca_file"]).read_text()
        assert anybody.get("/v1/balances").status_code == 401


def test_one_command_finds_the_errors_of_the_proxy_and_of_the_api(sandbox, http, tmp_path):
    for response in http.get("/v1/balances", headers={"Origin": "https://other"}), http.post("/v1/payments"):
        options = "--http-request", response.headers["Request-Id"], "-o", "json"
        found = call(tmp_path, "logs", *options, CLUSTER_FILE=sandbox["cluster_file"])
        [line] = [line for line in map(json.loads, found.stdout.splitlines()) if "code" in line]
        assert (line["code"], line["claimed_user"]) == (response.json()["code"], "shop")


def test_the_test_routes_have_a_valid_openapi_document(http):
    document = http.get("/v1/test/openapi.json").json()
    OpenAPIV31SpecValidator(document).validate()
    assert "/v1/test/ready" in document["paths"]


@pytest.mark.parametrize("path", ["/v1/balances", "/v1/test/ready"])
def test_no_web_page_but_its_own_documentation_can_call_a_sandbox(sandbox, http, path):
    assert http.get(path, headers={"Origin": sandbox["api_url"]}).status_code == 200
    assert http.get(path, headers={"Origin": "http://localhost:3000"}).status_code == 403
    assert http.get(path, headers={"Host": "rebound.example"}).status_code == 421


def test_a_request_that_offers_http2_keeps_its_body(http):
    headers = {"Connection": "Upgrade", "Upgrade": "h2c", "Idempotency-Key": "from-java"}
    order = {"payee_account": "shop@HDFC", "amount_minor": "100", "currency": "INR"}
    for _ in range(2):
        assert http.post("/v1/payment_requests", json=order, headers=headers).json()["amount_minor"] == "100"


def test_a_session_works_only_with_the_client_certificate(sandbox):
    login = {"user": "alice", "password": "alice123"}
    with connect(sandbox, has_certificate=True) as alice, connect(sandbox) as anybody:
        assert anybody.post("/v1/sessions", json=login).status_code == 401
        headers = {"Authorization": f"Bearer {alice.post('/v1/sessions', json=login).json()['token']}"}
        assert [each.get("/v1/balances", headers=headers).status_code for each in (alice, anybody)] == [200, 401]


def test_the_documentation_and_event_streams_pass_through_the_proxy(sandbox, http):
    assert http.get("/docs").status_code == 200
    assert http.get("/openapi.json").json()["servers"] == [{"url": sandbox["api_url"]}]
    with http.stream("GET", "/v1/events/stream") as stream:
        assert stream.headers["content-type"].startswith("text/event-stream")


def test_a_sandbox_grants_mandates_and_reports_declines(sandbox, tmp_path):
    shop = Client(sandbox["api_url"], sandbox["api_key"], Path(sandbox["ca_file"]).read_text())
    shop.check(scopes=["requests", "refunds", "charge", "webhooks"], return_url="http://localhost:3000/done")

    def approve(key, *options, **body):
        link = shop.post("payment_requests", body=body, idempotency_key=key)["url"]
        done = call(tmp_path, "sandbox", "approve", link, *options, CLUSTER_FILE=sandbox["cluster_file"])
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    terms = {"per_charge_minor": "100", "per_period_minor": "100", "period": "month"}
    assert approve("club", mandate=terms)["mandate_id"] == shop.get("payment_requests", "club")["mandate_id"]
    declined = approve("yacht", "--account=bob@HDFC", amount_minor="900000000")
    assert (declined["payer_account"], declined["reason"]) == ("bob@HDFC", "insufficient_funds")


@pytest.mark.parametrize("command", ["down", "approve http://localhost/pay/x"])
def test_a_cluster_that_is_no_sandbox_is_left_alone(tmp_path, command):
    files = init_folder(tmp_path)
    (tmp_path / ".disposable-sandbox").write_text("/tmp/cluster-sandbox-from-which-this-folder-was-copied")
    refused = call(tmp_path, "sandbox", *command.split())
    assert (refused.returncode, "is not a sandbox" in refused.stderr) == (1, True)
    assert all(file.exists() for file in files)
