"""API keys on a real cluster: over HTTP, in both clients, the shell, the CLI and the console."""

import json
import ssl
from contextlib import ExitStack
from uuid import uuid4

import grpc
import httpx
import pytest

import interbank
from interbank.api_key_format import new_api_key
from interbank.api_keys import SCOPES
from interbank.names import Identity, PeerKind
from interbank.tls import dial_blocking, load_client_tls
from interbank.v1 import checkout_pb2, checkout_pb2_grpc
from tests.support import webhooks
from tests.support.logs import read_lines
from tests.support.payment_files import csv_file
from tests.support.running_cluster import RunningCluster
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

PAYMENT = {"payer_account": "alice@ICICI", "payee_account": "bob@HDFC", "amount_minor": "100", "currency": "INR"}
OVER = "api_key_limit_exceeded"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with RunningCluster(tmp_path_factory.mktemp("keys"), is_web=True, has_sbi=False) as cluster:
        cluster.run("up")
        yield cluster


def connect(cluster, kind=interbank.Client, **options):
    return kind(f"localhost:{cluster.gateway_port}", certs=cluster.folder / "certs", name="shell", **options)


@pytest.fixture
def alice(cluster):
    with connect(cluster) as client:
        client.login("alice", "alice123")
        yield client
        for key in client.api_keys():
            client.revoke_api_key(key.id)


def create(client, *scopes, limit_minor=100_000):
    limit_minor = limit_minor if "pay" in scopes else None
    return client.create_api_key("test", scopes, password="alice123", daily_limit_minor=limit_minor)


@pytest.fixture
def http(cluster):
    """Return a function that connects with a bearer credential, by default without a certificate."""

    def http(bearer, *, has_certificate=False):
        certs = cluster.folder / "certs"
        tls = ssl.create_default_context(cafile=certs / "ca/ca.crt")
        if has_certificate:
            tls.load_cert_chain(certs / "client/shell.crt", certs / "client/shell.key")
        headers = {"Authorization": f"Bearer {bearer}"} if bearer else {}
        options = {"verify": tls, "headers": headers, "timeout": 30, "trust_env": False}
        return stack.enter_context(httpx.Client(base_url=cluster.api_url, **options))

    with ExitStack() as stack:
        yield http


def pay(client, key=None, **changes):
    return client.post("/v1/payments", json=PAYMENT | changes, headers={"Idempotency-Key": key or str(uuid4())})


def log_in(http):
    body = {"user": "alice", "password": "alice123"}
    return http("", has_certificate=True).post("/v1/sessions", json=body).json()["token"]


@pytest.mark.ci
def test_one_header_is_enough_and_the_audit_log_names_the_key(cluster, http):
    session = http(log_in(http), has_certificate=True)
    body = {
        "password": "alice123",
        "name": "till",
        "scopes": ["pay"],
        "daily_limit_minor": "100",
        "expires_in": 600,
    }
    assert session.post("/v1/api_keys", json=body | {"password": "wrong"}).status_code == 403
    created = session.post("/v1/api_keys", json=body).raise_for_status().json()
    payment = pay(http(created["secret"])).raise_for_status().json()
    audit_log = read_lines(cluster.folder / "logs/audit.log")
    [line] = [each for each in audit_log if each.get("api_key") == created["id"]]
    assert (line["action"], line["user"], line["payment_id"]) == ("pay", "alice", payment["id"])
    assert line["host"] in ("127.0.0.1", "::1")
    listed = session.get("/v1/api_keys").json()["data"][0]
    assert (listed["id"], bool(listed["last_used_at"]), "secret" in listed) == (created["id"], True, False)
    assert session.post(f"/v1/api_keys/{created['id']}/revoke").json()["status"] == "revoked"
    assert pay(http(created["secret"])).status_code == 401


@pytest.mark.ci
def test_without_a_certificate_only_a_key_is_accepted(http):
    token = log_in(http)
    assert pay(http(token, has_certificate=True)).status_code == 201
    for client in (http(token), http("")):
        assert pay(client).status_code == client.get("/v1/webhook_endpoints").status_code == 401
        assert client.post("/v1/sessions", json={"user": "alice", "password": "alice123"}).status_code == 401


@pytest.mark.parametrize("scope", ["read", "refunds", "webhooks", "pay"])
@pytest.mark.ci
def test_a_missing_scope_is_refused_and_named(alice, http, scope):
    def request(secret):
        client, headers = http(secret), {"Idempotency-Key": str(uuid4())}
        return {
            "read": lambda: client.get("/v1/balances"),
            "refunds": lambda: client.post("/v1/refunds", json={"original_id": "none"}, headers=headers),
            "webhooks": lambda: client.get("/v1/webhook_endpoints"),
            "pay": lambda: pay(client),
        }[scope]()

    refusal = request(create(alice, *SCOPES.keys() - {scope}).secret)
    assert (refusal.status_code, f"needs the scope {scope};" in refusal.text) == (403, True)
    assert request(create(alice, scope).secret).status_code in (200, 201, 404)


