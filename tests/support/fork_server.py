"""A fork server, which starts the project's programs without starting Python and importing them each time.

The imports take up to a second of CPU time, which is more than most commands and nodes of a test need afterwards.
Each program therefore gets a server that does its imports once, and forks whenever a client asks. The fork takes
over the client's arguments, environment, directory and open files, and runs the program's ``__main__``.

    client ··socket·· keeper    a child of the server, which reports the exit status, and exits with the client
                        └ fork  the program, in a session of its own

A fork has its own process ID, so it can be paused and killed. Its keeper exits when its client does, so a node's
parent-death signal still works. fork_client.py has the client, and forked_popen.py makes `subprocess` use it.
Set ``FORK_SERVER=0`` to start every program in a new interpreter.
"""

import atexit
import fcntl
import gc
import marshal
import os
import pkgutil
import resource
import runpy
import select
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import NoReturn

from tests.support import forked_popen

_IS_ENABLED = os.environ.get("FORK_SERVER") != "0"
_COMMAND_PACKAGES = ("admin", "backup", "cli", "config", "deploy", "output", "pki", "shell", "supervisor")
_READ_AT_START = ("PYTHON", "GRPC_", "INTERBANK_PORTABLE", "LANG", "LC_", "LD_")
"""The prefixes of the variables that take effect while Python starts or imports, and so not after a fork."""
_DESCRIPTORS_MAX = 32
_FIRST_OWN_DESCRIPTOR = 200


def cluster_command(python_path: str) -> list[str]:
    """Return a command line that behaves like `cluster`."""
    if not _IS_ENABLED:
        return [sys.executable, "-P", "-m", "orchestrator"]
    client = Path(__file__).with_name("fork_client.py")
    return [sys.executable, "-I", "-S", str(client), _serve(python_path, ["orchestrator"])]


def forking_variables(python_path: str, programs: Iterable[str] = forked_popen.PROGRAMS) -> dict[str, str]:
    """Return the environment in which pytest's process and all forks start these programs as forks."""
    return {forked_popen.VARIABLE: _serve(python_path, programs)} if _IS_ENABLED else {}


def _serve(python_path: str, programs: Iterable[str]) -> str:
    """Make sure that this process has a server for each program, and return the folder of their sockets.

    This waits for their imports. A supervisor that had to wait for them would seem to hang.
    """
    for server in [_start(python_path, program) for program in programs]:
        if not server.stdout.closed:
            with server.stdout:
                assert server.stdout.readline(), f"{server.args} has failed"
    return _make_folder(python_path)


@cache
def _make_folder(python_path: str) -> str:
    # The path of a Unix socket must be short, and TMPDIR may not be.
    folder = tempfile.mkdtemp(prefix="fork-server-", dir="/tmp")
    atexit.register(shutil.rmtree, folder)
    return folder


@cache
def _start(python_path: str, program: str) -> subprocess.Popen[bytes]:
    server = subprocess.Popen(
        [sys.executable, "-P", "-m", __name__, f"{_make_folder(python_path)}/{program}"],
        env={**os.environ, "PYTHONPATH": python_path},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        start_new_session=True,
        cwd="/",
    )
    atexit.register(server.wait)
    atexit.register(server.stdin.close)  # which ends the server
    return server


def _preload(program: str) -> None:
    """Import what the program always imports, and no more, so that its late imports are still tested."""
    gc.disable()
    if program == "orchestrator":
        for name in _COMMAND_PACKAGES:
            package = import_module(f"orchestrator.{name}")
            for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
                import_module(module.name)
    for name in forked_popen.PROGRAMS[program]:
        import_module(name)
    if not hasattr(import_module(program), "__path__"):
        del sys.modules[program]  # It runs again as __main__.
    gc.freeze()
    gc.enable()


def _await_client(listener: socket.socket) -> socket.socket:
    """Fork a keeper for each client. Only those keepers return, each with its connection."""
    while 0 not in select.select([0, listener], [], [])[0]:
        client, _ = listener.accept()
        if not os.fork():
            listener.close()
            return client
        client.close()
    os._exit(0)


