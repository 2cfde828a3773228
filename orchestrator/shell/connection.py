"""The shell's connection to the gateway, with the cluster's own client certificate."""

from interbank import Client
from interbank.names import Identity, PeerKind
from interbank.tls import TlsFiles, load_tls
from nodes.rpc.client_calls import BlockingClientCalls
from nodes.telemetry.logs import open_event_log
from orchestrator.config.config import ClusterConfig
from orchestrator.config.folder import require_certificates
from orchestrator.proxy.addresses import CLIENT, GATEWAY


def connect(config: ClusterConfig) -> Client:
    """Return a client; it connects on first use.

    Raises `interbank.tls.CertificateError`, and `CommandError`.
    """
    folder = config.folder
    require_certificates(folder)
    files = TlsFiles(folder.ca_certificate, folder.certificate("shell"), folder.key("shell"), folder.revoked)
    log = open_event_log(folder.logs / "shell.log", "shell")
    tls = load_tls(files, kind=PeerKind.CLIENT, name="shell")
    gateway = Identity(tls.identity.cluster, PeerKind.GATEWAY)
    return Client(config.address_for(CLIENT, GATEWAY), tls, [BlockingClientCalls(log, gateway)])
