"""The metrics, read by Prometheus' own parser."""

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.parser import text_string_to_metric_families

from nodes.telemetry.metrics import BUCKETS_MS
from orchestrator.config.paths import ClusterFolder
from orchestrator.ops import metrics
from orchestrator.ops.metrics import ClusterCollector
from orchestrator.supervisor.control import SupervisorTimeout
from tests.unit.orchestrator.described import node, stopped

GATEWAY = {
    "committed": 5,
    "declined": 2,
    "in_flight": 1,
    "durations": [3, 0, 4, *[0] * (len(BUCKETS_MS) - 2)],
    "durations_sum_us": 13_500,
    "balance_check": "OK 38,000.00 INR",
    "balance_check_failed": False,
    "balance_check_age_ms": 2_500,
}


def read(monkeypatch, tmp_path, describe_nodes):
    """Return each sample by the name that a query uses."""
    monkeypatch.setattr(metrics, "describe_nodes", describe_nodes)
    registry = CollectorRegistry()
    registry.register(ClusterCollector(ClusterFolder(tmp_path)))
    text = generate_latest(registry).decode()
    return {
        f"{sample.name}{sorted(sample.labels.items()) or ''}": sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }


def test_payments_durations_and_money_are_reported(monkeypatch, tmp_path):
    found = read(monkeypatch, tmp_path, lambda _: [node("gateway", counters=GATEWAY)])
    assert found["interbank_payments_total[('outcome', 'committed')]"] == 5
    assert found["interbank_payments_total[('outcome', 'declined')]"] == 2
    assert found["interbank_payments_in_flight"] == 1
    steps = {name: value for name, value in found.items() if name.startswith("interbank_payment_seconds_bucket")}
    assert list(steps.values()) == [3, 3, *[7] * (len(BUCKETS_MS) - 1)]
    assert found["interbank_payment_seconds_bucket[('le', '0.001')]"] == 3
    assert found["interbank_payment_seconds_count"] == 7
    assert found["interbank_payment_seconds_sum"] == 0.0135
    assert found["interbank_money_conserved"] == 1
    assert found["interbank_money_conserved_age_seconds"] == 2.5


def test_lost_money_is_reported_and_nothing_before_the_first_check(monkeypatch, tmp_path):
    def conserved(**changed):
        nodes = [node("gateway", counters={**GATEWAY, **changed})]
        return read(monkeypatch, tmp_path, lambda _: nodes).get("interbank_money_conserved")

    assert conserved(balance_check_failed=True) == 0
    assert conserved(balance_check="") is None


def test_each_node_has_its_own_samples(monkeypatch, tmp_path):
    counters = {"in_doubt": 2, "oldest_in_doubt_ms": 1_500, "gateway_is_connected": True, "net_due_minor": -1_250}
    bank = node(counters=counters, certificate_ends_at="1970-01-02T00:00:00Z", faults=[{"id": 1}], restarts=3)
    found = read(monkeypatch, tmp_path, lambda _: [bank, node("SBI", is_ready=False)])
    assert {name.partition("[")[0]: value for name, value in found.items() if "HDFC" in name} == {
        "interbank_node_ready": 1,
        "interbank_node_restarts_total": 3,
        "interbank_node_memory_bytes": 48 * 2**20,
        "interbank_node_cpu_ratio": 0.0104,
        "interbank_node_certificate_expiry_seconds": 86_400,
        "interbank_node_faults": 1,
        "interbank_bank_connected": 1,
        "interbank_bank_in_doubt": 2,
        "interbank_bank_in_doubt_seconds": 1.5,
        "interbank_bank_net_due_minor": -1_250,
    }
    assert found["interbank_node_ready[('node', 'SBI')]"] == 0


def test_a_stopped_cluster_is_distinguished_from_an_unresponsive_supervisor(monkeypatch, tmp_path):
    def time_out(_):
        raise SupervisorTimeout(1)

    down = read(monkeypatch, tmp_path, lambda _: [stopped("gateway")])
    assert (down["interbank_supervisor_responding"], down["interbank_node_ready[('node', 'gateway')]"]) == (1, 0)
    assert read(monkeypatch, tmp_path, time_out) == {"interbank_supervisor_responding": 0, "interbank_warnings": 0}
