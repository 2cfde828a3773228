"""The OpenAPI document of the routes that only a sandbox has."""

from typing import Any

from fastapi import FastAPI
from fastapi.openapi.utils import get_openapi

from interbank import __version__
from nodes.http_api.openapi import adapt_for_generators
from nodes.http_api.schemas import ProblemDocument
from nodes.http_server.problems import MEDIA_TYPE

_REFERENCE = "#/components/schemas/{model}"
_ERROR = {
    "description": "The request failed. The `code` field gives the reason.",
    "content": {MEDIA_TYPE: {"schema": {"$ref": _REFERENCE.format(model="ProblemDocument")}}},
}


def describe_test_routes(app: FastAPI, url: str) -> dict[str, Any]:
    """Return the document for the proxy ``app``, which its callers reach at ``url``."""
    document = get_openapi(title="Sandbox API", version=__version__, routes=app.routes, servers=[{"url": url}])
    problem = ProblemDocument.model_json_schema(ref_template=_REFERENCE, mode="serialization")
    schemas = document.get("components", {}).get("schemas", {})
    schemas |= problem.pop("$defs", {}) | {"ProblemDocument": problem}
    # FastAPI describes its own validation errors, which are never sent.
    for name in "HTTPValidationError", "ValidationError":
        schemas.pop(name, None)
    for operation in (each for path in document["paths"].values() for each in path.values()):
        operation["responses"].pop("422", None)
        operation["responses"]["default"] = _ERROR
    adapt_for_generators(schemas)
    components = {"schemas": schemas, "securitySchemes": {"api_key": {"type": "http", "scheme": "bearer"}}}
    return document | {"components": components, "security": [{"api_key": []}]}
