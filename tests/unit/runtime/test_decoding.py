"""Bytes from strangers become a message, a refusal or nothing, and never take much memory."""

import grpc
import pytest
from google.protobuf.message import DecodeError

from interbank.v1 import bank_pb2, registry_pb2
from interbank.v1 import payment_pb2 as pb
from nodes.core.validation import IN_DOUBT_MAX, INQUIRY_MAX
from nodes.rpc.decoding import STREAM, STREAM_ANSWER, UNARY, UNARY_ANSWER, guard, guard_answer
from nodes.rpc.errors import RpcError

KEY = bank_pb2.TransactionKey(payment_id=bytes(16), payer="somebody", epoch=10_000_000)
EMPTY_ITEMS = [b"\x0a\x00", b"\x8a\x00\x00", b"\x8a\x80\x00\x00"]
"""As short as possible, and with numbers encoded longer than necessary."""


@pytest.mark.parametrize("item", EMPTY_ITEMS)
@pytest.mark.parametrize(
    ("message", "bounds"),
    [
        (pb.PayManyRequest, STREAM),
        (registry_pb2.GetDecisionsRequest, UNARY),
        (bank_pb2.GetBalancesResponse, UNARY),
    ],
)
def test_a_message_with_too_many_items_is_refused_before_any_is_decoded(item, message, bounds):
    encoded = item * (bounds.items_max + 1)
    assert message.FromString(item * 3).ByteSize() == 6, "they are items"
    refused = guard(message.FromString, bounds)(encoded)
    assert isinstance(refused, RpcError)
    assert refused.code is grpc.StatusCode.RESOURCE_EXHAUSTED
    assert guard_answer(message.FromString, bounds)(encoded) is None


def test_a_request_with_the_largest_number_of_items_is_accepted():
    inquiry = registry_pb2.GetDecisionsRequest(transactions=[KEY] * INQUIRY_MAX)
    assert guard(registry_pb2.GetDecisionsRequest.FromString, UNARY)(inquiry.SerializeToString()) == inquiry
    memo = "\N{SMILING FACE WITH SMILING EYES}"
    payment = pb.PayRequest(payer_account="alice@HDFC", payee_account="carol@HDFC", memo=memo)
    many = pb.PayManyRequest(payments=[payment] * 4096)
    assert guard(pb.PayManyRequest.FromString, STREAM)(many.SerializeToString()) == many


@pytest.mark.parametrize("bounds", [UNARY_ANSWER, STREAM_ANSWER])
def test_an_oversized_answer_is_not_decoded(bounds):
    assert guard_answer(bank_pb2.TransactResponse.FromString, bounds)(bytes(bounds.bytes_max + 1)) is None


def test_a_bank_cannot_hide_too_many_items_in_its_totals():
    owed = bank_pb2.SnapshotTotals(due_to_minor={str(number): 0 for number in range(50_000)})
    part = bank_pb2.TransactResponse(snapshot=bank_pb2.BankSnapshot(totals=[owed])).SerializeToString()
    decode = guard_answer(bank_pb2.TransactResponse.FromString, STREAM_ANSWER)
    assert decode(part) is not None
    assert decode(part + part) is None, "parts become one"


def test_everything_that_a_bank_can_hold_in_doubt_is_accepted():
    opening = bank_pb2.TransactResponse(in_doubt=[KEY] * IN_DOUBT_MAX)
    decode = guard_answer(bank_pb2.TransactResponse.FromString, STREAM_ANSWER)
    assert decode(opening.SerializeToString()) == opening


@pytest.mark.parametrize("byte", [b"\x0a", b"\x8a", b"\x1a", b"\x22", b"\x9a", b"\xa2"])
def test_no_choice_of_payment_ids_makes_a_sound_bank_unreadable(byte):
    """Any customer could cut a bank off for good: its votes, opening message and inquiries were refused."""
    key = bank_pb2.TransactionKey(payment_id=byte * 16, payer="somebody", epoch=byte[0])
    votes = bank_pb2.Votes(payment_ids=[key.payment_id] * IN_DOUBT_MAX, payers=[key.payer] * IN_DOUBT_MAX)
    for response in (
        bank_pb2.TransactResponse(in_doubt=[key] * IN_DOUBT_MAX),
        bank_pb2.TransactResponse(votes=votes),
    ):
        assert guard_answer(type(response).FromString, STREAM_ANSWER)(response.SerializeToString()) == response
    inquiry = registry_pb2.GetDecisionsRequest(transactions=[key] * INQUIRY_MAX)
    assert guard(type(inquiry).FromString, UNARY)(inquiry.SerializeToString()) == inquiry


