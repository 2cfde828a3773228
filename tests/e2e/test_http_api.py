"""The HTTP API of a real cluster, called over mutual TLS."""

import asyncio
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack
from datetime import datetime
from itertools import islice
from pathlib import Path
from urllib.parse import quote
from uuid import uuid4

import httpx
import pytest
from pycamt.parser import Camt053Parser

import interbank
import interbank_http
from interbank.names import payment_id_from_key
from interbank.tls import TlsFiles
from nodes.common.waiting import poll
from tests.support.credentials import Authority
from tests.support.http_api import certificate_of, log_in, post, tls_context
from tests.support.payment_files import csv_file, pain001_file
from tests.support.running_cluster import DEADLINE_S, RunningCluster, environment
from tests.support.tools import link_node_packages

pytestmark = pytest.mark.cluster

CALLS_MAX = 4
PAYMENT = {"payer_account": "alice@ICICI", "payee_account": "bob@HDFC", "amount_minor": "100", "currency": "INR"}
IBAN = "GB33BUKB20201555555555"
ASKED = {"payee_account": "shop@HDFC", "amount_minor": "100", "currency": "INR"}
TERMS = {"per_charge_minor": "50", "per_period_minor": "1000", "period": "month"}
JSON = {"Content-Type": "application/json"}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with RunningCluster(tmp_path_factory.mktemp("http"), is_web=True) as cluster:
        config = cluster.folder / "cluster.yaml"
        settings = "\nclients: [till, lost]\nrestart: {backoff: 1h, max_backoff: 1h}"
        text = re.sub(r"\nconsole:\n.*", settings, config.read_text())
        config.write_text(
            text.replace("\ngateway:", f"\ngateway:\n  limits: {{max_concurrent_calls: {CALLS_MAX}}}")
        )
        users = json.loads((cluster.folder / "users.json").read_text())
        next(each for each in users["users"] if each["name"] == "bob")["ibans"] = {"ICICI": IBAN}
        (cluster.folder / "users.json").write_text(json.dumps(users))
        cluster.run("up")
        yield cluster


@pytest.fixture(scope="module")
def connect(cluster):
    def connect(user=None, certificate="shell"):
        context = tls_context(cluster, certificate)
        client = httpx.Client(base_url=cluster.api_url, verify=context, timeout=DEADLINE_S, trust_env=False)
        stack.callback(client.close)
        if user:
            client.headers["Authorization"] = f"Bearer {log_in(client, user).json()['token']}"
        return client

    with ExitStack() as stack:
        yield connect


@pytest.fixture(scope="module")
def alice(connect):
    return connect("alice")


@pytest.fixture(scope="module")
def bob(connect):
    return connect("bob")


@pytest.fixture(scope="module")
def shop(connect):
    return connect("shop")


def pay(client, key=None, **changes):
    return post(client, "payments", key, **PAYMENT | changes)


def ask(client, key=None, **changes):
    """Create a payment request. A member that is None is left out."""
    body = {name: value for name, value in (ASKED | changes).items() if value is not None}
    return post(client, "payment_requests", key, **body)


def approve(client, request, key=None, **changes):
    return post(
        client, "checkout/approve", key, **{"url": request["url"], "payer_account": "alice@ICICI"} | changes
    )


def problem(response):
    """Return the status, the code, the advice and the fields of a problem document."""
    assert response.headers["content-type"] == "application/problem+json", response.text
    document = response.json()
    assert document["status"] == response.status_code
    return (
        response.status_code,
        document["code"],
        document["retry"],
        *(each["field"] for each in document["errors"]),
    )


def feed_end(client):
    return client.get("/v1/events?cursor=now").json()["next_cursor"]


def server_sent_events(response):
    fields = {}
    for line in response.iter_lines():
        if line:
            name, _, fields[name] = line.partition(": ")
        else:
            yield fields
            fields = {}


def recorded(response):
    """Return the resource in the response to an order, which a lookup returns as well."""
    return {name: value for name, value in response.json().items() if name != "replayed"}


@pytest.mark.ci
def test_a_payment_is_returned_as_recorded_and_its_replay_is_marked(alice, bob):
    first, again = (pay(alice, "a/1", payee_account="Bob@hdfc", currency="inr", memo="₹ <b>") for _ in range(2))
    assert (first.status_code, again.status_code, recorded(first)) == (201, 201, recorded(again))
    assert [response.json()["replayed"] for response in (first, again)] == [False, True]
    assert [each.headers.get("Idempotent-Replayed") for each in (first, again)] == [None, "true"]
    assert first.json().items() >= (PAYMENT | {"outcome": "committed"}).items()
    assert alice.get("/v1/payments/a/1").json().items() >= recorded(first).items()
    assert bob.get(f"/v1/payments/{first.json()['id']}?payer=alice").json()["direction"] == "incoming"
    own = recorded(pay(alice, "own", payee_account="alice@SBI", end_to_end_id="E2E-1"))
    assert (own["end_to_end_id"], first.json()["end_to_end_id"]) == ("E2E-1", None)
    assert alice.get("/v1/payments/own").json().items() >= own.items()


@pytest.mark.ci
@pytest.mark.parametrize(
    ("key", "header"),
    [("plain", "plain"), ('a "b"', r'"a \"b\""'), ("बिल-7", "बिल-7"), (key := str(uuid4()), f'"{key.upper()}"')],
    ids=["plain", "quoted", "UTF-8", "UUID"],
)
def test_the_same_key_over_grpc_and_http_is_one_payment(cluster, alice, key, header):
    start = feed_end(alice)
    with interbank.Client(
        f"localhost:{cluster.gateway_port}", certs=cluster.folder / "certs", name="shell"
    ) as grpc:
        grpc.login("alice", "alice123")
        paid = grpc.pay("alice@ICICI", "bob@HDFC", "1.00", "INR", idempotency_key=key)
        grpc.logout()
    response = pay(alice, header.encode())
    assert (response.json()["id"], response.headers["Idempotent-Replayed"]) == (paid.payment_id, "true")
    assert len(alice.get("/v1/events", params={"cursor": start}).json()["data"]) == 1


@pytest.mark.ci
def test_filters_select_payments_and_events(alice, bob):
    start, reference = feed_end(alice), uuid4().hex
    paid = pay(alice, end_to_end_id=reference).json()
    declined = pay(alice, end_to_end_id=reference, amount_minor="99999999999").json()["payment"]

    def find(client, **conditions):
        page = client.get("/v1/payments", params={"end_to_end_id": reference, **conditions}).json()
        return [each["id"] for each in page["data"]]

    assert find(alice) == find(alice, kind=["payment", "refund"]) == [declined["id"], paid["id"]]
    assert find(alice, outcome="committed") == find(bob, counterparty="alice@ICICI") == [paid["id"]]
    assert find(alice, decided_from=declined["decided_at"]) == [declined["id"]]
    assert find(alice, decided_before=declined["decided_at"]) == [paid["id"]]
    assert find(alice, kind="refund") == find(alice, decided_before="0001-01-01T00:00:00+14:00") == []
    events = alice.get("/v1/events", params={"cursor": start, "type": "payment.declined"}).json()["data"]
    assert [each["data"]["id"] for each in events] == [declined["id"]]
    assert events[0]["timestamp"] == declined["decided_at"]


@pytest.mark.ci
@pytest.mark.parametrize(
    "query",
    [
        "payments?kind=paiment",
        "payments?kind=",
        "payments?end_to_end_id=",
        "payments?outcome=pending",
        "payments?counterparty=bob@",
        "payments?decided_from=2026-04-01T00:00:00",
        "payments?decided_from=2026",
        "events?type=payment",
    ],
)
def test_an_invalid_filter_is_an_error_that_names_it(alice, query):
    field = query.partition("?")[2].partition("=")[0]
    assert problem(alice.get(f"/v1/{query}")) == (400, "invalid_request", "no", field)


