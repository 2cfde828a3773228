"""The small HTTP client, with scripted responses, and with the API behind nginx under another CA."""

import json
import re
import shlex
import ssl
import subprocess
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from unittest.mock import Mock
from uuid import uuid4

import httpx
import pytest
import urllib3
from standardwebhooks import Webhook

import interbank_http
from interbank.sanitize import validate_memo
from interbank_http import Client, verify_webhook
from orchestrator.config.ports import reserve_port
from tests.integrations.shops.shop_support import ShopCluster
from tests.support.running_cluster import ROOT
from tests.support.timing import wait_until
from tests.support.tools import require_programs

SECRET = f"whsec_{'A' * 43}="
API_KEY = f"ibk_shop_{'0' * 56}"
NGINX = """daemon off; master_process off; pid nginx.pid; events {{}}
http {{
    access_log off;
    client_body_temp_path t; proxy_temp_path t; fastcgi_temp_path t; uwsgi_temp_path t; scgi_temp_path t;
    {server}
}}"""


def with_cluster(test):
    return pytest.mark.slow(pytest.mark.ci(pytest.mark.cluster(test)))


@pytest.mark.parametrize(
    ("amount", "currency", "minor"),
    [("499.00", "INR", "49900"), ("500.00", "JPY", "500"), ("1.5", "bhd", "1500"), ("1E+3", "EUR", "100000")],
)
def test_an_amount_converts_exactly_in_both_directions(amount, currency, minor):
    assert interbank_http.to_minor(Decimal(amount), currency) == minor
    assert interbank_http.from_minor(minor, currency) == Decimal(amount)


@pytest.mark.parametrize(("amount", "currency"), [("0.005", "INR"), ("1.5", "JPY"), ("NaN", "INR"), ("1", "XAU")])
def test_an_amount_is_never_rounded(amount, currency):
    with pytest.raises(ValueError, match=currency):
        interbank_http.to_minor(Decimal(amount), currency)


def test_any_text_becomes_a_valid_description():
    for start in range(0, 0x10000, 128):
        validate_memo(interbank_http.one_line("".join(map(chr, range(start, start + 200)))))


def signed(body, secret=SECRET, age=timedelta()):
    at = datetime.now(UTC) - age
    signature = Webhook(secret).sign("evt_1", at, body.decode())
    return {"Webhook-Id": "evt_1", "Webhook-Timestamp": str(int(at.timestamp())), "Webhook-Signature": signature}


def test_only_a_recent_webhook_with_the_right_signature_is_accepted():
    body = b'{"type": "payment_request.paid"}'
    assert verify_webhook(body, signed(body), f"{SECRET}\n") == json.loads(body)
    for content, headers, secret in [
        (body + b" ", signed(body), SECRET),
        (body, signed(body, SECRET.replace("A", "E")), SECRET),
        (body, signed(body, age=timedelta(minutes=6)), SECRET),
        (body, signed(body) | {"Webhook-Signature": "v1,é"}, SECRET),
        (body, {}, SECRET),
        (body, signed(body, "whsec_AAAA"), "whsec_AAAA"),
        (body, signed(body), ""),
    ]:
        with pytest.raises(interbank_http.InvalidWebhook):
            verify_webhook(content, headers, secret)


@pytest.mark.parametrize(
    ("arguments", "setting"),
    [
        (("http://api.example.org", API_KEY), "url"),
        (("https://api.example.org@evil.example", API_KEY), "url"),
        (("api.example.org", API_KEY), "url"),
        (("https://api.example.org:port", API_KEY), "url"),
        (("https://api.example.org", API_KEY[:-1]), "api_key"),
        (("https://api.example.org", API_KEY, "certs/ca/ca.crt"), "ca_pem"),
    ],
)
def test_a_malformed_setting_is_named_and_the_key_is_not_repeated(arguments, setting):
    with pytest.raises(interbank_http.SettingsError) as raised:
        Client(*arguments)
    assert (raised.value.setting, "0" * 8 in str(raised.value)) == (setting, False)


@pytest.fixture
def scripted(monkeypatch):
    """Provide a function that returns a client and the requests that it sends. A response of None is lost."""

    def encode(body):
        return body if isinstance(body, bytes) else json.dumps(body).encode()

    def scripted(*responses):
        answers = [
            urllib3.HTTPResponse(encode(response[1]), status=response[0])
            if response
            else urllib3.exceptions.ProtocolError()
            for response in responses
        ]
        monkeypatch.setattr(urllib3.PoolManager, "request", request := Mock(side_effect=answers))
        return Client("https://api", API_KEY, attempts=2), request.call_args_list

    monkeypatch.setattr("interbank_http.client._PAUSE_S", 0)
    monkeypatch.setattr(ssl.SSLContext, "load_default_certs", Mock())  # it would take most of the time
    return scripted


def problem(status, code, retry="no"):
    return status, {"status": status, "code": code, "detail": "", "retry": retry}


