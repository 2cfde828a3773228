"""Finds the changes of an OpenAPI document that break a client which was written for an earlier one."""

from collections.abc import Iterator
from typing import Any

from nodes.http_api.main import create_app

Place = tuple[str, ...]
"""An operation, a part of its request or response, and the path to a field."""


def current_document() -> dict[str, Any]:
    return create_app(None).openapi()


def breaking_changes(old: dict[str, Any], new: dict[str, Any]) -> list[str]:
    """Return a line for each. Bounds, patterns and defaults are not compared.

    A new shape beside a known one, such as a new type of event, is an addition, as a new value of an enum is.
    """
    known = {f"#/components/schemas/{name}" for name in old["components"]["schemas"]}
    schemas = new["components"]["schemas"]
    before, after = _describe(old, known), _describe(new, known)
    found = [(("schema", name), "was removed") for name in old["components"]["schemas"] if name not in schemas]
    for place, was in before.items():
        if place not in after:
            if len(place) == 1 or place[:-1] in after:
                found.append((place, "was removed"))
        elif "response" in place[1:2]:
            found += [(place, "is no longer always present")] * ("required" in was - after[place])
            added = after[place] - was if was else ()  # A response without a schema could already be anything.
            found += [(place, f"can now be {each}") for each in added if each.startswith("of type")]
        elif any(each != "required" for each in after[place]):
            found += [(place, f"can no longer be {each}") for each in was - after[place] - {"required"}]
    for place, now in after.items():
        is_known_input = place[:-1] in before and place[1] != "response"
        if is_known_input and "required" in now - before.get(place, set()):
            found.append((place, "is now required"))
    return sorted(f"{' '.join(place)} {change}" for place, change in set(found))


def _describe(document: dict[str, Any], known: set[str]) -> dict[Place, set[str]]:
    """Return for each place its types, its enumerated values, and whether it is ``required``."""
    places: dict[Place, set[str]] = {}

    def add(place: Place, schema: dict[str, Any], is_required: bool = False) -> None:
        facts = places.setdefault(place, set())
        facts.update(["required"] * is_required)
        if "$ref" in schema:
            add(place, document["components"]["schemas"][schema["$ref"].rpartition("/")[2]])
        shapes = [*schema.get("anyOf", ()), *schema.get("oneOf", ())]
        if any(each.get("$ref") in known for each in shapes):
            shapes = [each for each in shapes if "$ref" not in each or each["$ref"] in known]
        for variant in (*shapes, *schema.get("allOf", ())):
            add(place, variant)
        facts.update(map(repr, schema.get("enum", ())), [f"of type {schema['type']}"] if "type" in schema else [])
        if "items" in schema:
            add((*place, "[]"), schema["items"])
        for name, field in schema.get("properties", {}).items():
            add((*place, name), field, name in schema.get("required", ()))

    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            for place, schema, is_required in _parts(operation):
                add((f"{method.upper()} {path}", *place), schema, is_required)
    return places


def _parts(operation: dict[str, Any]) -> Iterator[tuple[Place, dict[str, Any], bool]]:
    yield (), {}, False
    yield ("response",), {}, False
    for each in operation.get("parameters", ()):
        yield (f"{each['in']} parameter {each['name']}",), each["schema"], each.get("required", False)
    if body := operation.get("requestBody"):
        yield ("body",), {}, body.get("required", False)
        for media_type, content in body["content"].items():
            yield ("body", media_type), content.get("schema", {}), False
    for status, response in operation["responses"].items():
        yield ("response", status), {}, False
        for name, header in response.get("headers", {}).items():
            yield ("response", status, f"header {name}"), header["schema"], False
        for media_type, content in response.get("content", {}).items():
            yield ("response", status, media_type), content.get("schema", {}), False
