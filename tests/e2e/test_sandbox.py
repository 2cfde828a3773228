"""`cluster sandbox`. The guide to testing runs its ordinary path from Node.js."""

import json
import ssl
import subprocess
from collections import Counter
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from uuid import uuid4

import httpx
import pytest
from openapi_spec_validator import OpenAPIV31SpecValidator
from standardwebhooks import Webhook

from interbank import PaymentOrder
from interbank.v1.account_pb2 import ListAccountsRequest
from interbank.v1.settlement_pb2 import GetWindowRequest
from interbank_http import Client
from orchestrator.admin.client import connect_gateway
from orchestrator.admin.money.accounts import list_accounts
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.paths import init_folder
from orchestrator.lab.sandbox.proxy import KNOWN_API_KEY
from tests.support.processes import processes_of
from tests.support.running_cluster import call
from tests.support.sandbox_faults import (
    FAULTS,
    GroupPayer,
    Payer,
    check_fault,
    cluster_of,
    expecting_death,
    undisturbed_bystander,
)
from tests.support.timing import wait_until
from tests.support.webhooks import receiving

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.real_processes]


@pytest.fixture(scope="module")
def sandbox(tmp_path_factory):
    """Yield what `sandbox up` printed. The sandbox must be ready at once, and vanish with its owner."""
    parent = tmp_path_factory.mktemp("sandbox")
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as owner:
        options = f"--owner-pid={owner.pid}", "--origin=http://shop:3000"
        started = call(parent, "sandbox", "up", *options, TMPDIR=str(parent))
        assert started.returncode == 0, started.stderr
        details = json.loads(started.stdout)
        with connect(details) as anybody:
            assert anybody.get("/v1/test/ready").json() == {"is_ready": True}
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


@pytest.mark.ci
def test_the_known_key_is_the_merchants_and_readiness_needs_no_key(sandbox, http):
    assert http.get("/v1/api_keys/current").json()["user"] == "shop"
    with connect(sandbox) as anybody:
        assert anybody.get("/v1/test/ready", extensions={"sni_hostname": "any.example"}).status_code == 200
        assert anybody.get("/v1/test/ca.crt").text == Path(sandbox["ca_file"]).read_text()
        assert anybody.get("/v1/balances").status_code == 401


@pytest.mark.ci
def test_one_command_finds_the_errors_of_the_proxy_and_of_the_api(sandbox, http, tmp_path):
    for response in http.get("/v1/balances", headers={"Origin": "https://other"}), http.post("/v1/payments"):
        options = "--http-request", response.headers["Request-Id"], "-o", "json"
        found = call(tmp_path, "logs", *options, CLUSTER_FILE=sandbox["cluster_file"])
        [line] = [line for line in map(json.loads, found.stdout.splitlines()) if "code" in line]
        assert (line["code"], line["claimed_user"]) == (response.json()["code"], "shop")


@pytest.mark.ci
def test_the_test_routes_have_a_valid_openapi_document(http):
    document = http.get("/v1/test/openapi.json").json()
    OpenAPIV31SpecValidator(document).validate()
    assert "/v1/test/ready" in document["paths"]


@pytest.mark.ci
@pytest.mark.parametrize("path", ["/v1/balances", "/v1/test/ready"])
def test_no_web_page_but_its_own_documentation_can_call_a_sandbox(sandbox, http, path):
    assert http.get(path, headers={"Origin": sandbox["api_url"]}).status_code == 200
    assert http.get(path, headers={"Origin": "http://localhost:3000"}).status_code == 403
    assert http.get(path, headers={"Host": "rebound.example"}).status_code == 421


@pytest.mark.ci
def test_a_request_that_offers_http2_keeps_its_body(http):
    headers = {"Connection": "Upgrade", "Upgrade": "h2c", "Idempotency-Key": "from-java"}
    order = {"payee_account": "shop@HDFC", "amount_minor": "100", "currency": "INR"}
    for _ in range(2):
        assert http.post("/v1/payment_requests", json=order, headers=headers).json()["amount_minor"] == "100"


