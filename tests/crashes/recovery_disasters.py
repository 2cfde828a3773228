"""The disasters of ``make torture-recovery``: databases that are destroyed, replaced by old copies or damaged."""

import re
import shutil
from collections.abc import Collection
from enum import StrEnum
from pathlib import Path
from random import Random

from orchestrator.config.topology import role_name
from orchestrator.lab.harness.cluster import ClusterHandle
from tests.support.cluster_files import lose_database, run_sql

_COPIES = 4
"""An old copy is up to one round fewer than this behind."""
_FIRST_USER_OID = 16384
"""PostgreSQL numbers the files of its own catalogs below this."""


class DatabaseFault(StrEnum):
    """What happens to one database."""

    DESTROYED = "destroyed"
    AGED = "aged"
    FLIPPED = "bit-flipped"


class Disasters:
    """Harms the databases of a stopped cluster, but never its commit log. The methods raise `CommandError`."""

    def __init__(self, cluster: ClusterHandle, seed: int) -> None:
        self._cluster, self._nodes = cluster, list(cluster.config.nodes)
        self._is_postgres = cluster.config.postgres is not None
        # The sizes of the files vary from run to run, and must not affect which disasters follow.
        self._random, self._bits = Random(f"{seed}/disasters"), Random(f"{seed}/bits")
        self._saved = 0

    def strike(self) -> dict[str, DatabaseFault]:
        """Keep a copy of each database for later rounds, cause a disaster, and return the faults by node."""
        random = self._random
        older = [number % _COPIES for number in range(self._saved)[1 - _COPIES :]]
        self._save(self._saved % _COPIES)
        self._saved += 1
        disaster = random.choice(["disk", "some", "some", *(["standby"] if older else [])])
        if disaster == "disk":
            shutil.rmtree(self._cluster.folder.state)
            if self._is_postgres:
                self._saved = 0  # The copies were on the same server.
            return dict.fromkeys(self._nodes, DatabaseFault.DESTROYED)
        if disaster == "standby":  # All databases go back to one moment, so they agree with each other.
            faults, older = dict.fromkeys(self._nodes, DatabaseFault.AGED), [random.choice(older)]
        else:
            possible = [fault for fault in DatabaseFault if older or fault is not DatabaseFault.AGED]
            nodes = random.sample(self._nodes, random.randint(1, len(self._nodes)))
            faults = {node: random.choice(possible) for node in nodes}
        for node, fault in faults.items():
            if fault is DatabaseFault.DESTROYED:
                lose_database(self._cluster, node)
            elif fault is DatabaseFault.AGED:
                self._put_back(node, random.choice(older))
            else:
                self._flip_bit(node)
        return faults

    def destroy_all_but(self, survivors: Collection[str]) -> dict[str, DatabaseFault]:
        """Destroy the other nodes' databases, and forget the old copies, whose timeline is about to end."""
        self._saved, lost = 0, [node for node in self._nodes if node not in survivors]
        if survivors:
            for node in lost:
                lose_database(self._cluster, node)
        else:
            shutil.rmtree(self._cluster.folder.state)
        return dict.fromkeys(lost, DatabaseFault.DESTROYED)

    def _copy_folder(self, node: str, copy: int) -> Path:
        return self._cluster.folder.root / "old-copies" / f"{node}-{copy}"

    def _save(self, copy: int) -> None:
        if self._is_postgres:
            roles = map(role_name, self._nodes)
            run_sql(self._cluster, *(_copy_sql(role, f"{role}_{copy}", owner=role) for role in roles))
            return
        for node in self._nodes:
            shutil.rmtree(folder := self._copy_folder(node, copy), ignore_errors=True)
            folder.mkdir(parents=True)
            for file in self._list_files(node):
                shutil.copy(file, folder)

    def _put_back(self, node: str, copy: int) -> None:
        if self._is_postgres:
            role = role_name(node)
            run_sql(self._cluster, _copy_sql(f"{role}_{copy}", role, owner=role))
            return
        lose_database(self._cluster, node)
        for file in self._copy_folder(node, copy).iterdir():
            shutil.copy(file, self._cluster.folder.state)

    def _flip_bit(self, node: str) -> None:
        file = self._bits.choice(self._list_files(node))
        content = bytearray(file.read_bytes())
        content[self._bits.randrange(len(content))] ^= 1 << self._bits.randrange(8)
        file.write_bytes(content)

    def _list_files(self, node: str) -> list[Path]:
        """Return a SQLite file and its write-ahead log, or the tables and indexes of a PostgreSQL database."""
        folder = self._cluster.folder
        if self._is_postgres:
            output = run_sql(self._cluster, f"SELECT oid FROM pg_database WHERE datname = '{role_name(node)}'")
            [oid] = re.findall(r'oid = "(\d+)"', output)
            found = sorted((folder.postgres_data / "base" / oid).iterdir())
            files = [file for file in found if file.name.isdigit() and int(file.name) >= _FIRST_USER_OID]
        else:
            files = [folder.database(node), Path(f"{folder.database(node)}-wal")]
        return [file for file in files if file.exists() and file.stat().st_size]


def _copy_sql(source: str, target: str, owner: str) -> str:
    """Return statements that copy the files of a database, without checking their pages."""
    return (
        f'DROP DATABASE IF EXISTS "{target}"\n'
        f'CREATE DATABASE "{target}" TEMPLATE "{source}" OWNER "{owner}" STRATEGY file_copy'
    )
