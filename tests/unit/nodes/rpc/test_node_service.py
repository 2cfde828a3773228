"""What a node's status says of certificates."""

from collections import Counter
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from interbank.names import Identity, PeerKind
from interbank.tls import load_tls
from nodes.common.file_watch import FileWatch
from nodes.rpc import node_service
from nodes.rpc.node_service import NodeService
from tests.support.credentials import Authority
from tests.support.statuses import warning_codes


def get_status(tls, role="bank", callers=()):
    def describe(status):
        status.is_ready = True

    server = SimpleNamespace(
        tls=tls, watch=FileWatch(print), rejections=Counter(), caller_expiries=lambda: dict(callers)
    )
    return NodeService(name="x", role=role, instance="", describe=describe, server=server).status()


def in_days(days):
    return datetime.now(UTC) + timedelta(days=days)


@pytest.fixture
def tls(tmp_path):
    authority = Authority(tmp_path)
    return load_tls(authority.leaf(authority.identity(PeerKind.BANK, "HDFC")), kind=PeerKind.BANK)


@pytest.mark.parametrize(
    ("role", "days", "warns"), [("gateway", 29, True), ("gateway", 31, False), ("bank", 1, False)]
)
def test_the_gateway_warns_weeks_before_the_authority_expires(tls, role, days, warns):
    """An authority lives for ten years, and after its end no node would accept another."""
    status = get_status(replace(tls, ca_not_after=in_days(days)), role)
    assert warning_codes(status) == ["authority_expiring"] * warns


@pytest.mark.parametrize("role", ["gateway", "bank"])
def test_a_node_that_peers_reject_is_not_ready_and_says_why(tls, role):
    assert get_status(tls, role).is_ready
    for change, code, remedy in (
        ({"not_after": in_days(-1)}, "certificate_invalid", "x"),
        ({"not_before": in_days(1)}, "certificate_invalid", "x"),
        ({"revoked": {tls.identity: 2**39}}, "certificate_revoked", "x"),
        ({"ca_not_after": in_days(-1)}, "certificate_invalid", "--ca"),
    ):
        status = get_status(replace(tls, **change), role)
        assert not status.is_ready
        assert warning_codes(status) == [code]
        assert f"`cluster certs rotate {remedy}`" in status.warnings[0]


def test_the_gateway_warns_30_days_before_a_clients_certificate_expires(tls):
    days = {"till": 29, "shop": 31}
    callers = {Identity("x", PeerKind.CLIENT, name): in_days(days[name]).timestamp() for name in days}
    status = get_status(tls, "gateway", callers)
    assert warning_codes(status) == ["client_certificate_expiring client/till"]
    assert set(status.certificate.caller_expiries) == {"client/till", "client/shop"}


def test_an_unusable_file_an_unwritable_log_and_a_wrong_clock_each_have_a_code(tls, monkeypatch):
    monkeypatch.setattr(node_service, "log_errors", lambda: ["no space"])
    monkeypatch.setattr(node_service, "clock", Mock(verdict=lambda: SimpleNamespace(offset_us=10**9)))
    status = node_service.process_status("HDFC", tls, SimpleNamespace(errors=["damaged"]))
    assert warning_codes(status) == ["file_unusable", "log_unwritable", "clock_wrong"]
