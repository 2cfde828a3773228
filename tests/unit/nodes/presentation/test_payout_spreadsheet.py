"""The spreadsheet of a payout run."""

import csv
from zoneinfo import ZoneInfo

import pytest

from interbank.csv_writer import CsvWriter
from interbank.names import parse_transaction_id
from nodes.core.closed_loop.payouts import LeftOut, PayoutResolution, end_to_end_id
from nodes.core.funding.payout_ids import first_payment_id
from nodes.gateway.services.payouts.codec import payout_to_proto
from nodes.presentation.payout_spreadsheet import COLUMNS, to_rows
from tests.support.payout_files import IBAN, withdrawn


@pytest.mark.parametrize(
    ("dialect", "separator", "amount", "time"),
    [("standard", ",", "1234.50", "2027-01-15T09:00:00+01:00"), ("de", ";", "1234,50", "15.01.2027 09:00:00")],
)
def test_only_withdrawn_money_has_a_row_and_no_name_runs_as_a_formula(dialect, separator, amount, time):
    sent = withdrawn("alice", 123_450, holder="+1", sent_date="2027-01-16")
    unpaid = withdrawn("bob", 1, withdrawal_id=""), withdrawn("carol", 1, left_out=LeftOut.REQUEST_ENDED)
    rows = to_rows(
        [payout_to_proto(payout, "=A1") for payout in (*unpaid, sent)], "EUR", ZoneInfo("Europe/Berlin")
    )
    text = "".join(CsvWriter(COLUMNS, dialect).encode(rows)).removeprefix("\ufeff")
    [row] = csv.DictReader(text.splitlines(), delimiter=separator)
    assert parse_transaction_id(row.pop("transaction_id")) == (first_payment_id(sent.id), "@operator")
    assert [*row.values()] == [
        *("'=A1", "alice@UNI", IBAN, "'+1", amount, "EUR", end_to_end_id(sent.id), "sent", time, "2027-01-16", "")
    ]


@pytest.mark.parametrize(
    "fields",
    [
        {"resolution": PayoutResolution.PUT_BACK},
        {"resolution": PayoutResolution.PAID_BY_HAND},
        {"resolution": PayoutResolution.OWED_AGAIN},
        {"replaced_by": "another"},
        {"is_in_doubt": True},
    ],
)
def test_a_payout_that_must_not_be_transferred_has_no_row(fields):
    assert not [*to_rows([payout_to_proto(withdrawn("alice", 1, **fields))], "EUR", ZoneInfo("UTC"))]
