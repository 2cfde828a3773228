"""Makes `subprocess` and asyncio start the project's programs from the fork server, unknown to the product.

This applies while the variable `VARIABLE` names the server's folder, in pytest's process and in every fork. A
program that runs in a new interpreter has none of this, and so starts its own children as it does in production.

A fork is not its caller's child, and shows the server's command line and environment in /proc. A test that looks
at those needs the marker ``real_processes``.
"""

import atexit
import inspect
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

from tests.support.fork_client import Fork, request_fork

VARIABLE = "FORK_SERVER_FOLDER"
PROGRAMS = {
    "nodes.bank": ["nodes.bank.main"],
    "nodes.gateway": ["nodes.gateway.main"],
    "nodes.http_api": ["nodes.http_api.main"],
    "nodes.web": ["nodes.web.main", "nodes.web.staff.app"],
    "orchestrator": [],
    "orchestrator.admin.monitoring.inspector": [],
    "orchestrator.lab.sandbox": ["orchestrator.lab.sandbox.lifecycle", "orchestrator.lab.sandbox.server"],
    "orchestrator.supervisor.alert_sender": ["apprise", "httpx"],
    "orchestrator.supervisor.daemon": [],
    "orchestrator.supervisor.health_check": [],
}
"""Each program, with the modules that its server imports besides the program's own."""
_execute_child, _waitpid, _waitid = subprocess.Popen._execute_child, os.waitpid, os.waitid
_forks: dict[int, Fork] = {}


def install() -> None:
    """Replace the start of a child and the wait for it, in this process."""
    subprocess.Popen._execute_child = _execute_or_fork
    os.waitpid = subprocess._del_safe.waitpid = _wait_for_child_or_fork
    os.waitid = _await_child_or_fork


@atexit.register
def _close_forks() -> None:
    """Close the connections of the forks that nobody has waited for, such as a detached supervisor."""
    for fork in _forks.values():
        fork.close()


def is_forking() -> bool:
    return VARIABLE in os.environ


def _execute_or_fork(popen: subprocess.Popen[Any], *values: Any) -> None:
    options = inspect.signature(_execute_child).bind(popen, *values).arguments
    if not (is_forking() and (fork := _fork(**options))):
        _execute_child(popen, *values)
        return
    _forks[fork.pid], popen.pid, popen._child_created = fork, fork.pid, True
    pipes = "p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite"
    popen._close_pipe_fds(*(options[name] for name in pipes))


def _fork(args: Any, cwd: Any, env: Any, pass_fds: Any, **options: Any) -> Fork | None:
    match args:
        case [sys.executable, "-P", "-m", program, *arguments] if Path(os.environ[VARIABLE], program).exists():
            streams = options["p2cread"], options["c2pwrite"], options["errwrite"]
        case _:
            return None
    descriptors = {number: number if own == -1 else own for number, own in enumerate(streams)}
    descriptors |= {number: number for number in pass_fds}
    directory = Path(cwd or ".").absolute()
    has_terminal = any(os.isatty(own) for own in streams if own != -1)
    if options["preexec_fn"] or options["uid"] is not None or has_terminal or not directory.is_dir():
        return None
    environment = {name: os.fspath(value) for name, value in (os.environ if env is None else env).items()}
    path = f"{os.environ[VARIABLE]}/{program}"
    return request_fork(path, list(map(os.fspath, arguments)), environment, str(directory), descriptors)


def _wait_for_child_or_fork(pid: int, options: int) -> tuple[int, int]:
    if pid not in _forks:
        return _waitpid(pid, options)
    if (result := _forks[pid].wait(options))[0]:
        del _forks[pid]
    return result


def _await_child_or_fork(kind: int, pid: int, options: int) -> os.waitid_result | None:
    """Stand in for the call with which asyncio waits for an exit, before it asks `os.waitpid` for the status."""
    return _forks[pid].await_exit() if pid in _forks else _waitid(kind, pid, options)
