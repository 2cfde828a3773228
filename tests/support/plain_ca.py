"""A certificate authority as an administrator makes it by hand, without the extensions that RFC 5280 demands."""

import ssl
import subprocess
from pathlib import Path

from tests.support.tools import require_programs


def plain_ca(folder: Path) -> tuple[Path, ssl.SSLContext]:
    """Return the CA's certificate, and the context of a server to which it has issued one for localhost."""
    require_programs("openssl")
    (folder / "names").write_text("subjectAltName=DNS:localhost,IP:127.0.0.1\n")
    for command in (
        "req -x509 -newkey ed25519 -nodes -keyout plain.key -out plain.crt -subj /CN=Campus",
        "req -newkey ed25519 -nodes -keyout server.key -out server.csr -subj /CN=localhost",
        "x509 -req -in server.csr -CA plain.crt -CAkey plain.key -set_serial 2 -extfile names -out server.crt",
    ):
        subprocess.run(["openssl", *command.split()], cwd=folder, check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(folder / "server.crt", folder / "server.key")
    return folder / "plain.crt", context