@pytest.mark.parametrize(
    ("response", "error", "attempts"),
    [
        (None, interbank_http.OutcomeUnknown, 2),
        ((200, "<html>"), interbank_http.OutcomeUnknown, 2),
        ((200, b"<html>"), interbank_http.OutcomeUnknown, 2),
        *(((status, ""), interbank_http.OutcomeUnknown, 2) for status in (204, 404)),
        *(((status, {"code": 1}), interbank_http.OutcomeUnknown, 2) for status in (302, 400)),
        (problem(429, "rate_limited", "same_key"), interbank_http.OutcomeUnknown, 2),
        (problem(421, "unknown_host"), interbank_http.OutcomeUnknown, 2),
        (problem(401, "unauthenticated", "same_key"), interbank_http.AccessDenied, 1),
        (problem(403, "permission_denied"), interbank_http.AccessDenied, 1),
        (problem(402, "declined", "new_key"), interbank_http.Declined, 1),
        (problem(400, "invalid_request"), interbank_http.ApiError, 1),
    ],
)
def test_a_refund_is_never_reported_as_refused_while_it_may_have_happened(scripted, response, error, attempts):
    client, sent = scripted(response, response)
    with pytest.raises(interbank_http.Error) as raised:
        client.post("refunds", body={}, idempotency_key="ü")
    assert raised.type is error
    assert isinstance(raised.value, interbank_http.OutcomeUnknown) != isinstance(
        raised.value, interbank_http.ApiError
    )
    assert [call.kwargs["headers"]["Idempotency-Key"].encode("latin-1") for call in sent] == [
        "ü".encode()
    ] * attempts


@pytest.mark.parametrize(("action", "attempts"), [("cancel", 2), ("revoke", 2), ("rotate_secret", 1)])
def test_a_post_without_a_key_is_repeated_only_if_that_is_harmless(scripted, action, attempts):
    client, sent = scripted(None, None)
    with pytest.raises(interbank_http.OutcomeUnknown):
        client.post("things", "1", action)
    assert len(sent) == attempts


def test_a_list_reads_every_page_escapes_its_path_and_follows_no_redirect(scripted):
    client, sent = scripted(
        (200, {"data": [], "has_more": True, "next_cursor": "c"}), (200, {"data": [1], "has_more": False})
    )
    assert list(client.list("a/b?", kind=["x", "y"], user=None)) == [1]
    assert (sent[1].args[1], sent[1].kwargs["redirect"]) == (
        "https://api/v1/a%2Fb%3F?kind=x&kind=y&cursor=c",
        False,
    )


@pytest.mark.slow
@pytest.mark.ci
def test_a_change_and_a_deletion_are_repeated_after_a_lost_response(scripted):
    client, sent = scripted(None, (200, {"enabled": False}), None, (204, ""))
    assert client.patch("webhook_endpoints", "we_1", body={"enabled": False}) == json.loads(sent[1].kwargs["body"])
    client.delete("webhook_endpoints", "we_1")
    assert [call.args[0] for call in sent] == ["PATCH", "PATCH", "DELETE", "DELETE"]


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize("is_exempt", [False, True])
def test_the_proxy_of_the_environment_is_used_with_its_password_unless_the_api_is_exempt(
    scripted, monkeypatch, is_exempt
):
    monkeypatch.setenv("https_proxy", "a:b@proxy.example:3128")
    monkeypatch.setenv("no_proxy", "api" if is_exempt else "other")
    pool = scripted()[0]._pool.connection_from_url("https://api")
    assert (pool.proxy and pool.proxy.netloc, pool.proxy_headers.get("proxy-authorization")) == (
        (None, None) if is_exempt else ("proxy.example:3128", "Basic YTpi")
    )
    assert "ssl_context" in pool.conn_kw


def test_the_certificate_and_the_host_name_of_the_api_are_verified(scripted):
    context = scripted()[0]._pool.connection_pool_kw["ssl_context"]
    assert (context.verify_mode, context.check_hostname) == (ssl.CERT_REQUIRED, True)


