"""Lets a process that faces the internet give up its access to everybody else's files before it serves.

The process keeps read access to its code and to the few system files that Python, TLS and DNS need. Its options
must name everything else. It can create only regular files, so it cannot plant a link or a named pipe for an
unconfined process that reads its directories. `nodes.common.platform` has the system calls.
"""

import os
import site
import ssl
import sys
import sysconfig
import zoneinfo
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

import click

import interbank
import nodes
from nodes.common.exit_reason import report_exit
from nodes.common.platform import (
    SYSTEM_FILES,
    forbid_listening,
    landlock_version,
    restrict_files,
    restrict_system_calls,
)
from nodes.common.process import EXIT_CONFIG, EXIT_TEMPFAIL, FILE, combine_options, is_disk_failure


@dataclass(frozen=True, kw_only=True)
class ConfinementOptions:
    """The values of `confinement_options`."""

    confine: Path | None = None
    may_read: tuple[Path, ...] = ()
    may_write: tuple[Path, ...] = ()
    may_use_unix_sockets: bool = False


confinement_options = combine_options(
    click.option(
        "--confine",
        type=FILE,
        metavar="DIR",
        help="Give up access to other processes, and to all files except the program's and those that the next"
        " options name. DIR is the cluster's directory, which stays closed even if it is inside a system"
        " directory. This option has no effect if the kernel lacks Landlock.",
    ),
    click.option(
        "--may-read",
        type=FILE,
        multiple=True,
        help="A file or directory that the confined process may read. Repeat this option for each path.",
    ),
    click.option(
        "--may-write",
        type=FILE,
        multiple=True,
        metavar="DIR",
        help="A directory in which the confined process may read and write regular files. It is created if it is"
        " missing. Repeat this option for each directory.",
    ),
    click.option(
        "--may-use-unix-sockets",
        is_flag=True,
        help="Let the confined process connect to Unix sockets, because its database listens on one.",
    ),
)


def confine(options: ConfinementOptions) -> None:
    """Confine this process as its options say, or exit if that fails. Call this before any thread starts."""
    if options.confine is None:
        return
    try:
        for directory in options.may_write:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            # The process cannot do this later, as it would for a database that was copied with a wider mode.
            for path in directory.iterdir():
                if path.is_file() and path.stat().st_mode & 0o077:
                    path.chmod(0o600)
        if landlock_version():
            shared = _without(options.confine.resolve(), {Path(path).resolve() for path in _list_shared()})
            restrict_files(readable=[*shared, *options.may_read], writable=options.may_write)
            restrict_system_calls(allows_unix_sockets=options.may_use_unix_sockets)
    except OSError as error:
        report_exit(f"error: this process cannot confine itself: {error}")
        sys.exit(EXIT_TEMPFAIL if is_disk_failure(error) else EXIT_CONFIG)


def keep_to_own_ports(options: ConfinementOptions) -> None:
    """Call this once the process listens, so that it can never stand in for another one, such as the staff's."""
    if options.confine is not None and landlock_version():
        forbid_listening()


def _list_shared() -> list[str | Path]:
    """Return the code and the system's files. Not the parents of our packages, which may be a checkout."""
    trusted = ssl.get_default_verify_paths()
    return [
        *nodes.__path__,
        *interbank.__path__,
        Path(click.__file__).parent.parent,
        *(*site.getsitepackages(), site.getusersitepackages(), sysconfig.get_path("stdlib")),
        Path(sys.base_prefix, "lib"),
        *filter(None, (trusted.cafile, trusted.capath)),
        *zoneinfo.TZPATH,
        *SYSTEM_FILES,
    ]


def _without(hidden: Path, paths: Iterable[Path]) -> Iterator[Path]:
    """Yield paths that cover ``paths`` except for ``hidden``, because Landlock has no rules that deny."""
    for path in paths:
        if not hidden.is_relative_to(path):
            yield path
        elif path != hidden and os.access(path, os.R_OK):
            yield from _without(hidden, (child for child in path.iterdir() if not child.is_symlink()))
