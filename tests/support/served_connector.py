"""A connector behind `ConnectorServer` in this process, with the certificates of `create_test_certificates`."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from interbank.connector import Connector
from interbank.connector_server import ConnectorServer
from tests.support.server_thread import in_thread


def files_of(folder: Path, name: str) -> tuple[Path, Path, Path]:
    return folder / "ca.crt", folder / f"{name}.crt", folder / f"{name}.key"


@contextmanager
def serving(connector: Connector, certificates: Path, port: int = 0) -> Iterator[tuple[ConnectorServer, str]]:
    """Yield the server and its URL."""
    with in_thread(ConnectorServer(connector, ("127.0.0.1", port), *files_of(certificates, "server"))) as server:
        yield server, f"https://127.0.0.1:{server.server_port}"
