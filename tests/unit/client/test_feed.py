"""What the gateway says about a movement reaches each form of a statement."""

import csv

import pytest

from interbank import statements_to_csv
from interbank.feed import statements_from_proto
from interbank.v1.feed_pb2 import GetStatementsResponse

pytestmark = pytest.mark.slow


IDS = {
    name: name.upper()
    for name in (
        "payment_id",
        "transaction_id",
        "original_transaction_id",
        "request_id",
        "request_transaction_id",
        "mandate_id",
    )
}
PAYMENT = IDS | {
    "description": "Tea",
    "creditor_reference": "RF18",
    "end_to_end_id": "=1",
    "decided_at": {"seconds": 60},
}
OTHER = {"counterparty_iban": "DE1", "counterparty_bic": "SBININBB", "counterparty_name": "Gym"}
MOVEMENT = {"payment": PAYMENT, "change_minor": -1200, "balance_minor": 3400, **OTHER}
RESPONSE = GetStatementsResponse(currency="JPY", time_zone="Asia/Tokyo", owner_name="Shop", movements=[MOVEMENT])


def test_a_statement_names_its_owner_and_each_counterparty():
    [statement] = statements_from_proto([RESPONSE])
    assert statement.owner_name == "Shop"
    assert {name: getattr(statement.movements[0], name) for name in OTHER} == OTHER


def test_a_csv_row_has_the_local_time_of_the_decision_and_every_reference():
    _, row, _ = csv.DictReader(statements_to_csv(statements_from_proto([RESPONSE])).splitlines())
    expected = {"time": "1970-01-01T09:01:00+09:00", "amount": "-1200", "memo": "Tea RF18", "end_to_end_id": "'=1"}
    assert (IDS | expected).items() <= row.items()


def test_json_has_the_signed_change_the_balance_and_the_time_in_utc():
    [movement] = statements_from_proto([RESPONSE])[0].to_dict()["movements"]
    assert (movement["change_minor"], movement["balance_minor"]) == (-1200, 3400)
    assert movement["decided_at"] == "1970-01-01T00:01:00.000000Z"
