"""The list of dropped postings tells staff how each balance had changed."""

import csv
from collections import Counter
from uuid import UUID

import pytest

from interbank.blocking import run_without_loop
from interbank.names import transaction_id_from_key
from nodes.bank_history.dropped import (
    DroppedPosting,
    dropped_path,
    postings_of_decision,
    postings_of_entry,
    write_dropped,
)
from nodes.core.models import Kind
from tests.support.checkout import write_checkout_history
from tests.support.every_kind import write_history
from tests.support.in_process_cluster import BANKS
from tests.support.recovery import open_store

ID = UUID("01890a5d-ac96-774b-bcce-b302099a8057")
POSTING = DroppedPosting("SBI", "alice@SBI", -12345678, "INR", 1, (ID.bytes, "alice"), Kind.PAYMENT, "HDFC")


@pytest.mark.parametrize("write", [write_history, write_checkout_history])
def test_entries_and_decisions_yield_the_same_postings_which_add_up_to_the_balances(tmp_path, write):
    write(tmp_path)
    posted = []
    for bank in BANKS:
        with open_store(tmp_path / f"{bank}.db") as store:
            posted += [
                row
                for entry in run_without_loop(store.read_entries(0, 999))
                for row in postings_of_entry(bank, entry, "INR")
            ]
            for account in run_without_loop(store.read_accounts("a", 99)):
                assert account.posted == sum(
                    row.amount_minor for row in posted if row.account == f"{account.name}@{bank}"
                )
    with open_store(tmp_path / "gateway.db") as store:
        decided = [
            row
            for decision in run_without_loop(store.read_decisions(0, 999))
            for row in postings_of_decision(decision)
        ]

    def comparable(rows):
        return Counter(
            row._replace(at_us=0, counterparty=row.counterparty.split("@")[-1]) for row in rows if row.key[0]
        )

    assert comparable(posted) == comparable(decided)


def test_the_file_is_private_and_contains_no_formula(tmp_path):
    path = dropped_path(tmp_path)
    assert write_dropped(path, [POSTING, POSTING._replace(account="=1+1", at_us=2**63)]) == 2
    honest, hostile = csv.DictReader(path.read_text().splitlines())
    assert (honest["amount"], honest["time"]) == ("-123456.78", "1970-01-01T00:00:00.000001+00:00")
    assert (honest["payment_id"], honest["transaction_id"]) == (str(ID), transaction_id_from_key(ID, "alice"))
    assert hostile["account"] == "'=1+1"
    assert path.stat().st_mode & 0o777 == 0o600
    assert dropped_path(tmp_path) != path


def test_there_is_no_file_without_postings(tmp_path):
    assert (write_dropped(dropped_path(tmp_path), []), list(tmp_path.iterdir())) == (0, [])