@pytest.mark.parametrize(
    ("changes", "expectations", "setting"),
    [
        ({"merchant": None}, {}, "api_key"),
        ({"accounts": ["shop@HDFC", "shop@SBI"]}, {}, "payee_account"),
        ({}, {"scopes": ["read", "webhooks"]}, "api_key"),
        ({}, {"currency": "EUR"}, "currency"),
        ({}, {"payee_account": "shop@ICICI"}, "payee_account"),
        ({}, {"return_url": "http://shop.example/"}, "return_url"),
    ],
)
def test_the_check_compares_the_shops_settings_with_its_key(scripted, changes, expectations, setting):
    merchant = {"name": "Shop", "origins": ["https://shop.example"]}
    key = {"user": "shop", "accounts": ["shop@HDFC"], "scopes": ["read"], "currency": "INR", "merchant": merchant}
    client, _ = scripted((200, key), (200, key | changes))
    assert client.check(currency="inr", payee_account="Shop@hdfc", return_url="https://Shop.example:443/a") == key
    with pytest.raises(interbank_http.SettingsError) as raised:
        client.check(**expectations)
    assert raised.value.setting == setting


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Provide a cluster behind the nginx configuration of the guide, at ``public_url``."""
    require_programs("nginx")
    folder, port = tmp_path_factory.mktemp("proxied"), reserve_port()
    cluster = ShopCluster(folder)
    cluster.public_url, config = f"https://localhost:{port}", folder / "cluster.yaml"
    keys = f"\napi:\n  public_url: {cluster.public_url}\n  trusted_proxies: [127.0.0.1/32]\n"
    config.write_text(config.read_text().replace("\napi:\n", keys))
    server = re.search(r"```nginx\n(.*?)```", (ROOT / "docs/how-to/http.md").read_text(), re.DOTALL)[1]
    for shown, own in {
        "listen 443": f"listen 127.0.0.1:{port}",
        "127.0.0.1:5443": f"127.0.0.1:{cluster.ports['5443']}",
        "/etc/ssl/api.crt": cluster.shop_tls.certificate,
        "/etc/ssl/api.key": cluster.shop_tls.key,
        "/srv/cluster": folder,
    }.items():
        server = server.replace(shown, str(own))
    (folder / "nginx.conf").write_text(NGINX.format(server=server))
    with cluster, subprocess.Popen(["nginx", "-p", folder, "-c", "nginx.conf", "-e", "stderr"]) as nginx:
        try:
            wait_until((folder / "nginx.pid").exists, "nginx listens")
            cluster.api_key = cluster.create_api_key("read", "requests", "refunds")
            yield cluster
        finally:
            nginx.kill()


@pytest.fixture
def shop(cluster, monkeypatch):
    """Provide a client that has no CA file, on a system that trusts the proxy's CA."""
    monkeypatch.setenv("SSL_CERT_FILE", str(cluster.shop_tls.ca))
    return Client(f"{cluster.public_url}/v1/", cluster.api_key)


def sell(cluster, shop):
    key = f"order/{uuid4()}/ü %2F?"
    request = shop.post("payment_requests", body={"amount_minor": "500", "return_url": None}, idempotency_key=key)
    assert (request["payee_account"], request["currency"]) == ("shop@HDFC", "INR")
    assert cluster.approve(request["url"]).outcome == "committed"
    return key


@with_cluster
def test_a_shop_sells_and_refunds_through_nginx_with_only_a_url_and_a_key(cluster, shop):
    assert shop.check(scopes=["refunds"], currency="INR")["merchant"]["name"] == "Example Shop"
    key = sell(cluster, shop)
    shop.post("refunds", body={"request_id": key, "amount_minor": "200"}, idempotency_key=f"{key}/1")
    with pytest.raises(interbank_http.Declined) as declined:
        shop.post("refunds", body={"request_id": key, "amount_minor": "400"}, idempotency_key=f"{key}/2")
    assert declined.value.payment["reason"] == "exceeds_refundable"
    assert shop.get("payment_requests", key)["refunded_minor"] == "200"
    found = shop.list("payments", request_id=key, outcome="committed", kind=["payment", "refund"], limit=1)
    assert [payment["kind"] for payment in found] == ["refund", "payment"]


@with_cluster
def test_through_nginx_events_stream_links_are_public_and_nobody_logs_in(cluster, shop):
    sell(cluster, shop)
    headers = {"Authorization": f"Bearer {cluster.api_key}"}
    with httpx.Client(base_url=cluster.public_url, headers=headers, proxy=None, timeout=60) as client:
        with client.stream("GET", "/v1/events/stream") as stream:
            assert next(line for line in stream.iter_lines() if line.startswith("event:"))
        assert client.get("/openapi.json").json()["servers"] == [{"url": cluster.public_url}]
        login = {"user": "shop", "password": "shop123"}
        assert client.post("/v1/sessions", json=login).status_code in (401, 403)
        assert client.post("/v1/sessions", json=login, headers={"Authorization": ""}).status_code == 401


@with_cluster
def test_the_check_names_the_setting_that_is_wrong(cluster, shop):
    def client(url=cluster.public_url, key=cluster.api_key):
        return Client(url, key, attempts=1)

    for checked, setting, advice in [
        (client(f"https://localhost:{reserve_port()}"), "url", "Connection refused"),
        (client(f"{cluster.public_url}/api"), "url", "Not Found"),
        (client(cluster.api_url), "ca_pem", "ca.crt"),
        (client(key=API_KEY), "api_key", "misspelled"),
    ]:
        with pytest.raises(interbank_http.SettingsError, match=advice) as raised:
            checked.check()
        assert raised.value.setting == setting


@with_cluster
def test_the_command_that_the_check_advises_registers_the_origin(cluster, shop):
    with pytest.raises(interbank_http.SettingsError) as raised:
        shop.check(return_url="https://tickets.example/done")
    cluster.run(*shlex.split(re.search("`cluster (.*)`", str(raised.value))[1]))
    assert shop.check(return_url="https://tickets.example/done")["merchant"]["name"] == "Example Shop"
