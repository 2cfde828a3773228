"""What a node's status says of certificates."""

from collections import Counter
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest

from interbank.names import Identity, PeerKind
from interbank.tls import load_tls
from nodes.common.file_watch import FileWatch
from nodes.rpc.node_service import NodeService
from tests.support.credentials import Authority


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
    warnings = get_status(replace(tls, ca_not_after=in_days(days)), role).warnings
    assert [warning for warning in warnings if "`cluster certs rotate --ca`" in warning] == warnings
    assert bool(warnings) == warns


@pytest.mark.parametrize("role", ["gateway", "bank"])
def test_a_node_that_peers_reject_is_not_ready_and_says_why(tls, role):
    assert get_status(tls, role).is_ready
    for change, cause, remedy in (
        ({"not_after": in_days(-1)}, "its certificate expired at ", "x"),
        ({"not_before": in_days(1)}, "its certificate is not valid before ", "x"),
        ({"revoked": {tls.identity: 2**39}}, "its certificate was revoked", "x"),
        ({"ca_not_after": in_days(-1)}, "its certificate authority expired at ", "--ca"),
    ):
        status = get_status(replace(tls, **change), role)
        assert not status.is_ready
        assert status.not_ready_reason.startswith(cause)
        assert status.warnings == [f"{status.not_ready_reason}: run `cluster certs rotate {remedy}`"]


def test_the_gateway_warns_30_days_before_a_clients_certificate_expires(tls):
    days = {"till": 29, "shop": 31}
    callers = {Identity("x", PeerKind.CLIENT, name): in_days(days[name]).timestamp() for name in days}
    status = get_status(tls, "gateway", callers)
    assert [warning.split()[0] for warning in status.warnings] == ["client/till"]
    assert set(status.certificate.caller_expiries) == {"client/till", "client/shop"}
