"""The handshake detects a stale database on either side."""

import pytest
from msgspec.structs import replace

from interbank.deadlines import deadlines
from interbank.v1 import bank_pb2 as pb
from nodes.core.heuristic import Resolution
from nodes.core.history.hash_chain import ChainHead, PeerCheckpoint
from nodes.core.history.records import Recovery
from nodes.core.models import AttemptKey, Decision, Outcome, Reason, Transaction
from nodes.core.validation import ProtocolError
from nodes.gateway.banks.handshake import Challenge, DivergenceCheck
from nodes.gateway.banks.head_proofs import HeadProofs
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.gateway_tables import with_serial
from nodes.wire.codec import head_to_proto, key_to_proto
from tests.support.gateway.engine import store_decisions

HEAD = ChainHead(3, 30, b"h" * 32)
COMMITTED = AttemptKey(bytes(16), "alice", 1)
CHALLENGE = Challenge(PeerCheckpoint("HDFC", HEAD.number, HEAD.hash), COMMITTED)
NO_HISTORY = Challenge(None, None)
KEY = b"k" * 32
PROOF = HeadProofs(KEY, (2, 0)).issue(ChainHead(2, 2, b"h" * 32))
"""The proof of the entry after the last one in `state`."""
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
    assert error.startswith("HDFC claims" if node == "gateway" else "HDFC's database is stale")
    assert evidence in error
    assert f"`cluster recover{'' if node == 'gateway' else ' HDFC'}`" in error


async def test_a_bank_cannot_confirm_a_guessed_key_by_claiming_to_have_posted_it(state):
    claim = pb.CompareHeadsResponse(posted=key_to_proto(COMMITTED))
    assert await DivergenceCheck().check(state, "SBI", NO_HISTORY, claim)


async def test_a_transaction_that_an_operator_committed_is_not_missing(state):
    resolution = Resolution(*COMMITTED.key, 2, True, "eve", "restored", 5, entry=2)
    await state.store.commit(GatewayChanges(resolutions=[resolution]))
    assert await DivergenceCheck().check(state, "HDFC", CHALLENGE, response(posted=key_to_proto(resolution))) == ""


@pytest.mark.parametrize("number", [1, 2], ids=["rewritten", "only the last commit is missing"])
async def test_one_proof_of_a_lost_entry_stops_the_gateway_even_if_the_bank_looks_stale_too(state, number):
    errors = []
    check = DivergenceCheck(errors.append)
    assert await check.check(state, "SBI", NO_HISTORY, response(proof=check.proofs.issue(state.chain.head))) == ""
    proof = check.proofs.issue(replace(HEAD, number=number))
    assert await check.check(state, "HDFC", CHALLENGE, response(entry=None, proof=proof))
    assert errors == [await check.check(state, "SBI", NO_HISTORY, AGREES)] == [check.gateway_error]
    assert check.may_lack_records(["SBI"])


async def test_any_number_of_banks_without_a_valid_proof_stop_only_themselves(state):
    check = DivergenceCheck(pytest.fail, HeadProofs(KEY))
    altered = [PROOF[:at] + bytes([PROOF[at] ^ 1]) + PROOF[at + 1 :] for at in range(len(PROOF))]
    forgeries = [b"", PROOF[:-1], PROOF + b"x", HeadProofs(b"another key").issue(HEAD), *altered]
    liars = {f"BANK{number}": proof for number, proof in enumerate(forgeries)}
    for bank, proof in liars.items():
        assert await check.check(
            state, bank, NO_HISTORY, response(peer_checkpoint=head_to_proto(HEAD), proof=proof)
        )
    assert await check.check(state, "SBI", NO_HISTORY, AGREES) == ""
    assert not check.may_lack_records([*liars, "SBI"])


async def test_a_proof_with_a_former_key_does_not_keep_an_honest_bank_out(state):
    former = response(proof=HeadProofs(KEY).issue(state.chain.head))
    assert await DivergenceCheck(pytest.fail).check(state, "HDFC", CHALLENGE, former) == ""


@pytest.mark.parametrize(
    ("timeline", "is_recovered", "is_void"),
    [(2, False, False), (1, True, False), (3, False, False), (7, False, True), (2, True, True), (3, True, True)],
    ids=["old copy", "older timeline", "recreated", "restored", "exact recovery", "inexact recovery"],
)
async def test_only_a_later_restore_or_recovery_voids_a_proof(state, timeline, is_recovered, is_void):
    recoveries = [Recovery(2, 1, "eve", "disk lost", 9, "[]")] * is_recovered
    await state.store.commit(with_serial(GatewayChanges(recoveries=recoveries), timeline, 0))
    proofs = await HeadProofs.load(KEY, state.store)
    assert (await proofs.find_loss(state.store, "HDFC", PROOF) == "") is is_void
    assert await proofs.find_loss(state.store, "HDFC", proofs.issue(HEAD))


async def test_records_may_be_missing_until_all_banks_are_checked_and_while_all_claim_so(state):
    check = DivergenceCheck(pytest.fail)
    for bank, answer, expected in (
        ("AXIS", AGREES, True),
        ("ICICI", REPORTS_STALE, False),
        ("AXIS", REPORTS_STALE, True),
        ("ICICI", AGREES, False),
    ):
        await check.check(state, bank, NO_HISTORY, answer)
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