def test_no_choice_of_memos_has_a_full_message_of_payments_refused():
    many = pb.PayManyRequest(payments=[pb.PayRequest(memo="\N{DEVANAGARI LETTER UU}" * 140)] * 4096)
    assert guard(pb.PayManyRequest.FromString, STREAM)(many.SerializeToString()) == many


@pytest.mark.parametrize(
    "before",
    [
        b"\x78\x0a",
        b"\x78" + b"\xff" * 9 + b"\x01",
        b"\x79" + bytes(8),
        b"\x7d" + bytes(4),
        b"\x7a\x81\x00\x0a",
        b"\x7b\x7c",
    ],
    ids=["number", "longest number", "64 bits", "32 bits", "text", "group"],
)
def test_no_unknown_field_hides_the_items_behind_it(before):
    assert len(pb.PayManyRequest.FromString(before + EMPTY_ITEMS[0]).payments) == 1
    refused = guard(pb.PayManyRequest.FromString, STREAM)(before + EMPTY_ITEMS[0] * (STREAM.items_max + 1))
    assert refused.code is grpc.StatusCode.RESOURCE_EXHAUSTED


def repeating(fields, times):
    """Return a message with one payment, which ends in these encoded fields again and again."""
    item = pb.PayRequest(payer_account="alice@HDFC").SerializeToString() + fields * times
    return pb.PayManyRequest(payments=[pb.PayRequest(memo="x" * (len(item) - 4))]).SerializeToString()[:4] + item


def test_a_request_that_is_mostly_repeated_fields_is_refused():
    """It took ten times its size in memory, for as long as its stream was open."""
    encoded = repeating(b"\x38\x00\x32\x01a", 100_000)
    assert pb.PayManyRequest.FromString(encoded).payments[0].memo == "a"
    assert "later ones replace" in guard(pb.PayManyRequest.FromString, STREAM)(encoded).message


def test_a_request_with_some_needless_fields_is_accepted_as_some_encoders_write_them():
    encoded = repeating(b"\x3a\x04more\x32\x00", 10_000)
    assert guard(pb.PayManyRequest.FromString, STREAM)(encoded) == pb.PayManyRequest.FromString(encoded)


def test_thousands_of_unknown_fields_are_not_counted_to_their_end():
    encoded = (b"\x78" + b"\x8a" * 9 + b"\x01") * 4000 + b"\x7a\x80\x80\x02" + b"\x8a" * 32_768
    assert pb.PayManyRequest.FromString(encoded) is not None
    assert "too many items" in guard(pb.PayManyRequest.FromString, STREAM)(encoded).message


def test_unknown_fields_in_an_answer_are_dropped():
    known = bank_pb2.GetBalancesResponse(balances=[pb.Balance(account="alice@HDFC")])
    more = bank_pb2.GetBalancesResponse.FromString(known.SerializeToString())
    more.balances[0].MergeFromString(b"\x9a\x06\x03xxx")
    encoded = more.SerializeToString()
    assert len(encoded) == known.ByteSize() + 6
    answer = guard_answer(bank_pb2.GetBalancesResponse.FromString, UNARY_ANSWER)(encoded)
    assert answer.SerializeToString() == known.SerializeToString()


def test_a_large_message_of_payments_is_accepted():
    request = pb.PayManyRequest(payments=[pb.PayRequest(memo="x" * 140)] * 4096)
    encoded = request.SerializeToString()
    assert len(encoded) > 512 * 1024
    assert guard(pb.PayManyRequest.FromString, STREAM)(encoded) == request
    assert guard_answer(pb.PayManyRequest.FromString, STREAM)(encoded) == request


@pytest.mark.parametrize("encoded", [b"\xff" * 600_000, b"\x0e" * 600_000, b"\x0a" + b"\xff" * 600_000])
def test_bytes_that_are_not_a_message_are_left_for_the_decoder_to_refuse(encoded):
    refused = guard(pb.PayManyRequest.FromString, STREAM)(encoded)
    assert isinstance(refused, RpcError)
    assert refused.code is grpc.StatusCode.INTERNAL
    with pytest.raises(DecodeError):
        guard_answer(pb.PayManyRequest.FromString, STREAM)(encoded)
