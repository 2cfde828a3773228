"""What the PostgreSQL stores refuse, their migrations, and the plans of their statements."""

import asyncio
import shutil
from contextlib import aclosing
from dataclasses import replace
from itertools import count

import psycopg
import pytest

from nodes.common.tasks import cancel_all
from nodes.core.ledger import Account
from nodes.core.models import Kind
from nodes.core.process_names import API, GATEWAY
from nodes.storage import database_at
from nodes.storage.books import FundingScope
from nodes.storage.errors import (
    CorruptDatabase,
    DatabaseError,
    DatabaseUnavailable,
    SchemaVersionError,
    TamperDetected,
)
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.postgres import bank, reader, schema
from nodes.storage.webhooks import WebhookStore
from tests.support.credentials import Authority
from tests.support.postgres import PASSWORD
from tests.support.stored_records import (
    DECLINED,
    HOLD,
    ID,
    commit_gateway,
    commit_ledger,
    decision,
    open_accounts,
)
from tests.support.timing import until

pytestmark = pytest.mark.slow

SCHEMAS = "SELECT nspname FROM pg_namespace WHERE nspname LIKE 'interbank%'"


@pytest.fixture
def location(postgres):
    return postgres.create_database("node")


@pytest.fixture
async def gateway(location):
    async with await database_at(location).open_gateway() as store:
        await store.begin_epoch()
        for sequence in (1, 2, 3):
            await commit_gateway(store, [decision(sequence)], checkpoints={"HDFC": await store.chain_head()})
    return database_at(location)


@pytest.fixture
async def ledger(location):
    async with await database_at(location).open_bank("HDFC") as store:
        await open_accounts(store, alice=1000, bob=5)
        reserved = [Account("alice", "INR", 1000, 400), Account("@ICICI/INR", "INR")]
        await commit_ledger(store, accounts=reserved, holds=[HOLD], entries=[DECLINED])
    return database_at(location)


async def refusal(location, kind=DatabaseError):
    with pytest.raises(DatabaseError) as raised:
        await database_at(location).follow(GATEWAY)
    assert type(raised.value) is kind, raised.value
    assert PASSWORD not in str(raised.value)
    assert "\n" not in str(raised.value)
    return str(raised.value)


# -- refusals -------------------------------------------------------------------


async def test_a_wrong_password_certificate_or_url_is_refused_with_a_remedy(location, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("PGPASSWORD", raising=False)
    (tmp_path / "wrong").write_text("wrong")
    url = location.url
    for changes, remedy in (
        ({"password_file": tmp_path / "wrong"}, "check the user in the URL, and the password"),
        ({"password_file": None}, "in PGPASSWORD"),
        ({"password_file": tmp_path / "missing"}, "cannot read the password file"),
        ({"url": str(location)}, "sslrootcert"),
        ({"url": f"{location}?sslrootcert={Authority(tmp_path).ca}"}, "sslrootcert"),
        ({"url": url.replace("localhost", "other.test") + "&hostaddr=127.0.0.1"}, "for the host in the URL"),
        ({"url": f"{url}&sslmode=disable"}, "let this user connect"),
        ({"url": url.replace("/node?", "/nothing?")}, "create the missing database or role"),
        ({"url": url.replace("/node?", "/postgres?")}, "GRANT CREATE ON DATABASE postgres TO node"),
        ({"url": f"{url}&sslmood=require"}, "correct the URL"),
        ({"url": f"{url}&sslmode=yes"}, "correct the URL"),
    ):
        assert remedy in await refusal(replace(location, **changes)), changes


async def test_the_password_may_come_from_the_environment(location, monkeypatch):
    monkeypatch.setenv("PGPASSWORD", PASSWORD)
    assert not database_at(replace(location, password_file=None)).exists()


@pytest.mark.parametrize("url", ["postgresql://localhost:1/node", "postgresql:///node?host=/nowhere"])
async def test_an_unreachable_server_is_only_unavailable(location, url):
    await refusal(replace(location, url=url), DatabaseUnavailable)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("fsync", "off"),
        ("full_page_writes", "off"),
        ("synchronous_commit", "off"),
        ("synchronous_commit", "local"),
    ],
)
async def test_a_setting_that_loses_commits_is_named_and_nothing_is_written(postgres, location, name, value):
    postgres.configure(name, value)
    try:
        assert f"{name} = {value}" in await refusal(location)
    finally:
        postgres.configure(name, "on")
    assert postgres.sql(SCHEMAS, location) == []


