"""The status of a cluster as Prometheus metrics."""

from collections.abc import Callable, Iterator, Mapping
from datetime import datetime
from itertools import accumulate
from typing import Any

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from nodes.telemetry.metrics import BUCKETS_MS
from orchestrator.config.paths import ClusterFolder
from orchestrator.ops.status import describe_nodes, list_warnings
from orchestrator.supervisor.control import Node, Nodes, SupervisorTimeout

_Reader = Callable[[Node], float | None]


def _field(name: str, divisor: int = 1) -> _Reader:
    return lambda node: None if node.get(name) is None else node[name] / divisor


def _counter(name: str, divisor: int = 1) -> _Reader:
    return lambda node: _field(name, divisor)(node["counters"])


def _certificate_expiry(node: Node) -> float | None:
    expiry = node["certificate_ends_at"]
    return datetime.fromisoformat(expiry).timestamp() if expiry else None


_NODE_METRICS: dict[str, tuple[str, _Reader]] = {
    "node_ready": ("Whether the node serves.", _field("is_ready")),
    "node_restarts_total": ("Restarts of the node.", _field("restarts")),
    "node_memory_bytes": ("Resident memory.", _field("rss_bytes")),
    "node_cpu_ratio": ("CPU usage; 1 is one core.", _field("cpu_percent", 100)),
    "node_certificate_expiry_seconds": ("Unix time at which the certificate expires.", _certificate_expiry),
    "node_faults": ("Active faults injected by `chaos`.", lambda node: len(node["faults"])),
    "bank_connected": ("Whether the gateway is connected to the bank.", _counter("gateway_is_connected")),
    "bank_in_doubt": ("Prepared transactions whose decision the bank does not know.", _counter("in_doubt")),
    "bank_in_doubt_seconds": ("Age of the oldest transaction in doubt.", _counter("oldest_in_doubt_ms", 1000)),
    "bank_net_due_minor": ("What the bank owes all other banks in total.", _counter("net_due_minor")),
}
"""The metrics with the label ``node``. A node for which the reader returns None has no sample."""


class ClusterCollector(Collector):
    """Reads the status of all nodes on every scrape."""

    def __init__(self, folder: ClusterFolder) -> None:
        self._folder = folder

    def collect(self) -> Iterator[Metric]:
        """Yield all metrics. While the supervisor does not respond, those of the nodes have no samples."""
        try:
            nodes = describe_nodes(self._folder)
        except SupervisorTimeout:
            nodes = []
        yield _gauge("supervisor_responding", "0 while a supervisor runs but does not respond.", bool(nodes))
        yield _gauge(
            "warnings", "Problems that need an operator; `status` marks them with !.", len(list_warnings(nodes))
        )
        yield from _node_metrics(nodes)
        for node in nodes:
            if node["role"] == "gateway" and node["counters"]:
                yield from _gateway_metrics(node["counters"])


def _node_metrics(nodes: Nodes) -> Iterator[Metric]:
    for name, (description, read) in _NODE_METRICS.items():
        family = CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily
        metric = family(f"interbank_{name}", description, labels=["node"])
        for node in nodes:
            if (value := read(node)) is not None:
                metric.add_metric([node["name"]], value)
        yield metric


def _gateway_metrics(counters: Mapping[str, Any]) -> Iterator[Metric]:
    payments = CounterMetricFamily("interbank_payments", "Payments with a final outcome.", labels=["outcome"])
    for outcome in ("committed", "declined"):
        payments.add_metric([outcome], counters[outcome])
    yield payments
    yield _gauge("payments_in_flight", "Payments that have started and are not decided.", counters["in_flight"])
    rejected = CounterMetricFamily(
        "interbank_rejected_requests", "Requests that exceeded a client's limit.", labels=["identity", "limit"]
    )
    for each in counters.get("rejections", []):
        rejected.add_metric([each["identity"], each["limit"]], each["count"])
    yield rejected
    bounds = [*(str(bound_ms / 1000) for bound_ms in BUCKETS_MS), "+Inf"]
    yield HistogramMetricFamily(
        "interbank_payment_seconds",
        "Time from receiving a payment to reporting its outcome, since the gateway started.",
        list(zip(bounds, accumulate(counters["durations"]), strict=True)),
        counters["durations_sum_us"] / 1_000_000,
    )
    if counters["balance_check"]:
        is_conserved = not counters["balance_check_failed"]
        yield _gauge("money_conserved", "Whether the ledgers balanced at the last check.", is_conserved)
        yield _gauge("money_conserved_age_seconds", "Age of that check.", counters["balance_check_age_ms"] / 1000)


def _gauge(name: str, description: str, value: float) -> Metric:
    return GaugeMetricFamily(f"interbank_{name}", description, value)