@pytest.mark.ci
def test_a_session_works_only_with_the_client_certificate(sandbox):
    login = {"user": "alice", "password": "alice123"}
    with connect(sandbox, has_certificate=True) as alice, connect(sandbox) as anybody:
        assert anybody.post("/v1/sessions", json=login).status_code == 401
        headers = {"Authorization": f"Bearer {alice.post('/v1/sessions', json=login).json()['token']}"}
        assert [each.get("/v1/balances", headers=headers).status_code for each in (alice, anybody)] == [200, 401]


@pytest.mark.ci
def test_the_documentation_and_event_streams_pass_through_the_proxy(sandbox, http):
    assert http.get("/docs").status_code == 200
    assert http.get("/openapi.json").json()["servers"] == [{"url": sandbox["api_url"]}]
    with http.stream("GET", "/v1/events/stream") as stream:
        assert stream.headers["content-type"].startswith("text/event-stream")


@pytest.mark.ci
def test_a_sandbox_grants_mandates_and_reports_declines(sandbox, tmp_path):
    shop = Client(sandbox["api_url"], sandbox["api_key"], Path(sandbox["ca_file"]).read_text())
    shop.check(scopes=["requests", "refunds", "charge", "webhooks"], return_url="http://shop:3000/done")

    def approve(key, *options, **body):
        link = shop.post("payment_requests", body=body, idempotency_key=key)["url"]
        done = call(tmp_path, "sandbox", "approve", link, *options, CLUSTER_FILE=sandbox["cluster_file"])
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    terms = {"per_charge_minor": "100", "per_period_minor": "100", "period": "month"}
    assert approve("club", mandate=terms)["mandate_id"] == shop.get("payment_requests", "club")["mandate_id"]
    declined = approve("yacht", "--account=bob@HDFC", amount_minor="900000000")
    assert (declined["payer_account"], declined["reason"]) == ("bob@HDFC", "insufficient_funds")


@pytest.mark.ci
@pytest.mark.parametrize("command", ["down", "approve http://localhost/pay/x"])
def test_a_cluster_that_is_no_sandbox_is_left_alone(tmp_path, command):
    files = init_folder(tmp_path)
    (tmp_path / ".disposable-sandbox").write_text("/tmp/cluster-sandbox-from-which-this-folder-was-copied")
    refused = call(tmp_path, "sandbox", *command.split())
    assert (refused.returncode, "is not a sandbox" in refused.stderr) == (1, True)
    assert all(file.exists() for file in files)


DECLINES = "insufficient_funds", "account_frozen", "account_closed", "user_limit_exceeded"
MONTHLY = {"per_charge_minor": "100", "per_period_minor": "100", "period": "anchored_month"}


def create(http, path, caller=None, **body):
    """Post with a new idempotency key, and return the resource or the declined transaction."""
    headers = {"Idempotency-Key": str(uuid4())} | (
        {"Authorization": f"Bearer {caller['api_key']}"} if caller else {}
    )
    response = http.post(f"/v1/{path}", json=body, headers=headers)
    assert response.status_code in (200, 201, 402), response.text
    return response.json().get("payment", response.json())


def approve_new(http, customer, **fields):
    request = create(http, "payment_requests", **fields)
    return create(http, f"test/payment_requests/{request['id']}/approve", account=customer["account"])


def charge(http, grant):
    return create(http, "payments", mandate=grant["mandate_id"], amount_minor="100")["reason"]


def transfer(http, payer, payee):
    accounts = {"payer_account": payer["account"], "payee_account": payee["account"]}
    return create(http, "payments", payer, **accounts, amount_minor="100", currency="INR")["reason"]


