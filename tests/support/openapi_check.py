"""Check that the OpenAPI documents are valid, and that a client generator loses none of their operations."""

import json
import re
import sys
from collections import Counter
from collections.abc import Iterator
from importlib.resources import files
from typing import Any

from openapi_spec_validator import OpenAPIV31SpecValidator

from tests.support.openapi import current_document


def find_collisions(document: dict[str, Any]) -> Iterator[str]:
    """Yield a message for each group of names that a generator would turn into the same class or method.

    openapi-generator writes a class for each tag of the paths, and then another for each tag of the webhooks.
    """
    tags, operation_ids = [], []
    for section in ("paths", "webhooks"):
        members = [member for item in document.get(section, {}).values() for member in item.values()]
        operations = [member for member in members if isinstance(member, dict)]
        tags += {tag for operation in operations for tag in operation.get("tags", ["default"])}
        operation_ids += [operation["operationId"] for operation in operations]
    for kind, names in {
        "tags": tags,
        "operations": operation_ids,
        "schemas": document["components"]["schemas"],
    }.items():
        counts = Counter(re.sub("[^a-z0-9]", "", name.lower()) for name in names)
        yield from (f"{count} {kind} collide as {name!r}" for name, count in counts.items() if count > 1)


def _find_problems() -> Iterator[str]:
    for name, text in {
        "/openapi.json": json.dumps(current_document()),
        "connector.openapi.json": (files("interbank") / "connector.openapi.json").read_text(),
    }.items():
        document = json.loads(text)
        for error in OpenAPIV31SpecValidator(document).iter_errors():
            yield f"{name}: {error.json_path}: {error.message}"
        yield from (f"{name}: {collision}" for collision in find_collisions(document))


if __name__ == "__main__":
    sys.exit("\n".join(_find_problems()) or 0)
