"""The status of a cluster: its table, summary, hint and exit code, derived from the supervisor's report."""

import json
import re
import shutil
import sys
from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import asdict, replace

import click

from interbank.money import format_amount
from nodes.control.client import Nodes, SupervisorNotRunning, all_ready, fetch_nodes, is_leader
from nodes.control.codes import ReasonCode
from nodes.control.node_status import Health, NodeStatus
from nodes.health.status import (
    IN_DOUBT_LIMIT_S,
    balance_check_obstacle,
    certificate_days,
    count_in_doubt,
    describe_backup,
    describe_own_ledger,
    describe_shipment,
    find_broken_links,
    find_unavailable,
    find_warnings,
    gateway_counters,
    is_balance_check_overdue,
    is_down,
    is_in_doubt_too_long,
    leaders,
    list_warnings,
    node_warnings,
    oldest_in_doubt_s,
    seconds_since,
    stale_credentials,
)
from nodes.telemetry.warning_codes import REAL_MONEY_WARNINGS, NodeWarning, WarningCode
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.console import render_table
from orchestrator.output.errors import AUDIT_FAILED, NEEDS_ATTENTION
from orchestrator.output.formats import pluralize
from orchestrator.supervisor.unit import FINISH_UPGRADE, is_upgrade_unfinished, name_command
lazy from orchestrator.admin.monitoring.deployment import probe_nodes
lazy from orchestrator.config.cluster_yaml import load_config
lazy from orchestrator.supervisor.lifecycle.planner import make_plan

GATEWAY_DOWN = 1
BANK_DOWN = 2
IN_DOUBT_TOO_LONG = 4

_BACKUP_WARNINGS = (
    WarningCode.BACKUPS_UNSCHEDULED,
    WarningCode.BACKUP_FAILED,
    WarningCode.BACKUP_MISSING,
    WarningCode.BACKUP_OVERDUE,
    WarningCode.AUDIT_FAILED,
    WarningCode.AUDIT_INCOMPLETE,
    WarningCode.REHEARSAL_FAILED,
)
_SHIPMENT_WARNINGS = (
    WarningCode.OFFSITE_MISSING,
    WarningCode.REPOSITORY_CHECK_FAILED,
    WarningCode.SHIPMENT_FAILED,
    WarningCode.SHIPMENT_MISSING,
    WarningCode.SHIPMENT_OVERDUE,
    WarningCode.SAVED_KEYS_OUTDATED,
)
_INSPECTION_WARNINGS = (
    WarningCode.SETTINGS_DIFFER,
    WarningCode.RESTART_NEEDED,
    WarningCode.START_WOULD_FAIL,
    WarningCode.PUBLIC_URL_FAILING,
    WarningCode.PUBLIC_CERTIFICATE_EXPIRING,
    WarningCode.DISK_FILLING,
    WarningCode.PROVIDER_FAILING,
    WarningCode.PASSKEYS_UNUSABLE,
    WarningCode.NOT_CONFINED,
    WarningCode.CHECK_FAILED,
)
_RENEWAL_DAYS = 30
UNFINISHED_UPGRADE = NodeWarning(
    WarningCode.UPGRADE_UNFINISHED,
    f"the upgrade of the package has not finished: unless apt is still running, repeat it with `{FINISH_UPGRADE}`",
)

_WIDE_COLUMNS = ("address", "version")
_OPTIONAL_COLUMNS = ("role", "cert", "port", "rss", "cpu", "pid", "uptime", "restarts")
"""A narrow terminal omits these, in this order."""
_REJECTIONS_SHOWN = 5
_INFO_WIDTH = 42
_STATE_COLORS = {
    **dict.fromkeys(("RUNNING", "SERVING"), "green"),
    **dict.fromkeys(("STARTING", "STOPPING"), "cyan"),
    **dict.fromkeys(("NOT_SERVING", "BACKOFF"), "yellow"),
    **dict.fromkeys(("FATAL", "DOWN"), "red"),
}
_STATE = re.compile(rf"(?<=  )(?:{'|'.join(_STATE_COLORS)})\b")


