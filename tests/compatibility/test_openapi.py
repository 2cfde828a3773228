import copy
import gzip
import json

import pytest

from tests.compatibility import RECORDINGS
from tests.support.openapi import breaking_changes, current_document

DESCRIPTIONS = [file for recording in RECORDINGS for file in recording.glob("openapi.json.gz")]
PAY = "paths", "/v1/payments", "post"
REQUEST, PAYMENT = (("components", "schemas", name) for name in ("PaymentOrder", "Payment"))
TEXT = {"type": "string"}


@pytest.fixture(scope="module")
def document():
    return current_document()


@pytest.mark.parametrize("file", DESCRIPTIONS, ids=lambda path: path.parent.name)
def test_the_http_api_breaks_no_client_of_a_release(file, document):
    recorded = json.loads(gzip.decompress(file.read_bytes()))
    assert breaking_changes(recorded, document) == []


def add_field(schema, *, required):
    schema["properties"]["new"] = TEXT
    schema["required"] += ["new"] * required


def add_parameter(operation, *, required):
    operation["parameters"].append({"in": "query", "name": "new", "schema": TEXT, "required": required})


def shapes_of(operation):
    return operation["requestBody"]["content"]["application/json"]["schema"]["anyOf"]


@pytest.mark.parametrize(
    ("path", "change", "expected"),
    [
        (PAY[:2], lambda each: each.pop("post"), "POST /v1/payments was removed"),
        (PAY, lambda each: each.pop("parameters"), "header parameter Idempotency-Key was removed"),
        (PAY, lambda each: add_parameter(each, required=True), "query parameter new is now required"),
        (PAY, lambda each: add_parameter(each, required=False), None),
        (PAY, lambda each: shapes_of(each).pop(0), "body application/json payer_account was removed"),
        (REQUEST, lambda each: each["properties"].pop("payee_account"), "json payee_account was removed"),
        (REQUEST, lambda each: each["required"].append("memo"), "memo is now required"),
        (
            REQUEST,
            lambda each: each["properties"].update(payer_account={"type": "integer"}),
            "no longer be of type string",
        ),
        (REQUEST, lambda each: add_field(each, required=True), "new is now required"),
        (REQUEST, lambda each: add_field(each, required=False), None),
        (PAYMENT, lambda each: each["properties"].pop("memo"), "data [] data memo was removed"),
        (PAYMENT, lambda each: each["required"].remove("id"), "id is no longer always present"),
        (PAYMENT, lambda each: each["properties"].update(id={"type": "null"}), "id can now be of type null"),
        (PAYMENT, lambda each: add_field(each, required=True), None),
    ],
)
def test_a_break_is_found_and_an_addition_is_none(document, path, change, expected):
    part = changed = copy.deepcopy(document)
    for key in path:
        part = part[key]
    change(part)
    found = breaking_changes(document, changed)
    assert any(line.endswith(expected) for line in found) if expected else not found, found