async def test_an_old_server_is_refused(location, monkeypatch):
    monkeypatch.setattr(schema, "_VERSION_MIN", 99)
    assert "use version 99 or newer" in await refusal(location)


@pytest.mark.parametrize(
    ("change", "kind", "message"),
    [
        ("cluster_id = 'other'", DatabaseError, "belongs to another cluster"),
        ("schema_version = 99", SchemaVersionError, "newer version"),
        ("schema_version = 16", SchemaVersionError, "2.0"),
    ],
)
async def test_a_database_of_another_cluster_or_release_is_left_alone(postgres, gateway, change, kind, message):
    location = gateway.location
    async with await gateway.follow(GATEWAY) as earlier:
        postgres.sql(f"UPDATE node SET {change}", location)
        before = postgres.sql("SELECT * FROM node, lease", location)
        with pytest.raises(kind, match=message):
            await earlier.take_lease(await earlier.read_lease(), "here:1")
    assert message in await refusal(location, kind)
    for command in (gateway.check_schema, gateway.read_gateway().__enter__, gateway.staging().__enter__):
        with pytest.raises(kind, match=message):
            command()
    assert postgres.sql("SELECT * FROM node, lease", location) == before


@pytest.mark.parametrize(
    ("statement", "cause"),
    [
        ("REVOKE INSERT ON decision FROM node", "INSERT on the table decision"),
        ("REVOKE UPDATE ON lease FROM node", "UPDATE on the table lease"),
        ("REVOKE DELETE ON session FROM node", "DELETE on the table session"),
        ("REVOKE SELECT ON bank FROM node", "SELECT on the table bank"),
        ("REVOKE USAGE ON SCHEMA interbank FROM node", "permission denied for schema"),
        ("DROP TABLE session", "is missing the table session"),
    ],
)
async def test_a_missing_privilege_or_table_is_named_by_the_node_and_the_check(
    postgres, gateway, statement, cause
):
    postgres.sql(statement, gateway.location)
    assert cause in await refusal(gateway.location, CorruptDatabase if "DROP" in statement else DatabaseError)
    with pytest.raises(DatabaseError, match=cause):
        gateway.check(GATEWAY)


def test_a_table_that_is_written_once_needs_no_privilege_to_change_it(postgres, gateway):
    postgres.sql("REVOKE UPDATE, DELETE, TRUNCATE ON decision FROM node", gateway.location)
    gateway.check(GATEWAY)


@pytest.mark.parametrize("target", ["read-write", "any"])
def test_a_read_only_database_fails_the_check(location, target):
    url = f"{location.url}&target_session_attrs={target}&options=-cdefault_transaction_read_only%3Don"
    with pytest.raises(DatabaseUnavailable, match="read-only"):
        database_at(replace(location, url=url)).check(GATEWAY)


@pytest.mark.parametrize("mode", ["transaction", "statement"])
@pytest.mark.parametrize("round_robin", [0, 1])
async def test_a_pooler_that_shares_sessions_is_named(postgres, location, mode, round_robin):
    with postgres.pooled(location, f"pool_mode = {mode}", f"server_round_robin = {round_robin}") as pooled:
        for message in await asyncio.gather(*(refusal(pooled) for _ in range(3))):
            assert "PgBouncer, in transaction or statement mode" in message
        with pytest.raises(DatabaseError, match="PgBouncer"):
            database_at(pooled).check(GATEWAY)
    assert postgres.sql(SCHEMAS, location) == []


async def test_a_pooler_in_session_mode_works(postgres, location):
    with postgres.pooled(location, "pool_mode = session") as pooled:
        async with await database_at(pooled).open_bank("HDFC") as store:
            await open_accounts(store, alice=1000)


