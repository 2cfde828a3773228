"""Errors as problem documents (RFC 9457), each of which says whether and how to retry.

    no         The request will never succeed.
    same_key   Repeat it unchanged. After a 5xx the outcome is unknown, and only a repeat reveals it.
    new_key    The transaction was declined, and that is final for its idempotency key.

A document never repeats the request's body, which may contain a password.
"""

import math
from collections.abc import Mapping, Sequence
from http import HTTPStatus
from typing import Any, Literal

from fastapi.exceptions import RequestValidationError
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect
from starlette.responses import JSONResponse

from interbank import errors
from interbank.sanitize import escape_unprintable
from nodes.common.clock import clock

MEDIA_TYPE = "application/problem+json"
Retry = Literal["no", "same_key", "new_key"]

_FIELD_MAX = 100
_MESSAGES = {
    "missing": "is required",
    "extra_forbidden": "is not known here; check its spelling",
    "model_attributes_type": "must be a JSON object",
    "dict_type": "must be a JSON object",
}
"""Replacements for the messages of pydantic, by their type."""
_CLIENT_ERRORS: dict[type[errors.ClientError], tuple[int, str]] = {
    errors.InvalidArgument: (400, "invalid_request"),
    errors.Unauthenticated: (401, "unauthenticated"),
    errors.PermissionDenied: (403, "permission_denied"),
    errors.TlsError: (403, "certificate_rejected"),
    errors.NotFound: (404, "not_found"),
    errors.FailedPrecondition: (422, "idempotency_conflict"),
    errors.ResourceExhausted: (429, "rate_limited"),
    errors.DeadlineExceeded: (504, "timeout"),
    errors.ClientError: (503, "unavailable"),
}
"""The status and the code, by the first class that matches."""


class Problem(Exception):
    """An HTTP error. ``violations`` are (field, description) pairs, and ``members`` extend the document."""

    def __init__(
        self,
        status: int,
        code: str,
        detail: str,
        violations: Sequence[tuple[str, str]] = (),
        headers: Mapping[str, str] | None = None,
        **members: object,
    ) -> None:
        super().__init__(detail)
        self.status, self.code, self.detail = status, code, detail
        self.violations, self.headers, self.members = violations, headers, members

    @property
    def retry(self) -> Retry:
        """Whether and how to retry."""
        if self.status == HTTPStatus.PAYMENT_REQUIRED:
            return "new_key"
        is_transient = self.status in (401, 408, 429) or self.status >= 500 or self.code == "certificate_rejected"
        return "same_key" if is_transient else "no"

    def to_json(self) -> dict[str, object]:
        """Return the document."""
        return {
            "type": "about:blank",
            "title": HTTPStatus(self.status).phrase,
            "status": self.status,
            "code": self.code,
            "detail": escape_unprintable(self.detail),
            "errors": [
                {"field": escape_unprintable(field), "message": escape_unprintable(message)}
                for field, message in self.violations
            ],
            "retry": self.retry,
            **self.members,
        }

    def to_response(self) -> JSONResponse:
        """Return the document as a response."""
        return JSONResponse(self.to_json(), self.status, self.headers, MEDIA_TYPE)


class ResponseAborted(Exception):
    """An error after the status was sent. The server closes the connection, so that the body is seen to be cut."""


def invalid_request(*violations: tuple[str, str]) -> Problem:
    """Return the problem for invalid fields, each given as (field, description)."""
    return Problem(400, "invalid_request", "; ".join(map(": ".join, violations)), violations)


def to_problem(error: Exception) -> Problem:
    """Convert one of `EXPECTED_ERRORS`. Anything else is a bug, after which the outcome is unknown."""
    match error:
        case Problem():
            return error
        case errors.ClientError():
            return _from_client_error(error)
        case RequestValidationError():
            # The first part of a location is body, query, path or header.
            return invalid_request(
                *(
                    (".".join(map(str, each["loc"][1:]))[:_FIELD_MAX] or each["loc"][0], _describe(each))
                    for each in error.errors()[:20]
                )
            )
        case HTTPException():
            code = "too_large" if error.status_code == 413 else HTTPStatus(error.status_code).name.lower()
            return Problem(error.status_code, code, str(error.detail), headers=error.headers)
        case ClientDisconnect():
            return invalid_request(("body", "is incomplete"))
    return Problem(500, "internal", "the server failed; its log has the details")


def _from_client_error(error: errors.ClientError) -> Problem:
    if isinstance(error, errors.TlsError) and (offset := clock.describe_problem()):
        # TLS uses the wrong clock, so this process rejects the gateway's certificate. The caller's is fine.
        return Problem(503, "unavailable", f"the server cannot reach the gateway, because its clock is {offset}")
    status, code = next(found for kind, found in _CLIENT_ERRORS.items() if isinstance(error, kind))
    headers = {"WWW-Authenticate": "Bearer"} if status == HTTPStatus.UNAUTHORIZED else {}
    if error.retry_after_s:
        headers["Retry-After"] = str(math.ceil(error.retry_after_s))
    elif status == HTTPStatus.TOO_MANY_REQUESTS:
        status, code = 413, "too_large"
    return Problem(status, code, error.message, getattr(error, "violations", ()), headers)


def _describe(error: Mapping[str, Any]) -> str:
    is_amount = str(error["loc"][-1]).endswith("_minor") and "metadata" not in error["loc"]
    if is_amount and error["type"].startswith("string_"):
        return 'must be a string of 1 to 15 digits in minor units, above zero, such as "25000" for 250.00'
    return _MESSAGES.get(error["type"], error["msg"].removeprefix("Value error, ").replace("Input should", "must"))


EXPECTED_ERRORS = Problem, errors.ClientError, RequestValidationError, HTTPException, ClientDisconnect
