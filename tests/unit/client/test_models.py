import time
from datetime import UTC, datetime
from uuid import UUID

import pytest

from interbank import Balance, PaymentView
from interbank.arguments import new_payment_id
from interbank.request_builders import filter_to_proto
from interbank.v1 import payment_pb2 as pb


def test_new_payment_ids_are_distinct_uuids_of_version_7_that_begin_with_the_time(monkeypatch):
    monkeypatch.setattr(time, "time_ns", lambda: 0x017F22E279B0 * 1_000_000 + 999_999)
    ids = {new_payment_id() for _ in range(1000)}
    assert len(ids) == 1000
    assert {(each[:18], UUID(each).version, str(UUID(each)) == each) for each in ids} == {
        ("017f22e2-79b0-7fff", 7, True)
    }


@pytest.mark.parametrize(("currency", "amounts"), [("INR", ["9.00", "6.00"]), ("JPY", ["900", "600"])])
@pytest.mark.slow
def test_a_balance_has_the_decimals_of_its_currency(currency, amounts):
    balance = Balance("alice@SBI", 900, 100, 600, currency, 200)
    assert [str(balance.posted), str(balance.available)] == amounts


@pytest.mark.parametrize(
    ("fields", "is_charge"),
    [
        ({"mandate_id": "m"}, True),
        ({"mandate_id": "m", "request_id": "r"}, False),
        ({"original_mandate_id": "m", "original_id": "o"}, False),
    ],
)
@pytest.mark.slow
def test_an_approval_and_a_refund_name_their_mandate_but_are_no_charges(fields, is_charge):
    view = PaymentView.from_proto(pb.Payment(**fields))
    assert (view.mandate_id, view.is_charge) == ("m", is_charge)


@pytest.mark.parametrize(("memo", "text"), [("", "Tea RF18"), ("for RF18", "for RF18"), ("RF189", "RF189 RF18")])
@pytest.mark.slow
def test_a_remittance_has_the_memo_or_the_description_and_the_reference_once(memo, text):
    assert (
        PaymentView.from_proto(pb.Payment(memo=memo, description="Tea", creditor_reference="RF18")).remittance
        == text
    )


@pytest.mark.slow
def test_a_filter_keeps_the_exact_instant_of_a_local_time():
    at = datetime.fromisoformat("2026-12-01T00:00:00.250+05:30")
    assert filter_to_proto({"decided_from": at}).decided_from.ToDatetime(UTC) == at