def _read_at_start(environment: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in environment.items() if name.startswith(_READ_AT_START)}


def _fork_for(client: socket.socket, initial_environment: dict[str, str]) -> None:
    """Read a request, and return only in a fork that has everything that the client would pass on to a child."""
    _, descriptors, _, _ = socket.recv_fds(client, 1, _DESCRIPTORS_MAX)
    with client.makefile("rb") as request:
        arguments, environment, directory, umask, limits, numbers, dies_with_client = marshal.load(request)
    # Without PYTHONPATH, the virtual environment leads to the same code.
    usual = {"PYTHONPATH": initial_environment["PYTHONPATH"]}
    if _read_at_start(usual | environment) != _read_at_start(initial_environment):
        os._exit(0)  # The client starts a new interpreter instead.
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    if pid := os.fork():
        for descriptor in descriptors:
            os.close(descriptor)
        _keep(pid, client, dies_with_client=dies_with_client)
    os.setsid()
    with client, suppress(OSError):  # Only now can the client signal the process group.
        client.sendall(os.getpid().to_bytes(8))
    for descriptor, number in zip([*map(_move_aside, descriptors)], numbers, strict=True):
        os.dup2(descriptor, number)
        os.close(descriptor)
    _reopen_standard_streams()
    for name in initial_environment:
        del os.environ[name]
    os.environ.update(environment)
    os.chdir(directory)
    os.umask(umask)
    for limit, values in limits.items():
        resource.setrlimit(limit, values)
    time.tzset()
    sys.argv[1:] = arguments


def _keep(pid: int, client: socket.socket, *, dies_with_client: bool) -> NoReturn:
    has_exited = threading.Event()

    def report_exit() -> None:
        with suppress(OSError):
            ended = os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
            has_exited.set()
            client.sendall(b"%d" % (ended.si_status << 8 if ended.si_code == os.CLD_EXITED else ended.si_status))

    threading.Thread(target=report_exit, daemon=True).start()
    with suppress(OSError):
        client.recv(1)  # The client has read the status, or has died.
    if has_exited.is_set():
        os.waitpid(pid, 0)
    elif dies_with_client:
        os.kill(pid, signal.SIGKILL)
    os._exit(0)


def _move_aside(descriptor: int) -> int:
    """Give a descriptor a number that none of the client's descriptors has."""
    moved = fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, _FIRST_OWN_DESCRIPTOR)
    os.close(descriptor)
    return moved


def _reopen_standard_streams() -> None:
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        old = getattr(sys, name)
        buffering = 1 if name == "stderr" or old.write_through else -1
        new = open(number, old.mode, buffering, errors=old.errors, closefd=False)  # noqa: SIM115
        setattr(sys, name, new)
        setattr(sys, f"__{name}__", new)


def _run(program: str) -> NoReturn:
    """Run a program, and exit as Python does, but without freeing its objects, which would copy all its memory."""
    code = 0
    try:
        runpy.run_module(program, run_name="__main__", alter_sys=True)
    except SystemExit as exiting:
        if isinstance(code := exiting.code or 0, str):
            sys.stderr.write(f"{code}\n")
            code = 1
    except BaseException:
        traceback.print_exc()
        code = 1
    threading._shutdown()
    atexit._run_exitfuncs()
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError, ValueError):  # The reader may have gone, or the program closed the stream.
            stream.flush()
    os._exit(code)


def _main(path: str) -> None:
    initial_environment = dict(os.environ)
    _preload(program := Path(path).name)
    forked_popen.install()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # so that nobody has to reap the keepers
    listener = socket.create_server(path, family=socket.AF_UNIX)
    os.write(1, b"ready\n")
    _fork_for(_await_client(listener), initial_environment)
    _run(program)


if __name__ == "__main__":
    _main(sys.argv[1])
