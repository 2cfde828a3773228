"""Converts errors to problem documents (RFC 9457).

The ``retry`` field of each document tells the client whether and how to retry:

    no         The request will never succeed.
    same_key   Repeat the request unchanged. After a 5xx, this is the only way to learn the outcome.
    new_key    The transaction was declined, and that is final for its idempotency key.

A problem document never echoes the request body, which may contain a password.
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
from nodes.http_server.request_notes import request_notes

MEDIA_TYPE = "application/problem+json"
Retry = Literal["no", "same_key", "new_key"]

_FIELD_MAX = 100
_MESSAGES = {
    "missing": "is required",
    "extra_forbidden": "is not recognized; check its spelling",
    "model_attributes_type": "must be a JSON object",
    "dict_type": "must be a JSON object",
}
"""Replacements for pydantic's error messages, by error type."""
_CLIENT_ERRORS: dict[type[errors.ClientError], tuple[int, str]] = {
    errors.InvalidArgument: (400, "invalid_request"),
    errors.Unauthenticated: (401, "unauthenticated"),
    errors.PermissionDenied: (403, "permission_denied"),
    errors.TlsError: (403, "certificate_rejected"),
    errors.NotFound: (404, "not_found"),
    errors.IdempotencyConflict: (422, "idempotency_conflict"),
    errors.FailedPrecondition: (422, "failed_precondition"),
    errors.ResourceExhausted: (429, "rate_limited"),
    errors.DeadlineExceeded: (504, "timeout"),
    errors.DataLoss: (503, "data_loss"),
    errors.Internal: (503, "internal"),
    errors.ClientError: (503, "unavailable"),
}
"""The HTTP status and error code for each class of client error. The first matching class applies."""
_PRECONDITIONS = {
    "TOO_MANY_API_KEYS": (409, "too_many_api_keys"),
    "TOO_MANY_ENDPOINTS": (409, "too_many_endpoints"),
    "ENDPOINT_UNTRUSTED": (409, "account_secured"),
}
"""The status and code of a failed precondition, by reason. Any other reason is its own code, in lower case."""


class Problem(Exception):
    """An error that is sent as an HTTP response with a problem document.

    ``violations`` contains a (field, description) pair for each invalid field. ``members`` are added to the
    document as extra fields. ``cause`` is the `ClientError.reason`, which is not part of the document.
    """

    def __init__(
        self,
        status: int,
        code: str,
        detail: str,
        violations: Sequence[tuple[str, str]] = (),
        headers: Mapping[str, str] | None = None,
        cause: str = "",
        **members: object,
    ) -> None:
        super().__init__(detail)
        self.status, self.code, self.detail = status, code, detail
        self.cause = cause
        self.violations, self.headers, self.members = violations, headers, members

    @property
    def retry(self) -> Retry:
        """Whether and how the client can retry the request."""
        if self.status == HTTPStatus.PAYMENT_REQUIRED:
            return "new_key"
        is_transient = self.status in (401, 408, 429) or self.status >= 500 or self.code == "certificate_rejected"
        return "same_key" if is_transient else "no"

    def to_json(self) -> dict[str, object]:
        """Return the problem document as a JSON object."""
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
        """Return an HTTP response that contains the problem document, and note its code for the log."""
        request_notes().code = self.code
        return JSONResponse(self.to_json(), self.status, self.headers, MEDIA_TYPE)


class ResponseAborted(Exception):
    """Raised for an error that occurs after the response status has been sent.

    The server then closes the connection, so that the client can tell that the body is incomplete.
    """


def invalid_request(*violations: tuple[str, str]) -> Problem:
    """Return a 400 problem for invalid fields, each of which is given as a (field, description) pair."""
    return Problem(400, "invalid_request", "; ".join(map(": ".join, violations)), violations)


def to_problem(error: BaseException) -> Problem:
    """Convert an exception to a problem, and note its code for the log.

    An exception that is not in `EXPECTED_ERRORS` is a bug. It becomes a 500, and the outcome of the request is
    unknown.
    """
    problem = _convert(error)
    request_notes().code = problem.code
    return problem


def _convert(error: BaseException) -> Problem:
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
    return Problem(500, "internal", "an internal error occurred; the server's log contains the details")


def _from_client_error(error: errors.ClientError) -> Problem:
    if isinstance(error, errors.TlsError) and (offset := clock.describe_problem()):
        # TLS uses the wrong clock, so this process rejects the gateway's certificate. The caller's is fine.
        return Problem(503, "unavailable", f"the server cannot reach the gateway, because its clock is {offset}")
    status, code = next(found for kind, found in _CLIENT_ERRORS.items() if isinstance(error, kind))
    if isinstance(error, errors.FailedPrecondition) and error.reason:
        status, code = _PRECONDITIONS.get(error.reason, (status, error.reason.lower()))
    headers = {"WWW-Authenticate": "Bearer"} if status == HTTPStatus.UNAUTHORIZED else {}
    if error.retry_after_s:
        headers["Retry-After"] = str(math.ceil(error.retry_after_s))
    elif status == HTTPStatus.TOO_MANY_REQUESTS:
        status, code = 413, "too_large"
    return Problem(status, code, error.message, getattr(error, "violations", ()), headers, error.reason)


def _describe(error: Mapping[str, Any]) -> str:
    is_amount = str(error["loc"][-1]).endswith("_minor") and "metadata" not in error["loc"]
    if is_amount and error["type"].startswith("string_"):
        return 'must be a string of 1 to 15 digits in minor units, above zero, such as "25000" for 250.00'
    return _MESSAGES.get(error["type"], error["msg"].removeprefix("Value error, ").replace("Input should", "must"))


EXPECTED_ERRORS = Problem, errors.ClientError, RequestValidationError, HTTPException, ClientDisconnect
