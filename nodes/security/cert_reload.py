"""The certificate that a server presents: replaced while it runs, from the next handshake on.

gRPC asks before each handshake whether there is a new configuration. The answer is None unless there is one, since
a new configuration creates new TLS state in gRPC's core, and must not replace one that a handshake is about to
use. Such a handshake has released the lock under which gRPC asks, and copies its reference within microseconds. So
the answer is delayed by some milliseconds before it replaces anything. That costs one handshake a moment for each
new certificate, and all others nothing.
"""

import asyncio
import time

import grpc

from nodes.security.tls import Tls
from nodes.telemetry.logs import EventLog

_OTHERS_HAVE_BEGUN_S = 0.005


class ServedCertificate:
    """The certificate of one node. Create it on the log's event loop. gRPC asks on its own threads."""

    def __init__(self, tls: Tls, log: EventLog) -> None:
        self._newest = self._served = tls
        self._log = log

    @property
    def serial(self) -> str:
        """The serial number of the newest certificate that a handshake has presented."""
        return self._served.serial

    def credentials(self) -> grpc.ServerCredentials:
        """Return the credentials for one server to open a port with. Clients need a trusted certificate."""
        loop, presented = asyncio.get_running_loop(), self._newest

        def find_newer() -> grpc.ServerCertificateConfiguration | None:
            nonlocal presented
            newest = self._newest
            if newest is presented:
                return None
            time.sleep(_OTHERS_HAVE_BEGUN_S)
            presented = newest
            loop.call_soon_threadsafe(self._note, newest)
            return newest.server_configuration()

        return grpc.dynamic_ssl_server_credentials(
            presented.server_configuration(),
            find_newer,  # type: ignore[arg-type]  # None is the usual answer, whatever the stubs say
            require_client_authentication=True,
        )

    def replace(self, tls: Tls) -> None:
        """Present ``tls`` from the next handshake on, and trust its authorities, if either has changed."""
        if (tls.certificate_pem, tls.ca_pem) != (self._newest.certificate_pem, self._newest.ca_pem):
            self._newest = tls

    def _note(self, tls: Tls) -> None:
        if tls is not self._served:
            self._served = tls
            self._log.info("certificate_served", serial=tls.serial, authorities=tls.authorities)
