"""The guards that the HTTP API applies itself, in front of a gateway whose responses the tests choose."""

import re
import time
import tracemalloc
from contextlib import aclosing
from functools import partial
from unittest.mock import AsyncMock, Mock
from uuid import uuid4

import httpx
import pytest
from google.protobuf.json_format import MessageToDict
from msgspec.structs import replace

from interbank import FailedPrecondition, PermissionDenied, Unavailable
from interbank.names import transaction_id_from_key
from interbank.v1 import access_pb2, api_key_pb2, feed_pb2, file_pb2, payment_pb2
from interbank.v1 import payment_pb2 as pb
from nodes.http_api.main import create_app
from nodes.http_api.webhook_sender import Webhooks
from nodes.storage.errors import DatabaseError
from nodes.storage.webhooks import Position, WebhookStore
from tests.support.gateway.fake_connection import FakeConnection
from tests.support.gateway.fixtures import administered as administered
from tests.support.gateway.fixtures import open_store as open_store
from tests.support.gateway.fixtures import store as store
from tests.support.gateway.webhooks import WebhookGateway
from tests.support.webhook_records import OTHER, attempt

ENDPOINT, HEADERS = "/v1/webhook_endpoints/we_1", {"authorization": "Bearer ibk_key", "idempotency-key": "a"}
FILE = {"content": "payer,payee,amount\nalice@SBI,bob@SBI,1", "headers": {"content-type": "text/csv"}}


@pytest.fixture(scope="module")
def app():
    return create_app(None)


@pytest.fixture
def stubs():
    stubs = AsyncMock()
    stubs.call, stubs.stream = partial(FakeConnection.call, stubs), partial(FakeConnection.stream, stubs)
    stubs.CheckScope.return_value = api_key_pb2.CheckScopeResponse(user="alice")
    stubs.ListEvents.return_value = feed_pb2.ListEventsResponse()
    stubs.CheckFunds.return_value = file_pb2.CheckFundsResponse(is_covered=True)
    stubs.RegisterFile.return_value = file_pb2.RegisterFileResponse()
    stubs.ResolveAccounts.side_effect = lambda request, **_: file_pb2.ResolveAccountsResponse(
        currency="INR", local_time="2030-01-01T00:00Z", results=[{"account": text} for text in request.accounts]
    )
    return stubs


@pytest.fixture
async def api(app, stubs, tmp_path):
    """Provide a client with an API key of alice."""
    transport = httpx.ASGITransport(lambda scope, *channels: app(scope | {"state": {}}, *channels))
    async with (
        aclosing(WebhookStore(tmp_path / "api.db")) as store,
        httpx.AsyncClient(transport=transport, base_url="https://api", headers=HEADERS) as client,
    ):
        app.state.gateway, app.state.server = stubs, Mock()
        app.state.webhooks = Webhooks(store, app.state.gateway, AsyncMock())
        yield client


@pytest.fixture
async def hooks(administered, stubs):
    """Return the gateway's webhook service, at which alice has the endpoint we_1."""
    hooks = await WebhookGateway(administered).start()
    stubs.AuthorizeEndpointChange, stubs.ListEndpoints = hooks.AuthorizeEndpointChange, hooks.ListEndpoints
    stubs.ListEvents = hooks.ListEvents
    await hooks.change("create")
    return hooks


def routes(app, prefix):
    found = [
        (method, re.sub("{.*?}", "we_1", path))
        for path, methods in app.openapi()["paths"].items()
        for method in methods
        if path.startswith(prefix)
    ]
    assert found
    return found


async def test_every_route_that_the_api_serves_itself_has_the_gateway_check_its_scope(app, api, stubs):
    (check := stubs.CheckScope).side_effect = PermissionDenied("no")
    for prefix, scope in ("/v1/webhook", access_pb2.SCOPE_WEBHOOKS), ("/v1/payment_files", access_pb2.SCOPE_PAY):
        for route in routes(app, prefix):
            assert (await api.request(*route)).status_code == 403, route
            assert check.call_args.args[0].scope == scope
            assert dict(check.call_args.kwargs["metadata"])["authorization"] == HEADERS["authorization"]
            assert dict(check.call_args.kwargs["metadata"])["x-forwarded-for"] == "127.0.0.1"


