"""Each reference connector (integrations/ledgers/README.md) passes the whole conformance kit."""

import os
import shutil
import socket
import subprocess
import sys
import threading
from contextlib import contextmanager
from pathlib import Path
from xml.etree import ElementTree

import pytest

from orchestrator.config.ports import reserve_port
from orchestrator.lab.conform.settings import create_folder
from orchestrator.lab.examples.plain_ledger import SCHEMA
from orchestrator.supervisor.postmaster import find_programs
from tests.support.postgres import PASSWORD, Postgres
from tests.support.timing import wait_until
from tests.support.tools import require_programs, skip_for_lack_of

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

ROOT = Path(__file__).parents[3]


class Institution:
    """A folder with test certificates, and a database that the kit may crash, which ``psql`` reaches."""

    def __init__(self, folder, postgres):
        self.folder, self.sql = folder, postgres.sql
        self.environment = os.environ | {
            "DATABASE_URL": f"postgresql://postgres:{PASSWORD}@127.0.0.1:{postgres.port}/postgres",
            "PATH": f"{find_programs()}:{os.environ['PATH']}",
            "PYTHONPATH": f"{ROOT}:{ROOT / 'client'}",
            "CURRENCY": "INR",
            "PGDATA": str(postgres.data),
            "PGHOST": "127.0.0.1",
            "PGPORT": str(postgres.port),
            "PGUSER": "postgres",
            "PGPASSWORD": PASSWORD,
        }
        create_folder(folder)
        shutil.copy(ROOT / "integrations/ledgers/postgres-fault", folder)

    def execute(self, script):
        self.sql(f"SET search_path = public; {script}")

    @contextmanager
    def serving(self, command, port):
        """Run a connector's server, again whenever it dies, with its id in server.pid."""
        processes, lock, stop = [], threading.Lock(), threading.Event()

        def supervise():
            while True:
                with lock, (self.folder / "server.log").open("ab") as log:
                    if stop.is_set():
                        return
                    options = {"cwd": self.folder, "env": self.environment, "stdout": log, "stderr": log}
                    processes.append(subprocess.Popen(command, **options))
                    (self.folder / "server.pid").write_text(str(processes[-1].pid))
                processes[-1].wait()

        def is_listening():
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", port)) == 0

        (thread := threading.Thread(target=supervise)).start()
        try:
            wait_until(is_listening, "the connector listens")
            yield
        finally:
            with lock:
                stop.set()
                processes[-1].kill()
            thread.join()

    def assert_conforms(self, name, port=8443):
        self.execute((ROOT / "integrations/ledgers" / name / "test_accounts.sql").read_text())
        assert_conforms(self.folder, self.environment, name, port)


def assert_conforms(folder, environment, name, port):
    """Run the kit with the connector's own settings. No connector here has a timeout that a pause must outlast."""
    settings = (ROOT / "integrations/ledgers" / name / "conform.yaml").read_text().replace(":8443", f":{port}")
    (folder / "conform.yaml").write_text(f"{settings}pause_s: 1\n")
    command = [sys.executable, "-P", "-m", "orchestrator", "conform", "--junit", "results.xml"]
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert ElementTree.parse(folder / "results.xml").find(".//testcase[@name='cluster']") is not None


@pytest.fixture
def institution(tmp_path):
    with Postgres(tmp_path / "postgres") as postgres:
        yield Institution(tmp_path / "kit", postgres)


@pytest.mark.ci
def test_the_connector_of_the_plain_table_conforms(institution):
    institution.execute(SCHEMA)
    institution.assert_conforms("plain")


def test_the_connector_of_hordak_conforms(institution):
    if not (ROOT / ".venv-peers" / ".stamp").exists():
        skip_for_lack_of("django-hordak: run `make .venv-peers/.stamp`")
    program, port = (
        [ROOT / ".venv-peers/bin/python", ROOT / "integrations/ledgers/hordak/hordak_ledger.py"],
        reserve_port(),
    )
    subprocess.run([*program, "setup"], env=institution.environment, check=True)
    serve = [*program, "serve", "127.0.0.1", str(port), "ca.crt", "server.crt", "server.key"]
    with institution.serving(serve, port):
        institution.assert_conforms("hordak", port)


class NodeBank:
    """A copy of integrations/ledgers/node in a folder with test certificates, as its README makes one."""

    def __init__(self, folder):
        self.folder, self.port = folder, reserve_port()
        self.environment = os.environ | {
            "HOST": "127.0.0.1",
            "PORT": str(self.port),
            "CURRENCY": "INR",
            "PYTHONPATH": f"{ROOT}:{ROOT / 'client'}",
        }
        create_folder(folder)
        shutil.copytree(ROOT / "integrations/ledgers/node", folder, dirs_exist_ok=True)

    def run(self, *lines, code=0):
        for line in lines:
            options = {"cwd": self.folder, "env": self.environment, "capture_output": True, "timeout": 60}
            done = subprocess.run(["./bank", *line.split()], check=False, **options)
            assert done.returncode == code, (line, done.stderr)


@pytest.fixture
def node_bank(tmp_path):
    require_programs("node", "flock")
    bank = NodeBank(tmp_path / "kit")
    try:
        bank.run("start")
        yield bank
    finally:
        bank.run("stop")


def test_the_connector_in_node_conforms(node_bank):
    node_bank.run("open 1", "link 1 alice", "open 2", "link 2 bob", "open 3", "link 3 carol", "close carol")
    node_bank.run("open 4", "deposit 4 500", "open 5 USD", "link 5 dave")
    assert_conforms(node_bank.folder, node_bank.environment, "node", node_bank.port)


@pytest.mark.ci
def test_the_journal_in_node_has_one_writer_drops_half_a_line_and_stops_at_a_damaged_one(node_bank):
    """The kit cannot try these."""
    journal = node_bank.folder / "journal.jsonl"
    node_bank.run("start", code=1)
    node_bank.run("open 1", "deposit 1 500", "deposit 1 70", "stop")
    journal.write_bytes(journal.read_bytes()[:-5])
    node_bank.run("start", "deposit 1 3", "crash", "withdraw 1 503")
    node_bank.run("withdraw 1 1", code=1)
    node_bank.run("stop")
    journal.write_bytes(b"x" + journal.read_bytes())
    node_bank.run("start", code=1)
