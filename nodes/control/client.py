"""The client of the control socket, through which commands talk to the daemon of their cluster.

A connection carries one request, such as ``{"do": "status"}``, and then one response or a stream of responses.
Each message is one line of JSON, and an error has the form ``{"error": "..."}``. The daemon's module lists the
requests. This module uses plain sockets, so that `cluster status` does not have to import asyncio.
"""

import json
import socket
import time
from collections.abc import Callable, Generator, Iterator, Sequence
from pathlib import Path
from typing import Any

from interbank.names import match_name
from nodes.common.errors import CommandError
from nodes.common.platform import peer_credentials, short_socket_path
from nodes.common.waiting import CHECK_INTERVAL_S, TIMEOUT_S, Deadline
from nodes.control.node_status import NodeStatus
from nodes.core.process_names import CONSOLE, WEB

Message = dict[str, Any]
Nodes = Sequence[NodeStatus]

RESPONSE_TIMEOUT_S = 5.0
"""How long a command waits for a response, or for the next heartbeat of a stream."""
_TAKEOVER_S = 10.0
_READ_BYTES = 65536


class SupervisorNotRunning(Exception):
    """No daemon is running for this cluster."""


class SupervisorTimeout(Exception):
    """A daemon is running, but does not respond."""


def stream_command(path: Path, request: Message, *, timeout_s: float | None = None) -> Generator[Message]:
    """Send a request to the socket at ``path``, and yield the responses until the daemon closes the connection.

    ``timeout_s`` is the timeout of a `Deadline` for each response. Raises `SupervisorNotRunning`,
    `SupervisorTimeout`, and `CommandError` if the daemon rejects the request.
    """
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(timeout_s)
        _connect(connection, path)
        try:
            connection.sendall(encode_request(path, request))
            yield from map(parse_response, _read_lines(connection, timeout_s))
        except TimeoutError as error:
            pid, _ = peer_credentials(connection)
            name = f"the supervisor (process {pid})" if pid else "the supervisor"
            raise SupervisorTimeout(f"{name} does not respond; run `cluster down` to stop it") from error
        except ConnectionError:
            return


def token_path(path: Path) -> Path:
    """Return the file with the token that the socket at ``path`` requires. A confined process cannot read it."""
    return path.with_suffix(".token")


def read_token(path: Path) -> str:
    """Return the token for the socket at ``path``, or an empty string if it cannot be read."""
    try:
        return token_path(path).read_text(errors="replace")
    except OSError:
        return ""


def encode_request(path: Path, request: Message) -> bytes:
    """Return the line that sends ``request``, with its token, to the socket at ``path``."""
    return json.dumps(request | {"token": read_token(path)}).encode() + b"\n"


def parse_response(line: bytes) -> Message:
    """Decode one response. Raises `CommandError` if the daemon has rejected the request."""
    response: Message = json.loads(line)
    if "error" in response:
        raise CommandError(response["error"])
    return response


def send_command(path: Path, request: Message, *, timeout_s: float = RESPONSE_TIMEOUT_S) -> Message:
    """Send a request and return its first response. Raises the same errors as `stream_command`."""
    for response in stream_command(path, request, timeout_s=timeout_s):
        return response
    raise SupervisorNotRunning(f"the supervisor exited before it responded to {request['do']!r}")


def fetch_nodes(path: Path) -> Nodes:
    """Return the status of all nodes, with the gateway first. Raises the same errors as `stream_command`."""
    return read_nodes(send_command(path, {"do": "status"}))


def read_nodes(response: Message) -> Nodes:
    """Return the nodes in the daemon's response to ``status``, ``watch`` or ``stop``."""
    return [NodeStatus.from_json(node) for node in response["nodes"]]


def fetch_supervisor(path: Path) -> Message:
    """Return the daemon's ``pid``, ``is_stopping``, ``is_test``, ``program`` and ``settings``."""
    supervisor: Message = send_command(path, {"do": "status"})["supervisor"]
    return supervisor


def is_responding(path: Path) -> bool:
    """Return whether a daemon runs and is not shutting down."""
    try:
        return not fetch_supervisor(path)["is_stopping"]
    except SupervisorNotRunning:
        return False


def all_ready(nodes: Nodes) -> bool:
    """Return whether every node that payments depend on is ready. The API and the console are ignored."""
    return all(node.is_ready or node.role in WEB for node in nodes)