@pytest.mark.ci
def test_a_decline_is_402_with_the_recorded_payment(alice):
    declined, again = (pay(alice, "too-much", amount_minor="99999999") for _ in range(2))
    assert problem(declined) == problem(again) == (402, "declined", "new_key")
    assert again.headers["Idempotent-Replayed"] == "true"
    assert declined.json()["payment"]["reason"] == "insufficient_funds"
    found = alice.get("/v1/payments/too-much").json() | {"replayed": False}
    assert found.items() >= declined.json()["payment"].items()


LEG = {"payee_account": "bob@HDFC", "amount_minor": "1"}


def pay_group(client, *legs, key=None):
    return post(client, "payment_groups", key, payer_account="alice@ICICI", currency="inr", legs=legs)


@pytest.mark.ci
def test_a_group_is_paid_once_and_only_its_payer_learns_of_it(alice, bob):
    legs = LEG | {"memo": "tea"}, {"payee_account": "charlie@SBI", "amount_minor": "2", "metadata": {"a": "b"}}
    cursors = {client: feed_end(client) for client in (alice, bob)}
    first, again = (pay_group(alice, *legs, key="pay/roll") for _ in range(2))
    group = first.json()
    assert (first.status_code, group["amount_minor"], group["failed_leg"]) == (201, "3", None)
    assert (again.json(), again.headers["Idempotent-Replayed"]) == (group | {"replayed": True}, "true")
    assert [(leg["memo"], leg["metadata"]) for leg in group["legs"]] == [("tea", {}), ("", {"a": "b"})]
    for name in (group["id"], "pay/roll"):
        found = alice.get(f"/v1/payment_groups/{name}").json()
        assert [leg["transaction_id"] for leg in found["legs"]] == [leg["transaction_id"] for leg in group["legs"]]
        assert bob.get(f"/v1/payment_groups/{name}").status_code == 404
    assert problem(alice.get(f"/v1/payment_groups/{group['id'][:-1]}")) == (400, "invalid_request", "no", "id")
    for client, expected in (alice, [group["id"], "pay/roll", 0, None]), (bob, [None] * 4):
        event = client.get("/v1/events", params={"cursor": cursors[client]}).json()["data"][0]
        for seen in event["data"], client.get(f"/v1/payments/{group['legs'][0]['transaction_id']}").json():
            assert [seen[name] for name in ("group_id", "group_key", "leg_index", "idempotency_key")] == expected
    other = pay_group(alice, legs[0], legs[1] | {"amount_minor": "3"}, key="pay/roll")
    assert problem(other) == (422, "idempotency_conflict", "no", "legs.1.amount_minor")
    assert problem(pay_group(alice, *legs, key=group["id"])) == (400, "invalid_request", "no", "Idempotency-Key")


@pytest.mark.ci
def test_a_declined_group_is_402_with_its_failed_leg(alice):
    declined = pay_group(alice, LEG, LEG | {"payee_account": "nobody@SBI"})
    leg, group = declined.json()["payment"], declined.json()["payment_group"]
    assert problem(declined) == (402, "declined", "new_key")
    assert (leg["leg_index"], leg["reason"], group["failed_leg"]) == (1, "payee_account_not_found", 1)
    assert [leg["outcome"] for leg in group["legs"]] == ["declined"] * 2


@pytest.mark.ci
@pytest.mark.parametrize(
    ("others", "status", "field"),
    [
        ([], 400, "legs"),
        ([LEG] * 100, 400, "legs"),
        ([LEG | {"amount_minor": 1}], 400, "legs.1.amount_minor"),
        ([LEG | {"payer_account": "alice@SBI"}], 400, "legs.1.payer_account"),
        ([LEG | {"memo": "a\nb"}], 400, "legs.1.memo"),
        ([LEG | {"payee_account": "bob@NOWHERE"}], 404, "legs.1.payee_account"),
    ],
)
def test_a_faulty_group_is_refused_whole_with_the_leg_and_its_http_field(alice, others, status, field):
    key = str(uuid4())
    found, _, _, *fields = problem(refused := pay_group(alice, LEG, *others, key=key))
    assert (found, fields, "legs[" in refused.text) == (status, [field], False)
    assert alice.get(f"/v1/payment_groups/{key}").status_code == 404


@pytest.mark.ci
def test_a_group_may_have_exactly_128_kib(alice):
    legs = [LEG | {"metadata": {"note": f"{index:1200}"}} for index in range(100)]
    body = json.dumps({"payer_account": "alice@ICICI", "currency": "INR", "legs": legs}).ljust(128 * 1024)
    headers = JSON | {"Idempotency-Key": "largest"}
    assert problem(alice.post("/v1/payment_groups", content=f"{body} ", headers=headers))[:2] == (413, "too_large")
    paid = alice.post("/v1/payment_groups", content=body, headers=headers).json()
    assert [leg["metadata"] for leg in paid["legs"]] == [leg["metadata"] for leg in legs]


@pytest.mark.ci
def test_a_key_with_other_content_is_422_and_names_the_http_field(alice):
    pay(alice, "used")
    assert problem(pay(alice, "used", amount_minor="101")) == (422, "idempotency_conflict", "no", "amount_minor")
    post(alice, "authorizations", "held", **PAYMENT)
    conflict = post(alice, "authorizations", "held", **PAYMENT, duration_seconds=60)
    assert problem(conflict)[3:] == ("duration_seconds",)
    assert "duration_seconds" in conflict.json()["detail"]


@pytest.mark.ci
def test_the_payee_captures_and_voids_by_transaction_id_and_refunds_by_its_own_key(alice, bob):
    kept, dropped = (
        post(alice, "authorizations", key, **PAYMENT, duration_seconds=600).json()["transaction_id"]
        for key in ("hotel/1", "hotel/2")
    )
    assert problem(post(alice, "authorizations/hotel/1/capture"))[0] == 403
    assert problem(post(bob, "authorizations/hotel/1/capture"))[0] == 404
    assert post(bob, f"authorizations/{kept}/capture", "bill", amount_minor="70").json()["released_minor"] == "30"
    assert post(bob, f"authorizations/{dropped}/void").json()["original_id"] == payment_id_from_key("hotel/2")
    assert post(bob, f"authorizations/{dropped}/capture").json()["payment"]["reason"] == "already_voided"
    # JavaScript writes NaN as null, which must not mean everything.
    assert problem(post(bob, "refunds", original_id="bill", amount_minor=None))[3:] == ("amount_minor",)
    assert post(bob, "refunds", original_id="bill", amount_minor="20", currency="inr").status_code == 201
    assert post(bob, "refunds", original_id="bill").json()["amount_minor"] == "50"
    assert problem(post(bob, "refunds", original_id="nothing")) == (404, "not_found", "no", "original_id")
    found = alice.get("/v1/payments/hotel/1").json()
    assert (found["authorization_state"], found["refunded_minor"], len(found["refund_ids"])) == (
        "captured",
        "70",
        2,
    )


@pytest.mark.ci
@pytest.mark.parametrize(
    ("key", "is_kept"),
    [("Order/7 ₹", True), (str(uuid4()), True), (str(uuid4()).upper(), True), ("k" * 256, False), ("a\tb", False)],
    ids=["text", "UUID", "upper-case UUID", "long", "tab"],
)
def test_the_key_and_the_metadata_come_back_only_to_who_set_them(alice, bob, key, is_kept):
    paid = recorded(pay(alice, key.encode(), metadata={"order": "7"}))
    assert (paid["idempotency_key"], paid["metadata"]) == (key if is_kept else paid["id"], {"order": "7"})
    assert alice.get(f"/v1/payments/{paid['id']}").json().items() >= paid.items()
    assert alice.get("/v1/statements?bank=ICICI").json()["data"][0]["movements"][-1]["payment"] == paid
    seen = bob.get(f"/v1/payments/{paid['transaction_id']}").json()
    assert (seen["idempotency_key"], seen["metadata"]) == (None, {})
    assert problem(pay(alice, key.encode(), metadata={"order": "8"}))[1:] == (
        "idempotency_conflict",
        "no",
        "metadata",
    )


