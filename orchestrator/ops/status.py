"""What `status` shows about a cluster and its exit code, derived only from the supervisor's answer."""

from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any

from interbank.money import format_amount
from orchestrator.config.cluster_yaml import export_hint
from orchestrator.output.errors import AUDIT_FAILED
from orchestrator.supervisor.control import Node, Nodes

GATEWAY_DOWN = 1
BANK_DOWN = 2
IN_DOUBT_TOO_LONG = 4
NEEDS_ATTENTION = 16
IN_DOUBT_LIMIT_MS = 10_000
"""A transaction in doubt for longer than this counts as stuck."""
_MONEY_UNKNOWN_LIMIT_S = 60
"""How long it may be unknown whether the books add up before that is a warning; after a start it is normal."""
RENEW_AT_DAYS = 7
"""A certificate with at most this many days left is shown as due for renewal."""
_COPY_AT_DAYS = 5
"""By then a successor exists here, and a bank on another host that still shows the old one needs a copy."""


def make_rows(nodes: Nodes, now: datetime | None = None) -> list[dict[str, str]]:
    """Return the cells of the table for each node, by column name and in column order."""
    now = now or datetime.now(UTC)
    in_doubt = sum(_count(node, "in_doubt") for node in nodes)
    return [_make_row(node, in_doubt, now) for node in nodes]


def days_left(node: Node, now: datetime | None = None) -> int | None:
    """Return the days until the node's certificate expires; None if that is unknown."""
    if not node["certificate_ends_at"]:
        return None
    return (datetime.fromisoformat(node["certificate_ends_at"]) - (now or datetime.now(UTC))).days


def exit_code(nodes: Nodes) -> int:
    """Return 0 if all is well, else the sum of the codes of all problems."""
    down = {node["role"] for node in nodes if not node["is_ready"]}
    code = (GATEWAY_DOWN if "gateway" in down else 0) | (BANK_DOWN if "bank" in down else 0)
    code |= IN_DOUBT_TOO_LONG if _is_stuck(nodes) else 0
    code |= AUDIT_FAILED if _money(nodes).get("balance_check_failed") else 0
    return code | (NEEDS_ATTENTION if list_warnings(nodes) else 0)


def list_warnings(nodes: Nodes) -> list[str]:
    """Return a line for each problem that an operator should fix even if all nodes serve."""
    warnings = [f"{node['name']}: {warning}" for node in nodes for warning in node["warnings"]]
    return [
        *warnings,
        *(_warn_of_unknown_money(node) for node in nodes if _is_money_unknown_for_long(node, nodes)),
        *(
            f"{node['name']}: its certificate expires in {days_left(node)} days, and it has no new one yet:"
            f" {export_hint(node['name'])}"
            for node in nodes
            if _lacks_successor(node)
        ),
        *(
            f"{node['name']}: it still admits a revoked certificate of the gateway or an operator:"
            f" {export_hint(node['name'])}"
            for node in nodes
            if _lacks_revocations(node, nodes)
        ),
    ]


def _lacks_successor(node: Node) -> bool:
    days = days_left(node)
    is_elsewhere = node["state"] == "REMOTE" and node["is_responding"]
    return is_elsewhere and days is not None and days <= _COPY_AT_DAYS


def _lacks_revocations(node: Node, nodes: Nodes) -> bool:
    """Return whether a bank on another host has an older list than the gateway, of those that a bank admits."""
    if node["state"] != "REMOTE" or not node["is_responding"]:
        return False
    known = node["certificate"].get("revoked", {})
    return any(
        since > known.get(uri, 0) and uri.partition("://")[2].partition("/")[2] in ("gateway", "operator")
        for gateway in nodes
        if gateway["role"] == "gateway"
        for uri, since in gateway["certificate"].get("revoked", {}).items()
    )


def _warn_of_unknown_money(gateway: Node) -> str:
    why = gateway["counters"]["balance_check_error"]
    return f"{gateway['name']}: cannot check whether the books add up: {why}; `cluster audit` says more"


