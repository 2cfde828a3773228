"""A migrated database of each release has the same schema as a new database."""

import asyncio
import os
import re
import subprocess
from contextlib import closing
from dataclasses import replace

import psycopg
import pytest

from nodes.storage import database_at
from nodes.storage.sqlite.database import open_database
from nodes.storage.sqlite.schema import check_schema
from orchestrator.supervisor.postmaster import find_programs
from tests.compatibility import RECORDINGS
from tests.compatibility.recording import CLUSTER_ID, read
from tests.support.postgres import PASSWORD

SCHEMAS = {"gateway": "gateway", "HDFC": "bank", "api": "api"}

pytestmark = [
    pytest.mark.parametrize("recording", RECORDINGS, ids=lambda path: path.name),
    pytest.mark.parametrize("node", SCHEMAS),
]


def read_gateway(location):
    with database_at(replace(location, cluster_id=CLUSTER_ID)).read_gateway() as records:
        decisions = [decision for page in records.decisions() for decision in page]
        assert (records.count, records.file_errors) == (len(decisions), [])
        return decisions, {table: sorted(rows, key=repr) for table, rows in records.side_tables.items() if rows}


def test_a_recorded_file_has_the_schema_of_a_new_one(recording, node, tmp_path):
    (tmp_path / "node.db").write_bytes(read(recording / f"sqlite/{node}.db.gz"))
    with closing(open_database(tmp_path / "node.db", SCHEMAS[node])) as connection:
        assert check_schema(connection, SCHEMAS[node]) == []


@pytest.mark.slow
@pytest.mark.ci
async def test_a_recorded_postgresql_database_has_the_schema_of_a_new_one(recording, node, postgres):
    async def dump_schema(location):
        await (await database_at(replace(location, cluster_id=CLUSTER_ID)).follow(node)).close()
        command = f"{find_programs()}/pg_dump", "--schema-only", "--schema=interbank", location.url
        environment = {**os.environ, "PGPASSWORD": PASSWORD}
        sql = await asyncio.to_thread(subprocess.check_output, command, env=environment, text=True)
        return re.sub(r"(?m)^\\.*", "", sql).splitlines()  # The lines for psql contain a random key.

    recorded = postgres.create_database()
    with psycopg.connect(recorded.url, password=PASSWORD) as connection:
        connection.execute(read(recording / f"postgresql/{node}.sql.gz"))
    before = read_gateway(recorded) if node == "gateway" else None
    assert await dump_schema(recorded) == await dump_schema(postgres.create_database())
    if before:  # An audit or a backup reads the database before any gateway has migrated it.
        assert before == read_gateway(recorded)