@pytest.mark.ci
def test_no_key_makes_a_wider_one_or_changes_the_password_even_if_it_knows_it(cluster, alice, http):
    new = create(alice, *SCOPES)
    with connect(cluster, api_key=new.secret) as client:
        for call in (
            lambda: create(client, "pay"),
            lambda: client.revoke_api_key(new.key.id),
            client.api_keys,
            client.sessions,
        ):
            with pytest.raises(interbank.PermissionDenied, match="no API key may call"):
                call()
    change = {"user": "alice", "password": "alice123", "new_password": "plover-quince-Xylem"}
    assert http(new.secret).post("/v1/sessions", json=change).status_code == 403


@pytest.mark.ci
def test_a_merchant_asks_and_charges_with_a_key_but_a_payer_approves_only_with_a_session(cluster, alice, http):
    with connect(cluster) as shop:
        shop.login("shop", "shop123")
        asking, charging = (
            shop.create_api_key(each, each, password="shop123").secret for each in ("requests", "charge")
        )
        [account] = [each.account for each in shop.balances().balances]
    tls = load_client_tls(cluster.folder / "certs", "shell", (None, None, None), None)
    gateway = Identity(tls.identity.cluster, PeerKind.GATEWAY)
    with dial_blocking(f"localhost:{cluster.gateway_port}", tls, gateway) as channel:

        def call(method, request, bearer, *refused):
            rpc = getattr(checkout_pb2_grpc.CheckoutServiceStub(channel), method)
            for each in refused:
                with pytest.raises(grpc.RpcError, match="PERMISSION_DENIED"):
                    rpc(request, metadata=[("authorization", f"Bearer {each}")], timeout=30)
            return rpc(request, metadata=[("authorization", f"Bearer {bearer}")], timeout=30)

        terms = {"per_charge_minor": 100, "per_period_minor": 100, "period": "PERIOD_DAY"}
        request = checkout_pb2.CreatePaymentRequestRequest(
            request_id=str(uuid4()), payee_account=account, currency="INR", description="Club", mandate=terms
        )
        url = call("CreatePaymentRequest", request, asking, charging).payment_request.url
        token = log_in(http)
        approval = checkout_pb2.ApproveRequest(
            payment_id=str(uuid4()), link=url, payer_account="alice@ICICI", grants_mandate=True
        )
        mandate_id = call("Approve", approval, token, create(alice, *SCOPES).secret).payment.mandate_id
        charge = checkout_pb2.ChargeRequest(payment_id=str(uuid4()), mandate_id=mandate_id, amount_minor=100)
        assert (
            interbank.PaymentView.from_proto(call("Charge", charge, charging, asking).payment).outcome
            == "committed"
        )


@pytest.mark.ci
def test_a_misspelled_unknown_or_misplaced_key_is_in_no_error_and_no_log(cluster, alice, http):
    secret, unknown = create(alice, "read").secret, new_api_key("alice")
    for rejected, reason in ((secret[:-1], "misspelled"), (unknown, "not known")):
        refusal = http(rejected).get("/v1/balances")
        assert (refusal.status_code, reason in refusal.text, rejected[12:40] in refusal.text) == (401, True, False)
    with pytest.raises(interbank.InvalidArgument, match="misspelled") as raised:
        connect(cluster, api_key=secret[:-1])
    misplaced = http(log_in(http), has_certificate=True).post(f"/v1/api_keys/{secret}/revoke")
    assert misplaced.status_code == 404
    wait_until(lambda: '"id":"ibk_***"' in (cluster.folder / "logs/gateway.log").read_text(), "the request's line")
    files = [
        each for folder in ("logs", "state") for each in (cluster.folder / folder).rglob("*") if each.is_file()
    ]
    written = b"".join(each.read_bytes() for each in files) + f"{raised.value}{misplaced.text}".encode()
    assert not [each for each in (secret, unknown) if each[12:40].encode() in written]


