"""The command line and life cycle that the processes of all nodes share.

Exit codes tell the supervisor whether a restart can help:

    ==================  ==========================================================================
    0                   stopped by SIGTERM or SIGINT
    2                   invalid options
    `EXIT_CONFIG`       an operator must fix something first
    `EXIT_RECOVER`      the database is stale or damaged
    `EXIT_TEMPFAIL`     retry later: port or database in use, disk full, certificate not yet valid
    any other           crashed
    ==================  ==========================================================================

Source: sysexits.h.
"""

import asyncio
import errno
import gc
import itertools
import os
import resource
import signal
import threading
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import ip_address
from pathlib import Path
from typing import Any, NoReturn

import click
import uvloop

from interbank.deadlines import DEFAULT_PAYMENT_TIMEOUT_S
from interbank.names import is_address
from interbank.tls import TlsFiles
from nodes.common.durations import parse_duration
from nodes.common.errors import ConfigError, DiskError, RecoveryNeeded, TransientError
from nodes.common.exit_reason import exit_reason_option, report_exit
from nodes.common.location import Location, PostgresLocation, parse_database
from nodes.common.platform import set_parent_death_signal
from nodes.core.clocks import MAX_OFFSET_DEFAULT_S

EXIT_RECOVER = 65
EXIT_CRASHED = 70
EXIT_TEMPFAIL = 75
EXIT_CONFIG = 78

_DURATION_MIN_S = 0.001
_DURATION_MAX_S = 24 * 60 * 60.0
_DISK_ERRNOS = (errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.EROFS)
_GC_THRESHOLDS = 100_000, 20, 50
"""Payments create no reference cycles, but so many objects that the defaults cost a sixth of the CPU time."""
_CALLS_PER_COLLECTION = 100
_CALLS_PER_FULL_COLLECTION = 100_000
_calls = itertools.count(1)
_diagnosers: list[Callable[[Exception], RecoveryNeeded | None]] = []

_Decorator = Callable[[Callable[..., Any]], Callable[..., Any]]


def parse_duration_option(text: str) -> float:
    """Return the value of a node's option in seconds. Raises ValueError unless it is from 1 ms to one day."""
    duration_s = parse_duration(text)
    if not _DURATION_MIN_S <= duration_s <= _DURATION_MAX_S:
        raise ValueError(f"{text!r} is out of range; the duration must be between 1ms and 24h")
    return duration_s


def parse_address(text: str) -> str:
    """Return ``text``. Raises ValueError unless it has the form host:port."""
    if not is_address(text):
        raise ValueError(f"{text!r} is not host:port with a port between 1 and 65535")
    return text


FILE = click.Path(path_type=Path, readable=False)
"""The click type for an option whose value is a file. The code that opens the file reports any problem with it."""


@dataclass(frozen=True, kw_only=True)
class ProcessOptions:
    """The values of the command-line options in `process_options`, which every server accepts."""

    listen: str
    ca: Path
    certificate: Path
    key: Path
    revoked: Path | None
    certificate_store: Path | None = None
    log: Path
    instance: str
    lifeline_fd: int | None
    max_clock_offset: float = MAX_OFFSET_DEFAULT_S
    clock_fault: Path | None = None

    @property
    def tls_files(self) -> TlsFiles:
        """The certificate files of the process."""
        return TlsFiles(self.ca, self.certificate, self.key, self.revoked)


@dataclass(frozen=True, kw_only=True)
class DatabaseOptions:
    """The values of the options in `database_options`. Only `node_options` can set ``require_standby``."""

    database: str | Path
    database_password_file: Path | None
    cluster_id: str
    require_standby: bool = False

    @property
    def location(self) -> Location:
        """The location of the process's database."""
        if isinstance(self.database, Path):
            return self.database
        return PostgresLocation(self.database, self.cluster_id, self.database_password_file, self.require_standby)


@dataclass(frozen=True, kw_only=True)
class NodeOptions(ProcessOptions, DatabaseOptions):
    """The values of `node_options`. Each node subclasses this with the values of its own options."""

    advertise: str | None
    monitoring: str | None
    payment_timeout: float
    lease_duration: float
    audit: Path
    retention_days: int | None
    failpoints: Path | None

    def require_reachable(self, caller: str, what: str) -> None:
        """Raise `click.UsageError` if the process listens on a wildcard address and --advertise is not set.

        In the error message, ``caller`` describes who needs to connect, and ``what`` describes this process.
        """
        with suppress(ValueError):  # a host name
            if self.advertise is None and ip_address(self.listen.rpartition(":")[0].strip("[]")).is_unspecified:
                raise click.UsageError(
                    f"--advertise is required, because {caller} cannot connect to {self.listen};"
                    f" give the host:port at which this {what} can be reached"
                )


