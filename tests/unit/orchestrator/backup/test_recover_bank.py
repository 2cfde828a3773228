"""`cluster recover BANK` waits for the gateway only if the gateway can come back."""

from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from interbank import Unavailable
from nodes.common.errors import CommandError
from orchestrator.backup import recover_bank as online
from tests.support.fake_admin import FakeAdmin

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("state", "waits"), [("BACKOFF", True), ("FATAL", False), (None, False)])
def test_a_gateway_that_restarts_is_awaited_and_a_cluster_that_is_down_is_not(monkeypatch, state, waits):
    gateway = FakeAdmin(ListUsers=Mock(side_effect=[Unavailable("connection refused"), None]), ReadmitBank=Mock())
    monkeypatch.setattr(online, "connect_gateway", lambda _: nullcontext(gateway))
    monkeypatch.setattr(online, "query_banks", lambda *_: ({}, {}))
    monkeypatch.setattr(online, "is_responding", lambda _: state is not None)
    monkeypatch.setattr(online, "fetch_nodes", lambda _: [Mock(node="gateway", state=state)])
    with nullcontext() if waits else pytest.raises(CommandError):
        online.recover_bank(
            Mock(local_banks=[], deployment=None),
            "SBI",
            Mock(backup=None, keys=None, actor="eve", reason="lost disk"),
        )
    assert gateway.ReadmitBank.called is waits
