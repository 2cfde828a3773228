"""Moving a node to PostgreSQL is a recovery into an empty database, which starts from the node's SQLite file."""

from collections.abc import Mapping
from pathlib import Path

from nodes.common.errors import CommandError
from nodes.common.files import atomic_write
from nodes.common.location import Location
from nodes.recovery.copies import set_aside
from orchestrator.config.paths import ClusterFolder


def find_former_files(folder: ClusterFolder, locations: Mapping[str, Location]) -> dict[str, Path]:
    """Return the SQLite file of each node that has yet to move to its PostgreSQL database in ``locations``.

    Raises `CommandError` if a node has already used PostgreSQL, and now has a stray file or no `database`.
    """
    former = {}
    for node, location in locations.items():
        file, marker = folder.database(node), folder.database_marker(node)
        if file.exists() and not isinstance(location, Path):
            if marker.exists():
                raise CommandError(
                    f"{node} keeps its data in {marker.read_text().strip()}, so {file} is a stray copy: move that"
                    f" file away, or delete {marker} to recover from it"
                )
            former[node] = file
        if location == file and marker.exists() and not file.exists():
            raise CommandError(
                f"cluster.yaml gives {node} no `database`, but its data is in {marker.read_text().strip()}:"
                f" configure that database again, or delete {marker} to recover into a SQLite file"
            )
    return former


def retire_file(folder: ClusterFolder, node: str, location: Location) -> Path:
    """Set a node's SQLite file aside once ``location`` contains its data, and return the file's new path."""
    kept = set_aside(folder.database(node))
    # The marker comes last, or the repetition of a killed command would refuse the file as a stray copy.
    mark_database(folder, node, location)
    return kept


def mark_database(folder: ClusterFolder, node: str, location: Location) -> None:
    """Record that a node's data is in PostgreSQL, so that the node never starts on an empty SQLite file."""
    atomic_write(folder.database_marker(node), f"{location}\n".encode())
