"""Exposes the status of a cluster as Prometheus metrics, covering both the nodes and the supervisor."""

from collections.abc import Iterable, Iterator
from datetime import datetime

from google.protobuf.json_format import ParseDict
from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from interbank.v1.operator_pb2 import GetStatusResponse
from nodes.control.client import Nodes, SupervisorTimeout
from nodes.control.node_status import NodeStatus
from nodes.core.process_names import WEB
from nodes.health.status import find_warnings
from nodes.telemetry.monitoring import METRICS, Sample, SampleCollector, status_samples
from orchestrator.admin.monitoring.status import describe_nodes
from orchestrator.config.paths import ClusterFolder

_METRICS = METRICS | {
    "supervisor_responding": "0 if the supervisor is running but does not respond, otherwise 1.",
    "node_restarts_total": "The number of times that the supervisor has restarted the process.",
    "node_memory_bytes": "The resident memory of the process, in bytes.",
    "node_cpu_ratio": "The CPU usage of the process, where 1 means one fully used core.",
    "node_faults": "The number of active faults that `cluster chaos` has injected for the process.",
}


class ClusterCollector(Collector):
    """Reads the status of all nodes on every scrape. A replica's samples have the label ``replica``."""

    def __init__(self, folder: ClusterFolder) -> None:
        self._folder = folder

    def collect(self) -> Iterable[Metric]:
        """Return all metrics. If the supervisor does not respond, the node metrics have no samples."""
        try:
            nodes = describe_nodes(self._folder)
        except SupervisorTimeout:
            nodes = []
        samples: list[Sample] = [("supervisor_responding", {}, bool(nodes))]
        for node in nodes:
            own = {"node": node.node} | ({"replica": node.name} if node.name != node.node else {})
            samples += [(name, {**own, **labels}, value) for name, labels, value in _samples(node, nodes)]
        return SampleCollector(samples, _METRICS).collect()


def _samples(node: NodeStatus, nodes: Nodes) -> Iterator[Sample]:
    if node.role in ("gateway", "bank"):
        yield from status_samples(_status_to_proto(node, nodes))
    elif node.role in WEB:
        yield "node_ready", {}, node.is_ready
        yield "warnings", {}, len(node.warnings)
        if node.clock_error_s is not None:
            yield "node_clock_error_seconds", {}, node.clock_error_s
        if ends_at := node.certificate_ends_at:
            yield "node_certificate_expiry_seconds", {}, datetime.fromisoformat(ends_at).timestamp()
    if node.restarts is not None:
        yield "node_restarts_total", {}, node.restarts
    yield "node_faults", {}, len(node.faults)
    if node.rss_bytes is not None and node.cpu_percent is not None:
        yield "node_memory_bytes", {}, node.rss_bytes
        yield "node_cpu_ratio", {}, node.cpu_percent / 100


def _status_to_proto(node: NodeStatus, nodes: Nodes) -> GetStatusResponse:
    """Rebuild the status that the health checker has validated, with the warnings that `cluster status` adds."""
    counters = dict(node.counters)
    status = {
        "is_ready": node.is_ready,
        "replica": node.replica,
        "disk_free_bytes": node.disk_free_bytes,
        "disk_size_bytes": node.disk_size_bytes,
        "commit_log_lag_ms": node.commit_log_lag_ms,
        "last_backup_at": node.last_backup_at,
        "clock_error_s": node.clock_error_s,
        "certificate": {
            "not_after": node.certificate_ends_at or None,
            "authority_not_after": node.certificate.get("authority_ends_at"),
            "caller_expiries": node.certificate.get("caller_expiries"),
        },
        "warnings": [warning.text for name, warning in find_warnings(nodes) if name == node.name],
        "rejections": counters.pop("rejections", []),
        node.role: counters or None,
    }
    response = ParseDict(status, GetStatusResponse())
    if node.role == "gateway" and node.is_responding:
        response.last_backup_at.SetInParent()  # The metric is 0 before the first backup, so that its alert fires.
    return response