async def test_an_idle_store_of_webhooks_reports_an_error_while_it_lasts(postgres, location):
    async with aclosing(WebhookStore(location)) as store:
        await store.connect()
        monitor = asyncio.create_task(store.monitor())
        postgres.sql("REVOKE ALL ON endpoint FROM node", location)
        await until(lambda: "permission denied" in store.error)
        postgres.sql("GRANT ALL ON endpoint TO node", location)
        await until(lambda: not store.error)
        await cancel_all(monitor)


# -- logical replication --------------------------------------------------------


@pytest.mark.parametrize("node", [GATEWAY, "HDFC", API])
@pytest.mark.parametrize("is_empty", [True, False], ids=["empty", "current"])
async def test_every_table_can_be_changed_while_it_is_published(postgres, location, node, is_empty):
    tables = "SELECT tablename FROM pg_tables WHERE schemaname = 'interbank'"
    if not is_empty:
        known = schema.migrations(node)
        script = (schema._MIGRATIONS / "common.sql").read_text() + "".join(known.values())
        owner = f"INSERT INTO node VALUES ('{location.cluster_id}', '{node}', {max(known)})"
        postgres.sql(f"SET ROLE node; CREATE SCHEMA interbank; {script}; {owner}", location)
    postgres.sql("CREATE PUBLICATION everything FOR ALL TABLES", location)
    try:
        database_at(location).check(node)
        await (await database_at(location).follow(node)).close()
        names = [name for (name,) in postgres.sql(tables, location)]
        assert sorted(names) == sorted(schema.table_names(node))
        deletes = "".join(f"DELETE FROM {name};" for name in names)
        postgres.sql(f"SET session_replication_role = replica; {deletes}", location)
    finally:
        postgres.sql("DROP PUBLICATION everything", location)


# -- tampering ------------------------------------------------------------------


@pytest.mark.parametrize("statement", ["UPDATE {} SET epoch = 9", "DELETE FROM {}", "TRUNCATE {}"])
@pytest.mark.parametrize(("fixture", "table"), [("gateway", "decision"), ("ledger", "journal")])
def test_records_are_written_once(request, postgres, fixture, table, statement):
    with pytest.raises(psycopg.IntegrityError, match="written once"):
        postgres.sql(statement.format(table), request.getfixturevalue(fixture).location)


@pytest.mark.parametrize(
    ("statement", "error"),
    [
        ("UPDATE decision SET memo = 'forged' WHERE sequence = 2", "records 2 to 2 were altered"),
        ("UPDATE counters SET committed = 9", "the counters show 9 decisions"),
        ("UPDATE epoch SET number = 0", "has not started"),
    ],
)
async def test_an_altered_gateway_is_not_served_but_can_be_read(postgres, gateway, statement, error):
    postgres.sql(f"SET session_replication_role = replica; {statement}", gateway.location)
    with pytest.raises(TamperDetected, match=error):
        await gateway.open_gateway()
    with gateway.read_gateway() as records:
        assert bool(records.file_errors) == ("counters" in statement)


@pytest.mark.parametrize(
    ("statement", "error", "rows_max"),
    [
        ("UPDATE journal SET at_us = 0", "were altered", 99),
        (
            "UPDATE account SET posted = posted + CASE name WHEN 'bob' THEN 5 WHEN 'alice' THEN -5 ELSE 0 END",
            "alice",
            99,
        ),
        ("UPDATE hold_batch SET holds = replace(holds, 'INR', 'USD')", "hold_batch was altered", 99),
        ("UPDATE account SET held = 0", "account alice has", 2),
    ],
)
async def test_an_altered_ledger_is_not_served(postgres, ledger, monkeypatch, statement, error, rows_max):
    monkeypatch.setattr(bank, "_FULL_CHECK_ROWS_MAX", rows_max)
    await (await ledger.open_bank("HDFC")).close()
    postgres.sql(f"SET session_replication_role = replica; {statement}", ledger.location)
    with pytest.raises(TamperDetected, match=error):
        await ledger.open_bank("HDFC")


# -- migrations and plans -------------------------------------------------------


