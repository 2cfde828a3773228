"""Runs a `cluster` command in the fork server: ``python -I -S fork_client.py SOCKET ARGUMENT...``.

This program starts once for each command, so it imports as little as possible. See fork_server.py.
"""

import marshal
import os
import signal
import socket
import sys


def _is_inherited(descriptor: int) -> bool:
    try:
        return os.get_inheritable(descriptor)
    except OSError:  # This was the descriptor that listed the others.
        return False


def _main(path: str, *arguments: str) -> None:
    descriptors = list(filter(_is_inherited, map(int, os.listdir("/dev/fd"))))  # noqa: PTH208
    os.umask(umask := os.umask(0))
    server = socket.socket(socket.AF_UNIX)
    server.connect(path)
    socket.send_fds(server, [b"\0"], descriptors)
    server.sendall(marshal.dumps((arguments, dict(os.environ), os.getcwd(), umask, descriptors)))  # noqa: PTH109
    replies = server.makefile("rb")
    if not (pid := replies.readline()):  # This environment needs a new interpreter.
        os.execv(sys.executable, [sys.executable, "-P", "-m", "orchestrator", *arguments])
    for forwarded in (signal.SIGINT, signal.SIGTERM):
        signal.signal(forwarded, lambda number, _: os.kill(int(pid), number))
    if code := replies.read():
        sys.exit(int(code))
    signal.raise_signal(signal.SIGKILL)  # The command was killed, for example at a failpoint.


if __name__ == "__main__":
    _main(*sys.argv[1:])
