"""The client side of the control socket: how commands talk to the supervisor of their folder.

Each connection carries one request, a line of JSON: ``{"do": "status"}``. The answer is one line, or a stream
of lines (``events``, ``watch``); a refusal is ``{"error": "..."}``. Only processes of the same user are
served: the socket has mode 0600, and the kernel reports the peer's uid (SO_PEERCRED, unix(7)).

The path may have any length: it is opened through a descriptor of its folder, since sun_path holds only 107
bytes. Plain sockets spare `status` the import of asyncio; the server is `control_server`.
"""

import json
import os
import socket
import struct
from collections.abc import Generator, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from orchestrator.output.errors import CommandError

Message = dict[str, Any]
Node = Mapping[str, Any]
"""A node as the supervisor describes it; one without a process here has only the keys of `Health.describe`."""
Nodes = Sequence[Node]
_CREDENTIALS = struct.Struct("3i")


class SupervisorNotRunning(Exception):
    """No supervisor runs in this folder."""


class SupervisorTimeout(Exception):
    """A supervisor runs but does not answer."""


def ask(path: Path, request: Message, *, within_s: float = 5.0) -> Message:
    """Return the single answer.

    Raises `SupervisorNotRunning`, `SupervisorTimeout`, and `CommandError` for a refusal.
    """
    for answer in follow(path, request, within_s=within_s):
        return answer
    raise SupervisorNotRunning(f"the supervisor ended before it answered {request['do']!r}")


def ask_nodes(path: Path) -> Nodes:
    """Return the current status of all nodes; raises what `ask` does."""
    nodes: Nodes = ask(path, {"do": "status"})["nodes"]
    return nodes


def ask_supervisor(path: Path) -> Message:
    """Return what the supervisor reports about itself; raises what `ask` does."""
    about: Message = ask(path, {"do": "status"})["supervisor"]
    return about


def follow(path: Path, request: Message, *, within_s: float | None = None) -> Generator[Message, None, None]:
    """Yield the supervisor's answers until it closes the stream; ``within_s`` limits the wait for each."""
    connection = _connect(path, within_s)
    # Read through a file but write directly: at closing, a file would resend what a dying supervisor did not take.
    with connection, connection.makefile("rb") as stream:
        try:
            connection.sendall(json.dumps(request).encode() + b"\n")
            while (line := stream.readline()).endswith(b"\n"):
                answer: Message = json.loads(line)
                if "error" in answer:
                    raise CommandError(answer["error"])
                yield answer
        except TimeoutError as error:
            pid, _ = read_peer(connection)
            raise SupervisorTimeout(
                f"the supervisor (process {pid}) does not answer; `cluster down` stops it"
            ) from error
        except ConnectionError:
            return


def _connect(path: Path, within_s: float | None) -> socket.socket:
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    connection.settimeout(within_s)
    try:
        with reachable(path) as short:
            connection.connect(short)
    except (FileNotFoundError, ConnectionRefusedError) as error:
        connection.close()
        raise SupervisorNotRunning(
            f"the cluster in {path.parent.parent} is not running: `cluster up` starts it"
        ) from error
    except BlockingIOError as error:
        connection.close()
        # It has stopped taking requests, and those that others gave up on still fill its queue.
        raise SupervisorTimeout("the supervisor does not answer; `cluster down` stops it") from error
    except BaseException:
        connection.close()
        raise
    return connection


@contextmanager
def reachable(path: Path) -> Iterator[str]:
    """Give a short path to ``path``, valid while the context lasts."""
    folder_fd = os.open(path.parent, os.O_PATH | os.O_DIRECTORY)
    try:
        yield f"/proc/self/fd/{folder_fd}/{path.name}"
    finally:
        os.close(folder_fd)


def read_peer(connection: socket.socket) -> tuple[int, int]:
    """Return the process id and the user id of the peer, as the kernel reports them."""
    pid, uid, _ = _CREDENTIALS.unpack(
        connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    )
    return pid, uid