@pytest.mark.usefixtures("hooks")
async def test_no_route_finds_the_endpoint_of_another_user(app, api, stubs):
    stubs.CheckScope.return_value.user = "bob"
    for route in routes(app, "/v1/webhook_endpoints/"):
        assert (await api.request(*route)).status_code == 404, route


async def test_a_suspended_endpoint_sends_nothing_and_only_enabling_it_confirms_it(api, hooks):
    hooks.revoked[hooks.caller.identity] = hooks.valid_from = 200
    for action in ("test", "deliveries/evt_1/retry"):
        assert (await api.post(f"{ENDPOINT}/{action}")).json()["code"] == "endpoint_disabled"
    for change in {"url": "https://other.example"}, {"enabled": False}, {"enabled": True}:
        is_enabled = (await api.patch(ENDPOINT, json=change)).json()["enabled"]
        assert is_enabled == (change == {"enabled": True})


@pytest.mark.slow
@pytest.mark.usefixtures("hooks")
async def test_a_change_of_an_endpoint_replaces_or_clears_only_the_fields_that_it_names(api):
    expected = {"url": "https://a.example", "description": "till", "event_types": ["payment.committed"]}
    path = f"/v1/webhook_endpoints/{(await api.post('/v1/webhook_endpoints', json=expected)).json()['id']}"
    for change in (
        {"enabled": False},
        {"event_types": ["refund.committed"]},
        {"description": "", "event_types": []},
    ):
        await api.patch(path, json=change)
        expected |= change
        assert (await api.get(path)).json().items() >= expected.items()


@pytest.mark.slow
async def test_each_rotation_keeps_the_secret_that_it_replaces_for_a_day(api, hooks):
    first, second = [(await api.post(f"{ENDPOINT}/rotate_secret")).json()["secret"] for _ in range(2)]
    stored = await hooks.stored()
    assert (stored.previous_secret, stored.secret) == (first, second)
    assert round((stored.previous_secret_expires_at - time.time()) / 3600) == 24


@pytest.mark.slow
async def test_a_replay_starts_at_a_fixed_position_without_the_cursors_filter(api, hooks):
    first = await hooks.pay()
    filtered = await hooks.ListEvents(feed_pb2.ListEventsRequest(types=["payment.committed"]))
    for cursor, stored in ("now", await hooks.pay()), ("", ""), (filtered.cursor, first):
        await api.post(f"{ENDPOINT}/replay", json={"cursor": cursor})
        assert (await hooks.stored()).cursor == stored


@pytest.mark.slow
async def test_the_cursor_of_the_attempts_remembers_the_endpoint_and_the_transaction(app, api, hooks):
    async def get(**query):
        return (await api.get("/v1/webhook_attempts", params=query)).json()

    key, store = str(uuid4()), app.state.webhooks.store
    wanted, namesake = (transaction_id_from_key(key, payer) for payer in ("bob", "mallory"))
    await hooks.change("create", OTHER.id)
    for endpoint_id in "we_1", OTHER.id:
        await store.move(endpoint_id, Position())
    await store.record(
        replace(attempt(1), id=f"att_{number}", endpoint_id=endpoint, payment_id=key, transaction_id=about)
        for number, (endpoint, about) in enumerate([("we_1", wanted), (OTHER.id, wanted), ("we_1", namesake)] * 3)
    )
    first = await get(endpoint="we_1", payment_id=wanted, limit=2)
    second = await get(cursor=first["next_cursor"], limit=1)
    assert [each["id"] for each in first["data"] + second["data"]] == ["att_6", "att_3", "att_0"]
    assert (first["has_more"], second["has_more"], second["next_cursor"]) == (True, False, None)
    for other in {"endpoint": OTHER.id}, {"payment_id": namesake}:
        assert (await get(cursor=first["next_cursor"], **other))["status"] == 400
    assert len((await get(payment_id=key.upper()))["data"]) == 9


@pytest.mark.slow
@pytest.mark.usefixtures("hooks")
async def test_an_event_that_an_endpoint_was_never_sent_cannot_be_retried(api):
    assert (await api.post(f"{ENDPOINT}/deliveries/evt_1/retry")).status_code == 404


async def test_the_error_of_the_webhook_database_is_logged_and_not_shown(app, api):
    app.state.webhooks.store.unimported_endpoints = AsyncMock(side_effect=DatabaseError("db.internal"))
    response = await api.get(ENDPOINT)
    assert (response.status_code, "db.internal" in response.text) == (503, False)
    assert app.state.server.log.warning.call_args.kwargs["cause"] == "db.internal"


