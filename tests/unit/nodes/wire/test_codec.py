"""Records survive the wire unchanged."""

import pytest

from interbank.v1 import bank_pb2 as pb
from nodes.core.ledger import Hold
from nodes.core.models import Consent, DecisionMessage, Kind, Reason, Vote, VoteKind
from nodes.wire import codec
from tests.support.prepares import altered, make_prepare

KEY = bytes(16), "bob"
CONSENT = Consent("token", 7, 8)


def test_prepares_keep_everything_but_their_memos():
    terms = {"kind": Kind.CAPTURE, "reference": KEY, "other_initiator": "bob", "is_remainder": True}
    terms |= {"expires_at_us": 5, "released_minor": 6}
    prepares = [make_prepare(**each, consent=CONSENT, memo="rent") for each in ({}, terms, {})]
    sent = codec.prepares_to_proto(prepares).SerializeToString()
    assert b"rent" not in sent
    assert codec.prepares_from_proto(pb.Prepares.FromString(sent), 1) == [
        altered(each, memo="") for each in prepares
    ]


@pytest.mark.parametrize(
    ("encode", "decode", "value"),
    [
        (codec.votes_to_proto, codec.votes_from_proto, [Vote(*KEY, 2, VoteKind.NO, Reason.NOT_AUTHORIZED)]),
        (codec.decisions_to_proto, codec.decisions_from_proto, [DecisionMessage(*KEY, 2, commit=True)]),
        (
            codec.attempt_to_proto,
            codec.hold_from_proto,
            Hold(*KEY, 2, "bob", "eve", 5, "INR", 9, reference=KEY),
        ),
    ],
)
def test_a_record_is_decoded_as_it_was_encoded(encode, decode, value):
    assert decode(encode(value)) == value