def describe_nodes(folder: ClusterFolder) -> Nodes:
    """Return the status of every node.

    If no supervisor is running, the local nodes in cluster.yaml are reported as STOPPED.
    """
    nodes = _read_nodes(folder)
    if is_upgrade_unfinished(folder):
        first = next(node for node in nodes if node.role == "gateway")
        warned = replace(first, warnings=[UNFINISHED_UPGRADE, *first.warnings])
        return [warned if node is first else node for node in nodes]
    return nodes


def _read_nodes(folder: ClusterFolder) -> Nodes:
    if folder.read_deployment():
        return probe_nodes(load_config(folder.config))
    with suppress(SupervisorNotRunning):
        return fetch_nodes(folder.control_socket)

    config = load_config(folder.config).model_copy(update={"demo": False})  # The plan of a demo reads users.json.
    unchecked = Health(reason_code=ReasonCode.NOT_CHECKED, reason="not checked while the cluster is down")
    return [
        Health().describe(spec, "STOPPED") if spec.command else unchecked.describe(spec, "REMOTE")
        for spec in make_plan(config).nodes
    ]


# Problems


def exit_code(nodes: Nodes) -> int:
    """Return the sum of the exit codes for all problems that are present, or 0 if there are none."""
    down = {node.role for node in find_unavailable(nodes)}
    problems = {
        GATEWAY_DOWN: "gateway" in down,
        BANK_DOWN: "bank" in down or find_broken_links(nodes),
        IN_DOUBT_TOO_LONG: is_in_doubt_too_long(nodes),
        AUDIT_FAILED: gateway_counters(nodes).get("balance_check_failed"),
        NEEDS_ATTENTION: any(any(node_warnings(node, nodes)) for node in nodes),
    }
    return sum(code for code, is_present in problems.items() if is_present)


def exit_code_of_start(nodes: Nodes, remote_banks: Collection[str]) -> int:
    """Return the exit code as `exit_code` does, but ignore conditions that are normal just after a start.

    Replicas and banks on other hosts may be started later, and such a bank can rebuild its ledger only once the
    gateway runs. After a recovery, or after an upgrade of a cluster with a long history, the gateway already
    serves while it rewrites its logs. A bank that has only just connected to the gateway has not had time to
    resolve the transactions that were in doubt when it stopped, or to take part in a balance check. A backup
    that was missed or has failed is only now being made up. The warnings of the inspector, and those about the
    real money, say nothing about the start.
    """

    def is_expected(warning: NodeWarning) -> bool:
        if warning.code in (WarningCode.ACCOUNTS_PENDING, WarningCode.DATABASE_DIVERGED):
            return warning.subject in remote_banks
        return warning.code in (
            WarningCode.COMMIT_LOG_BEHIND,
            WarningCode.TRANSACTION_LOG_BEHIND,
            *REAL_MONEY_WARNINGS,
            WarningCode.MAIL_FAILING,
            WarningCode.MAIL_POSTPONED,
            WarningCode.MAIL_REJECTED,
            WarningCode.MAIL_UNCONFIRMED,
            WarningCode.ALERTS_FAILING,
            WarningCode.HEARTBEAT_FAILING,
            WarningCode.UPGRADE_UNFINISHED,
            *_INSPECTION_WARNINGS,
            *_BACKUP_WARNINGS,
            *_SHIPMENT_WARNINGS,
        )

    def has_just_connected(node: NodeStatus) -> bool:
        return bool(node.connected_at) and node.checked_at - node.connected_at <= IN_DOUBT_LIMIT_S

    def without_expected(node: NodeStatus) -> NodeStatus:
        counters = node.counters
        if has_just_connected(node):
            counters = {**counters, "oldest_in_doubt_ms": 0}
        if balance_check_obstacle(counters) and any(map(has_just_connected, nodes)):
            counters = {**counters, "balance_check_error": "", "unchecked_banks": []}
        warnings = [warning for warning in node.warnings if not is_expected(warning)]
        return replace(node, counters=counters, warnings=warnings)

    counted = [
        without_expected(node)
        for node in nodes
        if node.state != "REMOTE" or node.is_responding or node.name == node.node
    ]
    code = exit_code(counted)
    return code & ~BANK_DOWN if all_ready([node for node in nodes if node.state != "REMOTE"]) else code


