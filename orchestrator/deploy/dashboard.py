"""The Grafana dashboard that each export includes, which shows the metrics of `nodes.telemetry.monitoring`."""

from typing import Any, NamedTuple

_DATASOURCE = {"type": "prometheus", "uid": "${datasource}"}
_COLUMNS, _WIDTH, _HEIGHT = 3, 8, 8


class _Panel(NamedTuple):
    """A chart. ``queries`` are PromQL by legend, in which ``{}`` stands for the selected cluster."""

    title: str
    unit: str
    queries: dict[str, str]


def _latency(quantile: float) -> str:
    buckets = "sum by (le) (rate(interbank_payment_seconds_bucket{}[$__rate_interval]))"
    return f"histogram_quantile({quantile}, {buckets})"


_PANELS = (
    # The count moves with the lease, so each replica has only pieces of it.
    _Panel(
        "Payments",
        "ops",
        {"{{outcome}}": "rate((max by (outcome) (interbank_payments_total{}))[$__rate_interval:15s])"},
    ),
    _Panel("Latency", "s", {"median": _latency(0.5), "99th percentile": _latency(0.99)}),
    _Panel("Ledgers balance", "bool_yes_no", {"at the last check": "min(interbank_money_conserved{})"}),
    _Panel("Ready replicas", "short", {"{{node}}": "sum by (node) (interbank_node_ready{})"}),
    _Panel("Oldest transaction in doubt", "s", {"{{node}}": "max by (node) (interbank_bank_in_doubt_seconds{})"}),
    _Panel(
        "Oldest transfer that an own ledger has not answered",
        "s",
        {"{{node}}": "max by (node) (interbank_own_ledger_outbox_seconds{})"},
    ),
    _Panel("Warnings", "short", {"{{node}}": "sum by (node) (interbank_warnings{})"}),
    _Panel(
        "Net debit cap used",
        "percentunit",
        {"{{bank}}": "interbank_net_debit_cap_used_minor{} / interbank_net_debit_cap_minor{}"},
    ),
    _Panel(
        "Requests rejected by limits",
        "ops",
        {"{{identity}}": "sum by (identity) (rate(interbank_rejected_requests_total{}[$__rate_interval]))"},
    ),
    _Panel(
        "Failovers", "short", {"{{node}}": "sum by (node) (increase(interbank_node_leases_taken_total{}[1h]))"}
    ),
    _Panel("Free disk space", "bytes", {"{{node}}": "min by (node) (interbank_disk_free_bytes{})"}),
    _Panel("Age of the last backup", "s", {"age": "time() - max(interbank_last_backup_seconds{} > 0)"}),
    _Panel(
        "Time until a certificate expires",
        "s",
        {"{{node}}": "min by (node) (interbank_node_certificate_expiry_seconds{}) - time()"},
    ),
)


def dashboard() -> dict[str, Any]:
    """Return the dashboard in Grafana's JSON model, for its import dialog or for provisioning."""
    clusters = "label_values(interbank_node_ready, cluster)"
    variables = [
        {"name": "datasource", "label": "Data source", "type": "datasource", "query": "prometheus"},
        {"name": "cluster", "type": "query", "datasource": _DATASOURCE, "query": clusters, "refresh": 1},
    ]
    return {
        "uid": "interbank",
        "title": "Interbank payments",
        "schemaVersion": 39,
        "refresh": "30s",
        "time": {"from": "now-6h", "to": "now"},
        "templating": {"list": variables},
        "panels": [_render(index, panel) for index, panel in enumerate(_PANELS)],
    }


def _render(index: int, panel: _Panel) -> dict[str, Any]:
    row, column = divmod(index, _COLUMNS)
    return {
        "id": index + 1,
        "type": "timeseries",
        "title": panel.title,
        "datasource": _DATASOURCE,
        "gridPos": {"x": column * _WIDTH, "y": row * _HEIGHT, "w": _WIDTH, "h": _HEIGHT},
        "fieldConfig": {"defaults": {"unit": panel.unit}, "overrides": []},
        "targets": [
            {"refId": name, "legendFormat": legend, "expr": query.replace("{}", '{cluster="$cluster"}')}
            for name, (legend, query) in zip("AB", panel.queries.items(), strict=False)
        ],
    }