@pytest.fixture
def migrations(tmp_path, monkeypatch):
    monkeypatch.setattr(schema, "_MIGRATIONS", shutil.copytree(schema._MIGRATIONS, tmp_path / "migrations"))
    return schema._MIGRATIONS


async def test_a_migration_runs_once_and_completely_or_not_at_all(postgres, gateway, migrations):
    file = migrations / "gateway" / f"{max(schema.migrations(GATEWAY)) + 1:04}_later.sql"
    add = "ALTER TABLE decision ADD COLUMN later text;"
    file.write_text(f"{add} PERFORM 1 / 0;")
    assert "division by zero" in await refusal(gateway.location)
    with gateway.read_gateway() as records:
        assert records.count == 3
    file.write_text(f"{add} PERFORM pg_sleep(0.2);")
    for follower in await asyncio.gather(*(gateway.follow(GATEWAY) for _ in range(3))):
        await follower.close()
    assert postgres.sql("SELECT count(*) FROM decision WHERE later IS NULL", gateway.location) == [(3,)]


@pytest.mark.parametrize(("fixture", "table"), [("gateway", "decision"), ("ledger", "journal")])
def test_the_column_of_a_later_field_has_the_default_of_that_field(request, postgres, fixture, table):
    """Otherwise migrating would change the old records, and their node would refuse them as tampered with."""
    location = request.getfixturevalue(fixture).location
    first, *later = schema.migrations(fixture).values()
    with postgres.connect(location) as old, old.transaction(force_rollback=True):
        old.execute(f"CREATE SCHEMA old; SET search_path = old, interbank; {first}")
        columns = ", ".join(column.name for column in old.execute(f"TABLE {table}").description)
        old.execute(f"INSERT INTO {table} SELECT {columns} FROM interbank.{table}; {' '.join(later)}")
        assert old.execute(f"TABLE {table} EXCEPT TABLE interbank.{table}").fetchall() == []


def test_a_reader_returns_every_record_in_pages(gateway, monkeypatch):
    monkeypatch.setattr(reader, "RECORDS_PAGE", 2)
    with gateway.read_gateway() as records:
        assert list(records.decisions()) == [[decision(1), decision(2)], [decision(3)]]
        assert [each.number for each in records.chain.entries()] == [1, 2, 3]
        assert [entry for entry, _ in records.chain.checkpoints()] == [1, 2, 3]


GROW = """
INSERT INTO chain_entry SELECT n, n, sha256(''), 1 FROM generate_series(9, 9000) AS n;
INSERT INTO peer_checkpoint SELECT 'SBI', n, n, sha256('') FROM generate_series(9, 9000) AS n;
"""
GROW_GATEWAY = """
INSERT INTO decision SELECT n, 1, decode(md5(n::text), 'hex'), 'a' || n % 2, 'A', 'b', 'B', 1, '', '', 2, 0, 0, 0,
    0, 0, 2, sha256(n::text::bytea), 'a', CASE n % 2 WHEN 0 THEN 'b' ELSE '' END
FROM generate_series(9, 9000) AS n;
INSERT INTO open_authorization SELECT sha256(n::text::bytea), 'a', n, n, 'A', 'B' FROM generate_series(9, 9000) n
"""
GROW_BANK = """
INSERT INTO account SELECT 'a' || n, 'INR', 0, 0 FROM generate_series(9, 9000) AS n;
INSERT INTO journal SELECT n, decode(md5(n::text), 'hex'), 'a', 1, 2, 0, 'a', 'b', 1, 'INR', 0, 0, 2,
    sha256(n::text::bytea), 'a'
FROM generate_series(9, 9000) AS n
"""
ROWS_BY_INDEX = "SELECT indexrelname, idx_tup_read FROM pg_stat_user_indexes ORDER BY 2 DESC LIMIT 3"
ROWS_READ = """
SELECT (SELECT sum(seq_tup_read) FROM pg_stat_user_tables) + (SELECT sum(idx_tup_read) FROM pg_stat_user_indexes)
"""