def hint(nodes: Nodes) -> str:
    """Return the command or the procedure that the operator most likely needs next."""
    lost = {name for node in nodes for name in _find_lost_databases(node)}
    if not lost and any(node.has_warning(WarningCode.UPGRADE_UNFINISHED) for node in nodes):
        return FINISH_UPGRADE
    if lost:
        if nodes[0].state == "DEPLOYED":
            return "see docs/how-to/recovery.md#recover-a-deployment"
        if lost.isdisjoint(node.node for node in nodes if node.role != "bank" or node.state != "REMOTE"):
            return f"follow the warning about {min(lost)}, which runs on another host"
        # If the gateway refuses every bank, its own database is the likelier fault.
        is_only_banks = lost < {node.node for node in nodes if node.role == "bank"}
        if is_only_banks and any(node.role == "gateway" and node.is_ready for node in nodes):
            return f"{name_command()} recover {min(lost)}"
        return f"{name_command()} down && {name_command()} recover"
    return _choose_hint(nodes)


def _choose_hint(nodes: Nodes) -> str:
    if any(node.role == "gateway" and node.has_warning(WarningCode.GONE_BACK_IN_TIME) for node in nodes):
        return "see docs/how-to/recovery.md#recover-a-restored-server"
    if command := next(_urgent_hints(nodes), None):
        return f"{name_command()} {command}"
    if absent := find_absent_banks(nodes):
        return f"{absent[0].name} is down: ask its staff to start it"
    return f"{name_command()} {next(_other_hints(nodes))}"


def find_absent_banks(nodes: Nodes) -> Nodes:
    """Return the banks that run on their own hosts, have no replicas, and do not respond."""
    return [node for node in nodes if node.name == node.node and node.state == "REMOTE" and not node.is_responding]


def _urgent_hints(nodes: Nodes) -> Iterator[str]:
    """Yield the commands that matter more than a bank that is down, the most urgent first."""
    if is_down(nodes):
        yield "up"
    if gateway_counters(nodes).get("balance_check_failed"):
        yield "audit"
    for node in nodes:
        if node.state in ("FATAL", "STOPPED"):
            yield "up"
        if (outside := node.counters.get("own_ledger")) and outside["stopped"]:
            yield f"reconcile {node.node}"
        if node.has_warning(WarningCode.CERTIFICATE_REVOKED):
            yield f"certs rotate {node.node}"
        if any(stale_credentials(node, nodes)):
            yield "certs renew"


def _other_hints(nodes: Nodes) -> Iterator[str]:
    if any(days is not None and days < _RENEWAL_DAYS for days in map(certificate_days, nodes)):
        yield "certs rotate"
    if any(node.faults for node in nodes):
        yield "chaos ls"
    if not all(node.is_ready for node in nodes) or find_broken_links(nodes):
        yield "doctor" if nodes[0].state == "DEPLOYED" else "events -f"
    if is_in_doubt_too_long(nodes):
        yield "indoubt ls"
    yield "audit" if nodes[0].state == "DEPLOYED" else "shell"


def _find_lost_databases(node: NodeStatus) -> Iterator[str]:
    """Yield the nodes that need a recovery, according to ``node``."""
    if node.reason_code == ReasonCode.RECOVERY_NEEDED:
        yield node.node
    if node.role == "gateway":  # A compromised bank can report any warning.
        for warning in node.warnings:
            if warning.code is WarningCode.DATABASE_DIVERGED:
                yield warning.subject or node.node


# Output


