"""An error of the HTTP servers blames the right party."""

from unittest.mock import Mock

import pytest

from interbank.errors import TlsError, from_rpc_error
from nodes.common.clock import clock
from nodes.http_server.problems import to_problem
from nodes.rpc.errors import DataLoss, FailedPrecondition, RpcError, idempotency_conflict


@pytest.mark.parametrize(("offset", "status"), [("", 403), ("60 minutes behind after a jump", 503)])
def test_a_failed_handshake_is_not_blamed_on_the_caller_while_the_servers_clock_is_wrong(
    monkeypatch, offset, status
):
    monkeypatch.setattr(clock, "describe_problem", lambda: offset)
    problem = to_problem(TlsError("certificate is not yet valid"))
    assert (problem.status, problem.retry) == (status, "same_key")


@pytest.mark.parametrize(
    ("error", "status", "code"),
    [
        (idempotency_conflict("memo", "why"), 422, "idempotency_conflict"),
        (FailedPrecondition("why"), 422, "failed_precondition"),
        (FailedPrecondition("why", reason="FRESH_LOGIN_REQUIRED"), 422, "fresh_login_required"),
        (FailedPrecondition("why", [("force", "why")], reason="DUPLICATE_FILE"), 422, "duplicate_file"),
        (FailedPrecondition("why", reason="TOO_MANY_API_KEYS"), 409, "too_many_api_keys"),
        (FailedPrecondition("why", reason="ENDPOINT_UNTRUSTED"), 409, "account_secured"),
        (DataLoss("why"), 503, "data_loss"),
        (RpcError("why"), 503, "internal"),
    ],
)
def test_each_error_of_the_gateway_has_its_own_code(error, status, code):
    failed = Mock(
        code=lambda: error.code, details=lambda: error.message, trailing_metadata=error.trailing_metadata
    )
    problem = to_problem(from_rpc_error(failed))
    assert (problem.status, problem.code) == (status, code)