def combine_options(*options: _Decorator) -> _Decorator:
    """Return a decorator that adds ``options`` to a click command, in this order."""

    def add_options(command: Callable[..., Any]) -> Callable[..., Any]:
        for option in reversed(options):
            command = option(command)
        return command

    return add_options


def database_options(description: str) -> _Decorator:
    """Return the options that locate a database. ``description`` is the help text for --database."""
    return combine_options(
        click.option("--database", type=parse_database, metavar="FILE|URL", required=True, help=description),
        click.option(
            "--database-password-file",
            type=FILE,
            help="A file that contains the password for the PostgreSQL database. By default, the password is read"
            " from the PGPASSWORD environment variable.",
        ),
        click.option(
            "--cluster-id",
            default="",
            help="The unique ID of this cluster, as stored in certs/ca/cluster-id. A PostgreSQL database records"
            " the ID when it is first used, and afterwards cannot be opened with a different ID.",
        ),
    )


process_options = combine_options(
    click.option(
        "--listen",
        type=parse_address,
        metavar="HOST:PORT",
        required=True,
        help="The address on which this process accepts connections.",
    ),
    click.option(
        "--ca",
        type=FILE,
        required=True,
        help="The certificate of the cluster's certificate authority (CA), as a PEM file.",
    ),
    click.option(
        "--certificate",
        type=FILE,
        required=True,
        help="The TLS certificate that identifies this process, as a PEM file.",
    ),
    click.option(
        "--key",
        type=FILE,
        required=True,
        help="The private key for this process's certificate, as a PEM file. Only the file's owner may have"
        " permission to read it.",
    ),
    click.option(
        "--revoked", type=FILE, help="A JSON file that lists the revoked certificates, which this process rejects."
    ),
    click.option(
        "--certificate-store",
        type=FILE,
        metavar="DIR",
        help="A writable directory in which this process saves the renewed certificates and the revocation lists"
        " that it receives over the network.",
    ),
    click.option(
        "--log",
        type=FILE,
        required=True,
        help="The file to which this process logs requests and events, as one JSON object per line. Use `-` to"
        " log to standard output.",
    ),
    click.option(
        "--instance",
        default="",
        help="An identifier that this process includes in its status. The supervisor uses it to check that a"
        " response comes from the process that it started.",
    ),
    click.option(
        "--lifeline-fd",
        type=int,
        metavar="FD",
        help="The file descriptor of a pipe inherited from the parent process. This process exits when the pipe"
        " is closed, so that it does not outlive its parent.",
    ),
    exit_reason_option,
    click.option(
        "--max-clock-offset",
        type=parse_duration_option,
        metavar="DURATION",
        default=f"{MAX_OFFSET_DEFAULT_S}s",
        show_default=True,
        help="The largest difference allowed between the clocks of two processes. Beyond this difference, one of"
        " the clocks is treated as wrong.",
    ),
    click.option(
        "--clock-fault",
        type=FILE,
        help="A file that contains a number of seconds to add to this process's clock, which simulates a wrong"
        " clock. Use this option only in test clusters.",
    ),
)
payment_timeout_option = click.option(
    "--payment-timeout",
    type=parse_duration_option,
    metavar="DURATION",
    default=f"{DEFAULT_PAYMENT_TIMEOUT_S:g}s",
    show_default=True,
    help="How long the banks have to vote on a payment before the gateway declines it. If you raise this timeout,"
    " the deadlines of calls to other nodes grow in proportion.",
)
failpoints_option = click.option(
    "--failpoints",
    type=FILE,
    help="Enable failpoints, and read their triggers from this file. A failpoint is a named place in the code"
    " where a test can make the process crash, fail or stall. Use this option only in test clusters.",
)
node_options = combine_options(
    process_options,
    payment_timeout_option,
    database_options(
        "The database of this node: either the path of a SQLite file, which is created if it does not exist, or a"
        " URL of the form `postgresql://USER@HOST/DATABASE`. All replicas of a node share one PostgreSQL"
        " database."
    ),
    click.option(
        "--require-standby",
        is_flag=True,
        help="Refuse to use a PostgreSQL server that has no synchronous standby.",
    ),
    click.option(
        "--advertise",
        type=parse_address,
        metavar="HOST:PORT",
        help="The address at which other nodes and replicas can reach this process. The default is the address"
        " given in `--listen`.",
    ),
    click.option(
        "--monitoring",
        type=parse_address,
        metavar="HOST:PORT",
        help="The address at which to serve Prometheus metrics (/metrics) and health checks (/livez and /readyz)"
        " over plain HTTP. By default, these endpoints are not served.",
    ),
    click.option(
        "--lease-duration",
        type=parse_duration_option,
        metavar="DURATION",
        default="1.5s",
        show_default=True,
        help="The duration of the leader's lease, for a node with replicas. If the leader does not renew its"
        " lease within this time, another replica takes over.",
    ),
    click.option(
        "--audit",
        type=FILE,
        required=True,
        help="The file to which this node writes its audit log, as one JSON object per line.",
    ),
    click.option(
        "--retention-days",
        type=click.IntRange(min=1),
        help="The number of days after which archives of the audit log and the transaction log are deleted. By"
        " default, they are kept forever.",
    ),
    failpoints_option,
)