@pytest.mark.ci
@pytest.mark.parametrize("reason", DECLINES)
def test_a_decline_applies_to_payments_approvals_and_charges_even_after_a_gift(http, reason):
    predefined = {each["decline"]: each for each in http.get("/v1/test/customers").json()["data"]}[reason]
    customer = create(http, "test/customers", bank="SBI")
    transfer(http, customer, predefined)
    assert transfer(http, predefined, customer) == reason

    transfer(http, customer, predefined)
    path = f"test/payment_requests/{create(http, 'payment_requests', amount_minor='100')['id']}"
    assert create(http, f"{path}/decline", reason=reason)["reason"] == reason
    assert [http.post(f"/v1/{path}/approve").json()["replayed"] for _ in range(2)] == [False, True]

    grant = approve_new(http, customer, mandate=MONTHLY)
    create(http, f"test/customers/{customer['user']}/decline", reason=reason)
    assert charge(http, grant) == reason


@pytest.mark.ci
def test_the_default_payer_is_topped_up_for_approvals_and_charges(http):
    amount = "200000000"
    terms = {"per_charge_minor": amount, "per_period_minor": f"{amount}0", "period": "month"}
    grant = approve_new(http, {"account": ""}, amount_minor=amount, mandate=terms)
    for _ in range(2):
        assert create(http, "payments", mandate=grant["mandate_id"], amount_minor=amount)["reason"] is None


@pytest.mark.ci
def test_a_request_for_only_a_mandate_is_never_granted_by_a_decline(http):
    path = f"/v1/test/payment_requests/{create(http, 'payment_requests', mandate=MONTHLY)['id']}"
    assert http.post(f"{path}/decline", json={"reason": "insufficient_funds"}).status_code == 400
    assert http.post(f"{path}/decline").json()["reason"] == "account_frozen"
    rich, broke, *_ = http.get("/v1/test/customers").json()["data"]
    grant = http.post(f"{path}/approve", json={"account": broke["account"]}).json()
    assert grant["payer_account"].partition("@")[2] != grant["payee_account"].partition("@")[2]
    assert (transfer(http, rich, broke), charge(http, grant)) == (None, "insufficient_funds")


@pytest.mark.ci
def test_a_shop_may_return_to_any_http_address_but_only_to_a_registered_https_origin(http):
    assert "http://shop:3000" in http.get("/v1/api_keys/current").json()["merchant"]["origins"]
    shop = create(http, "test/customers", merchant={"origins": ["http://own-shop"]})
    for url, status in ("http://shop:3000/done", 201), ("http://my_shop/", 201), ("https://shop.example/", 400):
        headers = {"Authorization": f"Bearer {shop['api_key']}", "Idempotency-Key": str(uuid4())}
        body = {"amount_minor": "1", "return_url": url}
        assert http.post("/v1/payment_requests", json=body, headers=headers).status_code == status


@pytest.mark.ci
def test_an_approval_without_a_key_is_a_new_attempt_after_a_decline(http):
    customer = create(http, "test/customers", balance_minor="0")
    request = create(http, "payment_requests", amount_minor="100", payer=customer["user"])
    path = f"/v1/test/payment_requests/{request['id']}/approve"
    assert http.post(path).status_code == 402
    transfer(http, create(http, "test/customers"), customer)
    assert http.post(path).json()["payer_account"] == customer["account"]


@pytest.mark.ci
def test_an_approval_without_a_key_is_replayed_after_a_lost_response(http):
    path = f"/v1/test/payment_requests/{create(http, 'payment_requests', mandate=MONTHLY)['id']}/approve"
    with pytest.raises(httpx.TransportError):
        http.post(path, headers={"Test-Fault": "response-lost"})
    assert http.post(path, headers={"Test-Fault": "response-lost"}).json()["replayed"]


@pytest.mark.ci
def test_a_fault_that_is_ordered_in_advance_hits_a_decline(http):
    request_id = create(http, "payment_requests", amount_minor="100")["id"]
    path, headers = f"/v1/test/payment_requests/{request_id}/decline", {"Idempotency-Key": request_id}
    create(http, "test/faults", fault="response-lost", idempotency_key=request_id)
    with pytest.raises(httpx.RemoteProtocolError):
        http.post(path, headers=headers)
    assert http.post(path, headers=headers).json()["reason"] == "insufficient_funds"


