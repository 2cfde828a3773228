"""The HTTP reference is generated from the OpenAPI document, so every part of it needs a description."""

import re

import httpx
import pytest

from nodes.http_api import descriptions
from nodes.http_api.main import create_app
from nodes.http_api.schemas import OPEN_ENUMS
from tests.support.openapi import current_document

FASTAPI_DEFAULT = "Successful Response"


@pytest.fixture(scope="module")
def document():
    return current_document()


def operations(document):
    for path, methods in (document["paths"] | document["webhooks"]).items():
        for method, operation in methods.items():
            yield f"{method.upper()} {path}", operation


def properties(place, value):
    """Yield the properties of every schema in a part of the document, however deeply it is nested."""
    if isinstance(value, dict):
        for name, field in value.get("properties", {}).items():
            yield f"{place}.{name}", field
        value = [*value.values()]
    if isinstance(value, list):
        for child in value:
            yield from properties(place, child)


def parts(document):
    yield "the introduction", document["info"]
    yield from ((f"tag {tag['name']}", tag) for tag in document["tags"])
    yield from document["components"]["securitySchemes"].items()
    for name, schema in document["components"]["schemas"].items():
        yield name, schema
        yield from properties(name, schema)
    for place, operation in operations(document):
        yield place, operation
        yield from properties(place, operation)
        yield from ((f"{place} {parameter['name']}", parameter) for parameter in operation.get("parameters", ()))
        for status, response in operation["responses"].items():
            yield f"{place} {status}", response
            yield from ((f"{place} {status} {name}", part) for name, part in response.get("headers", {}).items())


def test_every_operation_parameter_response_schema_and_property_has_a_description(document):
    missing = [place for place, part in parts(document) if part.get("description", "") in ("", FASTAPI_DEFAULT)]
    assert missing == []


def test_the_described_tags_are_exactly_those_that_operations_use(document):
    used = {tag for _, operation in operations(document) for tag in operation["tags"]}
    assert used == {tag["name"] for tag in document["tags"]}


def test_every_value_of_an_open_enum_is_explained():
    for name, values in OPEN_ENUMS.items():
        missing = [value for value in values if f"\n- `{value}`: " not in descriptions.ENUMS[name]]
        assert missing == [], f"explain these values of {name} in nodes/http_api/descriptions.py"


async def test_the_sidebar_lists_each_tag_and_each_operation_once(document):
    async with httpx.AsyncClient(transport=httpx.ASGITransport(create_app(None))) as client:
        sidebar, body = (await client.get("https://api/docs")).text.split("</nav>")
    assert re.findall("<b>(.*?)</b>", sidebar)[:-1] == [
        tag for tag in descriptions.TAGS if tag != descriptions.RECEIVER_TAG
    ]
    for path in document["paths"].values():
        for name in (operation["operationId"] for operation in path.values()):
            assert sidebar.count(f'"#{name}"') == body.count(f'id="{name}"') == 1
