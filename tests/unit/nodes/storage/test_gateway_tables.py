"""The commit log covers a table only if it is listed, so no table may be forgotten."""

import apsw
import pytest
from msgspec import ValidationError
from msgspec.structs import replace

from nodes.core.closed_loop.bank_transfers import Disposition, StatementEntry, derive_legacy_records
from nodes.core.closed_loop.real_account import Correction, RealAccount
from nodes.storage import database_at
from nodes.storage.gateway_changes import RowChange
from nodes.storage.gateway_tables import TABLES, save_bank_transfers, with_types
from nodes.storage.sqlite import migrate

THE_CHAIN = {"decision", "chain_entry", "peer_checkpoint"}
DERIVED = {"epoch", "counters", "history", "history_progress", "open_authorization", "totals"}
DERIVED |= {"turnover", "turnover_progress"}
DERIVED |= {"search_index", "search_secret", "ended_request"}
"""A replay computes these from the decisions."""
REGISTERED_AGAIN = {"bank"}


def test_every_table_is_in_the_commit_log_or_derives_from_it():
    connection = apsw.Connection(":memory:")
    migrate(connection, "gateway")
    names = {name for (name,) in connection.execute("SELECT name FROM sqlite_schema WHERE type = 'table'")}
    assert names == TABLES.keys() | THE_CHAIN | DERIVED | REGISTERED_AGAIN


@pytest.mark.parametrize(
    "change", [RowChange("decision; --", is_cleared=True), RowChange("password", updated=['user" = 1; --'])]
)
def test_a_log_cannot_name_its_own_tables_or_columns(change):
    with pytest.raises(ValidationError, match="does not know"):
        with_types([change])


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
async def test_a_real_account_is_stored_and_is_read_for_a_backup(kind, request, tmp_path):
    postgres = request.getfixturevalue("postgres") if kind == "postgres" else None
    database = database_at(
        location := postgres.create_database("gateway") if postgres else tmp_path / "gateway.db"
    )
    [legacy] = derive_legacy_records([StatementEntry("2027-01-05", 20, "EUR")], "DE1", "UNI", "EUR")
    new = replace(legacy, id="z", booking_date="2027-01-06", text_digest="", is_counted=True)
    new = replace(new, credited_sequence=2**40, disposition=Disposition.SENT_BACK, reversal_date="2027-01-07")
    account = RealAccount("DE1", "UNI", "2027-01-06", -5, "2027-01-06", 8)
    correction = Correction("1", "DE1", "2027-01-06", -7, "why", "dave")
    async with await database.open_gateway() as store:
        await store.commit(save_bank_transfers([legacy, new], [replace(account, balance_minor=0)], [correction]))
        await store.commit(save_bank_transfers((), [account]))
        assert await store.tables.bank_transfers.last_legacy_date("DE1") == "2027-01-05"
        assert await store.tables.real_accounts.load("DE1") == account
        assert await store.tables.real_accounts.corrections("DE1") == [correction]
    with database.read_gateway() as records:
        assert {*records.bank_transfers} == {legacy, new}
        assert (records.real_accounts, records.corrections) == ([account], [correction])
    if postgres:  # Its reader also reads the schema of release 3.1, without migrating it.
        later = "is_counted", "credited_sequence", "disposition", "reversal_date", "credit_id"
        drops = ", ".join(f"DROP {column}" for column in later)
        postgres.sql(f"DROP TABLE real_account, correction; ALTER TABLE bank_transfer {drops}", location)
        with database.read_gateway() as records:
            assert (legacy in records.bank_transfers, records.real_accounts) == (True, ())
