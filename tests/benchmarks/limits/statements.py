"""Writes a large bank statement, and imports it into a running cluster while a member keeps paying."""

import json
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple
from uuid import uuid4

from interbank import ClientError
from interbank.deadlines import deadlines
from nodes.core.funding.top_up import reference_of
from nodes.security.passwords import hash_password
from orchestrator.config.paths import ClusterFolder
from orchestrator.config.ports import assign_free_ports
from orchestrator.lab.harness.cluster import ClusterHandle
from tests.benchmarks.slices import node_pids, peak_rss_mb
from tests.support import camt

CONFIGS = {
    "SQLite": "gateway: {address: localhost:1}\nbanks: {UNI: {address: localhost:2, ACCOUNT}}\n",
    "PostgreSQL": "postgres: {address: localhost:1}\n"
    "gateway: {replicas: [localhost:2, localhost:3], database: supervised}\n"
    "banks: {UNI: {address: localhost:4, database: supervised, ACCOUNT}}\n",
}
"""Every timeout has its default. On PostgreSQL, the gateway has two replicas."""
_MEMBERS = 5000
_PASSWORD = "limits-benchmark"
_PAUSE_S = 0.02


class Import(NamedTuple):
    """What an import took, and what the payer noticed."""

    duration_s: float
    gateway_peak_mb: float
    waits_s: list[float]
    failures: list[str]


def write_statement(entries: int) -> Iterator[str]:
    """Yield one day's statement of top-ups of €1, with the details that banks usually give."""
    balances = camt.balance("OPBD", "0", camt.DAY), camt.balance("CLBD", str(entries), camt.DAY)
    head, tail = camt.document(camt.statement(*balances, "ENTRIES")).decode().split("ENTRIES")
    yield head
    payer = camt.tag(
        "RltdPties", camt.tag("Dbtr/Nm", "Erika Mustermann") + camt.tag("DbtrAcct/Id/IBAN", camt.IBAN)
    )
    code = camt.tag("BkTxCd/Domn", camt.tag("Cd", "PMNT") + camt.tag("Fmly/Cd", "RCDT"))
    texts = [f"Top-up for the festival {reference_of(f'm{number}@UNI')}" for number in range(_MEMBERS)]
    for number in range(entries):
        detail = camt.detail(texts[number % _MEMBERS], camt.tag("Refs/EndToEndId", f"E{number:020}"), payer)
        yield camt.entry(camt.tag("AcctSvcrRef", f"B{number:020}"), code, detail, amount="1.00")
    yield tail


def measure_import(folder: Path, store: str, entries: int) -> Import:
    """Run `cluster account deposit-statement` in a new cluster, and check that every entry has been credited."""
    cluster, statement = _create_cluster(folder, store, min(entries, _MEMBERS)), folder / "statement.xml"
    with statement.open("w") as file:
        file.writelines(write_statement(entries))
    waits_s, failures = [], []
    try:
        cluster.run("up")
        with cluster.connect("payer") as payer, ThreadPoolExecutor(1) as thread:
            began_s = time.monotonic()
            command = "account", "deposit-statement", str(statement), "--yes", "-o", "json"
            importing = thread.submit(cluster.run, *command, timeout_s=deadlines.bulk_call_s)
            while not importing.done():
                started_s = time.monotonic()
                try:
                    result = payer.pay("payer@UNI", "stall@UNI", "0.01", "EUR", idempotency_key=uuid4().hex)
                    if result.outcome != "committed":
                        failures.append(result.reason)
                except ClientError as error:
                    failures.append(error.message)
                waits_s.append(time.monotonic() - started_s)
                time.sleep(_PAUSE_S)
            duration_s = time.monotonic() - began_s
        assert len(json.loads(importing.result().stdout)["credited"]) == entries
        peak_mb = max(peak_rss_mb(pid) for name, pid in node_pids(cluster).items() if name.startswith("gateway"))
        cluster.run("audit")
    finally:
        cluster.down()
    return Import(duration_s, peak_mb, waits_s, failures)


def _create_cluster(folder: Path, store: str, members: int) -> ClusterHandle:
    paths = ClusterFolder(folder)
    nodes = CONFIGS[store].replace("ACCOUNT", f"iban: {camt.IBAN}, account_holder: Campus")
    paths.config.write_text(f"name: limits.local\ncurrency: EUR\n{nodes}")
    assign_free_ports(paths.config, always=True)
    names = "stall", *(f"m{number}" for number in range(members))
    users = [{"name": name, "role": "customer", "password_hash": None, "accounts": {"UNI": 0}} for name in names]
    payer = {"name": "payer", "password_hash": hash_password(_PASSWORD), "accounts": {"UNI": 10_000}}
    (folder / "users.json").write_text(json.dumps({"users": [users[0] | payer, *users]}))
    (folder / "users.json").chmod(0o600)
    return ClusterHandle(paths, _PASSWORD)
