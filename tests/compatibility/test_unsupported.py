"""Of the remains of releases before 2.0, only those that this release would misread cause a refusal."""

from contextlib import closing
from dataclasses import replace

import apsw
import psycopg
import pytest

from nodes.storage import database_at
from nodes.storage.errors import DatabaseError, SchemaVersionError
from nodes.storage.sqlite.database import open_database
from tests.compatibility import RECORDINGS
from tests.compatibility.recording import CLUSTER_ID, read
from tests.support.databases import alter, released_database
from tests.support.postgres import PASSWORD

IMPORTED = "UPDATE password SET replaced_hash = 'old'; INSERT INTO credential_version VALUES ('bob', 'digest', 1)"
unimported_rows = pytest.mark.parametrize(
    "row", ["password VALUES ('zoe', 'new', 'old')", "credential_version VALUES ('zoe', 'digest', 1)"]
)


@unimported_rows
async def test_a_file_is_refused_only_for_the_credentials_of_an_unregistered_user(tmp_path, row):
    database = released_database(tmp_path, "gateway")
    alter(database.path, IMPORTED)
    database.check_schema()
    alter(database.path, f"INSERT INTO {row}")
    before = database.path.read_bytes()
    with pytest.raises(SchemaVersionError, match="zoe"):
        await database.open_gateway()
    with pytest.raises(SchemaVersionError), database.read_gateway():
        pass
    assert [path.read_bytes() for path in tmp_path.iterdir()] == [before]


@pytest.mark.slow
@pytest.mark.ci
@unimported_rows
async def test_a_postgresql_database_is_refused_only_for_the_credentials_of_an_unregistered_user(postgres, row):
    location = replace(postgres.create_database(), cluster_id=CLUSTER_ID)
    with psycopg.connect(location.url, password=PASSWORD) as connection:
        connection.execute(read(RECORDINGS[0] / "postgresql/gateway.sql.gz"))
    postgres.sql(IMPORTED, location)
    database_at(location).check_schema()
    postgres.sql(f"INSERT INTO {row}", location)
    before = postgres.sql("SELECT * FROM node, lease", location)
    with pytest.raises(SchemaVersionError, match="zoe"):
        await database_at(location).follow("gateway")
    assert postgres.sql("SELECT * FROM node, lease", location) == before


@pytest.mark.parametrize(
    ("application_id", "version", "error"),
    [(int.from_bytes(b"IBap"), 4, SchemaVersionError), (0, 0, DatabaseError)],
    ids=["of release 1.2", "of another program"],
)
def test_a_file_without_page_checksums_is_refused_unchanged(tmp_path, application_id, version, error):
    path = tmp_path / "api.db"
    with closing(apsw.Connection(str(path))) as connection:
        connection.pragma("application_id", application_id)
        connection.pragma("user_version", version)
    before = path.read_bytes()
    with pytest.raises(error):
        open_database(path, "api")
    assert [path.read_bytes() for path in tmp_path.iterdir()] == [before]
