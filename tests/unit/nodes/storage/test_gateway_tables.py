"""The readers of the gateway's tables. test_declared_tables.py has what holds for every table."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
from msgspec import ValidationError
from msgspec.structs import replace

from nodes import storage
from nodes.core.closed_loop.bank_transfers import Disposition, StatementEntry, derive_text_keyed_records
from nodes.core.closed_loop.payouts import DestinationSource, Payout, PayoutDestination, PayoutRun, PayoutState
from nodes.core.closed_loop.real_account import Correction, RealAccount
from nodes.core.users.display_names import DisplayName
from nodes.core.users.mail import Mail, MailKind, MailState, new_mail
from nodes.storage import database_at
from nodes.storage.copy import copy_gateway
from nodes.storage.gateway_changes import GatewayChanges, RowChange
from nodes.storage.gateway_tables import (
    row_changes,
    save_bank_transfers,
    save_payouts,
    save_rows,
    with_serial,
    with_types,
)
from nodes.storage.registry_tables import RegistryWrites


@pytest.mark.parametrize(
    "change", [RowChange("decision; --", is_cleared=True), RowChange("password", updated=['user" = 1; --'])]
)
def test_a_log_cannot_name_its_own_tables_or_columns(change):
    with pytest.raises(ValidationError, match="does not know"):
        with_types([change])


async def test_an_erasure_in_the_log_of_release_4_erases_the_spellings_that_a_recovery_has_derived(tmp_path):
    columns = "text", "set_at_us", "contact", "contact_set_at_us", "language", "indexed_address"
    erasure = RowChange("display_name", [DisplayName("bob", "", 2)], columns)
    async with await database_at(tmp_path / "gateway.db").open_gateway() as store:
        await store.commit(save_rows({"display_name": [DisplayName("bob", "Bob Quenneville", 1)]}))
        await store.commit(GatewayChanges(rows=with_types([erasure])))
        assert await store.registry.read_display_rows(0, 2) == erasure.rows
    assert not any(b"uenneville" in path.read_bytes() for path in tmp_path.iterdir())


def test_release_4_knows_each_column_that_the_log_names_for_a_new_name_and_for_an_imported_statement():
    [transfer] = derive_text_keyed_records([StatementEntry("2027-01-05", 20, "EUR")], "DE1", "UNI", "EUR")
    imported = save_bank_transfers([transfer], [RealAccount("DE1", "UNI", "2027-01-06", -5, "2027-01-06", 8)])
    named = GatewayChanges(registry=RegistryWrites(display_names=[DisplayName("bob", "Bob", 1)]))
    with closing(sqlite3.connect(":memory:")) as old:
        for migration in sorted((Path(storage.__file__).parent / "sqlite/migrations/gateway").iterdir()):
            if int(migration.name[:4]) <= 42:
                old.executescript(migration.read_text())
        for change in (*imported.rows, *row_changes(named)):
            known = {name for _, name, *_ in old.execute(f"PRAGMA table_info({change.table})")}
            assert set() < set(change.updated) <= known


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
async def test_a_real_account_is_stored_and_is_read_for_a_backup(kind, request, tmp_path):
    postgres = request.getfixturevalue("postgres") if kind == "postgres" else None
    database = database_at(postgres.create_database("gateway") if postgres else tmp_path / "gateway.db")
    [text_keyed] = derive_text_keyed_records([StatementEntry("2027-01-05", 20, "EUR")], "DE1", "UNI", "EUR")
    new = replace(text_keyed, id="z", booking_date="2027-01-06", text_digest="", is_counted=True)
    new = replace(new, credited_sequence=2**40, disposition=Disposition.SENT_BACK, reversal_date="2027-01-07")
    account = RealAccount("DE1", "UNI", "2027-01-06", -5, "2027-01-06", 8)
    correction = Correction("1", "DE1", "2027-01-06", -7, "why", "dave")
    async with await database.open_gateway() as store:
        await store.commit(
            save_bank_transfers([text_keyed, new], [replace(account, balance_minor=0)], [correction])
        )
        await store.commit(save_bank_transfers((), [account]))
        assert await store.tables.bank_transfers.last_text_keyed_date("DE1") == "2027-01-05"
        assert await store.tables.real_accounts.load("DE1") == account
        assert await store.tables.real_accounts.corrections("DE1") == [correction]
    with database.read_gateway() as records:
        assert {*records.side_tables["bank_transfer"]} == {text_keyed, new}


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
async def test_payouts_are_found_and_copied_and_leave_no_iban_in_the_recent_commits(kind, request, tmp_path):
    is_postgres = kind == "postgres"
    location = request.getfixturevalue("postgres").create_database("gateway") if is_postgres else tmp_path / "a.db"
    payout = Payout("id", "run", "bob", "UNI", 5, 1, "DE02", "Bob Roe", withdrawal_id="w", withdrawn_sequence=7)
    run = PayoutRun("run", "UNI", 3, "EUR", 1, "dave")
    destination = PayoutDestination("bob", "DE02", "Bob Roe", DestinationSource.MEMBER, 1, "bob", "UNI")
    changes = with_serial(save_payouts([payout], [run], [destination]), 1, 1)
    [[payout], _, _, [recent]] = [change.rows for change in changes.rows]
    assert (b"DE02" in recent.changes, b"Roe" in recent.changes) == (False, False)
    async with await database_at(location).open_gateway() as store:
        await store.commit(changes)
        reader = store.tables.payouts
        [logged] = await store.tables.read_recent(0, await store.tables.position())
        assert [change.rows for change in logged] == [[payout], [run], [destination]]
        assert await reader.of_users(["bob"]) == await reader.of_withdrawals([7]) == [payout]
        assert await reader.in_states([PayoutState.OPEN]) == await reader.unerased("", 1) == [payout]
        assert (await reader.runs(), await reader.totals("run")) == ([run], {PayoutState.OPEN: (1, 5)})
    with database_at(location).read_gateway() as records:
        async with await (copy := database_at(tmp_path / "copy.db")).open_gateway() as store:
            await copy_gateway(records, store)
    with copy.read_gateway() as records:
        assert records.side_tables["payout"] == [payout]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
async def test_mails_are_found_and_copied_and_leave_no_address_in_the_recent_commits(kind, request, tmp_path):
    is_postgres = kind == "postgres"
    location = request.getfixturevalue("postgres").create_database("gateway") if is_postgres else tmp_path / "a.db"
    invitation = new_mail("bob", MailKind.INVITATION, 1)
    notice = Mail("id", "bob", MailKind.ADDRESS_NOTICE, 2, 2, address="old@example.org", is_in_doubt=True)
    rows = [DisplayName("bob", "", 0, "New@example.org, 7", 2)]
    changes = with_serial(
        GatewayChanges(registry=RegistryWrites(display_names=rows, mails=[invitation, notice])), 1, 1
    )
    assert b"example.org" not in changes.rows[0].rows[0].changes
    async with await database_at(location).open_gateway() as store:
        await store.commit(changes)
        [[_, logged]] = await store.tables.read_recent(0, await store.tables.position())
        assert {*logged.rows} == {invitation, notice}
        assert await store.tables.mail.due(2, 9) == [notice, invitation]
        assert await store.tables.mail.in_doubt(9) == [notice]
        assert await store.registry.find_address("new@EXAMPLE.org", 9) == ["bob"]
        holders = await store.registry.sample_holders(["new@example.org", "nobody@example.org"])
        assert holders == {"new@example.org": {"bob"}}
        assert not await store.registry.read_unindexed_rows("", 9)
        sent = replace(invitation, state=MailState.SENT)
        await store.commit(GatewayChanges(registry=RegistryWrites(mails=[sent], dropped_mails=[notice.id])))
        assert (await store.tables.mail.count(MailState.QUEUED), await store.tables.mail.due(2, 9)) == (0, [])
    with database_at(location).read_gateway() as records:
        async with await database_at(tmp_path / "copy.db").open_gateway() as store:
            await copy_gateway(records, store)
            assert await store.tables.mail.of_users(["bob"]) == [sent]
