"""Chooses the settings of a new machine: the backup's, or a later copy from beside the commit log."""

import re
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from interbank import __version__
from interbank.text_files import decode_file
from nodes.common.errors import CommandError
from nodes.recovery.manifest import Backup
from orchestrator.config.applied_settings import AppliedSettings, read_settings
from orchestrator.config.cluster_yaml import parse_config
from orchestrator.config.ledger import RENAMED_CONNECTORS
from orchestrator.config.paths import APPLIED_SETTINGS, ClusterFolder


class Chosen(NamedTuple):
    """The newest settings, the file that has them unless it is the backup, and sentences for the operator."""

    settings: AppliedSettings
    source: Path | None
    notes: list[str]


def choose_settings(
    folder: ClusterFolder, backup: Backup, key: bytes | None, downloaded: Iterable[Path] = ()
) -> Chosen:
    """Return the settings for recovering into ``folder``. ``downloaded`` are further directories of commit logs.

    Raises `CommandError` if a later release has used them, because this one could not read all of its records.
    """
    manifest = backup.manifest
    _require_release(manifest.release)
    stored = _rename_connectors(backup.read(folder.config_name))
    newest = AppliedSettings(manifest.created_at_us, manifest.release, stored)
    source, notes = None, []
    config = parse_config(decode_file(newest.config), folder.config)
    for directory in (folder.state, *downloaded, *(log.folder for log in config.commit_logs(folder))):
        path = directory / APPLIED_SETTINGS
        try:
            found = read_settings(path, key or b"")
        except FileNotFoundError, NotADirectoryError:
            continue
        except (OSError, ValueError) as error:
            notes.append(
                f"{path} is ignored ({error}): repeat any edits of {folder.config_name} since the backup."
            )
            continue
        if key and found.at_us > newest.at_us:
            newest, source = found, path
    _require_release(newest.release)
    return Chosen(newest, source, notes)


def _rename_connectors(config: bytes) -> bytes:
    """Give a backup's cluster.yaml the present names of its connectors, since nobody can edit a signed file."""
    for former, present in RENAMED_CONNECTORS.items():
        if former in (text := decode_file(config)):
            config = text.replace(former, present).encode()
    return config


def _require_release(release: str) -> None:
    if _parse_release(release) > _parse_release(__version__):
        raise CommandError(
            f"this cluster has run release {release}, so release {__version__} cannot recover it: install release"
            f" {release} or a later one, and repeat this command"
        )


def _parse_release(release: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", release)[:3]]