@pytest.mark.ci
def test_a_request_is_paid_once_through_its_link_which_no_log_keeps(cluster, alice, bob, shop):
    details = {"description": "Tea", "metadata": {"cart": "9"}, "return_url": "http://localhost:8000/done"}
    first, again = (ask(shop, "cart/9", **details) for _ in range(2))
    assert [(each.status_code, each.headers.get("Idempotent-Replayed")) for each in (first, again)] == [
        (201, None),
        (201, "true"),
    ]
    request = recorded(first)
    assert request == recorded(again) == shop.get("/v1/payment_requests/cart/9").json()
    assert request.items() >= (ASKED | details | {"status": "open", "idempotency_key": "cart/9"}).items()
    assert problem(ask(shop, "cart/9", **details, expires_in=60)) == (
        422,
        "idempotency_conflict",
        "no",
        "expires_in",
    )
    assert problem(alice.get("/v1/payment_requests/cart/9")) == (404, "not_found", "no", "id")
    seen = post(alice, "checkout/lookup", url=request["url"]).json()
    assert (seen["merchant_name"], seen["amount_minor"], seen["payment"]) == ("Example Shop", "100", None)
    payment = recorded(approve(alice, request))
    assert (payment["request_id"], payment["memo"], payment["metadata"]) == (request["id"], "Tea", {})
    assert post(alice, "checkout/lookup", url=request["url"]).json()["payment"] == payment
    second = approve(bob, request, payer_account="bob@HDFC")
    assert (second.status_code, second.json()["payment"]["reason"]) == (402, "request_already_paid")
    paid = shop.get("/v1/payment_requests/cart/9").json()
    assert (paid["status"], paid["payment_id"], paid["payer_account"]) == ("paid", payment["id"], "alice@ICICI")
    too_late = post(shop, "payment_requests/cart/9/cancel")
    assert (problem(too_late), too_late.json()["payment_request"]) == ((409, "request_already_paid", "no"), paid)
    refund = post(shop, "refunds", request_id="cart/9", metadata={"why": "cold"}).json()
    assert (refund["original_id"], refund["metadata"]) == (payment["id"], {"why": "cold"})
    wrong = post(alice, "checkout/lookup", url=request["url"][:-1])
    assert problem(wrong) == (404, "not_found", "no", "url")
    logs = "".join(each.read_text() for each in cluster.folder.glob("logs/**/*.*"))
    assert "/v1/checkout/approve" in logs
    assert request["url"][-20:-1] not in logs + wrong.text


@pytest.mark.ci
def test_requests_are_cancelled_and_listed(alice, shop):
    reference = uuid4().hex
    older, newer = (recorded(ask(shop, end_to_end_id=reference)) for _ in range(2))
    first, again = (post(shop, f"payment_requests/{older['id']}/cancel") for _ in range(2))
    assert (first.status_code, first.json()["status"], first.json()) == (200, "cancelled", again.json())
    assert approve(alice, older).json()["payment"]["reason"] == "request_cancelled"

    def find(**conditions):
        return shop.get("/v1/payment_requests", params={"end_to_end_id": reference, **conditions}).json()

    assert find()["data"] == [newer, first.json()]
    assert find(status="open")["data"] == find(limit=1)["data"] == [newer]
    assert find(cursor=find(limit=1)["next_cursor"])["data"] == [first.json()]


@pytest.mark.ci
@pytest.mark.parametrize("action", ["capture", "void"])
def test_a_request_with_manual_capture_is_captured_or_voided_by_its_own_id(alice, shop, action):
    request = ask(shop, capture="manual").json()
    held = approve(alice, request).json()
    assert (request["capture"], held["kind"]) == ("manual", "authorization")
    ended = post(shop, f"payment_requests/{request['id']}/{action}", metadata={"a": "b"}).json()
    assert (ended["original_id"], ended["metadata"]) == (held["id"], {"a": "b"})
    assert (
        ended["idempotency_key"],
        alice.get(f"/v1/payments/{ended['transaction_id']}").json()["idempotency_key"],
    ) == (
        ended["id"],
        None,
    )


@pytest.mark.ci
def test_an_anchored_mandate_needs_a_payer_who_knows_its_period_and_shows_its_bounds(alice, shop):
    request = ask(shop, amount_minor=None, mandate=TERMS | {"period": "anchored_year"}).json()
    assert (request["mandate"]["period"], request["mandate"]["starts_at"]) == ("anchored_year", None)
    assert problem(approve(alice, request, grants_mandate=True)) == (400, "invalid_request", "no", "known_periods")
    granted = approve(alice, request, grants_mandate=True, known_periods=["anchored_year"]).json()
    mandate = shop.get(f"/v1/mandates/{granted['mandate_id']}").json()
    assert mandate["period_starts_at"][:10] == mandate["terms"]["starts_at"][:10]
    assert int(mandate["period_ends_at"][:4]) == int(mandate["period_starts_at"][:4]) + 1


@pytest.mark.ci
def test_a_mandate_is_charged_until_it_is_revoked_and_each_event_has_its_object(alice, bob, shop):
    start, terms = feed_end(shop), TERMS | {"ends_at": "2200-01-01T00:00:00Z"}
    request = ask(shop, amount_minor=None, mandate=terms, metadata={"plan": "gold"}).json()
    assert problem(approve(alice, request)) == (400, "invalid_request", "no", "grants_mandate")
    mandate_id = approve(alice, request, grants_mandate=True).json()["mandate_id"]
    path = f"mandates/{mandate_id}"

    def charge(client=shop, amount_minor="50"):
        return post(client, "payments", mandate=mandate_id, amount_minor=amount_minor, metadata={"month": "1"})

    charged = charge().json()
    assert charged.items() >= {"payer_account": "alice@ICICI", "mandate_id": mandate_id, "kind": "payment"}.items()
    assert (charged["metadata"], charged["idempotency_key"]) == ({"month": "1"}, charged["id"])
    assert alice.get(f"/v1/payments/{charged['transaction_id']}").json()["idempotency_key"] is None
    assert charge(amount_minor="51").json()["payment"]["reason"] == "mandate_charge_limit_exceeded"
    assert problem(charge(bob)) == (404, "not_found", "no", "mandate")
    assert (
        problem(bob.get(f"/v1/{path}")) == problem(post(bob, f"{path}/revoke")) == (404, "not_found", "no", "id")
    )
    mandate = shop.get(f"/v1/{path}").json()
    assert mandate["terms"].items() >= terms.items()
    assert (mandate["period_charged_minor"], mandate["metadata"]) == ("50", {"plan": "gold"})
    assert alice.get("/v1/mandates").json()["data"][0] == mandate | {"metadata": {}}
    assert post(alice, f"{path}/revoke").json()["revoked_by"] == "alice"
    assert charge().json()["payment"]["reason"] == "mandate_revoked"
    events = shop.get("/v1/events", params={"cursor": start}).json()["data"]
    assert [
        (each["type"], each["data"]["id"], each["data"]["status"]) for each in events if "status" in each["data"]
    ] == [
        ("payment_request.created", request["id"], "open"),
        ("mandate.created", mandate_id, "active"),
        ("payment_request.paid", request["id"], "paid"),
        ("mandate.revoked", mandate_id, "revoked"),
    ]
    with shop.stream("GET", "/v1/events/stream", params={"cursor": start}) as response:
        assert [json.loads(each["data"]) for each in islice(server_sent_events(response), len(events))] == events