@pytest.mark.parametrize(
    ("answer", "status", "outcome"),
    [(pb.OUTCOME_COMMITTED, 200, "committed"), (pb.OUTCOME_DECLINED, 409, "declined"), (None, 503, "unknown")],
)
async def test_a_file_succeeds_only_if_it_is_paid_and_a_broken_stream_is_no_decline(
    api, stubs, monkeypatch, answer, status, outcome
):
    async def pay_batch(message, **_):
        if answer is None:
            raise PermissionDenied("the certificate was revoked during the stream")
        yield pb.PayManyResponse(results=[{"payment_id": message.payments[0].payment_id, "outcome": answer}])

    monkeypatch.setattr("nodes.http_api.payment_files.deadlines", Mock(call_s=0))
    stubs.PayMany = pay_batch
    response = await api.post("/v1/payment_files", **FILE)
    [found] = response.json().get("file", response.json())["outcomes"]
    assert (response.status_code, found["outcome"]) == (status, outcome)
    report = await api.post("/v1/payment_files", **FILE | {"headers": FILE["headers"] | {"accept": "text/csv"}})
    assert (report.status_code, "csv" in report.headers["content-type"]) == (status, outcome != "unknown")


@pytest.mark.parametrize("options", [{}, {"force": True}, {"dry_run": True}])
async def test_a_duplicate_file_is_422_and_the_gateway_gets_only_the_options_that_were_sent(api, stubs, options):
    stubs.RegisterFile.side_effect = FailedPrecondition("a duplicate", [("force", "")])
    assert (await api.post("/v1/payment_files", params=options, **FILE)).status_code == 422
    [sent] = stubs.RegisterFile.call_args.args
    assert (sent.force, sent.dry_run) == ("force" in options, "dry_run" in options)


async def test_a_file_with_far_too_many_rows_is_refused_without_being_kept(api, monkeypatch):
    async def parts():
        yield b"payer,payee,amount\n"
        for _ in range(200):
            yield b"alice@SBI,bob@SBI,1\n" * 5000

    monkeypatch.setattr("interbank.file_reader.FILE_PAYMENTS_MAX", 20)
    monkeypatch.setattr("nodes.http_api.payment_files.START_BYTES", 1000)
    await api.post("/v1/payment_files", **FILE | {"content": ""})  # The first request builds the application.
    tracemalloc.start()
    try:
        response = await api.post("/v1/payment_files", **FILE | {"content": parts()})
        assert tracemalloc.get_traced_memory()[1] < 5_000_000
    finally:
        tracemalloc.stop()
    assert (response.status_code, response.json()["mistakes"][0]["reason"]) == (400, "AM18")


async def test_limits_and_lifetimes_reach_the_gateway(api, stubs):
    key = {"password": "p", "name": "till", "scopes": ["pay"], "daily_limit_minor": "5", "expires_in": 60}
    terms = {"per_charge_minor": "1", "per_period_minor": "2", "period": "day", "ends_at": "2030-01-01T00:00:00Z"}
    order = {"payer_account": "a@SBI", "payee_account": "b@SBI", "amount_minor": "1", "currency": "inr"}
    for path, method, body, converted in [
        ("api_keys", stubs.CreateApiKey, key, {"daily_limit_minor": "5", "expires_in": "60s"}),
        ("authorizations", stubs.Authorize, order | {"duration_seconds": 60}, {"duration": "60s"}),
        (
            "payment_requests",
            stubs.CreatePaymentRequest,
            {"payer": "al", "expires_in": 60, "mandate": terms},
            {"payer": "al", "expires_in": "60s", "mandate": terms | {"period": "PERIOD_DAY"}},
        ),
    ]:
        method.side_effect = Unavailable("down")
        assert (await api.post(f"/v1/{path}", json=body)).json()["retry"] == "same_key"
        assert converted.items() <= MessageToDict(*method.call_args.args, preserving_proto_field_name=True).items()


async def test_a_payee_without_a_name_has_a_kind_and_a_null_name(api, stubs):
    stubs.LookUpPayee.side_effect = lambda request, **_: payment_pb2.LookUpPayeeResponse(
        account=request.account, kind=payment_pb2.PAYEE_KIND_PERSON
    )
    assert (await api.get("/v1/payees/bob@HDFC")).json() == {"account": "bob@HDFC", "kind": "person", "name": None}
