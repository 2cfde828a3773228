"""Every table of the gateway has a rule for going back in time, and the rules say what really happens."""

from contextlib import closing

import apsw
import pytest

from nodes.recovery.point_in_time.tables import TABLE_RULES, Source
from nodes.storage.gateway_tables import CHAINED, RECENT_COMMIT, TABLES, TRUNCATION
from nodes.storage.postgres.schema import table_names
from nodes.storage.sqlite import migrate
from tests.support.recovery_site import original as original
from tests.support.recovery_site import site as site

HOUR_US = 3600 * 1_000_000
FORGED = {"TEXT": "forged", "BLOB": b"forged".ljust(32), "INTEGER": 2 * HOUR_US, "REAL": 7200.0}
PLAUSIBLE = {"user": "alice", "grant": b"", "provisional": 0, "currency": "INR", "dismissals": ""}
# A payout run that may have reached the bank is kept on purpose (test_payouts.py), so this one is only started.
PLAUSIBLE |= {"source": 1, "sealed_at_us": 0, "withdrawal_id": ""}
PLAUSIBLE |= dict.fromkeys(("left_out", "resolution", "pending_resolution"), 0)
# A later payout destination loses its IBAN and its holder, but it stays to show who has changed it.
PLAUSIBLE |= {"set_by": "eve", "bank": "SBI"}
# A recalled transfer stays in the list of staff, so that no upload credits it (test_bank_transfers.py).
PLAUSIBLE |= {"is_reversal": 0, "is_reversed": 0}


def test_every_table_of_both_databases_has_a_rule():
    migrate(connection := apsw.Connection(":memory:"), "gateway")
    in_sqlite = {name for (name,) in connection.execute("SELECT name FROM sqlite_schema WHERE type = 'table'")}
    assert {*in_sqlite, *table_names("gateway")} == TABLE_RULES.keys()


def test_only_the_tables_that_the_hash_chain_covers_are_said_to_come_from_it():
    said = {table for table, rule in TABLE_RULES.items() if rule is Source.CHAIN}
    assert said == {*CHAINED, "decision", "chain_entry", "peer_checkpoint"}


def test_only_the_indexes_of_the_users_are_said_to_be_derived_although_they_are_written_as_rows():
    said = {table for table, rule in TABLE_RULES.items() if rule is Source.DERIVED}
    assert said & TABLES.keys() == {"user_account", "user_identity"}


def forge_row(database, table):
    values = [
        PLAUSIBLE.get(name, 1 if name.startswith("is_") else FORGED[kind])
        for _, name, kind, *_ in database.execute(f"PRAGMA table_info({table})").fetchall()
    ]
    database.execute(f"INSERT OR REPLACE INTO {table} VALUES ({', '.join('?' * len(values))})", values)


def find_forged(site, tables):
    """Return the tables that have forged text, other than an ID that is kept so that it is not used again."""
    with closing(apsw.Connection(str(site.paths["gateway"]))) as database:
        return {
            table
            for table in tables
            for row in database.execute(f"SELECT * FROM {table}")
            if "forged" in (row[1:] if table == "webhook_endpoint" else row)
        }


@pytest.mark.slow
def test_no_later_row_survives_in_a_table_that_a_client_can_change(site):
    # No request writes the two tables that are left out.
    tables = {"bank", *TABLES} - {*CHAINED, RECENT_COMMIT, TRUNCATION}
    with site.running() as nodes:
        nodes.now_us = 2 * HOUR_US
        nodes.pay()
    with closing(apsw.Connection(str(site.paths["gateway"]))) as database:
        for table in tables:
            forge_row(database, table)
    assert find_forged(site, tables) == tables
    site.recover(to_us=HOUR_US)
    assert find_forged(site, tables) == set()