@pytest.mark.ci
@pytest.mark.parametrize(
    ("path", "body", "field"),
    [
        ("payment_requests", ASKED | {"return_url": "https://evil.example"}, "return_url"),
        ("payment_requests", ASKED | {"description": "a\nb"}, "description"),
        ("payment_requests", ASKED | {"metadata": {"order": 7}}, "metadata.order"),
        ("payment_requests", ASKED | {"metadata": {"order": "7" * 3000}}, "metadata"),
        (
            "payment_requests",
            ASKED | {"mandate": TERMS | {"per_charge_minor": "1001"}},
            "mandate.per_charge_minor",
        ),
        ("payment_requests", ASKED | {"mandate": TERMS | {"ends_at": 2200}}, "mandate.ends_at"),
        (
            "payment_requests",
            ASKED | {"mandate": TERMS | {"ends_at": "0001-01-01T00:00:00+14:00"}},
            "mandate.ends_at",
        ),
        ("payment_requests", {"payee_account": "shop@HDFC", "currency": "INR"}, "amount_minor"),
        (
            "payment_requests",
            {"payee_account": "shop@HDFC", "currency": "INR", "mandate": TERMS, "capture": "manual"},
            "capture",
        ),
        ("payments", {"mandate": "x"}, "amount_minor"),
        ("payments", {"mandate": "x", "amount_minor": "1"}, "mandate"),
        ("payments", {"mandate": "x", "amount_minor": "1", "payer_account": "alice@ICICI"}, "payer_account"),
        ("mandates/x/revoke", {}, "id"),
    ],
)
def test_an_invalid_request_or_charge_is_400_with_only_its_http_field(shop, path, body, field):
    response = post(shop, path, **body)
    assert problem(response) == (400, "invalid_request", "no", field)
    assert response.json()["detail"].startswith(f"{field}: ")


@pytest.mark.ci
def test_lists_page_by_cursor_and_agree_with_statements_and_balances(alice):
    ids = [pay(alice, memo="=1+1").json()["id"] for _ in range(3)]
    first = alice.get("/v1/payments?limit=2").json()
    second = alice.get("/v1/payments", params={"limit": 1, "cursor": first["next_cursor"]}).json()
    assert ([each["id"] for each in first["data"] + second["data"]], first["has_more"]) == (ids[::-1], True)
    [statement] = alice.get("/v1/statements?bank=ICICI").json()["data"]
    assert (statement["movements"][-1]["payment"]["id"], statement["movements"][-1]["change_minor"]) == (
        ids[2],
        "-100",
    )

    def posted():
        return alice.get("/v1/balances?bank=ICICI").json()["data"][0]["posted_minor"]

    assert poll(lambda: posted() == statement["closing_minor"])
    csv = alice.get("/v1/statements.csv?bank=ICICI")
    assert csv.headers["content-type"].startswith("text/csv")
    assert re.search(rf"{ids[2]},bob@HDFC,-1\.00,[\d.]+,INR,'=1\+1", csv.text)
    for query, version in (("", "02"), ("&version=08", "08")):
        xml = alice.get(f"/v1/statements.camt053?bank=ICICI{query}")
        document = Camt053Parser(xml.content)
        assert (xml.headers["content-type"], document.version) == ("application/xml", f"camt.053.001.{version}")
        assert document.get_transactions()[-1]["RemittanceInformation"] == "=1+1"
    assert alice.get("/v1/statements.camt053?version=04").status_code == 400


@pytest.mark.ci
@pytest.mark.parametrize(
    "path", ["payments", "payment_requests", "mandates", "balances", "statements", "statements.csv", "events"]
)
def test_only_an_auditor_reads_the_data_of_another_user(connect, alice, bob, path):
    assert connect("eve").get(f"/v1/{path}?user=alice").text == alice.get(f"/v1/{path}").text
    assert problem(bob.get(f"/v1/{path}?user=alice")) == (403, "permission_denied", "no")


@pytest.mark.ci
@pytest.mark.slow
def test_every_list_continues_until_it_has_no_more_and_an_auditor_reads_each_item(connect, alice, shop):
    start, eve = feed_end(shop), connect("eve")
    for _ in range(2):
        approve(alice, ask(shop, mandate=TERMS).json(), grants_mandate=True, password="alice123")
    for path, cursor in {"payments": "", "payment_requests": "", "mandates": "", "events": start}.items():
        whole, first = (shop.get(f"/v1/{path}?limit={limit}&cursor={cursor}").json() for limit in (500, 1))
        rest = shop.get(f"/v1/{path}", params={"limit": 500, "cursor": first["next_cursor"]}).json()
        [item] = first["data"]
        assert ([item, *rest["data"]], first["has_more"], rest["has_more"]) == (whole["data"], True, False)
        if path != "events":
            assert eve.get(f"/v1/{path}/{item.get('transaction_id', item['id'])}?user=shop").json() == item
    with eve.stream("GET", "/v1/events/stream", params={"user": "shop", "cursor": start}) as response:
        assert json.loads(next(server_sent_events(response))["data"]) == item


@pytest.mark.ci
@pytest.mark.slow
def test_a_request_for_one_payer_is_captured_and_refunded_in_part_and_each_step_once(alice, bob, shop):
    request = ask(shop, "room/7", capture="manual", payer="alice").json()
    seen = [post(client, "checkout/lookup", url=request["url"]).json() for client in (alice, bob)]
    assert [each["is_for_another_payer"] for each in seen] == [False, True]
    assert (request["replayed"], request["payment_state"]) == (False, None)
    approval = approve(alice, request).json()
    assert approval["idempotency_key"] == approval["id"]
    for path, body in (
        ("payment_requests/room/7/capture", {"amount_minor": "70"}),
        ("refunds", {"request_id": "room/7", "amount_minor": "20"}),
    ):
        answers = [post(shop, path, path, **body, memo="Room").json() for _ in range(2)]
        assert [(each["replayed"], each["memo"]) for each in answers] == [(False, "Room"), (True, "Room")]
    both = post(shop, "refunds", request_id="room/7", original_id=approval["transaction_id"])
    assert problem(both) == (400, "invalid_request", "no", "original_id")
    again = ask(shop, "room/7", capture="manual", payer="alice").json()
    assert (again["replayed"], again["captured_minor"], again["refunded_minor"]) == (True, "70", "20")
    listed = shop.get("/v1/payments?request_id=room/7").json()["data"]
    assert [each["kind"] for each in listed] == ["refund", "capture", "authorization"]


@pytest.mark.ci
@pytest.mark.slow
def test_statements_cover_each_account_for_the_chosen_days_in_the_chosen_time_zone(alice):
    paid = [pay(alice, payee_account="alice@SBI").json()["id"] for _ in range(2)]
    _, *statements = alice.get("/v1/statements").json()["data"]
    assert [[move["payment"]["id"] for move in each["movements"][-2:]] for each in statements] == [paid, paid]
    query = "bank=SBI&first_date=2020-03-01&last_date=2020-03-02&time_zone=Asia/Tokyo"
    [statement] = alice.get(f"/v1/statements?{query}").json()["data"]
    for bound, expected in {"start": "2020-03-01T00:00+09:00", "end": "2020-03-03T00:00+09:00"}.items():
        assert datetime.fromisoformat(statement[bound]) == datetime.fromisoformat(expected)


