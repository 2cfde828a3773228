"""The one way in which the tests run a server in a thread of their own process."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from socketserver import BaseServer


@contextmanager
def in_thread[Server: BaseServer](server: Server) -> Iterator[Server]:
    """Serve until the block ends in any way, and then close the server.

    The thread must end before the socket is closed. It would otherwise poll that descriptor for ever, and keep
    alive each later socket that gets the same number, so that unrelated tests would find their ports in use.
    """
    with server:
        thread = threading.Thread(target=server.serve_forever, args=[0.01], daemon=True)
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()