@pytest.mark.ci
def test_the_guide_names_the_accounts_of_the_predefined_customers(http):
    guide = (Path(__file__).parents[2] / "docs/how-to/testing.md").read_text()
    for customer in http.get("/v1/test/customers").json()["data"]:
        assert not customer["decline"] or f"| `{customer['decline']}` | `{customer['account']}` |" in guide


@pytest.mark.ci
@pytest.mark.parametrize("fault", FAULTS)
def test_a_fault_has_its_documented_result_and_spares_a_bystander(sandbox, http, fault, tmp_path):
    payer = Payer(http)
    with expecting_death(sandbox, FAULTS[fault][-1]), undisturbed_bystander(http):
        check_fault(payer, fault, tmp_path)


@pytest.mark.parametrize(
    "fault", [pytest.param("response-lost", marks=pytest.mark.ci), *sorted(FAULTS.keys() - {"response-lost"})]
)
def test_a_fault_has_the_same_result_for_a_whole_payment_group(sandbox, http, fault, tmp_path):
    with expecting_death(sandbox, FAULTS[fault][-1]):
        check_fault(GroupPayer(http), fault, tmp_path, legs=3)


@pytest.mark.ci
@pytest.mark.parametrize("field", ["idempotency_key", "user"])
def test_a_payment_group_over_grpc_survives_a_lost_response_that_was_ordered_in_advance(sandbox, http, field):
    payer, key = Payer(http), str(uuid4())
    target = payer.account.partition("@")[0] if field == "user" else key
    order = http.post("/v1/test/faults", json={"fault": "response-lost", field: target}).json()
    legs = [PaymentOrder.create(payer.account, payee, "0.01", "INR") for payee in ("bob@ICICI", "alice@SBI")]
    with cluster_of(sandbox).connect(retry=True) as client:
        client.use_api_key(payer.api_key)
        assert client.pay_group(legs, idempotency_key=key, timeout=300).replayed
    assert (http.delete(f"/v1/test/faults/{order['id']}").status_code, payer.spent()) == (204, 2)


@pytest.mark.ci
def test_a_large_payment_group_passes_the_proxy(http):
    payer = Payer(http)
    legs = [{"payee_account": payer.payee, "amount_minor": "1", "metadata": {"note": "x" * 1200}}] * 100
    body = {"payer_account": payer.account, "currency": "INR", "legs": legs}
    paid = http.post("/v1/payment_groups", json=body, headers=payer.headers | {"Idempotency-Key": "large"})
    assert (paid.status_code, payer.spent()) == (201, 100)


@pytest.mark.parametrize("field", ["idempotency_key", "user"])
@pytest.mark.parametrize("fault", ["response-lost", "gateway-crashes-after-decision"])
def test_a_fault_that_is_ordered_in_advance_hits_a_grpc_client(sandbox, http, fault, field):
    payer, key = Payer(http), str(uuid4())
    target = payer.account.partition("@")[0] if field == "user" else key
    order = http.post("/v1/test/faults", json={"fault": fault, field: target}).json()
    with expecting_death(sandbox, FAULTS[fault][-1]), undisturbed_bystander(http):
        with cluster_of(sandbox).connect(retry=True) as client:
            client.use_api_key(payer.api_key)
            assert client.pay(payer.account, payer.payee, "0.01", "INR", idempotency_key=key, timeout=300).replayed
        assert http.delete(f"/v1/test/faults/{order['id']}").is_success
    assert payer.spent() == 1


@pytest.mark.ci
def test_a_fault_that_is_ordered_in_advance_hits_an_http_request(http):
    key = str(uuid4())
    order = http.post("/v1/test/faults", json={"fault": "response-lost", "idempotency_key": key}).json()
    request = {"json": {"amount_minor": "1"}, "headers": {"Idempotency-Key": key}}
    with pytest.raises(httpx.RemoteProtocolError):
        http.post("/v1/payment_requests", **request)
    assert http.post("/v1/payment_requests", **request).json()["replayed"]
    assert http.delete(f"/v1/test/faults/{order['id']}").is_success