def exit_with_parent(lifeline_fd: int | None) -> None:
    """Make this process exit when its parent dies. It does nothing if ``lifeline_fd`` is None.

    Call this first, in the main thread. Two mechanisms are combined, because neither is enough by itself. The
    kernel's parent-death signal exists only on Linux, and is tied to the thread that started the process. The
    lifeline is a pipe whose write end only the parent holds, so it closes when the parent dies, but a process that
    hangs in native code does not notice this.
    """
    if lifeline_fd is None:
        return
    os.set_inheritable(lifeline_fd, False)
    os.set_blocking(lifeline_fd, True)
    set_parent_death_signal()
    threading.Thread(target=_exit_at_eof, args=(lifeline_fd,), daemon=True, name="lifeline").start()


def _exit_at_eof(lifeline_fd: int) -> None:
    with suppress(OSError):  # an unreadable pipe also means that the parent is gone
        while os.read(lifeline_fd, 1):
            pass
    os._exit(0)


def run_node(serve: Callable[[asyncio.Event], Awaitable[None]]) -> int:
    """Run ``serve``, and return the process's exit code.

    ``serve`` receives an event that is set on SIGTERM or SIGINT. An error that an operator can fix is reported as
    one line on stderr. Any other exception propagates.
    """
    # A core dump would contain private keys and passwords.
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    gc.collect()
    gc.freeze()
    gc.set_threshold(*_GC_THRESHOLDS)
    try:
        uvloop.run(_serve_until_signal(serve))
    except Exception as error:
        if _report_damage(error):
            return EXIT_RECOVER
        if isinstance(error, TransientError) or is_disk_failure(error):
            report_exit(f"error: {error}")
            return EXIT_TEMPFAIL
        if isinstance(error, ConfigError):
            report_exit(f"error: {error}")
            return EXIT_CONFIG
        report_exit(f"fatal: {type(error).__name__}: {error}")
        raise
    return 0


async def _serve_until_signal(serve: Callable[[asyncio.Event], Awaitable[None]]) -> None:
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)
    await serve(stop)


def collect_call_garbage() -> None:
    """Count a gRPC call, and run the garbage collector after every hundred calls.

    gRPC leaves a reference cycle behind for each call. With the high thresholds that `run_node` sets, the cycles
    from 20,000 calls would otherwise be collected at once, in a pause of up to 0.1 s.
    """
    calls = next(_calls)
    if calls % _CALLS_PER_COLLECTION == 0:
        # These collections reset the counter that would trigger a full one.
        asyncio.get_running_loop().call_soon(gc.collect, 1 if calls % _CALLS_PER_FULL_COLLECTION else 2)


def spawn_or_die(
    coroutine: Coroutine[None, None, None], survivable: tuple[type[Exception], ...] = ()
) -> asyncio.Task[None]:
    """Start a task that is essential to the node, and call `die` if it raises an error not in ``survivable``."""

    def check(task: asyncio.Task[None]) -> None:
        error = None if task.cancelled() else task.exception()
        if isinstance(error, Exception) and not isinstance(error, survivable):
            die(error)

    task = asyncio.create_task(coroutine)
    task.add_done_callback(check)
    return task


def die(error: Exception) -> NoReturn:
    """Exit immediately, without sending or writing anything more.

    Use this when the process no longer knows which of its writes are durable. The next start recovers the state
    from disk.
    """
    if _report_damage(error):
        os._exit(EXIT_RECOVER)
    report_exit(f"fatal: {type(error).__name__}: {error}")
    os._exit(EXIT_TEMPFAIL if is_disk_failure(error) else EXIT_CRASHED)


def diagnose_exits_with(diagnose: Callable[[Exception], RecoveryNeeded | None]) -> None:
    """Let the process's database examine a fatal error. The driver's own errors do not name the damaged file."""
    _diagnosers[:] = [diagnose]


def _report_damage(error: Exception) -> bool:
    for cause in (*(diagnose(error) for diagnose in _diagnosers), error):
        if isinstance(cause, RecoveryNeeded):
            report_exit(f"error: {cause}")
            return True
    return False


def is_disk_failure(error: BaseException | None) -> bool:
    """Return whether an error, or one of its causes, means that the disk is full, failing or read-only."""
    while error is not None:
        if isinstance(error, DiskError):
            return True
        if isinstance(error, OSError) and error.errno in _DISK_ERRNOS:
            return True
        error = error.__cause__
    return False