def print_status(nodes: Nodes, output: str, code: int, **fields: object) -> None:
    """Print the status in the format ``output``: ``table``, ``wide`` or ``json``.

    The JSON document also contains the exit ``code`` and any additional ``fields``.
    """
    if output != "json":
        click.echo("\n".join(render_status(nodes, is_wide=output == "wide")))
        return
    details = [
        {
            "name": node.name,
            **node.to_json(),
            "warnings": [warning.text for warning in node.warnings],
            "health": row["health"],
            "certificate_days_left": certificate_days(node),
            "info": row["info"],
        }
        for node, row in zip(nodes, status_rows(nodes), strict=True)
    ]
    document = {
        "exit_code": code,
        "summary": summarize(nodes),
        "warnings": list_warnings(nodes),
        "coded_warnings": [{"name": name, **asdict(warning)} for name, warning in find_warnings(nodes)],
        "nodes": details,
    }
    click.echo(json.dumps(document | fields, indent=2))


def render_status(nodes: Nodes, *, is_wide: bool = False) -> list[str]:
    """Return the coloured lines of the status output: the table, the warnings, and the summary with a hint."""
    rows = status_rows(nodes)
    terminal_width = shutil.get_terminal_size((100, 24)).columns
    widths = {name: 2 + max(len(name), *(len(row[name]) for row in rows)) for name in rows[0]}
    names = [name for name in widths if is_wide or name not in _WIDE_COLUMNS]
    for name in _OPTIONAL_COLUMNS if sys.stdout.isatty() and not is_wide else ():
        if sum(widths[each] for each in names[:-1]) + _INFO_WIDTH > terminal_width:
            names.remove(name)
    table = render_table([[name.upper() for name in names], *([row[name] for name in names] for row in rows)])
    summary, advice = summarize(nodes), f"hint: {hint(nodes)}"
    width = min(terminal_width, max(80, len(click.unstyle(table[0]))))
    return [
        *(_STATE.sub(lambda state: click.style(state[0], fg=_STATE_COLORS[state[0]]), line) for line in table),
        *_describe_limits(nodes),
        *(click.style(f"! {warning}", fg="yellow") for warning in list_warnings(nodes)),
        *_describe_rejections(nodes),
        f"{summary}    ".ljust(width - len(advice)) + click.style(advice, dim=True),
    ]


def _describe_limits(nodes: Nodes) -> Iterator[str]:
    """Yield a line for each net debit cap, and for each of the users who are nearest to their daily limit."""
    counters = gateway_counters(nodes)
    uses = {"net debit cap": counters.get("net_debit_caps", []), "daily limit": counters.get("daily_limits", [])}
    for title, limits in uses.items():
        for each in limits:
            used_minor, limit_minor = max(0, each["used_minor"]), each["limit_minor"]
            used, limit = (format_amount(minor, counters["currency"]) for minor in (used_minor, limit_minor))
            share = f" ({used_minor * 100 // limit_minor} %)" if limit_minor else ""
            yield f"{each['name']}: {used} used of the {title} of {limit}{share}"


def _describe_rejections(nodes: Nodes) -> Iterator[str]:
    """Yield a line for each of the clients that the limits have rejected most often."""
    for each in gateway_counters(nodes).get("rejections", [])[:_REJECTIONS_SHOWN]:
        yield f"{each['identity']}: {pluralize(each['count'], 'request')} rejected by {each['limit']}"


def summarize(nodes: Nodes) -> str:
    """Return the summary line below the table."""
    in_doubt = count_in_doubt(nodes)
    unpaid = [bank.node for _, bank in find_broken_links(nodes)]
    faults = len({fault["id"] for node in nodes for fault in node.faults})
    parts = (
        f"{sum(node.is_ready for node in nodes)} of {len(nodes)} serving",
        f"cannot pay {', '.join(unpaid)}" if unpaid else "",
        _describe_balance_check(nodes),
        f"{in_doubt} in doubt"
        + (f" (oldest {max(map(oldest_in_doubt_s, leaders(nodes))):.0f} s)" if in_doubt else ""),
        f"backup {age} old" if (age := describe_backup(nodes)) else "",
        f"shipment {age} old" if (age := describe_shipment(nodes)) else "",
        f"faults: {faults} active" if faults else "",
    )
    return " | ".join(filter(None, parts))