@pytest.mark.ci
def test_a_stream_resumes_without_a_gap_and_ends_with_its_session(connect, alice):
    watcher = connect("bob")
    with watcher.stream("GET", "/v1/events/stream?cursor=now") as response:
        position = next(server_sent_events(response))["id"]
    missed = pay(alice).json()["id"]
    with watcher.stream("GET", "/v1/events/stream?cursor=now", headers={"Last-Event-ID": position}) as response:
        events, live = server_sent_events(response), pay(alice).json()["id"]
        received = [next(events), next(events)]
        assert [json.loads(each["data"])["data"]["id"] for each in received] == [missed, live]
        listed = watcher.get("/v1/events", params={"cursor": position}).json()["data"]
        assert [(each["event"], each["id"], json.loads(each["data"])) for each in received] == [
            ("payment.committed", each["cursor"], each) for each in listed
        ]
        assert watcher.delete("/v1/sessions/current").status_code == 204
        assert [(each["event"], json.loads(each["data"])["status"]) for each in events] == [("problem", 401)]
    assert problem(watcher.get("/v1/events/stream")) == (401, "unauthenticated", "same_key")


@pytest.mark.ci
def test_a_new_password_and_ending_all_sessions_end_the_others(connect):
    old, new, password = connect("charlie"), connect(), "seven-Lanterns-drift-41"
    assert problem(log_in(new, "charlie", new_password="short"))[3:] == ("new_password",)
    new.headers["Authorization"] = f"Bearer {log_in(new, 'charlie', new_password=password).json()['token']}"
    assert (old.get("/v1/sessions").status_code, log_in(old, "charlie").status_code) == (401, 401)
    old.headers["Authorization"] = f"Bearer {log_in(old, 'charlie', password=password).json()['token']}"
    assert [each["is_current"] for each in new.get("/v1/sessions").json()["data"]] == [False, True]
    assert new.delete("/v1/sessions").status_code == 204
    assert old.get("/v1/sessions").status_code == 401


@pytest.mark.ci
def test_a_token_is_useless_with_another_certificate_whatever_the_headers_claim(cluster, connect, alice):
    thief = connect(certificate="till")
    thief.headers["Authorization"] = alice.headers["Authorization"]
    assert pay(thief).status_code == 401
    thief.headers["X-Forwarded-Client-Cert"] = f'Cert="{quote(certificate_of(cluster, "shell").read_text())}"'
    assert pay(thief).status_code == 401


@pytest.mark.ci
def test_only_a_valid_certificate_of_a_client_is_accepted(cluster, connect):
    assert problem(log_in(connect(certificate=None), "alice"))[0] == 401
    for name in ("HDFC", "gateway", "operator", "api"):
        assert problem(log_in(connect(certificate=name), "alice"))[0] == 403, name
    lost = connect("bob", "lost")
    with lost.stream("GET", "/v1/events/stream?cursor=now") as stream:
        cluster.run("certs", "revoke", "lost")
        assert json.loads([*server_sent_events(stream)][-1]["data"])["code"] == "certificate_rejected"
    assert poll(lambda: lost.get("/v1/balances").status_code != 200)
    assert problem(lost.get("/v1/balances")) == (403, "certificate_rejected", "same_key")


@pytest.mark.ci
def test_limits_apply_to_each_caller_and_a_closed_stream_frees_its_place(connect, bob):
    till = connect("bob", "till")
    with ExitStack() as streams:
        for _ in range(CALLS_MAX):
            assert streams.enter_context(till.stream("GET", "/v1/events/stream")).status_code == 200
        limited = till.get("/v1/balances")
        assert (problem(limited), limited.headers["Retry-After"]) == ((429, "rate_limited", "same_key"), "1")
        assert bob.get("/v1/balances").status_code == 200
    assert poll(lambda: till.get("/v1/balances").status_code == 200)


def with_member(member):
    return f"{json.dumps(PAYMENT)[:-1]}, {member}}}"


@pytest.mark.ci
@pytest.mark.parametrize(
    ("body", "field"),
    [
        *[
            (json.dumps(PAYMENT | {"amount_minor": each}), "amount_minor")
            for each in (100, True, "1.0", "-1", "0", "१")
        ],
        *[
            (json.dumps(PAYMENT | {"amount_minor": each}), "amount_minor")
            for each in ("1\n", "9" * 15, "9" * 5000)
        ],
        (json.dumps(PAYMENT | {"currency": "XXX"}), "currency"),
        (json.dumps(PAYMENT | {"payee_account": "bob"}), "payee_account"),
        (with_member('"amount_minor": "200"'), "amount_minor"),
        (with_member('"amount": "200"'), "amount"),
        (with_member('"memo": NaN'), "memo"),
        (with_member(r'"memo": "\u0000"'), "memo"),
        (with_member(r'"memo": "\ud800"'), "body"),
        (with_member(r'"\ud800": 1, "\ud800": 2'), r"\ud800"),
        (with_member(f'"memo": {"9" * 5000}'), "body"),
        (json.dumps(PAYMENT).encode("utf-16"), "body"),
        *[(each, "body") for each in ("", "{", "[]", "null", "[" * 8000 + "]" * 8000)],
    ],
    ids=lambda value: ascii(value)[-30:],
)
def test_an_invalid_body_is_400_with_its_field_and_pays_nothing(alice, body, field):
    response = alice.post("/v1/payments", content=body, headers=JSON | {"Idempotency-Key": "invalid"})
    assert problem(response) == (400, "invalid_request", "no", field)
    assert alice.get("/v1/payments/invalid").status_code == 404


@pytest.mark.ci
@pytest.mark.parametrize("keys", [[], ["a", "a"], ['""'], [b"\xff"], ["00000000-0000-0000-0000-000000000000"]])
def test_a_payment_needs_exactly_one_valid_key(alice, keys):
    response = alice.post("/v1/payments", json=PAYMENT, headers=[("Idempotency-Key", each) for each in keys])
    assert problem(response) == (400, "invalid_request", "no", "Idempotency-Key")


@pytest.mark.ci
@pytest.mark.parametrize(
    "query",
    [
        "payments?cursor=x",
        "payments?limit=0",
        "events?after=now",
        "events/stream?cursor=x",
        "statements?time_zone=x",
    ],
)
def test_an_invalid_parameter_is_400_with_its_http_name(alice, query):
    response, name = alice.get(f"/v1/{query}"), re.split("[?=]", query)[1]
    assert problem(response) == (400, "invalid_request", "no", name)
    assert response.json()["detail"].startswith(f"{name}: ")
    assert "page_token" not in response.text


@pytest.mark.ci
@pytest.mark.parametrize(
    ("headers", "memo", "status"),
    [
        ({"Content-Type": "text/plain"}, "", 415),
        ({"Host": "evil.example"}, "", 421),
        ({"Origin": "https://evil.example"}, "", 403),
        ({"Authorization": b"Bearer \xff"}, "", 401),
        ({"X-Padding": "x" * 17_000}, "", 431),
        ({}, "x" * 17_000, 413),
    ],
    ids=lambda value: str(value)[:30],
)
def test_a_request_is_refused_for_its_headers_or_its_size(alice, headers, memo, status):
    headers = {"Idempotency-Key": "refused"} | headers
    assert problem(alice.post("/v1/payments", json=PAYMENT | {"memo": memo}, headers=headers))[0] == status
    assert alice.get("/v1/payments/refused").status_code == 404


@pytest.mark.ci
@pytest.mark.parametrize(
    "options",
    [
        {"params": {"amount_minor": "10"}},
        {"json": {"amount_minor": "10"}, "headers": {"Connection": "Upgrade", "Upgrade": "h2c"}},
    ],
    ids=["query", "upgrade"],
)
def test_a_capture_whose_amount_would_be_overlooked_takes_nothing(alice, bob, options):
    key = {"Idempotency-Key": f"overlooked-{len(options)}"}
    authorization = alice.post("/v1/authorizations", json=PAYMENT, headers=key).json()
    path = f"/v1/authorizations/{authorization['transaction_id']}"
    assert (
        problem(bob.post(f"{path}/capture", **options | {"headers": key | options.get("headers", {})}))[0] == 400
    )
    assert bob.post(f"{path}/void", headers=key).status_code == 201