@pytest.mark.ci
def test_the_daily_limit_covers_every_way_to_pay_and_a_retry_replays_under_any_credential(cluster, alice, http):
    secret, other = create(alice, "pay", limit_minor=1000).secret, create(alice, "pay", limit_minor=1).secret
    accounts = "alice@ICICI", "bob@HDFC"
    with connect(cluster, api_key=secret) as client:
        assert pay(http(secret), "first").status_code == 201
        assert client.authorize(*accounts, "1", "INR").outcome == "committed"
        racing = client.pay_many([interbank.PaymentOrder.create(*accounts, "1", "INR") for _ in range(50)])
        assert sorted(each.reason or "" for each in racing) == [""] * 8 + [OVER] * 42
        assert client.authorize(*accounts, "0.01", "INR").reason == OVER
    headers = {"Content-Type": "text/csv", "Idempotency-Key": "file"}
    file = http(secret).post(
        "/v1/payment_files", content=csv_file("alice@ICICI", [("bob@HDFC", "1.07")]), headers=headers
    )
    assert [each["reason"] for each in file.json()["file"]["outcomes"]] == [OVER]
    assert pay(http(other), "first").headers["Idempotent-Replayed"] == "true"
    assert alice.pay(*accounts, "1", "INR", idempotency_key="first").replayed


@pytest.mark.ci
async def test_the_asynchronous_client_creates_uses_and_revokes_a_key(cluster):
    async with connect(cluster, interbank.AsyncClient) as owner:
        await owner.login("alice", "alice123")
        new = await owner.create_api_key("till", "pay", password="alice123", daily_limit_minor=100)
        async with connect(cluster, interbank.AsyncClient, api_key=new.secret) as client:
            assert (await client.pay("alice@ICICI", "bob@HDFC", "0.50", "INR")).outcome == "committed"
            assert (await owner.revoke_api_key(new.key.id)) == (await owner.api_keys())[0]
            with pytest.raises(interbank.Unauthenticated, match="was revoked"):  # on the stream that is open
                await client.pay("alice@ICICI", "bob@HDFC", "0.50", "INR")
    assert new.secret not in repr(new)


@pytest.mark.ci
def test_a_revocation_ends_the_streams_and_the_webhook_endpoints_of_that_key_only(alice, http, tmp_path):
    old, new = create(alice, "read", "webhooks"), create(alice, "webhooks")
    with webhooks.receiving(tmp_path / "old") as first, webhooks.receiving(tmp_path / "new") as second:
        ended, kept = (
            http(key.secret).post("/v1/webhook_endpoints", json={"url": receiver.url}).json()["id"]
            for key, receiver in ((old, first), (new, second))
        )
        with http(old.secret).stream("GET", "/v1/events/stream?cursor=now") as stream:
            alice.revoke_api_key(old.key.id)
            assert "was revoked" in stream.read().decode()
        alice.pay("alice@ICICI", "bob@HDFC", "1", "INR")
        wait_until(lambda: webhooks.recorded(tmp_path / "new"), "the event")
        client, path = http(new.secret), f"/v1/webhook_endpoints/{ended}"
        assert (client.get(path).json()["disabled_reason"], webhooks.recorded(tmp_path / "old")) == (
            "suspended",
            [],
        )
        assert client.patch(path, json={"enabled": True}).json()["enabled"]
        wait_until(lambda: webhooks.recorded(tmp_path / "old"), "the missed event")
        assert all(client.delete(f"/v1/webhook_endpoints/{each}").is_success for each in (ended, kept))


@pytest.mark.ci
def test_the_shell_creates_lists_and_revokes_keys(cluster):
    created = cluster.shell_json("bob", 'key create "web shop" read,pay limit 12.50 for 90d')
    assert (created["scopes"], created["daily_limit_minor"]) == (["read", "pay"], 1250)
    listed = cluster.shell("bob", f"key revoke {created['id']}", "key ls").splitlines()[-1]
    assert listed.split()[:4] == [created["id"], "revoked", "read,pay", "₹12.50"]


@pytest.mark.timeout(300)
def test_a_restore_keeps_keys_with_their_limits_and_brings_back_no_revoked_one(cluster, alice, http):
    revoked, kept = create(alice, "read"), create(alice, "pay", limit_minor=100)
    assert pay(http(kept.secret)).status_code == 201
    cluster.run("backup")
    cluster.run("user", "revoke-key", "alice", revoked.key.id, "--reason", "published")
    cluster.run("down")
    cluster.run("restore", "--yes", *map(str, cluster.folder.glob("backups/*")))
    cluster.run("up")
    assert http(revoked.secret).get("/v1/balances").status_code == 401
    assert pay(http(kept.secret)).json()["payment"]["reason"] == OVER
    listed = json.loads(cluster.run("user", "keys", "alice", "-o", "json").stdout)["api_keys"]
    assert listed[0]["status"] == "active"
    cluster.run("audit")