def status_rows(nodes: Nodes) -> list[dict[str, str]]:
    """Return the cells of the table for each node, by column name and in column order."""
    in_doubt, currency = count_in_doubt(nodes), gateway_counters(nodes).get("currency", "")
    return [_status_row(node, in_doubt, currency) for node in nodes]


def _status_row(node: NodeStatus, in_doubt: int, currency: str) -> dict[str, str]:
    # Every route ends at the gateway, so its row would only repeat the banks' faults.
    faults = [fault for fault in node.faults if node.role == "bank" or {"client", "clock"} & {*fault.values()}]
    role = "" if node.replica is None or node.reason else "leader" if is_leader(node) else "follower"
    info = [
        role,
        _describe_node(node, in_doubt, currency),
        *(f"{each['text']} ({each['left_s']:.0f} s left)" for each in faults),
    ]
    return {
        "name": node.name,
        "role": node.role,
        "state": node.state,
        "health": "SERVING" if node.is_ready else "NOT_SERVING" if node.is_responding else "DOWN",
        "pid": str(node.pid or "-"),
        "port": node.address.rpartition(":")[2],
        "uptime": _format_uptime(seconds_since(node.started_at)) if node.started_at else "-",
        "restarts": "-" if node.restarts is None else str(node.restarts),
        "cpu": f"{node.cpu_percent:.1f}%" if node.cpu_percent is not None else "-",
        "rss": f"{node.rss_bytes / 2**20:.0f} MB" if node.rss_bytes is not None else "-",
        "cert": _describe_certificate(node),
        "address": node.listen or node.address,
        "version": node.version or "-",
        "info": "; ".join(filter(None, info)),
    }


def _describe_certificate(node: NodeStatus) -> str:
    if node.has_warning(WarningCode.CERTIFICATE_REVOKED):
        return "revoked"
    if (days := certificate_days(node)) is None:
        return "unknown" if node.state == "DEPLOYED" else "-"
    return "expired" if days < 0 else f"{days}d"


def _describe_node(node: NodeStatus, in_doubt: int, currency: str) -> str:
    counters = node.counters
    if node.reason:
        next_start_s = node.next_start_in_s
        return node.reason + ("" if next_start_s is None else f"; next start in {next_start_s:.1f} s")
    if "committed" in counters:
        return f"{counters['committed']:,} committed, {counters['declined']:,} declined, {in_doubt} in doubt"
    parts = [describe_own_ledger(counters["own_ledger"])] if "own_ledger" in counters else []
    # A bank learns its currency from its first transaction.
    if "net_due_minor" in counters and (currency := counters["currency"] or currency):
        net_minor = -counters["net_due_minor"]
        parts.insert(0, f"net {'+' if net_minor > 0 else ''}{format_amount(net_minor, currency)}")
    return "; ".join(parts)


def _describe_balance_check(nodes: Nodes) -> str:
    """Return the result of the last balance check, and why there is no newer one. Empty before the first."""
    counters = gateway_counters(nodes)
    result, error = counters.get("balance_check", ""), counters.get("balance_check_error", "")
    if is_down(nodes):
        return ""
    if any(node.role == "gateway" and not node.is_responding for node in leaders(nodes)):
        error = "the gateway does not respond"
    elif all_ready(nodes) and not is_balance_check_overdue(nodes):
        error = ""  # it may name a bank that is back; the next check follows within seconds
    if error:
        return f"money {result} at the last check, unknown now: {error}" if result else f"money unknown: {error}"
    return f"money {result}" if result else ""


def _format_uptime(uptime_s: float) -> str:
    minutes, seconds = divmod(max(0, int(uptime_s)), 60)
    hours, minutes = divmod(minutes, 60)
    days, hours = divmod(hours, 24)
    return (f"{days}d {hours:02}:" if days else f"{hours}:" if hours else "") + f"{minutes:02}:{seconds:02}"