@pytest.mark.ci
@pytest.mark.parametrize(
    ("start", "status"),
    [
        (b"GET /", 431),
        (b"GET / HTTP/1.1\r\nX-Padding: ", 431),
        (
            b"POST /v1/sessions HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n0\r\nTrailer: ",
            431,
        ),
        (b"\0", 400),
    ],
)
def test_a_request_that_never_ends_or_is_not_http_gets_a_problem(cluster, start, status):
    raw = socket.create_connection(("localhost", httpx.URL(cluster.api_url).port), DEADLINE_S)
    with tls_context(cluster).wrap_socket(raw, server_hostname="localhost") as tls, tls.makefile("rb") as response:
        tls.sendall(start + b"x" * 24_000)
        assert json.loads(response.read().partition(b"\r\n\r\n")[2])["status"] == status


def post_file(client, content, key="", query="", **headers):
    headers |= {"Content-Type": "text/csv", "Idempotency-Key": key} if key else {"Content-Type": "application/xml"}
    return client.post(f"/v1/payment_files{query}", content=content, headers=headers)


def pay_files(cluster, *arguments, expect=0):
    """Run `pay-file` with each of the arguments in one shell; return the results and the messages."""
    lines = [word for each in arguments for word in ("-e", f"pay-file {each}")]
    options = "-u", "alice", "-o", "json", "--keep-going", "--wait", "1s"
    done = cluster.run("shell", *options, *lines, password="alice123", expect=expect)
    return [*map(json.loads, done.stdout.splitlines()[1:])], done.stderr


def counts(summary):
    return tuple(summary[name] for name in ("paid", "already_paid", "declined", "unknown"))


def balance(client, bank):
    return int(client.get("/v1/balances", params={"bank": bank}).json()["data"][0]["available_minor"])


@pytest.mark.ci
def test_a_file_is_paid_once_by_shell_http_and_library_and_its_name_is_kept(cluster, alice, bob):
    content, before = pain001_file("once", "alice@SBI", [(IBAN, "1.00"), (IBAN, "2.00")]), balance(bob, "ICICI")
    (cluster.folder / "once.xml").write_bytes(content)
    assert counts(post_file(alice, content + b" ", query="?dry_run=true").json()) == (0, 0, 0, 0)
    results, messages = pay_files(cluster, "once.xml --dry-run", "once.xml", "once.xml")
    assert [*map(counts, results)] == [(0, 0, 0, 0), (2, 0, 0, 0), (0, 2, 0, 0)]
    assert "2 payments, ₹3.00 in total" in messages
    again = post_file(alice, content)
    assert (again.status_code, counts(again.json())) == (200, (0, 2, 0, 0))
    payment = bob.get(f"/v1/payments/{again.json()['outcomes'][1]['id']}?payer=alice").json()
    assert (payment["payee_account"], payment["end_to_end_id"]) == ("bob@ICICI", "E1")
    assert [each["end_to_end_id"] for each in again.json()["outcomes"]] == ["E0", "E1"]

    async def pay_again():
        address = f"localhost:{cluster.gateway_port}"
        async with interbank.AsyncClient(address, cluster.folder / "certs", "shell") as client:
            await client.login("alice", "alice123")
            return await client.pay_file(content)

    assert asyncio.run(pay_again()).replayed == 2
    for query in ("", "?dry_run=true"):
        assert problem(post_file(alice, content + b" ", query=query))[:2] == (422, "idempotency_conflict")
    (cluster.folder / "once.xml").write_bytes(content.replace(b"1.00", b"9.00"))
    (cluster.folder / "broken.xml").write_bytes(content.replace(b"1.00", b"0.00"))
    results, _ = pay_files(cluster, "once.xml", "broken.xml --report once.report.xml", expect=1)
    assert [each["exit_code"] for each in results] == [1, 1]
    assert "<GrpSts>ACSC" in (cluster.folder / "once.report.xml").read_text()
    assert balance(bob, "ICICI") == before + 300


@pytest.mark.ci
@pytest.mark.slow
def test_a_second_export_of_the_same_payments_is_refused_unless_forced(cluster, alice, bob):
    def export(name):
        (cluster.folder / "twice.xml").write_bytes(content := pain001_file(name, "alice@SBI", payments))
        payments.reverse()
        return content

    payments, before = [("bob@HDFC", "0.07"), ("bob@HDFC", "0.03")], balance(bob, "HDFC")
    export("first")
    assert "not passed on to the payees: Cdtr." in pay_files(cluster, "twice.xml")[1]
    for response in post_file(alice, export("second")), post_file(alice, csv_file("alice@SBI", payments), "csv"):
        assert problem(response)[:3] == (422, "duplicate_file", "no")
        assert [mistake["line"] for mistake in response.json()["mistakes"]] == [1, 2, 3]
    results, _ = pay_files(cluster, "twice.xml", "twice.xml --force --report forced.xml", expect=1)
    assert "--force" in results[0]["error"]
    assert "<GrpSts>ACSC" in (cluster.folder / "twice.report.xml").read_text()
    assert post_file(alice, export("third"), query="?force=true").json()["ignored"] == ["Cdtr"]
    assert balance(bob, "HDFC") == before + 30
    declined = csv_file("alice@SBI", [("bob@HDFC", "900001")])
    for key in "try", "retry":
        assert problem(post_file(alice, declined, key, "?allow_partial=true"))[1] == "payments_declined"


@pytest.mark.ci
def test_a_corrected_file_under_a_new_name_is_refused_with_the_lines_that_were_paid(cluster, alice, bob):
    payments, before = [("bob@HDFC", "0.11"), ("bob@HDFC", "0.12"), ("bob@HDFC", "0.13")], balance(bob, "HDFC")
    assert post_file(alice, csv_file("alice@SBI", payments), "wages").status_code == 200
    payments[1] = "bob@HDFC", "0.21"
    (cluster.folder / "corrected.xml").write_bytes(content := pain001_file("corrected", "alice@SBI", payments))
    response = post_file(alice, content)
    assert problem(response)[:3] == (422, "duplicate_file", "no")
    assert [mistake["line"] for mistake in response.json()["mistakes"]] == [1, 2, 4]
    [result], _ = pay_files(cluster, "corrected.xml", expect=1)
    assert re.findall(r"line (\d+)", result["error"]) == ["2", "4"]
    assert balance(bob, "HDFC") == before + 36


@pytest.mark.ci
def test_a_creditor_reference_reaches_the_payee(alice, bob):
    structured = b"</Ustrd><Strd><CdtrRefInf><Ref>RF18539007547034</Ref></CdtrRefInf></Strd>"
    content = pain001_file("reference", "alice@SBI", [(IBAN, "1.50")]).replace(b"</Ustrd>", structured)
    single = pay(alice, memo="Salary", creditor_reference="RF18539007547034").json()
    assert single["creditor_reference"] == "RF18539007547034"
    for sent in single, post_file(alice, content).json()["outcomes"][0]:
        seen = bob.get(f"/v1/payments/{sent['transaction_id']}").json()
        assert (seen["memo"], seen["creditor_reference"]) == ("Salary", "RF18539007547034")
    assert counts(post_file(alice, content).json()) == (0, 1, 0, 0)


