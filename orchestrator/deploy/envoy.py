"""The export for Envoy, which stands between clients and the gateway's replicas."""

from base64 import b64encode
from datetime import timedelta
from ipaddress import ip_address
from pathlib import Path

from google.rpc import code_pb2
from google.rpc.error_details_pb2 import RetryInfo
from google.rpc.status_pb2 import Status
from grpc_health.v1 import health_pb2

from interbank.connection import REQUEST_BYTES_MAX
from interbank.names import Identity, PeerKind, split_address
from interbank.tls import direct_name, expected_server_name, load_revocations
from interbank.v1 import api_key_pb2, checkout_pb2, feed_pb2, file_pb2, payment_group_pb2, payment_pb2
from nodes.common.lock import cluster_lock
from nodes.core.process_names import GATEWAY
from orchestrator.config.paths import PROXY
from orchestrator.config.topology import ClusterConfig
from orchestrator.deploy.processes import prepare_sources, render, write_export
from orchestrator.pki.certificates import ensure_proxy_certificate

_SERVICES = (
    payment_pb2.DESCRIPTOR.services_by_name["PaymentService"],
    payment_group_pb2.DESCRIPTOR.services_by_name["PaymentGroupService"],
    checkout_pb2.DESCRIPTOR.services_by_name["CheckoutService"],
    feed_pb2.DESCRIPTOR.services_by_name["FeedService"],
    file_pb2.DESCRIPTOR.services_by_name["FileService"],
    api_key_pb2.DESCRIPTOR.services_by_name["ApiKeyService"],
    health_pb2.DESCRIPTOR.services_by_name["Health"],
)
_FRAME_HEADER_BYTES = 5


def export_envoy(config: ClusterConfig, target: Path) -> None:
    """Write envoy.yaml and Envoy's certificate, issuing the certificate if necessary. Raises `CommandError`."""
    folder, envoy = config.folder, config.envoy
    gateway = Identity(config.name, PeerKind.GATEWAY)
    prepare_sources(config)
    with cluster_lock(folder.state):
        ensure_proxy_certificate(config)
        sources = folder.ca_certificate, *folder.credentials(PROXY)
        files = {path.name: path.read_bytes() for path in sources}
    files["envoy.yaml"] = render(
        "envoy.yaml",
        config=config,
        listen=_bind_address(envoy.listen_address),
        monitoring=envoy.monitoring and _bind_address(envoy.monitoring),
        replicas=[split_address(member.config.address) for member in config.members_of(GATEWAY)],
        gateway_name=direct_name(expected_server_name(gateway, load_revocations(folder.revoked))),
        methods=[method for service in _SERVICES for method in service.methods],
        request_bytes_max=REQUEST_BYTES_MAX + _FRAME_HEADER_BYTES,
        retry_details=_retry_details(),
    )
    write_export(target, files)


def _bind_address(address: str) -> tuple[str, int]:
    """Return an IP address and a port, because Envoy does not listen on host names."""
    host, port = split_address(address)
    try:
        return str(ip_address(host)), port
    except ValueError:
        return "127.0.0.1" if host == "localhost" else "0.0.0.0", port  # noqa: S104 - the name is a public one


def _retry_details() -> str:
    """Return the trailer with RetryInfo. Without it, RESOURCE_EXHAUSTED tells a client never to retry."""
    status = Status(code=code_pb2.RESOURCE_EXHAUSTED, message="local_rate_limited")  # as in Envoy's grpc-message
    status.details.add().Pack(RetryInfo(retry_delay=timedelta(milliseconds=500)))
    return b64encode(status.SerializeToString()).decode()