def is_leader(node: NodeStatus) -> bool:
    """Return whether a process held the lease of its database at the last health check."""
    return bool(node.replica and node.replica["is_leader"])


def wait_for_nodes(
    path: Path,
    condition: Callable[[Nodes], bool],
    *,
    timeout_s: float,
    watch: Callable[[Nodes], None] = lambda _: None,
    extends: bool = False,
) -> Nodes:
    """Wait until ``condition`` is true or the timeout expires, and return the status of the nodes.

    ``watch`` is called with each change in the meantime. If ``extends`` is True, the timeout is a `Deadline`,
    which starts again for as long as any starting node makes progress. Raises `SupervisorNotRunning` if the daemon
    exits first.
    """
    deadline, fixed_end_s = Deadline(timeout_s), time.monotonic() + timeout_s
    silence_s = max(RESPONSE_TIMEOUT_S, timeout_s if extends else 0)  # the daemon is as slow as its nodes
    for response in stream_command(path, {"do": "watch"}, timeout_s=silence_s):
        nodes = read_nodes(response)
        if extends and any(node.is_progressing for node in nodes):
            deadline = Deadline(timeout_s)
        if condition(nodes) or (deadline.has_expired() if extends else time.monotonic() >= fixed_end_s):
            return nodes
        watch(nodes)
    raise SupervisorNotRunning("the supervisor has exited; see `cluster events`")


def require_nodes(
    path: Path, condition: Callable[[Nodes], bool], *, timeout_s: float = TIMEOUT_S, extends: bool = True
) -> Nodes:
    """Wait like `wait_for_nodes`, but on a timeout raise a `CommandError` that lists the unready nodes."""
    nodes = wait_for_nodes(path, condition, timeout_s=timeout_s, extends=extends)
    if not condition(nodes):
        raise CommandError(f"these nodes are still not serving after {timeout_s:g} s: {describe_unready(nodes)}")
    return nodes


def describe_unready(nodes: Nodes) -> str:
    """Return the names of the nodes that are not ready, each with its reason."""
    return ", ".join(f"{node.name} ({node.reason})" for node in nodes if not node.is_ready)


def find_process(path: Path, name: str) -> str:
    """Return the name of the process that ``name`` refers to, ignoring case.

    The name of a node with replicas refers to its leader. Raises `CommandError` if that node remains without a
    leader, and the same errors as `stream_command`.
    """

    def candidates(nodes: Nodes) -> list[str]:
        replicas = [node for node in nodes if node.node == name != node.name]
        if replicas and name == CONSOLE:
            raise CommandError(f"the replicas of {name} have no leader: specify one of them, such as {name}-1")
        leaders = [each for each in replicas if each.is_responding and is_leader(each)]
        return [each.name for each in leaders] if replicas else [match_name(name, (n.name for n in nodes))]

    # During a takeover, the last health checks may show no leader, or two.
    found = candidates(
        wait_for_nodes(path, lambda nodes: len(candidates(nodes)) == 1, timeout_s=_TAKEOVER_S, extends=True)
    )
    if len(found) != 1:
        raise CommandError(f"{name} has no leader at present: specify one of its replicas, such as {name}-1")
    return found[0]


def _read_lines(connection: socket.socket, timeout_s: float | None) -> Iterator[bytes]:
    """Yield each complete line. Raises TimeoutError if the daemon is silent, other than for lack of CPU time."""
    connection.settimeout(timeout_s and min(timeout_s, CHECK_INTERVAL_S))
    pid, _ = peer_credentials(connection)
    unfinished, deadline = b"", Deadline(timeout_s, pid=pid)
    while True:
        try:
            data = connection.recv(_READ_BYTES)
        except TimeoutError:
            if deadline.has_expired():
                raise
            continue
        if not data:
            return
        *lines, unfinished = (unfinished + data).split(b"\n")
        yield from lines
        deadline = Deadline(timeout_s, pid=pid)


def _connect(connection: socket.socket, path: Path) -> None:
    try:
        with short_socket_path(path) as address:
            connection.connect(address)
    except (FileNotFoundError, ConnectionRefusedError) as error:
        raise SupervisorNotRunning(
            f"the cluster in {path.parent.parent} is not running: run `cluster up` to start it"
        ) from error
    except BlockingIOError as error:  # its backlog is full of abandoned connections
        raise SupervisorTimeout("the supervisor does not respond; run `cluster down` to stop it") from error
