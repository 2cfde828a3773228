"""Carries a command's connections to the pods of a Kubernetes deployment, through one `kubectl exec`.

The command stays in the cluster directory, so the CA's key never leaves it, and that directory records every
revocation. TLS is end to end, so neither the API server nor the operator's pod can read or alter a call.

The pod first prints a line of JSON that says which processes accept connections. Both sides then exchange frames
with a connection's number and a length. The first frame of a connection names a process, and an empty one ends it.
"""

import json
import socket
import struct
import subprocess
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from itertools import count
from queue import SimpleQueue
from threading import Lock, Thread
from typing import IO

from interbank.names import split_address
from nodes.common.errors import CommandError

_HEADER = struct.Struct("!II")
_CONNECT_TIMEOUT_S = 5.0


class _Multiplexer:
    def __init__(self, reader: IO[bytes], writer: IO[bytes]) -> None:
        self._reader, self._writer, self._lock = reader, writer, Lock()
        self._inboxes: dict[int, SimpleQueue[bytes]] = {}
        self._numbers = count()

    def accept(self, name: str, listener: socket.socket) -> None:
        with suppress(OSError, ValueError):
            while True:
                connection, number = listener.accept()[0], next(self._numbers)
                self._inboxes[number] = SimpleQueue()
                self._send(number, name.encode())
                _spawn(self._carry, number, connection.__enter__)

    def receive(self, addresses: Mapping[str, str]) -> None:
        """Deliver frames until the other side exits. That side may open connections only to ``addresses``."""
        with suppress(struct.error, KeyError, ValueError), self._reader:
            while True:
                number, size = _HEADER.unpack(self._reader.read(_HEADER.size))
                data = self._reader.read(size)
                if number in self._inboxes:
                    self._inboxes[number].put(data)
                else:
                    self._inboxes[number] = SimpleQueue()
                    _spawn(self._carry, number, partial(_connect, addresses[data.decode()]))
        for inbox in list(self._inboxes.values()):
            inbox.put(b"")

    def _carry(self, number: int, connect: Callable[[], socket.socket]) -> None:
        with suppress(OSError), connect() as connection:
            connection.settimeout(None)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            _spawn(self._drain, self._inboxes[number], connection)
            while data := connection.recv(65536):
                self._send(number, data)
        self._send(number, b"")

    def _drain(self, inbox: SimpleQueue[bytes], connection: socket.socket) -> None:
        with suppress(OSError):
            while data := inbox.get():
                connection.sendall(data)
            connection.shutdown(socket.SHUT_WR)

    def _send(self, number: int, data: bytes) -> None:
        with self._lock, suppress(OSError, ValueError):  # `receive` notices that the other side has exited.
            self._writer.write(_HEADER.pack(number, len(data)) + data)
            self._writer.flush()


def serve_relay(addresses: Mapping[str, str], reader: IO[bytes], writer: IO[bytes]) -> None:
    """Run the pod's side until ``reader`` ends. ``addresses`` contains the address of each process, by name."""
    with ThreadPoolExecutor(len(addresses) + 1) as threads:
        listening = dict(zip(addresses, threads.map(_is_listening, addresses.values()), strict=True))
    writer.write(json.dumps(listening).encode() + b"\n")
    writer.flush()
    _Multiplexer(reader, writer).receive(addresses)


@contextmanager
def open_relay(namespace: str) -> Iterator[dict[str, str]]:
    """Yield a loopback address for each process. Raises `CommandError` if the operator's pod is unreachable."""
    command = ["kubectl", "--namespace", namespace, "exec", "-i", "deployment/operator", "--", "cluster", "relay"]
    with ExitStack() as stack:
        try:
            kubectl = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)  # noqa: S603
            stack.callback(kubectl.wait)
            stack.callback(kubectl.kill)
            assert kubectl.stdin and kubectl.stdout  # noqa: PT018
            listening = json.loads(kubectl.stdout.readline())
        except OSError, ValueError:
            raise CommandError(f"`{' '.join(command)}` failed: check kubectl's context, and that pod") from None
        multiplexer, addresses = _Multiplexer(kubectl.stdout, kubectl.stdin), {}
        _spawn(multiplexer.receive, {})
        for name, is_listening in listening.items():
            listener = stack.enter_context(socket.socket())
            listener.bind(("127.0.0.1", 0))
            addresses[name] = "{}:{}".format(*listener.getsockname())
            if is_listening:  # Otherwise the port refuses connections, as the process's own port does.
                listener.listen()
                _spawn(multiplexer.accept, name, listener)
        yield addresses


def _connect(address: str) -> socket.socket:
    return socket.create_connection(split_address(address), _CONNECT_TIMEOUT_S)


def _is_listening(address: str) -> bool:
    with suppress(OSError), _connect(address):
        return True
    return False


def _spawn(function: Callable[..., None], *arguments: object) -> None:
    Thread(target=function, args=arguments, daemon=True).start()