@pytest.mark.ci
def test_a_fault_that_is_ordered_for_a_user_hits_only_that_users_next_transaction(http):
    payer, other = Payer(http), Payer(http)
    order = {"fault": "response-lost", "user": payer.account.partition("@")[0]}
    for wrong in {"idempotency_key": "order-1"}, {"user": payer.account}, {"user": ""}:
        assert http.post("/v1/test/faults", json=order | wrong).status_code == 400
    order_id = create(http, "test/faults", **order)["id"]
    assert http.post("/v1/test/faults", json=order).status_code == 422
    assert (other.pay(str(uuid4())).status_code, payer.pay(str(uuid4()), amount="x").status_code) == (201, 400)
    with pytest.raises(httpx.RemoteProtocolError):
        payer.pay(str(uuid4()))
    assert payer.pay(str(uuid4())).status_code == 201
    assert (http.delete(f"/v1/test/faults/{order_id}").status_code, payer.spent()) == (204, 2)


@pytest.mark.ci
def test_a_fault_hits_a_payment_in_a_session(sandbox):
    body = {"payer_account": "alice@SBI", "payee_account": "bob@HDFC", "amount_minor": "1", "currency": "INR"}
    with connect(sandbox, has_certificate=True) as alice:
        token = alice.post("/v1/sessions", json={"user": "alice", "password": "alice123"}).json()["token"]
        headers = {"Authorization": f"Bearer {token}", "Idempotency-Key": "lost", "Test-Fault": "response-lost"}
        with pytest.raises(httpx.RemoteProtocolError):
            alice.post("/v1/payments", json=body, headers=headers)


def test_a_fault_runs_to_its_end_if_the_client_leaves(sandbox, http):
    payer = Payer(http, "bob@HDFC")
    with expecting_death(sandbox, "HDFC"):
        with pytest.raises(httpx.ReadTimeout):
            payer.pay("order-0", "bank-crashes-before-vote", timeout=httpx.Timeout(300, read=2))
        assert payer.pay("order-1").status_code == 201
    assert payer.pay("order-0", "bank-crashes-before-vote").headers["Test-Fault-Status"] == "already-fired"
    assert payer.spent() == 1


@pytest.mark.ci
def test_a_webhook_fault_hits_every_event_of_an_approval_at_every_endpoint(http, tmp_path):
    key = str(uuid4())
    http.post("/v1/payment_requests", json={"amount_minor": "1"}, headers={"Idempotency-Key": key})
    with receiving(tmp_path / "webhooks") as receiver:
        endpoints = [http.post("/v1/webhook_endpoints", json={"url": f"{receiver.url}/{n}"}).json() for n in "ab"]
        headers = {"Test-Fault": "webhook-duplicated"}
        http.post(f"/v1/test/payment_requests/{key}/approve", headers=headers).raise_for_status()
        wait_until(lambda: len(receiver.requests()) == 8, "two events have reached two endpoints twice")
        types = Counter(json.loads(each["body"])["type"] for each in receiver.requests())
        assert types == {"payment.committed": 4, "payment_request.paid": 4}
    for endpoint in endpoints:
        http.delete(f"/v1/webhook_endpoints/{endpoint['id']}")


@pytest.mark.ci
def test_a_fault_that_does_not_fire_is_reported(sandbox, http):
    payer = Payer(http)
    cases = ("bank-crashes-after-vote", "9999", 402), ("response-lost", "x", 400), ("webhook-delayed", "1", 201)
    with expecting_death(sandbox, None):
        for fault, amount, status in cases:
            error = payer.pay(fault, fault, amount).json()
            assert (error["code"], error["retry"], error["response"]["status"]) == (
                "fault_not_fired",
                "no",
                status,
            )
    order = http.post("/v1/test/faults", json={"fault": "response-lost", "idempotency_key": "unused"}).json()
    assert http.delete(f"/v1/test/faults/{order['id']}").json()["code"] == "fault_not_fired"
    assert payer.pay("unused").status_code == 201


