"""The launcher of PostgreSQL's programs: ``python -m orchestrator.supervisor.postmaster --data DIR --do serve``.

The launcher switches to the user who owns the data directory, cleans up after a killed server, and replaces itself
with the PostgreSQL program. The process that the daemon started therefore becomes the postmaster, and exits with
its parent.

PostgreSQL refuses to run as root, and the user that runs it instead cannot enter state/ or its parent directories.
The server therefore reaches its data directory through an inherited file descriptor, and has access to nothing
else.
"""

import os
import select
import shutil
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import click
import psutil

from nodes.common.errors import CommandError
from nodes.common.exit_reason import exit_reason_option, report_exit
from nodes.common.platform import IS_LINUX, descriptor_path, set_parent_death_signal

_SETTINGS = (
    "listen_addresses=localhost",
    "unix_socket_directories=",
    "ssl=on",
    "dynamic_shared_memory_type=mmap",  # files in the data directory, so a killed server leaves none elsewhere
)


def find_programs() -> Path:
    """Return the directory that contains initdb and postgres.

    The search tries the PATH, then pg_config, and then the newest version that Debian has installed. If it finds
    nothing, it raises a `CommandError` that explains what to install.
    """
    folders = [Path(initdb).resolve().parent] if (initdb := shutil.which("initdb")) else []
    if not folders and (pg_config := shutil.which("pg_config")):
        done = subprocess.run([pg_config, "--bindir"], capture_output=True, text=True, check=False)  # noqa: S603
        folders += map(Path, done.stdout.splitlines())
    folders += sorted(Path("/usr/lib/postgresql").glob("[1-9][0-9]/bin"), reverse=True)
    for folder in folders:
        if all((folder / name).exists() for name in ("initdb", "postgres")):
            return folder
    raise CommandError(
        "PostgreSQL is not installed: install version 15 or newer, for example with `apt install postgresql` or"
        " `brew install postgresql@17`, and put its initdb on the PATH"
    )


def read_state(data: Path) -> tuple[int, str]:
    """Return the process ID of the server that uses ``data``, and the server's state, such as ``ready``.

    The process ID is 0 if no server is running. Source: postgresql/src/include/utils/pidfile.h.
    """
    with suppress(OSError, ValueError, IndexError, psutil.Error):
        lines = (data / "postmaster.pid").read_text().splitlines()
        process = psutil.Process(abs(int(lines[0])))  # negative in single-user mode
        if process.name() == "postgres" and process.status() != psutil.STATUS_ZOMBIE:
            state = lines[7].strip() if len(lines) > 7 else "starting"
            return process.pid, "suspended" if process.status() == psutil.STATUS_STOPPED else state
    return 0, "not running"


def _remove_leftovers(data: Path, path: Path) -> None:
    """Kill the orphans of a killed postmaster, and delete its pid file. Either would keep a new one from starting.

    ``data`` is the directory as this user reaches it, and ``path`` its real path.
    """
    wanted = {"name": "postgres", "cwd": str(path)}
    while users := [each for each in psutil.process_iter(list(wanted)) if each.info == wanted]:
        if read_state(data)[0] in (each.pid for each in users):
            return  # PostgreSQL refuses to start a second server
        for orphan in users:
            with suppress(psutil.Error):
                orphan.kill()
    (data / "postmaster.pid").unlink(missing_ok=True)


def _become_owner(data: Path) -> Path:
    """Give up root for the owner of ``data``, and return the path by which that user reaches it."""
    if os.geteuid() != 0:
        return data
    if not IS_LINUX:
        raise CommandError("PostgreSQL does not run as root: run the cluster as another user")
    descriptor, owner = os.open(data, os.O_RDONLY), data.stat()
    os.set_inheritable(descriptor, True)
    os.chdir("/")
    os.setgroups([])
    os.setgid(owner.st_gid)
    os.setuid(owner.st_uid)
    set_parent_death_signal()  # a change of user clears it
    return descriptor_path(descriptor)


@click.command()
@click.option("--data", type=Path, required=True, help="The data directory of the PostgreSQL server.")
@click.option(
    "--do",
    "task",
    type=click.Choice(["init", "sql", "serve"]),
    required=True,
    help="The task to perform. `init` creates the data directory, `sql` runs the SQL statements on standard input"
    " in single-user mode, and `serve` runs the server.",
)
@click.option("--port", type=int, help="The port on localhost at which the server accepts connections.")
@click.option(
    "--instance",
    expose_value=False,
    help="This option is ignored. It is accepted because the supervisor passes it to every process that it"
    " starts.",
)
@click.option(
    "--lifeline-fd",
    type=int,
    help="The file descriptor of a pipe inherited from the parent process. If the pipe is already closed, this"
    " program exits without starting PostgreSQL.",
)
@exit_reason_option
def main(data: Path, task: str, port: int | None, lifeline_fd: int | None) -> None:
    """Initialize, configure or run the PostgreSQL server that the supervisor manages.

    The supervisor starts this program if cluster.yaml has a `postgres` section.
    """
    set_parent_death_signal()
    if lifeline_fd is not None and select.select([lifeline_fd], [], [], 0)[0]:
        return
    name, *arguments = {
        "init": ["initdb", "--username=postgres", "--auth=reject", "--no-locale", "-EUTF8", "--data-checksums"],
        "sql": ["postgres", "--single", "--log_min_error_statement=panic", "postgres"],
        "serve": ["postgres", f"--port={port}", *(f"--{setting}" for setting in _SETTINGS)],
    }[task]
    environment = {key: value for key, value in os.environ.items() if not key.startswith("PG")}
    try:
        program, path = str(find_programs() / name), data.resolve()
        data = _become_owner(data)
        _remove_leftovers(data, path)
        os.execve(program, [program, *arguments], environment | {"PGDATA": str(data), "LC_ALL": "C"})  # noqa: S606
    except (CommandError, OSError) as error:
        report_exit(f"error: {error}")
        sys.exit(os.EX_CONFIG)


if __name__ == "__main__":
    main()