def _is_money_unknown_for_long(node: Node, nodes: Nodes) -> bool:
    """Return whether the gateway has been unable to check the money for long without a node being down."""
    counters = node["counters"]
    if not counters.get("balance_check_error") or not all(each["is_ready"] for each in nodes):
        return False
    # A node that has just come back explains it: the gateway looks again within seconds.
    ages_s = [_up_for_s(each["started_at"], datetime.now(UTC)) for each in nodes if each.get("started_at")]
    if counters.get("balance_check"):
        ages_s.append(counters["balance_check_age_ms"] / 1000)
    return min(ages_s) > _MONEY_UNKNOWN_LIMIT_S


def summarise(nodes: Nodes) -> str:
    """Return the summary line below the table."""
    serving = sum(node["is_ready"] for node in nodes)
    in_doubt = sum(_count(node, "in_doubt") for node in nodes)
    age = f" (oldest {_oldest_in_doubt_ms(nodes) / 1000:.0f} s)" if in_doubt else ""
    faults = len({fault["id"] for node in nodes for fault in node["faults"]})
    active = f" | faults: {faults} active" if faults else ""
    parts = f"{serving} of {len(nodes)} serving", _describe_money(nodes), f"{in_doubt} in doubt{age}{active}"
    return " | ".join(filter(None, parts))


def _describe_money(nodes: Nodes) -> str:
    """Return the result of the gateway's last cut, and why there is no current one; empty before the first."""
    gateway = next((node for node in nodes if node["role"] == "gateway"), None)
    if gateway is None or is_down(nodes):
        return ""
    counters = gateway["counters"]
    said, unknown = counters.get("balance_check", ""), counters.get("balance_check_error", "")
    if not gateway["is_responding"]:
        unknown = "the gateway does not answer"
    elif all(node["is_ready"] for node in nodes) and not _is_money_unknown_for_long(gateway, nodes):
        unknown = ""  # It may still name a bank that has just come back; the next check follows within seconds.
    if said and unknown:
        return f"money {said} at the last check, unknown now: {unknown}"
    if unknown:
        return f"money unknown: {unknown}"
    return f"money {said}" if said else ""


def hint(nodes: Nodes) -> str:
    """Return the most helpful next command."""
    if is_down(nodes):
        return "cluster up"
    if _money(nodes).get("balance_check_failed"):
        return "cluster audit"
    if advice := _hint_at_absent(nodes):
        return advice
    if any(days <= RENEW_AT_DAYS for node in nodes if (days := days_left(node)) is not None):
        return "cluster certs rotate"
    if advice := _hint_at_chaos(nodes):
        return advice
    in_peace = "cluster indoubt ls" if _is_stuck(nodes) else "cluster shell"
    return in_peace if all(node["is_ready"] for node in nodes) else "cluster events -f"


def is_down(nodes: Nodes) -> bool:
    """Return whether no node runs here."""
    return all(node["state"] in ("STOPPED", "REMOTE") for node in nodes)


def _hint_at_absent(nodes: Nodes) -> str:
    for node in nodes:
        if node["state"] in ("FATAL", "STOPPED"):
            return "cluster up"  # recreates what is missing, restarts the node, and reports why if that fails
        if _is_revoked(node):
            return f"cluster certs rotate {node['name']}"
        if node["state"] == "REMOTE" and (
            not node["is_responding"] or _lacks_successor(node) or _lacks_revocations(node, nodes)
        ):
            return f"cluster export {node['name']}"
    return ""


def _hint_at_chaos(nodes: Nodes) -> str:
    for node in nodes:
        if "by chaos" in node["reason"] and node["state"] == "RUNNING":
            return f"cluster chaos resume {node['name']}"
    return "cluster chaos ls" if any(node["faults"] for node in nodes) else ""


