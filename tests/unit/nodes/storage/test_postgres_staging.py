"""Verifying and replacing a PostgreSQL schema, with the restrictions of a managed server."""

import re

import pytest

from nodes.storage import database_at
from nodes.storage.copy import clone_node
from nodes.storage.errors import CorruptDatabase, DamagedPage, DatabaseError
from nodes.storage.postgres.schema import table_names
from tests.support.databases import damage, released_database

pytestmark = pytest.mark.slow


@pytest.fixture
def location(postgres):
    """Return a database that the user does not own, in which it may only connect and create schemas."""
    location = postgres.create_database()
    name = str(location).rpartition("/")[2]
    postgres.sql(
        f"ALTER DATABASE {name} OWNER TO postgres; REVOKE ALL ON DATABASE {name} FROM PUBLIC;"
        f" GRANT CONNECT, CREATE ON DATABASE {name} TO node; REVOKE ALL ON SCHEMA public FROM PUBLIC;"
        " REVOKE ALL ON pg_stat_activity, pg_stat_replication, pg_settings FROM PUBLIC",
        location,
    )
    return location


async def replace(database, source, node="HDFC"):
    with database.staging() as staged:
        await clone_node(source, staged, node)
        return database.replace_with(staged)


@pytest.mark.parametrize("node", ["gateway", "HDFC"])
async def test_a_restricted_user_loads_a_file_and_replaces_a_database(postgres, location, tmp_path, node):
    def dump():
        with postgres.connect(location) as connection:
            tables = {*table_names(node), "(SELECT last_value FROM pg_sequences WHERE schemaname = 'interbank')"}
            query = "SELECT stored::text FROM {} AS stored ORDER BY 1"
            tables -= {"lease", "search_secret"}  # Each database has its own.
            return {table: connection.execute(query.format(table)).fetchall() for table in tables}

    database = database_at(location)
    assert await replace(database, released_database(tmp_path, node), node) is None
    before = dump()
    assert await replace(database, database, node)
    assert dump() == before
    database.check_pages()


async def test_the_timeouts_of_the_server_do_not_apply(postgres, location):
    names, database = ["statement_timeout", "idle_session_timeout"], str(location).rpartition("/")[2]
    postgres.sql("".join(f"ALTER DATABASE {database} SET {name} = '30s';" for name in names))
    executor = database_at(location).open_api()
    assert [await executor.run((f"SHOW {name}", ())) for name in names] == [[("0",)]] * 2
    await executor.close()


async def test_a_missing_privilege_is_reported_with_a_grant_that_is_sufficient(postgres, location, tmp_path):
    database, name = database_at(location), str(location).rpartition("/")[2]
    postgres.sql(
        f"REVOKE CREATE ON DATABASE {name} FROM node; CREATE ROLE {name};"
        f" CREATE SCHEMA interbank AUTHORIZATION {name}",
        location,
    )
    for _ in "CREATE", "ownership":
        with pytest.raises(DatabaseError) as raised, database.staging():
            pass
        postgres.sql(re.findall("`(GRANT .*)`", str(raised.value))[0], location)
    await replace(database, released_database(tmp_path, "HDFC"))
    assert database.has_payments()


async def test_a_damaged_database_is_reported_and_is_kept_when_it_is_replaced(postgres, location, tmp_path):
    database, source = database_at(location), released_database(tmp_path, "gateway")
    await replace(database, source, "gateway")
    for table in "counters", "node":
        # The rewritten file is not in the server's cache, unless the server reads it to rebuild an index.
        postgres.sql(f"VACUUM FULL {table}", location)
        damage(postgres.data / postgres.sql(f"SELECT pg_relation_filepath('{table}')", location)[0][0], 8000)
        with pytest.raises(DamagedPage, match="cluster recover"):
            database.check_pages()
    kept = (await replace(database, source, "gateway")).split()[2]
    assert {name: size > 0 for name, size in database.measure_replaced_schemas().items()} == {kept: True}
    postgres.sql(f"DROP SCHEMA {kept} CASCADE; DROP TABLE lease", location)
    with pytest.raises(CorruptDatabase):
        database.check_pages()
    assert await replace(database, source, "gateway")
    database.check_pages()


@pytest.mark.parametrize("statement", ["DROP TABLE", "TRUNCATE"])
async def test_a_database_is_replaced_after_losing_all_of_its_tables(postgres, location, tmp_path, statement):
    database, source = database_at(location), released_database(tmp_path, "HDFC")
    await replace(database, source)
    tables = ", ".join({"node", *table_names("HDFC")})
    postgres.sql(f"SET session_replication_role = replica; {statement} {tables} CASCADE", location)
    await replace(database, source)
    assert database.has_payments()
