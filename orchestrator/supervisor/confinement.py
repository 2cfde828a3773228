"""What the supervisor gives to a confined process: copies of its credentials, and a filtered environment.

A Landlock rule follows an inode, so a rule for a certificate would not survive its rotation. The directories in
certs/ also contain other keys. The process therefore reads copies, in a directory that it cannot write to.
"""

import os
from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase
from pathlib import Path

from nodes.common.file_watch import FileVersions, file_versions

PUBLIC_VARIABLES = (
    *("PATH", "HOME", "USER", "LOGNAME", "LANG", "LANGUAGE", "LC_*", "TZ", "TZDIR", "LD_LIBRARY_PATH"),
    *("PYTHON*", "GRPC_*", "MALLOC_*", "OPENSSL_*", "SSL_CERT_FILE", "SSL_CERT_DIR", "INTERBANK_PORTABLE"),
    *("RES_OPTIONS", "LOCALDOMAIN"),
)
"""The patterns for the environment variables that every confined process inherits."""


def select_variables(patterns: Sequence[str]) -> dict[str, str]:
    """Return the environment variables whose names match one of the shell-style ``patterns``."""
    return {name: value for name, value in os.environ.items() if any(fnmatchcase(name, glob) for glob in patterns)}


class CredentialCopies:
    """Keeps copies equal to their originals. ``originals`` maps the path of each copy to that of its original."""

    def __init__(self, originals: Mapping[str, str]) -> None:
        self._originals = {Path(copy): Path(original) for copy, original in originals.items()}
        self._watched = (*originals.values(), *originals)
        self._versions: FileVersions | None = None

    def update(self) -> None:
        """Copy the files that have changed, and delete the copies of missing ones. Raises OSError."""
        if (versions := file_versions(*self._watched)) == self._versions:
            return
        for directory in {copy.parent for copy in self._originals}:
            directory.mkdir(mode=0o700, exist_ok=True)
            for path in set(directory.iterdir()) - self._originals.keys():  # such as the key of another audience
                path.unlink()
        staged = {}
        for copy, original in self._originals.items():
            if (wanted := _read(original)) is None:
                copy.unlink(missing_ok=True)
            elif wanted != _read(copy):  # so that a restart needs no free space
                staged[copy] = part = copy.with_name(f".{copy.name}.part")
                part.touch(mode=0o600)
                part.write_bytes(wanted)
        # Together, so that a key matches its certificate. Without fsync, because every start repairs the copies.
        for copy, part in staged.items():
            part.replace(copy)
        self._versions = versions


def _read(path: Path) -> bytes | None:
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return None
