"""`cluster ps`: the processes of the cluster, as the system sees them."""

import json
import shlex
from collections.abc import Iterator, Sequence
from datetime import datetime
from itertools import pairwise
from typing import NamedTuple

import click
import psutil

from orchestrator.cli.options import folder_option, output_option
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.console import render_table
from orchestrator.supervisor.control import send_command

_HEADER = ("NAME", "PID", "STATE", "STARTED", "THREADS", "FILES", "CPU", "RSS", "COMMAND")


class _Row(NamedTuple):
    name: str
    pid: int
    state: str
    started_at: str
    threads: int
    files: int
    cpu_s: float
    rss_bytes: int
    command: str


@click.command()
@output_option
@folder_option
def ps(*, output: str, folder: ClusterFolder) -> None:
    """Show the processes of this cluster: the supervisor, the nodes, and helpers such as the prober.

    \b
    Examples:
      cluster ps
      cluster ps -o wide            with command lines
    """
    answer = send_command(folder.control_socket, {"do": "status"})
    names = {node["pid"]: node["name"] for node in answer["nodes"] if node["pid"] is not None}
    supervisor = psutil.Process(answer["supervisor"]["pid"])
    names[supervisor.pid] = "supervisor"
    processes = [supervisor, *supervisor.children(recursive=True)]
    rows = [row for process in processes for row in _describe(process, names.get(process.pid, ""))]
    if output == "json":
        click.echo(json.dumps({"processes": [row._asdict() for row in rows]}, indent=2))
        return
    end = None if output == "wide" else -1
    click.echo("\n".join(render_table([cells[:end] for cells in (_HEADER, *map(_show, rows))])))
    for node in answer["nodes"]:
        if node["state"] == "REMOTE":
            click.echo(f"{node['name']} runs elsewhere, at {node['address']}", err=True)


def _describe(process: psutil.Process, node: str) -> Iterator[_Row]:
    try:
        with process.oneshot():
            times, command = process.cpu_times(), process.cmdline()
            yield _Row(
                name=node or _name_program(command),
                pid=process.pid,
                state=process.status(),
                started_at=datetime.fromtimestamp(process.create_time()).astimezone().isoformat(),
                threads=process.num_threads(),
                files=process.num_fds(),
                cpu_s=round(times.user + times.system, 2),
                rss_bytes=process.memory_info().rss,
                command=shlex.join(command),
            )
    except psutil.Error:
        # The process has just ended, or its pid was reused: show nothing.
        return


def _name_program(command: Sequence[str]) -> str:
    """Return the last part of the module's name: ``prober``, or in a test cluster ``proxy``."""
    modules = [module for flag, module in pairwise(command) if flag == "-m"]
    return modules[0].rpartition(".")[2] if modules else "-"


def _show(row: _Row) -> tuple[str, ...]:
    started = datetime.fromisoformat(row.started_at).strftime("%Y-%m-%d %H:%M:%S")
    numbers = str(row.threads), str(row.files), f"{row.cpu_s:.2f} s", f"{row.rss_bytes / 2**20:.0f} MB"
    return row.name, str(row.pid), row.state, started, *numbers, row.command
