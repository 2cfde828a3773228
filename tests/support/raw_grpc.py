"""Calls to a running cluster with any certificate and token, and the audit log entries that they cause."""

import grpc

from tests.support.logs import read_lines
from tests.support.running_cluster import DEADLINE_S

CODE = grpc.StatusCode


def pems(cluster, name):
    folder = cluster.handle.folder
    return [path.read_bytes() for path in (folder.ca_certificate, folder.key(name), folder.certificate(name))]


def dial(cluster, certificate, node="gateway", pair=None):
    """Connect with the current key and certificate of that name, or with an earlier ``pair`` of them."""
    name = f"{node if node == 'gateway' else f'{node.lower()}.bank'}.payments.local"
    ca, *current = pems(cluster, certificate)
    credentials = grpc.ssl_channel_credentials(ca, *(pair or current))
    options = [("grpc.ssl_target_name_override", name)]
    return grpc.secure_channel(cluster.handle.config.addresses[node], credentials, options)


def call(channel, rpc, request=None, token="", metadata=()):
    """Return the encoded response, or the status code of an error."""
    metadata = [*metadata, *([("authorization", f"Bearer {token}")] if token else [])]
    method = channel.unary_unary(f"/interbank.v1.{rpc}")
    try:
        return method(request.SerializeToString() if request else b"", metadata=metadata, timeout=DEADLINE_S)
    except grpc.RpcError as error:
        return error.code()


def audited(cluster, **fields):
    return [line for line in read_lines(cluster.folder / "logs/audit.log") if fields.items() <= line.items()]
