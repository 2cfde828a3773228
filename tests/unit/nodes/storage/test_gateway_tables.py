"""The commit log covers a table only if it is listed, so no table may be forgotten."""

import apsw
import pytest
from msgspec import ValidationError

from nodes.storage.gateway_changes import RowChange
from nodes.storage.gateway_tables import TABLES, with_types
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
