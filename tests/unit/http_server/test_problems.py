"""An error of the HTTP servers blames the right party."""

import pytest

from interbank.errors import TlsError
from nodes.common.clock import clock
from nodes.http_server.problems import to_problem


@pytest.mark.parametrize(("offset", "status"), [("", 403), ("60 minutes behind after a jump", 503)])
def test_a_failed_handshake_is_not_blamed_on_the_caller_while_the_servers_clock_is_wrong(
    monkeypatch, offset, status
):
    monkeypatch.setattr(clock, "describe_problem", lambda: offset)
    problem = to_problem(TlsError("certificate is not yet valid"))
    assert (problem.status, problem.retry) == (status, "same_key")
