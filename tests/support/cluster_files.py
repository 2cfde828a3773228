"""Changes to the files of a whole cluster, for the long proofs and the benchmarks."""

import subprocess
from pathlib import Path

import yaml

from nodes.common.errors import CommandError
from orchestrator.config.topology import role_name
from orchestrator.lab.harness.cluster import ClusterHandle
from orchestrator.supervisor.process import module_command
from tests.support.archives import archive_now


def compressed_size(log: Path) -> int:
    """Archive the rest of a stopped node's log, as the node would once it is full. Return the archives' bytes."""
    archive_now(log)
    return sum(path.stat().st_size for path in log.parent.glob(f"{log.name}.*"))


def set_database(root: Path, node: str, url: str, password_file: Path | None = None) -> None:
    """Give a node a PostgreSQL database in cluster.yaml, so that `cluster recover` moves the node there."""
    path = root / "cluster.yaml"
    settings = yaml.safe_load(path.read_text())
    section = settings["banks"].get(node) or settings.setdefault(node, {})
    section.update({"database": url} | ({"password_file": str(password_file)} if password_file else {}))
    path.write_text(yaml.safe_dump(settings, sort_keys=False))


def lose_database(cluster: ClusterHandle, node: str) -> None:
    """Stop the cluster, and delete a node's SQLite files or replace its database with an empty one."""
    cluster.down()
    folder, name = cluster.folder, role_name(node)
    if cluster.config.postgres is None:
        for file in folder.state.glob(f"{folder.database(node).name}*"):
            file.unlink()
        return
    run_sql(cluster, f'DROP DATABASE "{name}"', f'CREATE DATABASE "{name}" OWNER "{name}"')


def run_sql(cluster: ClusterHandle, *statements: str) -> str:
    """Run statements as the superuser of a stopped cluster's PostgreSQL server, and return what it printed."""
    command = module_command("orchestrator.supervisor.postmaster", data=cluster.folder.postgres_data, do="sql")
    script = "\n".join(["SET exit_on_error = on", *statements, ""])
    done = subprocess.run(command, input=script, capture_output=True, text=True, check=False)
    if done.returncode:
        raise CommandError(f"PostgreSQL has refused one of {statements}: {done.stderr.strip()}")
    return done.stdout
