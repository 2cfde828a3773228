"""The handshake detects a stale database on either side."""

import pytest
from msgspec.structs import replace

from interbank.deadlines import deadlines
from interbank.v1 import bank_pb2 as pb
from nodes.core.hash_chain import ChainHead, PeerCheckpoint
from nodes.core.heuristic import Resolution
from nodes.core.models import AttemptKey, Decision, Outcome, Reason, Transaction
from nodes.core.validation import ProtocolError
from nodes.gateway.banks.handshake import Challenge, DivergenceCheck
from nodes.storage.gateway_changes import GatewayChanges
from nodes.wire.codec import head_to_proto, key_to_proto
from tests.unit.gateway.support import store_decisions

HEAD = ChainHead(3, 30, b"h" * 32)
COMMITTED = AttemptKey(bytes(16), "alice", 1)
CHALLENGE = Challenge(PeerCheckpoint("HDFC", HEAD.number, HEAD.hash), COMMITTED)
NO_HISTORY = Challenge(None, None)
AGREES = pb.CompareHeadsResponse()
REPORTS_STALE = pb.CompareHeadsResponse(peer_checkpoint=pb.ChainHead(number=9, hash=b"h" * 32))


@pytest.fixture
async def state(state):
    """Return a gateway with one decision and a checkpoint of HDFC's chain."""
    state.chain.add_checkpoint("HDFC", HEAD)
    payment = Transaction(bytes(16), "alice", "HDFC", "bob", "ICICI", 100, "INR", "")
    await store_decisions(
        state.store, [Decision(1, 1, payment, Outcome.COMMITTED, Reason.NONE, 5, 6)], state.chain
    )
    return state


def response(**changes):
    return pb.CompareHeadsResponse(**{"entry": head_to_proto(HEAD), "knows_committed": True} | changes)


async def test_matching_databases_pass(state):
    check = DivergenceCheck()
    assert (await check.challenge(state, "HDFC"), await check.challenge(state, "SBI")) == (CHALLENGE, NO_HISTORY)
    assert CHALLENGE.to_proto() == pb.CompareHeadsRequest(number=3, committed=key_to_proto(COMMITTED))
    assert NO_HISTORY.to_proto() == pb.CompareHeadsRequest()
    matching = response(peer_checkpoint=head_to_proto(state.chain.head), posted=key_to_proto(COMMITTED))
    assert await check.check(state, "HDFC", CHALLENGE, matching) == ""
    assert await check.check(state, "SBI", NO_HISTORY, AGREES) == ""


@pytest.mark.parametrize(
    ("changes", "node", "evidence"),
    [
        ({"entry": None}, "HDFC", "truncated"),
        ({"entry": head_to_proto(replace(HEAD, hash=b"x" * 32))}, "HDFC", "rewritten"),
        ({"knows_committed": False}, "HDFC", "of alice, which was committed"),
        ({"peer_checkpoint": pb.ChainHead(number=2, hash=b"h" * 32)}, "gateway", "truncated"),
        ({"peer_checkpoint": pb.ChainHead(number=1, hash=b"h" * 32)}, "gateway", "rewritten"),
        (
            {"posted": key_to_proto(AttemptKey(*COMMITTED.key, 2))},
            "gateway",
            "of alice, which HDFC has posted",
        ),
    ],
)
async def test_a_divergence_names_the_stale_node_the_evidence_and_the_remedy(state, changes, node, evidence):
    error = await DivergenceCheck().check(state, "HDFC", CHALLENGE, response(**changes))
    assert error.startswith("its database is stale" if node == "gateway" else "HDFC's database is stale")
    assert evidence in error
    assert f"`cluster recover {'' if node == 'gateway' else 'HDFC '}--reason WHY`" in error


async def test_a_transaction_that_an_operator_committed_is_not_missing(state):
    resolution = Resolution(*COMMITTED.key, 2, True, "eve", "restored", 5, entry=2)
    await state.store.commit(GatewayChanges(resolutions=[resolution]))
    assert await DivergenceCheck().check(state, "HDFC", CHALLENGE, response(posted=key_to_proto(resolution))) == ""


async def test_all_banks_are_rejected_once_two_report_the_gateway_stale(state):
    errors = []
    check = DivergenceCheck(errors.append)
    for _ in range(2):
        assert "only ICICI reports this" in await check.check(state, "ICICI", NO_HISTORY, REPORTS_STALE)
    assert (await check.check(state, "SBI", NO_HISTORY, AGREES), errors) == ("", [])
    assert await check.check(state, "AXIS", NO_HISTORY, REPORTS_STALE)
    assert errors == [await check.check(state, "SBI", NO_HISTORY, AGREES)] == [check.gateway_error]


async def test_a_withdrawn_report_no_longer_counts(state):
    check = DivergenceCheck(pytest.fail)
    assert await check.check(state, "ICICI", NO_HISTORY, REPORTS_STALE)
    assert await check.check(state, "ICICI", NO_HISTORY, AGREES) == ""
    assert await check.check(state, "AXIS", NO_HISTORY, REPORTS_STALE)


async def test_records_may_be_missing_until_all_banks_are_checked_and_while_one_reports_so(state):
    check = DivergenceCheck()
    for bank, each, expected in (("AXIS", AGREES, True), ("ICICI", AGREES, False), ("ICICI", REPORTS_STALE, True)):
        await check.check(state, bank, NO_HISTORY, each)
        assert check.may_lack_records(["ICICI", "AXIS"]) is expected


async def test_an_unavailable_bank_is_awaited_only_for_the_grace_period(monkeypatch):
    monkeypatch.setattr(deadlines, "startup_grace_s", 0.0)
    assert not DivergenceCheck().may_lack_records(["ICICI"])


@pytest.mark.parametrize(
    "fields",
    [
        {"posted": key_to_proto(AttemptKey(b"short", "alice", 1))},
        {"peer_checkpoint": pb.ChainHead(number=1, hash=b"short")},
        {"peer_checkpoint": pb.ChainHead(number=2**63, hash=b"h" * 32)},
    ],
)
async def test_an_invalid_response_is_a_protocol_error(state, fields):
    with pytest.raises(ProtocolError):
        await DivergenceCheck().check(state, "ICICI", NO_HISTORY, pb.CompareHeadsResponse(**fields))
