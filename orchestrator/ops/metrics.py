"""The data of `status` as metrics for Prometheus."""

from collections.abc import Callable, Iterator
from datetime import datetime
from itertools import accumulate
from typing import Any

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from nodes.telemetry.metrics import BUCKETS_MS
from orchestrator.config.paths import ClusterFolder
from orchestrator.ops.cluster_state import describe_nodes
from orchestrator.ops.status import list_warnings
from orchestrator.supervisor.control import Node, Nodes, SupervisorTimeout


class ClusterCollector(Collector):
    """Reads the state of all nodes on every scrape."""

    def __init__(self, folder: ClusterFolder) -> None:
        self._folder = folder

    def collect(self) -> Iterator[Metric]:
        """Return all metrics; without those of nodes while the supervisor does not answer."""
        try:
            nodes = describe_nodes(self._folder)
        except SupervisorTimeout:
            nodes = []
        yield GaugeMetricFamily(
            "interbank_supervisor_answers", "0 while a supervisor runs but does not answer.", bool(nodes)
        )
        yield from read_metrics(nodes)


def read_metrics(nodes: Nodes) -> Iterator[Metric]:
    """Return the metrics of these nodes, leaving out values that are unknown now."""
    yield _gauge("node_ready", "Whether the node serves.", nodes, lambda node: node["is_ready"])
    restarts = CounterMetricFamily("interbank_node_restarts", "How often the node was restarted.", labels=["node"])
    for node in nodes:
        restarts.add_metric([node["name"]], node["restarts"])
    yield restarts
    yield _gauge("node_memory_bytes", "Resident memory.", nodes, _get("rss_bytes"))
    yield _gauge("node_cpu_ratio", "Processor usage; 1 is one processor.", nodes, _get("cpu_percent", 100))
    yield _gauge(
        "node_certificate_end_seconds", "Expiry of the certificate, in seconds since 1970.", nodes, _find_end
    )
    yield _gauge("node_faults", "Active faults injected by `chaos`.", nodes, lambda node: len(node["faults"]))
    warnings = len(list_warnings(nodes))
    yield GaugeMetricFamily(
        "interbank_warnings", "Problems that need an operator; `status` marks them with !.", warnings
    )

    banks = [node for node in nodes if node["role"] == "bank"]
    yield _gauge(
        "bank_connected", "Whether the gateway is connected to the bank.", banks, _count("gateway_is_connected")
    )
    yield _gauge(
        "bank_in_doubt", "Payments that the bank holds without knowing the decision.", banks, _count("in_doubt")
    )
    yield _gauge(
        "bank_in_doubt_seconds", "Age of the oldest payment in doubt.", banks, _count("oldest_in_doubt_ms", 1000)
    )
    yield _gauge(
        "bank_net_due_minor", "What the bank owes all other banks in total.", banks, _count("net_due_minor")
    )

    for gateway in nodes:
        if gateway["role"] == "gateway" and gateway["counters"]:
            yield from _read_payments(gateway["counters"])


def _gauge(name: str, said: str, nodes: Nodes, read: Callable[[Node], float | None]) -> Metric:
    metric = GaugeMetricFamily(f"interbank_{name}", said, labels=["node"])
    for node in nodes:
        value = read(node)
        if value is not None:
            metric.add_metric([node["name"]], value)
    return metric


def _get(field: str, parts: int = 1) -> Callable[[Node], float | None]:
    return lambda node: None if node.get(field) is None else node[field] / parts


def _count(field: str, parts: int = 1) -> Callable[[Node], float | None]:
    read = _get(field, parts)
    return lambda node: read(node["counters"])


def _find_end(node: Node) -> float | None:
    ends_at = node["certificate_ends_at"]
    return datetime.fromisoformat(ends_at).timestamp() if ends_at else None


def _read_payments(counters: dict[str, Any]) -> Iterator[Metric]:
    payments = CounterMetricFamily(
        "interbank_payments", "Recorded payments with a final outcome.", labels=["outcome"]
    )
    for outcome in ("committed", "declined"):
        payments.add_metric([outcome], counters[outcome])
    yield payments
    yield GaugeMetricFamily("interbank_payments_under_way", "Payments in flight.", counters["in_flight"])

    steps = [*(str(step_ms / 1000) for step_ms in BUCKETS_MS), "+Inf"]
    buckets = list(zip(steps, accumulate(counters["durations"]), strict=True))
    sum_s = counters["durations_sum_us"] / 1_000_000
    said = "Time from receiving a payment to reporting its outcome, since the gateway started."
    yield HistogramMetricFamily("interbank_payment_seconds", said, buckets, sum_s)

    if counters["balance_check"]:
        is_whole = not counters["balance_check_failed"]
        yield GaugeMetricFamily(
            "interbank_money_conserved", "Whether the books of all banks added up at the last check.", is_whole
        )
        age_s = counters["balance_check_age_ms"] / 1000
        yield GaugeMetricFamily("interbank_money_conserved_age_seconds", "Age of that check.", age_s)
