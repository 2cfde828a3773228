"""What gateway and bank have recorded of each other's chains must match those chains."""

import pytest

from interbank.v1 import bank_pb2 as pb
from nodes.core.hash_chain import Head, Heard
from nodes.core.models import Decision, Outcome, Payment, Reason
from nodes.core.soundness import Unsound
from nodes.gateway.banks import handshake as heads_module
from nodes.gateway.banks.handshake import Asked, Heads
from nodes.rpc.codec import read_head, write_head, write_key
from nodes.storage.sqlite.gateway import GatewayStore

LINK = Head(3, 30, b"h" * 32)
PAID = bytes(16), "alice", 1
ASKED = Asked(Heard("HDFC", LINK.number, LINK.hash), PAID)
NOTHING = Asked(None, None)


@pytest.fixture
def store(tmp_path):
    """Open a gateway's file with one decision, written after link 3 of HDFC was heard of."""
    store = GatewayStore.open(tmp_path / "gateway.db")
    store.chain.hear("HDFC", LINK)
    payment = Payment(bytes(16), "alice", "HDFC", "bob", "ICICI", 100, "INR", "")
    store.write([Decision(1, 1, payment, Outcome.COMMITTED, Reason.NONE, 5, 6)], [], 0)
    yield store
    store.close()


def heard(number, hash_):
    return pb.ChainHead(number=number, hash=hash_)


def test_matching_heads_are_no_difference(store):
    heads = Heads(store)
    assert (heads.ask("HDFC"), heads.ask("SBI")) == (ASKED, NOTHING)
    assert ASKED.write() == pb.CompareHeadsRequest(number=3, committed=write_key(PAID))
    assert NOTHING.write() == pb.CompareHeadsRequest()
    own = store.chain.head
    response = pb.CompareHeadsResponse(
        entry=write_head(LINK),
        peer_checkpoint=heard(own.number, own.hash),
        knows_committed=True,
        posted=write_key(PAID),
    )
    assert heads.find_difference("HDFC", ASKED, response) == ""
    assert heads.find_difference("SBI", NOTHING, pb.CompareHeadsResponse()) == ""


@pytest.mark.parametrize(
    ("response", "whose", "said"),
    [
        (
            pb.CompareHeadsResponse(),
            "HDFC's",
            "its chain was truncated: the gateway has heard of link 3, which is missing",
        ),
        (
            pb.CompareHeadsResponse(entry=write_head(LINK._replace(hash=b"x" * 32))),
            "HDFC's",
            "its chain was rewritten: link 3 is not the one that the gateway has heard of",
        ),
        (
            pb.CompareHeadsResponse(
                entry=write_head(LINK), knows_committed=True, peer_checkpoint=heard(2, b"h" * 32)
            ),
            "its",
            "its chain was truncated: HDFC has heard of link 2, which is missing",
        ),
        (
            pb.CompareHeadsResponse(
                entry=write_head(LINK), knows_committed=True, peer_checkpoint=heard(1, b"h" * 32)
            ),
            "its",
            "its chain was rewritten: link 1 is not the one that HDFC has heard of",
        ),
        (
            pb.CompareHeadsResponse(entry=write_head(LINK)),
            "HDFC's",
            "its books lack payment 00000000-0000-0000-0000-000000000000 of alice, which was committed",
        ),
        (
            pb.CompareHeadsResponse(
                entry=write_head(LINK), knows_committed=True, posted=write_key((*PAID[:2], 2))
            ),
            "its",
            "its records lack payment 00000000-0000-0000-0000-000000000000 of alice, which HDFC has carried out",
        ),
    ],
)
def test_each_kind_of_difference_is_described(store, response, whose, said):
    node = "gateway" if whose == "its" else "HDFC"
    found = Heads(store).find_difference("HDFC", ASKED, response)
    assert found.startswith(f"{whose} file is an old copy, or the wrong one ({said}): ")
    assert f"`cluster recover {node} --reason WHY`" in found


def test_the_gateway_deals_with_no_bank_once_two_have_found_its_file_old(store):
    told = []
    heads = Heads(store, give_up=told.append)
    accuses = pb.CompareHeadsResponse(peer_checkpoint=heard(9, b"h" * 32))
    for _ in range(2):
        assert "ICICI has heard of link 9" in heads.find_difference("ICICI", NOTHING, accuses)
    assert heads.find_difference("SBI", NOTHING, pb.CompareHeadsResponse()) == ""
    assert told == []
    assert "`cluster recover gateway --reason WHY`" in heads.find_difference("AXIS", NOTHING, accuses)
    assert told == [heads.find_difference("SBI", NOTHING, pb.CompareHeadsResponse())]


def test_a_bank_that_withdraws_its_objection_no_longer_counts(store):
    told = []
    heads = Heads(store, give_up=told.append)
    accuses = pb.CompareHeadsResponse(peer_checkpoint=heard(9, b"h" * 32))
    assert heads.find_difference("ICICI", NOTHING, accuses)
    assert heads.find_difference("ICICI", NOTHING, pb.CompareHeadsResponse()) == ""
    assert heads.find_difference("AXIS", NOTHING, accuses)
    assert told == []


def test_records_may_be_missing_until_all_banks_have_been_asked_and_while_one_says_so(store, monkeypatch):
    heads = Heads(store)
    accuses, agrees = pb.CompareHeadsResponse(peer_checkpoint=heard(9, b"h" * 32)), pb.CompareHeadsResponse()
    assert heads.may_lack_records(["ICICI", "AXIS"])
    heads.find_difference("AXIS", NOTHING, agrees)
    assert heads.may_lack_records(["ICICI", "AXIS"])
    for answer in (agrees, accuses):
        heads.find_difference("ICICI", NOTHING, answer)
        assert heads.may_lack_records(["ICICI", "AXIS"]) == (answer is accuses)


def test_a_bank_that_is_away_is_not_awaited_for_long(store, monkeypatch):
    monkeypatch.setattr(heads_module, "_AWAITED_S", 0.0)
    assert not Heads(store).may_lack_records(["ICICI"])


def test_an_objection_that_names_an_impossible_payment_is_refused(store):
    nonsense = pb.CompareHeadsResponse(posted=write_key((b"short", "alice", 1)))
    with pytest.raises(Unsound, match="payment_id"):
        Heads(store).find_difference("ICICI", NOTHING, nonsense)


@pytest.mark.parametrize("head", [heard(1, b"short"), heard(2**63, b"h" * 32), heard(1, b"")])
def test_an_impossible_head_is_refused(head):
    with pytest.raises(Unsound, match="head: must have a hash of 32 bytes"):
        read_head(head)