@pytest.mark.parametrize("node", [GATEWAY, "HDFC"])
async def test_no_read_scans_a_table_that_has_grown_since_it_was_planned(postgres, node):
    location, sequences = postgres.create_database(), count(2)

    async def use():
        await store.chain_head(), await store.chain_entry(50), await store.read_chain(50, 55)
        await store.newest_checkpoint("AXIS"), await store.newest_checkpoint("SBI")
        await store.load_follow_ons([(ID, "a")])
        if node == GATEWAY:
            await store.load_decisions([(bytes(16), "alice")]), await store.decisions_of(ID)
            await store.read_decisions(50, 55), await store.newest_committed("A")
            for user in ("a1", "b", "nobody"):
                await store.history(user, 2**63 - 1, 5), await store.history_after(user, 50, 5)
                await store.mandates_of(user, 2**63 - 1, 5), await store.opens_of(user)
            await store.users_with_history(["a1", "b", "nobody"], 2**63 - 1)
            await store.window_turnover("", "c", 10, 20), await store.turnover_until(["b"], 20)
            await store.books.find_funding_step("B", 0, 9000), await store.books.sum_paid_in_and_out("B", 0, 9000)
            await store.books.sum_funding(FundingScope("B", 0, 9000, 0, [], []))
            await store.books.list_funding_of("B", 0, 9000, ["b"], [1])
            await store.books.sum_refunds_and_withdrawals(["a1", "b"], 50, 55)
            await store.books.list_movements([Kind.PAYMENT, Kind.REFUND], range(50, 55), range(2**62))
            await store.books.sum_takings("b", [Kind.PAYMENT, Kind.REFUND], [50, 55], range(2**62))
            await store.read_follow_ons((ID, "a"), 5), await store.due_decisions(9000, ["A", "B"], 5)
            await store.commit(GatewayChanges([decision(next(sequences), kind=Kind.VOID, reference=(ID, "a"))]))
        else:
            await store.load_entries([(bytes(16), "alice")]), await store.entries_of(ID)
            await store.read_entries(50, 55), await store.read_openings("", 5), await store.newest_posted()
            await store.load_accounts(["a50"]), await store.own_accounts(), await store.read_accounts("a5", 5)

    database = database_at(location)
    async with await (database.open_gateway() if node == GATEWAY else database.open_bank(node)) as store:
        if node == GATEWAY:
            await commit_gateway(store, [decision(1)])
        else:
            await commit_ledger(store, entries=[DECLINED])
        await use()
        postgres.sql(GROW + (GROW_GATEWAY if node == GATEWAY else GROW_BANK), location)
        await use()
        postgres.sql("ANALYZE", location)
        await use()
    sessions = "SELECT pid FROM pg_stat_activity WHERE application_name LIKE 'lease:%'"
    await until(lambda: not postgres.sql(sessions))  # A session reports its statistics when it ends.
    assert 50 < postgres.sql(ROWS_READ, location)[0][0] < 3000, postgres.sql(ROWS_BY_INDEX, location)


GROW_MEMBERS = """
INSERT INTO user_account SELECT 'm' || n, 'B', '', false FROM generate_series(1000, 4999) AS n;
INSERT INTO decision
SELECT n, 1, decode(md5(n::text), 'hex'), '', 'B', 'm' || n, 'B', 1, '', '', 2, 0, 0, 0, 0, 0, 13
FROM generate_series(1000, 4999) AS n WHERE n <> 2050; ANALYZE
"""


async def test_a_step_of_the_search_for_accounts_without_an_open_reads_only_its_own_members(postgres):
    location = postgres.create_database()
    async with await database_at(location).open_gateway() as store:
        postgres.sql(GROW_MEMBERS, location)
        assert await store.books.read_unopened("B", "m2000", 100) == (["m2050"], "m2100")
        assert await store.books.read_unopened("B", "m4950", 100) == ([], "")
    await until(lambda: not postgres.sql("SELECT pid FROM pg_stat_activity WHERE application_name LIKE 'lease:%'"))
    assert 300 < postgres.sql(ROWS_READ, location)[0][0] < 1000, postgres.sql(ROWS_BY_INDEX, location)
