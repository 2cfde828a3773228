"""A script can tell an order whose outcome is unknown from one that has changed nothing."""

from unittest.mock import Mock

import pytest

from interbank import FailedPrecondition, NotStarted, OutcomeUnknown
from interbank.v1.account_pb2 import ChangeAccountRequest
from orchestrator.cli.money import accounts


@pytest.mark.parametrize(("failure", "exit_code"), [(OutcomeUnknown, 7), (NotStarted, 1), (FailedPrecondition, 1)])
def test_only_an_unknown_outcome_exits_with_7(monkeypatch, failure, exit_code):
    monkeypatch.setattr(accounts, "_RETRY_FOR_S", 0)
    with pytest.raises(Exception, match="no answer") as raised:
        accounts._order(Mock(call=Mock(side_effect=failure("no answer"))), ChangeAccountRequest(), "table")
    assert getattr(raised.value, "exit_code", 1) == exit_code
