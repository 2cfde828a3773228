"""Finds out by a TLS handshake which certificate a node really presents.

A node's status or log could be wrong; this is what any caller sees.
"""

import socket
import ssl

from cryptography import x509

from orchestrator.config.folder import ClusterFolder
from orchestrator.proxy.addresses import split_address

_WITHIN_S = 2.0


def find_shown_serial(folder: ClusterFolder, address: str, tls_name: str) -> str:
    """Return the hexadecimal serial that ``address`` presents; empty if it is unreachable or not ``tls_name``."""
    try:
        context = ssl.create_default_context(cafile=folder.ca_certificate)
        context.load_cert_chain(folder.certificate("operator"), folder.key("operator"))
        context.set_alpn_protocols(["h2"])
        with (
            socket.create_connection(split_address(address), timeout=_WITHIN_S) as plain,
            context.wrap_socket(plain, server_hostname=tls_name) as line,
        ):
            shown = line.getpeercert(binary_form=True)
    except OSError:
        return ""
    return f"{x509.load_der_x509_certificate(shown).serial_number:x}" if shown else ""