@pytest.mark.ci
@pytest.mark.parametrize(
    ("path", "names"),
    [
        ("payments", [""]),
        ("payments", ["meteor"]),
        ("payments", ["response-lost"] * 2),
        ("payment_requests", ["bank-times-out"]),
        ("test/customers", ["response-lost"]),
    ],
)
def test_a_bad_fault_header_is_refused_with_the_valid_names(http, path, names):
    refused = http.post(f"/v1/{path}", json={}, headers=[("Test-Fault", name) for name in names])
    assert refused.status_code == 400
    assert all(name in refused.json()["detail"] for name in FAULTS)


@pytest.mark.ci
def test_a_payment_file_with_a_fault_header_is_told_to_order_the_fault_in_advance(http):
    refused = http.post("/v1/payment_files", content=b"<Document/>", headers={"Test-Fault": "response-lost"})
    assert refused.status_code == 400
    assert "/v1/test/faults" in refused.json()["detail"]


# The remaining tests advance the time that all tests in this file share.


@pytest.mark.ci
def test_time_never_moves_back_or_beyond_its_bound(http):
    for body in (
        {},
        {"days": -1},
        {"days": 1, "seconds": 1},
        *({"to": f"{y}-01-01T00:00:00Z"} for y in (2020, 9999)),
    ):
        assert http.post("/v1/test/clock/advance", json=body).status_code == 400, body


@pytest.mark.ci
def test_an_advance_returns_when_everything_that_fell_due_has_happened(sandbox, http):
    customer = create(http, "test/customers")
    grant = approve_new(http, customer, mandate=MONTHLY)
    assert [charge(http, grant) is None for _ in range(2)] == [True, False]
    assert approve_new(http, customer, amount_minor="100", capture="manual")["outcome"] == "committed"
    request = create(http, "payment_requests", amount_minor="100", expires_in=20)

    create(http, "test/clock/advance", seconds=20)
    assert http.get(f"/v1/payment_requests/{request['id']}").json()["status"] == "expired"

    with connect_gateway(load_config(Path(sandbox["cluster_file"]))) as gateway:
        window = gateway.call(GetWindowRequest()).window.number
        create(http, "test/clock/advance", days=31)
        assert gateway.call(GetWindowRequest()).window.number > window
        assert list_accounts(gateway, ListAccountsRequest(user=customer["user"])).accounts[0].reserved_minor == 0
    assert charge(http, grant) is None


@pytest.mark.ci
def test_ten_years_later_a_pending_webhook_is_verified_and_the_cluster_is_sound(sandbox, http, tmp_path):
    def run(*command):
        done = call(tmp_path, *command, CLUSTER_FILE=sandbox["cluster_file"])
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    shop, received = create(http, "test/customers", merchant=True), []

    class Receiver(BaseHTTPRequestHandler):
        def do_POST(self):
            received.append((self.rfile.read(int(self.headers["Content-Length"])), dict(self.headers)))
            self.send_response(503)
            self.send_header("Retry-After", "1")
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Receiver) as server:
        server.timeout = 60
        secret = create(http, "webhook_endpoints", shop, url=f"http://127.0.0.1:{server.server_port}/")["secret"]
        transfer(http, create(http, "test/customers"), shop)
        server.handle_request()
        for window in reversed(json.loads(run("settlement", "ls", "-n", "1000", "-o", "json"))["windows"]):
            if window["needs_settlement"]:  # Its debts would be overdue.
                run("settlement", "settle", str(window["number"]), "--reference", "wire")
        now = json.loads(run("sandbox", "advance", "--days=3653"))["now"]
        for _ in range(3):  # The first of these attempts may have begun before the advance.
            server.handle_request()
    assert len([Webhook(secret).verify(*each) for each in received]) == 4

    run("chaos", "heal", "--all")
    path = f"/v1/test/payment_requests/{create(http, 'payment_requests', amount_minor='100')['id']}/approve"
    fault = {"Test-Fault": "gateway-crashes-after-decision"}
    assert [http.post(path, headers=fault).status_code for _ in range(2)] == [503, 201]
    assert approve_new(http, shop, mandate=MONTHLY)["created_at"] > now
    run("audit")
    assert "expire" not in run("status")
