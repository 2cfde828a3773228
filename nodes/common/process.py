"""The command line and life cycle of a node's process, the same for every program.

Exit codes: 0 stopped on request; 2 wrong flags; `EXIT_UNUSABLE` when a restart would not help; `EXIT_LATER` when
it will help once the cause is gone (port or database in use, disk full or failing, certificate expired, clock
wrong); anything else is a crash.
"""

import argparse
import asyncio
import os
import re
import resource
import signal
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import NoReturn

from interbank.names import is_address
from interbank.tls import TlsFiles
from nodes.common.errors import ConfigError, TransientError, complain
from nodes.common.gc_tuning import spare_the_collector
from nodes.common.parent_watch import parse_descriptor
from nodes.storage.sqlite.database import CorruptDatabase, DatabaseError, DatabaseInUse, is_disk_failure

EXIT_UNUSABLE = 78
EXIT_LATER = 75
EXIT_CRASHED = 70

_RECOVER = ", or move it away and let `cluster recover` rebuild it from the other nodes' records"
_DURATION = re.compile(r"(?P<number>[0-9]+(\.[0-9]+)?)(?P<unit>ms|s|m)")
_DURATION_MIN_S = 0.001
_DURATION_MAX_S = 24 * 60 * 60.0
_SECONDS = {"ms": 0.001, "s": 1.0, "m": 60.0}


def parse_duration(text: str) -> float:
    """Return the seconds of ``500ms``, ``2s`` or ``1m``; at least 1 ms and at most a day."""
    match = _DURATION.fullmatch(text)
    if match is None:
        raise argparse.ArgumentTypeError(f"{text!r} is not a duration; write it like 500ms, 2s or 1m")
    duration_s = float(match["number"]) * _SECONDS[match["unit"]]
    if not _DURATION_MIN_S <= duration_s <= _DURATION_MAX_S:
        raise argparse.ArgumentTypeError(f"{text!r} is out of bounds; write a duration of 1ms to 1440m")
    return duration_s


def parse_address(text: str) -> str:
    """Return an address of the form host:port."""
    if not is_address(text):
        raise argparse.ArgumentTypeError(f"{text!r} is not host:port with a port of 1 to 65535")
    return text


def add_node_flags(parser: argparse.ArgumentParser) -> None:
    """Add the flags that every node is started with."""
    parser.add_argument("--listen", type=parse_address, required=True, help="host:port to listen on")
    parser.add_argument("--database", type=Path, required=True, help="SQLite file, created if missing")
    parser.add_argument("--ca", type=Path, required=True, help="certificate of the cluster's authority (PEM)")
    parser.add_argument("--certificate", type=Path, required=True, help="this node's certificate (PEM)")
    parser.add_argument(
        "--key", type=Path, required=True, help="its private key (PEM), readable only by its owner"
    )
    parser.add_argument("--revoked", type=Path, help="JSON file that lists whose certificates are revoked")
    parser.add_argument("--log", type=Path, required=True, help="file for JSON lines")
    parser.add_argument("--audit", type=Path, required=True, help="file for JSON lines on who did what")
    parser.add_argument("--instance", default="", help="the starter's name for this process; shown in its status")
    parser.add_argument(
        "--lifeline-fd", type=parse_descriptor, help="descriptor of a pipe; the node exits when it closes"
    )
    parser.add_argument(
        "--crash-points", type=Path, help="file that says where to crash; for tests of clusters without real money"
    )


def tls_files(flags: argparse.Namespace) -> TlsFiles:
    """Return the paths of the certificate files given by the flags."""
    return TlsFiles(flags.ca, flags.certificate, flags.key, flags.revoked)


def run_node(serve: Callable[[asyncio.Event], Awaitable[None]]) -> int:
    """Run a node until SIGTERM or SIGINT sets the event that ``serve`` is given; return the exit code.

    Errors that a person can fix are one line on stderr.
    """
    # A core dump would contain the keys of this process, and the passwords of its users.
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    spare_the_collector()
    try:
        asyncio.run(_serve_until_told(serve))
    except (TransientError, DatabaseInUse) as error:
        return _complain(error, EXIT_LATER)
    except Exception as error:
        if is_disk_failure(error):
            return _complain(error, EXIT_LATER)
        if not isinstance(error, (ConfigError, DatabaseError)):
            raise
        return _complain(f"{error}{_RECOVER}" if isinstance(error, CorruptDatabase) else error, EXIT_UNUSABLE)
    return 0


async def run_or_die(turns: Awaitable[None]) -> None:
    """Run a node's loop; if it fails, end the process at once, without a word to any peer.

    It no longer knows what is durable. The next start continues from the disk.
    """
    try:
        await turns
    except Exception as error:
        die_of(error)


def die_of(error: Exception) -> NoReturn:
    """End the process at once. Nothing more is sent or written."""
    complain(f"fatal: {type(error).__name__}: {error}")
    os._exit(EXIT_LATER if is_disk_failure(error) else EXIT_CRASHED)


async def _serve_until_told(serve: Callable[[asyncio.Event], Awaitable[None]]) -> None:
    told = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, told.set)
    await serve(told)


def _complain(error: object, code: int) -> int:
    complain(f"error: {error}")
    return code
