"""The handshake detects a stale database on either side."""

import pytest

from interbank.v1 import bank_pb2 as pb
from nodes.core.hash_chain import ChainHead, PeerCheckpoint
from nodes.core.models import Decision, Outcome, Payment, Reason
from nodes.core.validation import ProtocolError
from nodes.gateway.banks import handshake
from nodes.gateway.banks.handshake import Challenge, DivergenceCheck
from nodes.wire.codec import head_to_proto, key_to_proto
from tests.support.databases import make_gateway_store

HEAD = ChainHead(3, 30, b"h" * 32)
COMMITTED = bytes(16), "alice", 1
CHALLENGE = Challenge(PeerCheckpoint("HDFC", HEAD.number, HEAD.hash), COMMITTED)
NO_HISTORY = Challenge(None, None)
AGREES = pb.CompareHeadsResponse()
REPORTS_STALE = pb.CompareHeadsResponse(peer_checkpoint=pb.ChainHead(number=9, hash=b"h" * 32))


@pytest.fixture
def store():
    """Return a gateway's store with one decision and a checkpoint of HDFC's chain."""
    store = make_gateway_store()
    store.chain.add_checkpoint("HDFC", HEAD)
    payment = Payment(bytes(16), "alice", "HDFC", "bob", "ICICI", 100, "INR", "")
    store.commit([Decision(1, 1, payment, Outcome.COMMITTED, Reason.NONE, 5, 6)], [], 0)
    return store


def response(**changes):
    return pb.CompareHeadsResponse(**{"entry": head_to_proto(HEAD), "knows_committed": True} | changes)


def test_matching_databases_pass(store):
    check = DivergenceCheck(store)
    assert (check.challenge("HDFC"), check.challenge("SBI")) == (CHALLENGE, NO_HISTORY)
    assert CHALLENGE.to_proto() == pb.CompareHeadsRequest(number=3, committed=key_to_proto(COMMITTED))
    assert NO_HISTORY.to_proto() == pb.CompareHeadsRequest()
    matching = response(peer_checkpoint=head_to_proto(store.chain.head), posted=key_to_proto(COMMITTED))
    assert check.check("HDFC", CHALLENGE, matching) == ""
    assert check.check("SBI", NO_HISTORY, AGREES) == ""


@pytest.mark.parametrize(
    ("changes", "node", "evidence"),
    [
        ({"entry": None}, "HDFC", "truncated"),
        ({"entry": head_to_proto(HEAD._replace(hash=b"x" * 32))}, "HDFC", "rewritten"),
        ({"knows_committed": False}, "HDFC", "of alice, which was committed"),
        ({"peer_checkpoint": pb.ChainHead(number=2, hash=b"h" * 32)}, "gateway", "truncated"),
        ({"peer_checkpoint": pb.ChainHead(number=1, hash=b"h" * 32)}, "gateway", "rewritten"),
        ({"posted": key_to_proto((*COMMITTED[:2], 2))}, "gateway", "of alice, which HDFC has posted"),
    ],
)
def test_a_divergence_names_the_stale_node_the_evidence_and_the_remedy(store, changes, node, evidence):
    error = DivergenceCheck(store).check("HDFC", CHALLENGE, response(**changes))
    assert error.startswith("its database is stale" if node == "gateway" else "HDFC's database is stale")
    assert evidence in error
    assert f"`cluster recover {node} --reason WHY`" in error


def test_all_banks_are_rejected_once_two_report_the_gateway_stale(store):
    errors = []
    check = DivergenceCheck(store, errors.append)
    for _ in range(2):
        assert "only ICICI reports this" in check.check("ICICI", NO_HISTORY, REPORTS_STALE)
    assert (check.check("SBI", NO_HISTORY, AGREES), errors) == ("", [])
    assert check.check("AXIS", NO_HISTORY, REPORTS_STALE)
    assert errors == [check.check("SBI", NO_HISTORY, AGREES)] == [check.gateway_error]


def test_a_withdrawn_report_no_longer_counts(store):
    check = DivergenceCheck(store, pytest.fail)
    assert check.check("ICICI", NO_HISTORY, REPORTS_STALE)
    assert check.check("ICICI", NO_HISTORY, AGREES) == ""
    assert check.check("AXIS", NO_HISTORY, REPORTS_STALE)


def test_records_may_be_missing_until_all_banks_are_checked_and_while_one_reports_so(store):
    check = DivergenceCheck(store)
    for bank, each, expected in (("AXIS", AGREES, True), ("ICICI", AGREES, False), ("ICICI", REPORTS_STALE, True)):
        check.check(bank, NO_HISTORY, each)
        assert check.may_lack_records(["ICICI", "AXIS"]) is expected


def test_an_unavailable_bank_is_awaited_only_for_the_grace_period(store, monkeypatch):
    monkeypatch.setattr(handshake, "_STARTUP_GRACE_S", 0.0)
    assert not DivergenceCheck(store).may_lack_records(["ICICI"])


@pytest.mark.parametrize(
    "fields",
    [
        {"posted": key_to_proto((b"short", "alice", 1))},
        {"peer_checkpoint": pb.ChainHead(number=1, hash=b"short")},
        {"peer_checkpoint": pb.ChainHead(number=2**63, hash=b"h" * 32)},
    ],
)
def test_an_invalid_response_is_a_protocol_error(store, fields):
    with pytest.raises(ProtocolError):
        DivergenceCheck(store).check("ICICI", NO_HISTORY, pb.CompareHeadsResponse(**fields))