@pytest.mark.ci
@pytest.mark.slow
def test_a_file_with_a_mistake_on_its_last_line_or_no_place_for_its_report_pays_nothing(cluster, alice):
    cursor, good = feed_end(alice), csv_file("alice@SBI", [("bob@HDFC", "0.01")] * 1100)
    for row, reason in [
        ("alice@SBI,nobody@HDFC,1", "AC03"),
        ("alice@SBI,DE02120300000000202051,1", "AC03"),
        ("bob@HDFC,alice@SBI,1", "AG01"),
        ("alice@NONE,bob@HDFC,1", "AC02"),
        ("alice@SBI,bob@HDFC,1.001", "AM12"),
    ]:
        response = post_file(alice, good + f"{row},,".encode(), "refused")
        assert problem(response) == (400, "invalid_file", "no", "line 1102")
        assert [(each["line"], each["reason"]) for each in response.json()["mistakes"]] == [(1102, reason)]
    foreign = pain001_file("refused", "alice@SBI", [("bob@HDFC", "1")]).replace(b"INR", b"EUR")
    response = post_file(alice, foreign, Accept="application/xml")
    assert (response.status_code, "<Cd>AM03" in response.text) == (400, True)
    assert problem(post_file(alice, good, "refused", "?dryrun=true"))[0] == 400
    (cluster.folder / "foreign.xml").write_bytes(foreign)
    (cluster.folder / "good.csv").write_bytes(good)
    lines = "foreign.xml", "good.csv id k --report ./good.csv", "good.csv id k --report no/r", "good.csv", "none"
    results, _ = pay_files(cluster, *lines, expect=1)
    for result, text in zip(results, ["line 2", "replace", "cannot write", "key", "cannot read"], strict=True):
        assert text in result["error"]
    assert "<GrpSts>RJCT" in (cluster.folder / "foreign.report.xml").read_text()
    assert (feed_end(alice), post_file(alice, good, "refused", "?dry_run=true").status_code) == (cursor, 200)


@pytest.mark.ci
@pytest.mark.slow
def test_a_file_with_a_decline_is_no_success_and_never_advises_a_new_key(cluster, alice):
    content = csv_file("alice@SBI", [("bob@HDFC", "0.43"), ("bob@HDFC", "900000")])
    assert problem(post_file(alice, content, "part"))[:3] == (422, "underfunded_file", "no")
    response = post_file(alice, content, "part", "?allow_partial=true")
    assert problem(response) == (409, "payments_declined", "no")
    assert [each["reason"] for each in response.json()["file"]["outcomes"]] == [None, "insufficient_funds"]
    assert [each["line"] for each in response.json()["file"]["outcomes"]] == [2, 3]
    (cluster.folder / "part.csv").write_bytes(content)
    assert counts(pay_files(cluster, "part.csv id part", expect=3)[0][0]) == (0, 1, 1, 0)
    report = post_file(alice, content, "part", Accept="text/csv")
    assert (report.status_code, report.content) == (409, (cluster.folder / "part.report.csv").read_bytes())


@pytest.mark.ci
@pytest.mark.slow
def test_a_file_is_paid_once_in_whatever_encoding_it_is_stated_or_saved(cluster, alice, bob):
    def post(content, key, charset=""):
        headers = {"Content-Type": f"text/csv; {charset}".strip("; "), "Idempotency-Key": key}
        return alice.post("/v1/payment_files", content=content, headers=headers)

    text, before = "payer;payee;amount;memo\r\nalice@SBI;bob@ICICI;1,25;Café à 5 €\r\n", balance(bob, "ICICI")
    (cluster.folder / "excel.csv").write_bytes(content := text.encode("cp1252"))
    assert "text/csv; charset=windows-1252" in post(content, "excel").json()["mistakes"][0]["message"]
    assert "--encoding windows-1252" in pay_files(cluster, "excel.csv id excel", expect=1)[0][0]["error"]
    [outcome] = post(content, "excel", 'Charset="Windows-1252"').json()["outcomes"]
    assert bob.get(f"/v1/payments/{outcome['transaction_id']}").json()["memo"] == "Café à 5 €"
    assert counts(pay_files(cluster, "excel.csv id excel --encoding cp1252")[0][0]) == (0, 1, 0, 0)
    with cluster.client("alice") as client:
        assert client.pay_file(content, "excel", encoding="cp1252").replayed == 1
        assert client.pay_file(content, "excel", encoding="cp1251").pending == 1
    assert problem(post(text.encode(), "excel"))[:2] == (422, "idempotency_conflict")
    for again, charset in (text.encode(), ""), (text.encode("utf-16"), ""), (content, "charset=windows-1251"):
        assert problem(post(again, "excel-2", charset))[:2] == (422, "duplicate_file")
    assert poll(lambda: balance(bob, "ICICI") == before + 125)


@pytest.mark.ci
def test_a_file_is_not_read_before_its_sender_is_authenticated(cluster):
    head = b"POST /v1/payment_files HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/xml\r\n"
    raw = socket.create_connection(("localhost", int(cluster.ports["5443"])), DEADLINE_S)
    with tls_context(cluster).wrap_socket(raw, server_hostname="localhost") as connection:
        connection.sendall(head + b"Content-Length: 100000000\r\n\r\n<")
        assert connection.recv(12) == b"HTTP/1.1 401"


def begin_upload(cluster, client, context, length):
    """Send the head of an upload. Return the connection, and the status: 100 if the API waits for the file."""
    raw = socket.create_connection(("localhost", int(cluster.ports["5443"])), DEADLINE_S)
    connection = context.wrap_socket(raw, server_hostname="localhost")
    connection.sendall(
        "POST /v1/payment_files HTTP/1.1\r\nHost: localhost\r\nContent-Type: text/csv\r\n"
        f"Idempotency-Key: {uuid4()}\r\nAuthorization: {client.headers['Authorization']}\r\n"
        f"Content-Length: {length}\r\nExpect: 100-continue\r\n\r\n".encode()
    )
    return connection, int(connection.recv(4096).split()[1])


@pytest.mark.ci
def test_a_file_beyond_the_limit_is_refused_before_it_is_sent(cluster, alice):
    connection, status = begin_upload(cluster, alice, tls_context(cluster), 128 * 2**20 + 1)
    connection.close()
    assert status == 413


@pytest.mark.ci
def test_neither_a_copy_of_a_certificate_nor_a_second_client_gives_more_places_for_files(
    cluster, connect, tmp_path
):
    original = certificate_of(cluster, "shell")
    twin = Authority(tmp_path).twin(TlsFiles(tmp_path, original, original.with_suffix(".key")))
    twin.certificate.with_suffix(".key").symlink_to(twin.key)
    callers = [*[("alice", "shell")] * 2, ("bob", "shell.twin"), ("alice", "till"), ("bob", "till")]
    uploads = [begin_upload(cluster, connect(user, name), tls_context(cluster, name), 9) for user, name in callers]
    for connection, _ in uploads:
        connection.close()
    assert [status for _, status in uploads] == [100, 100, 429, 429, 100]


@pytest.mark.ci
def test_an_upload_that_outlasts_its_session_pays_nothing(cluster, connect, alice):
    content, before = b"payer,payee,amount,currency\nalice@ICICI,bob@HDFC,0.37,INR\n", feed_end(alice)
    connection, status = begin_upload(cluster, thief := connect("alice"), tls_context(cluster), len(content))
    with connection:
        thief.delete("/v1/sessions/current").raise_for_status()
        connection.sendall(content)
        assert (status, connection.recv(12), feed_end(alice)) == (100, b"HTTP/1.1 401", before)


@pytest.mark.ci
@pytest.mark.slow
def test_a_file_whose_run_was_killed_continues(cluster, alice, bob):
    (cluster.folder / "killed.csv").write_bytes(csv_file("alice@SBI", [("bob@HDFC", "0.01")] * 2200))
    before = balance(alice, "SBI"), balance(bob, "HDFC")
    program = f"""import os, interbank
client = interbank.Client("localhost:{cluster.gateway_port}", "certs", "shell")
client.login("alice", "alice123")
client.pay_file("killed.csv", "killed", progress=lambda *_: os.kill(os.getpid(), 9))"""
    killed = subprocess.run([sys.executable, "-c", program], cwd=cluster.folder, env=environment(), check=False)
    assert killed.returncode == -signal.SIGKILL
    paid, already_paid, *_ = counts(pay_files(cluster, "killed.csv id killed")[0][0])
    assert (paid + already_paid, paid > 0, already_paid > 0) == (2200, True, True)
    assert (balance(alice, "SBI"), balance(bob, "HDFC")) == (before[0] - 2200, before[1] + 2200)


