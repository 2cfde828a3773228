"""The client of fork_server.py. As a program, it stands in for `cluster`: ``fork_client.py FOLDER ARGUMENT...``.

That program starts once for each command, so this module imports as little as possible.
"""

import marshal
import os
import resource
import signal
import socket
import sys

_LIMITS = resource.RLIMIT_CORE, resource.RLIMIT_FSIZE, resource.RLIMIT_NOFILE


class Fork:
    """A process that the fork server has started. It ends as a zombie, and stays one until `wait` has returned."""

    def __init__(self, connection: socket.socket, pid: int) -> None:
        self._connection, self.pid = connection, pid

    def await_exit(self) -> None:
        """Block until the process has ended, and leave it a zombie."""
        self._connection.recv(1, socket.MSG_PEEK)

    def wait(self, options: int = 0) -> tuple[int, int]:
        """Behave as `os.waitpid` does for a child."""
        try:
            status = self._connection.recv(16, socket.MSG_DONTWAIT if options & os.WNOHANG else 0)
        except BlockingIOError:
            return 0, 0
        with self._connection:
            self._connection.shutdown(socket.SHUT_WR)
            self._connection.recv(1)  # The other end closes once it has reaped the process.
        return self.pid, int(status or signal.SIGKILL)

    def close(self) -> None:
        """Give up waiting for the process, as its parent would by exiting."""
        self._connection.close()


def request_fork(
    path: str,
    arguments: list[str],
    environment: dict[str, str],
    directory: str,
    descriptors: dict[int, int],
    *,
    dies_with_caller: bool = False,
) -> Fork | None:
    """Start the program whose server listens at ``path``, or return None if it needs a new interpreter.

    ``descriptors`` maps each number that the new process will have to one of the caller's descriptors.
    """
    os.umask(umask := os.umask(0o077))
    limits = {limit: resource.getrlimit(limit) for limit in _LIMITS}
    connection = socket.socket(socket.AF_UNIX)
    connection.connect(path)
    socket.send_fds(connection, [b"\0"], list(descriptors.values()))
    request = arguments, environment, directory, umask, limits, list(descriptors), dies_with_caller
    connection.sendall(marshal.dumps(request))
    if pid := connection.recv(8, socket.MSG_WAITALL):
        return Fork(connection, int.from_bytes(pid))
    connection.close()
    return None


def _is_inherited(descriptor: int) -> bool:
    try:
        return os.get_inheritable(descriptor)
    except OSError:  # This was the descriptor that listed the others.
        return False


def _main(folder: str, *arguments: str) -> None:
    descriptors = {number: number for number in map(int, os.listdir("/dev/fd")) if _is_inherited(number)}  # noqa: PTH208
    place = dict(os.environ), os.getcwd()  # noqa: PTH109
    fork = request_fork(f"{folder}/orchestrator", list(arguments), *place, descriptors, dies_with_caller=True)
    if fork is None:
        os.execv(sys.executable, [sys.executable, "-P", "-m", "orchestrator", *arguments])
    for forwarded in (signal.SIGINT, signal.SIGTERM):
        signal.signal(forwarded, lambda number, _: os.kill(fork.pid, number))
    if (code := os.waitstatus_to_exitcode(fork.wait()[1])) < 0:
        signal.raise_signal(signal.SIGKILL)  # The command was killed, for example at a failpoint.
    sys.exit(code)


if __name__ == "__main__":
    _main(*sys.argv[1:])