def _make_row(node: Node, in_doubt: int, now: datetime) -> dict[str, str]:
    days = days_left(node, now)
    has_process = node["pid"] is not None
    return {
        "name": node["name"],
        "role": node["role"],
        "state": node["state"],
        "health": _health(node),
        "pid": str(node["pid"]) if has_process else "-",
        "port": node["address"].rpartition(":")[2],
        "uptime": _uptime(node["started_at"], now) if has_process else "-",
        "restarts": str(node["restarts"]),
        "cpu": f"{node['cpu_percent']:.1f}%" if has_process else "-",
        "rss": f"{node['rss_bytes'] / 2**20:.0f} MB" if has_process else "-",
        "cert": _describe_certificate(node, days),
        "address": node["address"],
        "version": node["version"] or "-",
        "info": _describe(node, in_doubt),
    }


def _describe_certificate(node: Node, days: int | None) -> str:
    if _is_revoked(node):
        return "revoked"
    return "-" if days is None else "expired" if days < 0 else f"{days}d"


def _is_revoked(node: Node) -> bool:
    return any("was revoked" in warning for warning in node["warnings"])


def _health(node: Node) -> str:
    if node["is_ready"]:
        return "SERVING"
    return "NOT_SERVING" if node["is_responding"] else "DOWN"


def _up_for_s(started_at: str, now: datetime) -> float:
    return (now - datetime.fromisoformat(started_at)).total_seconds()


def _uptime(started_at: str, now: datetime) -> str:
    seconds = max(0, int(_up_for_s(started_at, now)))
    days, rest = divmod(seconds, 86400)
    hours, rest = divmod(rest, 3600)
    minutes, seconds = divmod(rest, 60)
    short = f"{minutes:02}:{seconds:02}"
    if days:
        return f"{days}d {hours:02}:{short}"
    return f"{hours}:{short}" if hours else short


def _describe(node: Node, in_doubt: int) -> str:
    # The gateway is an end of every link, so its row would only repeat the banks' faults.
    faults = [fault for fault in node["faults"] if node["role"] == "bank" or "client" in fault.values()]
    told = [
        _describe_itself(node, in_doubt),
        *(f"{fault['text']} ({fault['left_s']:.0f} s left)" for fault in faults),
    ]
    return "; ".join(filter(None, told))


def _describe_itself(node: Node, in_doubt: int) -> str:
    if node["reason"]:
        next_s = node.get("next_start_in_s")
        return f"{node['reason']}; next start in {next_s:.1f} s" if next_s is not None else str(node["reason"])
    counters = node["counters"]
    if "committed" in counters:
        committed, declined = counters["committed"], counters.get("declined", 0)
        return f"{committed:,} committed, {declined:,} declined, {in_doubt} in doubt"
    if "net_due_minor" in counters:
        return _describe_net(-counters["net_due_minor"], counters["currency"])
    return ""


def _describe_net(owed_minor: int, currency: str) -> str:
    sign = "+" if owed_minor > 0 else ""
    return f"net {sign}{format_amount(owed_minor, currency)}"


def _money(nodes: Nodes) -> Mapping[str, Any]:
    """Return the counters with the result of the gateway's last cut; empty if it reports none."""
    return next((node["counters"] for node in nodes if node["counters"].get("balance_check")), {})


def _count(node: Node, counter: str) -> int:
    return int(node["counters"].get(counter, 0))


def _is_stuck(nodes: Nodes) -> bool:
    """Return whether a bank has held something in doubt too long although it and the gateway could settle it.

    After a restart of either, whatever is in doubt is settled within seconds, however old it is.
    """
    now = datetime.now(UTC)
    starts = {node["name"]: node["started_at"] for node in nodes if node.get("started_at")}
    new = {name for name, at in starts.items() if _up_for_s(at, now) * 1000 <= IN_DOUBT_LIMIT_MS}
    return any(
        _count(node, "oldest_in_doubt_ms") > IN_DOUBT_LIMIT_MS and new.isdisjoint((node["name"], "gateway"))
        for node in nodes
    )


def _oldest_in_doubt_ms(nodes: Nodes) -> int:
    return max((_count(node, "oldest_in_doubt_ms") for node in nodes), default=0)
