"""Hooks that make every second valid case of schemathesis refer to things that exist, and note each success.

No schema can say which ids exist, so schemathesis alone would test little more than the 404 of most operations.
This runs in the environment of schemathesis, and imports nothing of the project. `http_api` sets its variables.
"""

import json
import os
import time
from collections import Counter
from pathlib import Path
from uuid import uuid4

import requests
import schemathesis

_SETTINGS = json.loads(os.environ["FUZZ_SETTINGS"])
_USER = _SETTINGS["user"]
_TLS = {"verify": _SETTINGS["ca"], "cert": tuple(_SETTINGS["cert"])}
_MONEY = {"amount_minor": "1", "currency": "INR"}
_TERMS = {"per_charge_minor": "1", "per_period_minor": "1", "period": "day"}
_NOWHERE = "http://127.0.0.1:1"
_cases = Counter()


def _call(user, method, path, /, **body):
    headers = {"Authorization": f"Bearer {_SETTINGS['tokens'][user]}", "Idempotency-Key": str(uuid4())}
    response = requests.request(
        method, f"{_SETTINGS['url']}/v1/{path}", json=body or None, headers=headers, timeout=60, **_TLS
    )
    if response.status_code == 429:  # a new API key counts as a login
        time.sleep(int(response.headers["Retry-After"]))
        return _call(user, method, path, **body)
    response.raise_for_status()
    return response.json() if response.content else None


def _request(**more):
    return _call("shop", "POST", "payment_requests", payee_account="shop@HDFC", **_MONEY, **more)


def _approval(**more):
    """Return bob's approval of a new request. No pass logs in as bob, so his account is never empty."""
    if "mandate" in more:  # which requires a login in the last five minutes, and a pass can take longer
        _SETTINGS["tokens"]["bob"] = _call("bob", "POST", "sessions", user="bob", password="bob123")["token"]
    body = {"url": _request(**more)["url"], "payer_account": "bob@HDFC", "grants_mandate": "mandate" in more}
    return _call("bob", "POST", "checkout/approve", **body)


def _mandate_id():
    return _approval(mandate=_TERMS)["mandate_id"]


def _room_for_endpoint():
    for each in _call(_USER, "GET", "webhook_endpoints")["data"]:
        _call(_USER, "DELETE", f"webhook_endpoints/{each['id']}")
    return {"url": _NOWHERE}


def _endpoint():
    return {"endpoint_id": _call(_USER, "POST", "webhook_endpoints", **_room_for_endpoint())["id"]}


def _delivery():
    endpoint = _endpoint()
    return endpoint | {
        "event_id": _call(_USER, "POST", f"webhook_endpoints/{endpoint['endpoint_id']}/test")["event_id"]
    }


def _new_key():
    return {"password": f"{_USER}123", "name": "fuzz", "scopes": ["read"]}


def _order():
    return {"payer_account": "alice@SBI", "payee_account": "bob@HDFC", **_MONEY}


def _payment_file(case):
    case.media_type, case.body = "text/csv", "payer,payee,amount,currency\nalice@SBI,bob@HDFC,0.01,INR\n"
    case.headers["Idempotency-Key"], case.query = str(uuid4()), {"force": "true"}


def _set(path=None, body=None):
    """Return a function that sets path parameters and members of a case to the results of these functions."""

    def change(case):
        if path:
            case.path_parameters, case.query = path(), {}
        if body:
            kept = case.body if isinstance(case.body, dict) else {}
            free_text = {name: kept[name] for name in ("memo", "description", "metadata") if name in kept}
            case.media_type, case.body = "application/json", free_text | body()

    return change


_CHANGES = {
    "alice": {
        "create_payment": _set(body=_order),
        "create_authorization": _set(body=_order),
        "pay_file": _payment_file,
        "look_up_checkout": _set(body=lambda: {"url": _request()["url"]}),
        "approve_checkout": _set(body=lambda: {"url": _request()["url"], "payer_account": "alice@SBI"}),
        "create_webhook_endpoint": _set(body=_room_for_endpoint),
        "get_webhook_endpoint": _set(_endpoint),
        "update_webhook_endpoint": _set(_endpoint, dict),
        "delete_webhook_endpoint": _set(_endpoint),
        "rotate_webhook_secret": _set(_endpoint),
        "send_test_webhook": _set(_endpoint),
        "replay_webhooks": _set(_endpoint, lambda: {"cursor": "now"}),
        "retry_webhook": _set(_delivery),
        "revoke_api_key": _set(lambda: {"id": _call(_USER, "POST", "api_keys", **_new_key())["id"]}),
    },
    "charlie": {"create_api_key": _set(body=_new_key)},
    "shop": {
        "create_payment": _set(body=lambda: {"mandate": _mandate_id(), **_MONEY}),
        "get_payment": _set(lambda: {"id": _approval()["transaction_id"]}),
        "create_refund": _set(body=lambda: {"request_id": _approval()["request_id"]}),
        "capture_authorization": _set(lambda: {"id": _approval(capture="manual")["transaction_id"]}, dict),
        "void_authorization": _set(lambda: {"id": _approval(capture="manual")["transaction_id"]}, dict),
        "capture_payment_request": _set(lambda: {"id": _approval(capture="manual")["request_id"]}, dict),
        "void_payment_request": _set(lambda: {"id": _approval(capture="manual")["request_id"]}, dict),
        "create_payment_request": _set(body=lambda: {"payee_account": "shop@HDFC", "mandate": _TERMS, **_MONEY}),
        "get_payment_request": _set(lambda: {"id": _approval(mandate=_TERMS)["request_id"]}),
        "cancel_payment_request": _set(lambda: {"id": _request()["id"]}),
        "get_mandate": _set(lambda: {"id": _mandate_id()}),
        "revoke_mandate": _set(lambda: {"id": _mandate_id()}),
    },
}
"""By the user of the pass and the operation."""


@schemathesis.hook
def before_call(context, case, kwargs):
    # The stateful phase follows ids of its own, and an invalid case must stay invalid.
    if not case.meta or case.meta.phase.name.value == "stateful" or not case.meta.generation.mode.is_positive:
        return
    operation = case.operation.definition.raw["operationId"]
    _cases[operation] += 1
    if not _cases[operation] % 2:
        return
    if "Idempotency-Key" in case.headers:
        case.headers["Idempotency-Key"] = str(uuid4())
    if change := _CHANGES.get(_USER, {}).get(operation):
        change(case)
    elif case.method == "GET":
        case.query = {}


@schemathesis.hook
def after_call(context, case, response):
    if 200 <= response.status_code < 300 and case.method.lower() == case.operation.method.lower():
        with Path(_SETTINGS["successes"]).open("a") as file:
            print(case.operation.definition.raw["operationId"], file=file)
