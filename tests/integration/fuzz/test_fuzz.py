"""A short run of every fuzz target; `make fuzz` runs longer ones."""

import random
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from nodes.bank import engine as bank_engine
from nodes.core.models import Decision
from nodes.rpc.interceptors.access_control import load_access_rules
from nodes.storage.sqlite.bank import SqliteBankStore
from nodes.storage.sqlite.gateway import SqliteGatewayStore
from tests.integration.fuzz.__main__ import fuzz
from tests.integration.fuzz.cluster import SERVICES
from tests.integration.fuzz.targets import BankResponses, Finding, RpcTarget, all_targets

pytestmark = pytest.mark.slow

REQUESTS = 300


@pytest.mark.parametrize("number", range(len(all_targets())), ids=[target.name for target in all_targets()])
async def test_no_request_breaks_a_node(number):
    target = all_targets()[number]
    assert await fuzz(target, random.Random(20261125), requests=REQUESTS) == REQUESTS
    assert target.codes.total() == REQUESTS
    if isinstance(target, RpcTarget):
        assert target.codes["OK"] + target.codes["accepted"] >= 5, "it must also reach what lies behind the checks"


def test_every_rpc_of_every_node_is_fuzzed():
    fuzzed = {
        (target._node, target._rpc)
        for target in all_targets()
        if type(target) is not BankResponses and isinstance(target, RpcTarget)
    }
    offered = {
        (node, name.removeprefix("/interbank.v1.").removeprefix("/grpc.health.v1."))
        for node, services in SERVICES.items()
        for name in load_access_rules(services)
        if not name.endswith("Health/List")  # not implemented
    }
    assert offered - {("bank", "AuditService/FindRecords")} == fuzzed  # Only the gateway implements it.


def _keep_holds(store, changes, chain, commit=SqliteBankStore.commit):
    return commit(store, replace(changes, released=()), chain)


async def _write_and_forget(store, _):
    await store.save_bank("NEW", "")
    return []


@pytest.mark.parametrize(
    ("rpc", "owner", "function", "bug", "finding"),
    [
        ("PaymentService/GetPayment", SqliteGatewayStore, "decisions_of", _write_and_forget, "rows changed"),
        ("PaymentService/GetPayment", Decision, "is_visible_to", lambda *_: True, "another user's payment"),
        ("PaymentService/Pay", SqliteBankStore, "commit", _keep_holds, "journal and holds give"),
        ("BankService/Transact", bank_engine, "validate_prepares", lambda *_: None, "OverflowError"),
    ],
)
async def test_a_deliberate_bug_is_found(rpc, owner, function, bug, finding):
    with patch.object(owner, function, bug), pytest.raises(Finding, match=finding):
        await fuzz(_find_target(rpc), random.Random(2), requests=5 * REQUESTS)


def _find_target(name):
    [target] = [target for target in all_targets() if target.name == name]
    return target
