"""A fork server, which runs `cluster` commands without starting Python and importing the project each time.

The imports take about a second of CPU time, which is several times the work of most commands. The server does
them once, and forks a child for each command. `fork_client.py` stands in for the child: it lends the child its
arguments, environment, directory and open files, forwards signals, and exits with the child's exit code.

Only commands are forked. The supervisor and the nodes start as they do in production, and so does any command
whose process a test inspects. Set ``FORK_SERVER=0`` to start every command in a new interpreter.
"""

import atexit
import fcntl
import marshal
import os
import pkgutil
import select
import shutil
import socket
import socketserver
import subprocess
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Mapping
from contextlib import suppress
from functools import cache
from importlib import import_module
from pathlib import Path

from nodes.common.startup import quick_imports
from orchestrator.cli.main import main
from orchestrator.supervisor.process import module_command

_PRELOADED_PACKAGES = ("admin", "cli", "config", "deploy", "output", "pki", "shell", "supervisor")
_READ_AT_START = ("PYTHON", "GRPC_", "INTERBANK_PORTABLE", "LANG", "LC_")
"""The prefixes of the variables that take effect while Python starts or imports, and so not after a fork."""
_DESCRIPTORS_MAX = 32
_FIRST_OWN_DESCRIPTOR = 200


@cache
def cluster_command(python_path: str) -> list[str]:
    """Return a command line that behaves like `cluster`. The first call starts this process's fork server."""
    if os.environ.get("FORK_SERVER") == "0":
        return module_command("orchestrator")
    # The path of a Unix socket must be short, and TMPDIR may not be.
    path = Path(tempfile.mkdtemp(prefix="fork-server-", dir="/tmp"), "socket")
    with socket.create_server(str(path), family=socket.AF_UNIX) as listener:
        server = subprocess.Popen(
            [*module_command(__name__), str(listener.fileno())],
            env={**os.environ, "PYTHONPATH": python_path},
            pass_fds=[listener.fileno()],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            start_new_session=True,
            cwd="/",
        )
    atexit.register(server.communicate)  # The server exits when its input is closed.
    return [sys.executable, "-I", "-S", str(Path(__file__).with_name("fork_client.py")), str(path)]


def _read_at_start(environment: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in environment.items() if name.startswith(_READ_AT_START)}


class _Server(socketserver.ForkingMixIn, socketserver.UnixStreamServer):
    max_children = 1_000

    def __init__(self, listener_fd: int) -> None:
        super().__init__("", _Command, bind_and_activate=False)
        self.socket.close()
        self.socket = socket.socket(fileno=listener_fd)
        self.initial_environment = dict(os.environ)

    def service_actions(self) -> None:
        super().service_actions()
        if select.select([0], [], [], 0)[0]:
            shutil.rmtree(Path(self.socket.getsockname()).parent)
            os._exit(0)


class _Command(socketserver.BaseRequestHandler):
    """Runs one command in a forked child. The child sends its pid first, and its exit code last."""

    server: _Server

    def handle(self) -> None:
        self.server.socket.close()
        client = socket.socket(fileno=_move_aside(self.request.detach()))
        _, descriptors, _, _ = socket.recv_fds(client, 1, _DESCRIPTORS_MAX)
        arguments, environment, directory, umask, numbers = marshal.load(client.makefile("rb"))
        if _read_at_start(environment) != _read_at_start(self.server.initial_environment):
            return  # The client starts a new interpreter instead.
        for descriptor, number in zip([*map(_move_aside, descriptors)], numbers, strict=True):
            os.dup2(descriptor, number)
            os.close(descriptor)
        sys.stdin, sys.stdout, sys.stderr = (
            open(number, mode, buffering, errors=stream.errors, closefd=False)  # noqa: SIM115
            for number, mode, buffering, stream in (
                (0, "r", -1, sys.stdin),
                (1, "w", -1, sys.stdout),
                (2, "w", 1, sys.stderr),
            )
        )
        for name in self.server.initial_environment:
            del os.environ[name]
        os.environ.update(environment)
        os.chdir(directory)
        os.umask(umask)
        time.tzset()
        sys.argv[1:] = arguments
        client.sendall(b"%d\n" % os.getpid())
        threading.Thread(target=_exit_with, args=(client,), daemon=True).start()
        client.sendall(b"%d\n" % _run())


def _move_aside(descriptor: int) -> int:
    """Give a descriptor a number that none of the client's descriptors has."""
    moved = fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, _FIRST_OWN_DESCRIPTOR)
    os.close(descriptor)
    return moved


def _exit_with(client: socket.socket) -> None:
    """End this process if the client is killed, as after a test's timeout."""
    client.recv(1)
    os._exit(1)


def _run() -> int:
    try:
        main()
    except SystemExit as exiting:
        return int(exiting.code or 0)
    except BaseException:
        traceback.print_exc()
        return 1
    finally:
        for stream in (sys.stdout, sys.stderr):
            with suppress(OSError, ValueError):  # The reader may have gone, or the command closed the stream.
                stream.flush()
    return 0


def _serve(listener_fd: int) -> None:
    server = _Server(listener_fd)
    with quick_imports():
        for name in _PRELOADED_PACKAGES:
            package = import_module(f"orchestrator.{name}")
            for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
                import_module(module.name)
    server.serve_forever(poll_interval=0.2)


if __name__ == "__main__":
    _serve(int(sys.argv[1]))