@pytest.mark.ci
@pytest.mark.slow
def test_a_file_stops_at_an_outage_and_continues_after_it(cluster, alice):
    content = csv_file("alice@SBI", [("bob@HDFC", "0.02")] * 1100)
    (cluster.folder / "outage.csv").write_bytes(content)
    cluster.run("chaos", "kill", "SBI")
    assert alice.get("/v1/balances").json()["unavailable_banks"] == ["SBI"]
    assert "alice@SBI" in pay_files(cluster, "outage.csv id outage", expect=1)[0][0]["error"]
    results, messages = pay_files(cluster, "outage.csv id outage --allow-partial", expect=7)
    assert (counts(results[0]), "Run the same command again" in messages) == ((0, 0, 0, 1100), True)
    report = (cluster.folder / "outage.report.csv").read_text()
    assert (report.count(",PDNG,"), "stopped before" in report.splitlines()[-1]) == (1100, True)
    cluster.run("restart", "SBI")
    assert counts(post_file(alice, content, "outage").json()) == (1100, 0, 0, 0)


@pytest.mark.ci
@pytest.mark.slow
def test_a_restart_ends_open_streams_cleanly_and_keeps_sessions(cluster, alice):
    with alice.stream("GET", "/v1/events/stream"):
        cluster.run("restart", "api")
    assert pay(alice).status_code == 201
    assert "Traceback" not in (cluster.folder / "logs/api.stderr").read_text()


@pytest.mark.ci
def test_no_error_and_no_log_repeats_a_password_or_a_token(cluster, alice):
    bodies = ['{"user": "alice", "password": ["hunter2"]}', '{"password": "hunter2"}', '{"password": "hunter2"']
    bodies += ['"hunter2"', '{"user": "hunter2 ", "password": "x"}', '{"user": "dave", "password": "hunter2"}']
    responses = [alice.post("/v1/sessions", content=each, headers=JSON) for each in bodies]
    responses.append(alice.post("/v1/sessions?password=hunter2"))
    assert [each.status_code for each in responses] == [400] * 5 + [401, 400]
    texts = [each.text for each in responses] + [
        each.read_text() for each in cluster.folder.glob("logs/**/api*.*")
    ]
    assert "/v1/sessions" in "".join(texts)
    assert not re.search(f"hunter2|alice123|{alice.headers['Authorization'][-20:]}", "".join(texts))


@pytest.mark.ci
def test_the_documents_describe_every_operation_with_its_real_errors(alice):
    document, page = alice.get("/openapi.json").json(), alice.get("/", follow_redirects=True).text
    assert document["openapi"].startswith("3.1")
    assert document["servers"] == [{"url": str(alice.base_url)}]
    for operation in (each for path in document["paths"].values() for each in path.values()):
        assert f'<section id="{operation["operationId"]}">' in page
        errors = [each for status, each in operation["responses"].items() if status >= "400"]
        assert {media for each in errors for media in each["content"]} == {"application/problem+json"}
    assert set(re.findall(r'#/components/schemas/([^"]+)', json.dumps(document))) == set(
        document["components"]["schemas"]
    )
    assert set(re.findall(r'href="#([^"]+)', page)) <= set(re.findall(r'id="([^"]+)', page))
    assert not re.search(r'&lt;code|<script|style=|(src|href)="(https?:)?//', page)
    assert [problem(alice.get("/v2"))[0], problem(alice.put("/v1/payments"))[0]] == [404, 405]
    assert alice.put("/v1/payments").headers["Allow"] == "GET, POST"


@pytest.mark.ci
@pytest.mark.slow
def test_without_the_gateway_the_outcome_is_unknown_and_the_same_key_pays_later(cluster, alice):
    cluster.run("chaos", "kill", "gateway")
    assert problem(pay(alice, "outage")) == (503, "unavailable", "same_key")
    assert problem(alice.get("/v1/events/stream"))[0] == 503
    cluster.run("restart", "gateway")
    assert poll(lambda: pay(alice, "outage").status_code == 201)


@pytest.mark.ci
def test_payments_reach_the_gateway_in_batches_and_the_api_logs_them(cluster, connect):
    alice, logs = connect("alice"), cluster.folder / "logs"

    def pay():
        response = alice.post("/v1/payments", json=PAYMENT, headers={"Idempotency-Key": str(uuid4())})
        payment_id = response.raise_for_status().json()["id"]
        assert poll(lambda: payment_id in (logs / "api/api.log").read_text())
        assert payment_id in (logs / "audit.log").read_text()
        return payment_id

    assert poll(lambda: pay() not in (logs / "gateway.log").read_text())
    assert poll(lambda: re.search("ReplicaService/Forward.*stream_request", (logs / "gateway.log").read_text()))
    assert alice.headers["Authorization"].split()[1] not in (logs / "api/api.log").read_text()


@pytest.fixture(scope="module")
def api_key(alice):
    body = {"name": "program", "scopes": ["pay", "read"], "daily_limit_minor": "1000", "password": "alice123"}
    return alice.post("/v1/api_keys", json=body).raise_for_status().json()["secret"]


@pytest.mark.ci
def test_an_ordinary_cluster_has_no_test_routes_and_refuses_a_fault_without_paying(alice):
    headers = {"Idempotency-Key": "with-fault", "Test-Fault": "response-lost"}
    assert problem(alice.post("/v1/payments", json=PAYMENT, headers=headers)) == (400, "sandbox_only", "no")
    for path in "payments/with-fault", "test/clock", "test/ready", "test/openapi.json":
        assert alice.get(f"/v1/{path}").status_code == 404


@pytest.mark.ci
@pytest.mark.slow
def test_one_command_finds_a_request_with_its_user_and_its_error_code(cluster, alice, api_key):
    def find(request_id, node="api"):
        assert poll(lambda: request_id in next(cluster.folder.glob(f"logs/**/{node}.log")).read_text())
        lines = cluster.run("logs", "--http-request", request_id, "-o", "json").stdout.splitlines()
        return {(line["code"], line.get("user"), line.get("claimed_user")) for line in map(json.loads, lines)}

    assert find(pay(alice, amount_minor=1).headers["Request-Id"]) == {("invalid_request", None, "alice")}
    assert ("declined", "alice", None) in find(pay(alice, amount_minor="900000000").headers["Request-Id"])
    client = interbank_http.Client(cluster.api_url, api_key, (cluster.folder / "certs/ca/ca.crt").read_text())
    with pytest.raises(interbank_http.ApiError) as missing:
        client.get("payments", "never-made")
    found = find(missing.value.http_request_id, "gateway")
    assert found == {("not_found", None, "alice"), ("NOT_FOUND", "alice", None)}


@pytest.mark.slow
def test_a_typescript_client_generated_from_the_shipped_document_type_checks_and_pays(cluster, api_key, tmp_path):
    link_node_packages(tmp_path)
    shutil.copy(Path(interbank.__file__).with_name("openapi.json"), tmp_path)
    for name in "http_client.mts", "pay.mts":
        shutil.copy(Path(__file__).with_name(name), tmp_path)
    ca_file = str(cluster.folder / "certs/ca/ca.crt")
    env = os.environ | {"API_URL": cluster.api_url, "API_KEY": api_key, "NODE_EXTRA_CA_CERTS": ca_file}
    for command in (
        "node_modules/.bin/openapi-typescript openapi.json -o api.ts",
        "node_modules/.bin/tsc --strict --skipLibCheck --module nodenext http_client.mts pay.mts",
        "node pay.mjs",
    ):
        done = subprocess.run(command.split(), cwd=tmp_path, env=env, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.splitlines() == ["1 committed new", "2 committed replayed"]
