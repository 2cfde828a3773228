"""The warnings in a node's status."""

from collections import Counter
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest

from interbank.names import PeerKind
from interbank.tls import load_tls
from nodes.common.file_watch import FileWatch
from nodes.rpc.node_service import NodeService
from tests.support.credentials import Authority


async def get_warnings(tls, role="bank"):
    server = SimpleNamespace(tls=tls, watch=FileWatch(print), rejections=Counter())
    node = NodeService(name="x", role=role, instance="", describe=lambda _: None, server=server)
    return [*(await node.GetStatus(None, None)).warnings]


@pytest.fixture
def tls(tmp_path):
    authority = Authority(tmp_path)
    return load_tls(authority.leaf(authority.identity(PeerKind.BANK, "HDFC")), kind=PeerKind.BANK)


@pytest.mark.parametrize(
    ("role", "days", "warns"), [("gateway", 27, True), ("gateway", 29, False), ("bank", 1, False)]
)
async def test_the_gateway_warns_weeks_before_the_authority_expires(tls, role, days, warns):
    """An authority lives for ten years, and after its end no node would accept another."""
    warnings = await get_warnings(replace(tls, ca_not_after=datetime.now(UTC) + timedelta(days=days)), role)
    assert [warning for warning in warnings if "`cluster certs rotate --ca`" in warning] == warnings
    assert bool(warnings) == warns


async def test_a_node_warns_that_its_certificate_is_not_valid_yet(tls):
    """It was made while the clock was ahead. Open connections stay, but nobody new can connect."""
    [warning] = await get_warnings(replace(tls, not_before=datetime.now(UTC) + timedelta(hours=5)))
    assert warning.startswith("its certificate is not valid before ")
