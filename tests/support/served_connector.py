"""A connector behind `ConnectorServer` in this process, with the certificates of `create_test_certificates`."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from interbank.connector import Connector
from interbank.connector_server import ConnectorServer


def files_of(folder: Path, name: str) -> tuple[Path, Path, Path]:
    return folder / "ca.crt", folder / f"{name}.crt", folder / f"{name}.key"


@contextmanager
def serving(connector: Connector, certificates: Path, port: int = 0) -> Iterator[tuple[ConnectorServer, str]]:
    """Yield the server and its URL."""
    with ConnectorServer(connector, ("127.0.0.1", port), *files_of(certificates, "server")) as server:
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        try:
            yield server, f"https://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
