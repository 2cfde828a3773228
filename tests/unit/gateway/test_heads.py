"""What gateway and bank have recorded of each other's chains must match those chains."""

import pytest

from interbank.v1 import bank_pb2 as pb
from nodes.core.hash_chain import ChainHead, PeerCheckpoint
from nodes.core.models import Decision, Outcome, Payment, Reason
from nodes.core.validation import ProtocolError
from nodes.gateway.banks import handshake as heads_module
from nodes.gateway.banks.handshake import Challenge, DivergenceCheck
from nodes.storage.sqlite.gateway import GatewayStore
from nodes.wire.codec import head_from_proto, head_to_proto, key_to_proto

LINK = ChainHead(3, 30, b"h" * 32)
PAID = bytes(16), "alice", 1
ASKED = Challenge(PeerCheckpoint("HDFC", LINK.number, LINK.hash), PAID)
NOTHING = Challenge(None, None)


@pytest.fixture
def store(tmp_path):
    """Open a gateway's file with one decision, written after link 3 of HDFC was heard of."""
    store = GatewayStore.open(tmp_path / "gateway.db")
    store.chain.add_checkpoint("HDFC", LINK)
    payment = Payment(bytes(16), "alice", "HDFC", "bob", "ICICI", 100, "INR", "")
    store.commit([Decision(1, 1, payment, Outcome.COMMITTED, Reason.NONE, 5, 6)], [], 0)
    yield store
    store.close()


def heard(number, hash_):
    return pb.ChainHead(number=number, hash=hash_)


def test_matching_heads_are_no_difference(store):
    heads = DivergenceCheck(store)
    assert (heads.challenge("HDFC"), heads.challenge("SBI")) == (ASKED, NOTHING)
    assert ASKED.write() == pb.CompareHeadsRequest(number=3, committed=key_to_proto(PAID))
    assert NOTHING.write() == pb.CompareHeadsRequest()
    own = store.chain.head
    response = pb.CompareHeadsResponse(
        entry=head_to_proto(LINK),
        peer_checkpoint=heard(own.number, own.hash),
        knows_committed=True,
        posted=key_to_proto(PAID),
    )
    assert heads.check("HDFC", ASKED, response) == ""
    assert heads.check("SBI", NOTHING, pb.CompareHeadsResponse()) == ""


@pytest.mark.parametrize(
    ("response", "whose", "said"),
    [
        (
            pb.CompareHeadsResponse(),
            "HDFC's",
            "its chain was truncated: the gateway has a checkpoint of entry 3, which is missing",
        ),
        (
            pb.CompareHeadsResponse(entry=head_to_proto(LINK._replace(hash=b"x" * 32))),
            "HDFC's",
            "its chain was rewritten: entry 3 does not match the checkpoint at the gateway",
        ),
        (
            pb.CompareHeadsResponse(
                entry=head_to_proto(LINK), knows_committed=True, peer_checkpoint=heard(2, b"h" * 32)
            ),
            "its",
            "its chain was truncated: HDFC has a checkpoint of entry 2, which is missing",
        ),
        (
            pb.CompareHeadsResponse(
                entry=head_to_proto(LINK), knows_committed=True, peer_checkpoint=heard(1, b"h" * 32)
            ),
            "its",
            "its chain was rewritten: entry 1 does not match the checkpoint at HDFC",
        ),
        (
            pb.CompareHeadsResponse(entry=head_to_proto(LINK)),
            "HDFC's",
            "its books lack payment 00000000-0000-0000-0000-000000000000 of alice, which was committed",
        ),
        (
            pb.CompareHeadsResponse(
                entry=head_to_proto(LINK), knows_committed=True, posted=key_to_proto((*PAID[:2], 2))
            ),
            "its",
            "its records lack payment 00000000-0000-0000-0000-000000000000 of alice, which HDFC has carried out",
        ),
    ],
)
def test_each_kind_of_difference_is_described(store, response, whose, said):
    node = "gateway" if whose == "its" else "HDFC"
    found = DivergenceCheck(store).check("HDFC", ASKED, response)
    assert found.startswith(f"{whose} file is an old copy, or the wrong one ({said}): ")
    assert f"`cluster recover {node} --reason WHY`" in found


def test_the_gateway_deals_with_no_bank_once_two_have_found_its_file_old(store):
    told = []
    heads = DivergenceCheck(store, give_up=told.append)
    accuses = pb.CompareHeadsResponse(peer_checkpoint=heard(9, b"h" * 32))
    for _ in range(2):
        assert "ICICI has a checkpoint of entry 9" in heads.check("ICICI", NOTHING, accuses)
    assert heads.check("SBI", NOTHING, pb.CompareHeadsResponse()) == ""
    assert told == []
    assert "`cluster recover gateway --reason WHY`" in heads.check("AXIS", NOTHING, accuses)
    assert told == [heads.check("SBI", NOTHING, pb.CompareHeadsResponse())]


def test_a_bank_that_withdraws_its_objection_no_longer_counts(store):
    told = []
    heads = DivergenceCheck(store, give_up=told.append)
    accuses = pb.CompareHeadsResponse(peer_checkpoint=heard(9, b"h" * 32))
    assert heads.check("ICICI", NOTHING, accuses)
    assert heads.check("ICICI", NOTHING, pb.CompareHeadsResponse()) == ""
    assert heads.check("AXIS", NOTHING, accuses)
    assert told == []


def test_records_may_be_missing_until_all_banks_have_been_asked_and_while_one_says_so(store, monkeypatch):
    heads = DivergenceCheck(store)
    accuses, agrees = pb.CompareHeadsResponse(peer_checkpoint=heard(9, b"h" * 32)), pb.CompareHeadsResponse()
    assert heads.may_lack_records(["ICICI", "AXIS"])
    heads.check("AXIS", NOTHING, agrees)
    assert heads.may_lack_records(["ICICI", "AXIS"])
    for answer in (agrees, accuses):
        heads.check("ICICI", NOTHING, answer)
        assert heads.may_lack_records(["ICICI", "AXIS"]) == (answer is accuses)


def test_a_bank_that_is_away_is_not_awaited_for_long(store, monkeypatch):
    monkeypatch.setattr(heads_module, "_AWAITED_S", 0.0)
    assert not DivergenceCheck(store).may_lack_records(["ICICI"])


def test_an_objection_that_names_an_impossible_payment_is_refused(store):
    nonsense = pb.CompareHeadsResponse(posted=key_to_proto((b"short", "alice", 1)))
    with pytest.raises(ProtocolError, match="payment_id"):
        DivergenceCheck(store).check("ICICI", NOTHING, nonsense)


@pytest.mark.parametrize("head", [heard(1, b"short"), heard(2**63, b"h" * 32), heard(1, b"")])
def test_an_impossible_head_is_refused(head):
    with pytest.raises(ProtocolError, match="head: must have a hash of 32 bytes"):
        head_from_proto(head)
