"""What the status reports of all processes mean together: who leads each node, and what needs attention."""

from collections.abc import Iterator
from datetime import UTC, datetime
from typing import NamedTuple

from nodes.control.client import Nodes, all_ready, is_leader
from nodes.control.node_status import Counters, NodeStatus, OwnLedgerCounters
from nodes.core.process_names import GATEWAY, WEB
from nodes.telemetry.warning_codes import DiskUse, NodeWarning, WarningCode

NOT_SERVING, IN_DOUBT, UNBALANCED = "not_serving", "in_doubt_too_long", "ledgers_unbalanced"
"""The codes of the problems that the status shows in its table and summary, instead of as warnings."""
IN_DOUBT_LIMIT_S = 10

_BALANCE_CHECK_LIMIT_S = 60
"""How long the gateway's balance check may be unable to run before a warning. A delay after a start is normal."""
_CONNECTING_S = 0.5
"""A bank counts a stream as open somewhat earlier than the gateway."""
RENEWAL_OVERDUE_DAYS = 28
"""If a certificate has only this many days left, its renewal has been failing for two days."""
_PUBLIC_SUBJECTS = {"console.public_url", "console.staff_public_url", "api.public_url", "staff", *DiskUse}
"""The subjects other than banks that an alert may name. Each has its own alert, so that none hides another."""


class Problem(NamedTuple):
    """Something that needs attention. It may leave the cluster, so it consists only of a code and fixed names."""

    node: str
    code: str
    subject: str = ""


def find_problems(nodes: Nodes, *, unsteady_s: float) -> Iterator[Problem]:
    """Yield everything that makes the status unhealthy, possibly more than once.

    A process still counts as not serving for ``unsteady_s`` after a crash, so that a quick restart hides nothing.
    """
    node_of = {node.name: node.node for node in nodes}  # A warning stays the same problem after a failover.
    subjects = _PUBLIC_SUBJECTS | {node.node for node in nodes if node.role == "bank"}
    for name, warning in find_warnings(nodes):
        yield Problem(node_of[name], warning.code.value, warning.subject if warning.subject in subjects else "")
    crashed = [
        node for node in nodes if node.restarts and node.started_at and seconds_since(node.started_at) < unsteady_s
    ]
    for node in (*find_unavailable(nodes), *crashed):
        yield Problem(node.node, WarningCode.WEB_NOT_SERVING.value if node.role in WEB else NOT_SERVING)
    if is_in_doubt_too_long(nodes):
        yield Problem(GATEWAY, IN_DOUBT)
    if gateway_counters(nodes).get("balance_check_failed"):
        yield Problem(GATEWAY, UNBALANCED)


def find_unavailable(nodes: Nodes) -> Nodes:
    """Return the processes of each node that does not serve."""
    serving = {node.node for node in nodes if node.is_ready}
    # Followers are ready as long as they reach their leader, even if that cannot take payments.
    serving -= {node.node for node in nodes if is_leader(node) and not node.is_ready}
    return [node for node in nodes if node.node not in serving]


def is_gateway_serving(nodes: Nodes) -> bool:
    """Return whether the gateway serves users."""
    is_waiting = any(node.role == "gateway" and node.has_warning(WarningCode.NOT_APPLIED) for node in nodes)
    return not is_waiting and all(node.role != "gateway" for node in find_unavailable(nodes))


def is_in_doubt_too_long(nodes: Nodes) -> bool:
    """Return whether a transaction has been in doubt for too long.

    After a bank or the gateway restarts, older transactions are allowed the full time limit again.
    """
    current = leaders(nodes)
    restarted = {
        node.node for node in current if node.started_at and seconds_since(node.started_at) <= IN_DOUBT_LIMIT_S
    }
    return any(
        oldest_in_doubt_s(node) > IN_DOUBT_LIMIT_S and restarted.isdisjoint((node.node, "gateway"))
        for node in current
    )


def oldest_in_doubt_s(node: NodeStatus) -> float:
    """Return the age of the oldest transaction that is in doubt at a process, or 0 if there is none."""
    return node.counters.get("oldest_in_doubt_ms", 0) / 1000


def is_down(nodes: Nodes) -> bool:
    """Return whether no node runs on this host."""
    return all(node.state in ("STOPPED", "REMOTE") for node in nodes)


def leaders(nodes: Nodes) -> list[NodeStatus]:
    """Return the process with the most current report for each node, which is normally its leader.

    Followers have no counters, and the counters of a frozen leader are out of date.
    """
    ranked = sorted(nodes, key=lambda node: (is_leader(node), bool(node.counters), node.is_responding))
    best = {node.node: node for node in ranked}
    return [best[name] for name in dict.fromkeys(node.node for node in nodes)]  # a failure moves no node


def _other_replicas(node: NodeStatus, nodes: Nodes) -> list[NodeStatus]:
    return [each for each in nodes if each.node == node.node and each is not node]


def find_warnings(nodes: Nodes) -> Iterator[tuple[str, NodeWarning]]:
    """Yield the problems that need attention even if all nodes are serving, each with the name of its process."""
    for gateway, bank in find_broken_links(nodes):
        text = f"has no connection to {bank.name} at {bank.address}, so payments to and from {bank.node} fail"
        yield gateway.name, NodeWarning(WarningCode.BANK_DISCONNECTED, text, bank.node)
    yield from ((node.name, warning) for node in nodes for warning in node_warnings(node, nodes))


def list_warnings(nodes: Nodes) -> list[str]:
    """Return the text of each warning that `find_warnings` yields, prefixed with the name of its process."""
    return [f"{name}: {warning.text}" for name, warning in find_warnings(nodes)]


def find_broken_links(nodes: Nodes) -> list[tuple[NodeStatus, NodeStatus]]:
    """Return the gateway's leader with each bank's leader to which it is not connected, although both respond.

    The gateway's view counts, because a bank may keep a dead stream for 20 s. The processes are checked at
    different moments, so a report of the gateway is ignored for a bank that has connected since.
    """
    current = [node for node in leaders(nodes) if node.is_responding and node.counters]
    gateway = next((node for node in current if node.role == "gateway" and node.is_ready), None)
    if gateway is None or "banks" not in gateway.counters:
        return []
    explained = {bank["name"] for bank in gateway.counters["banks"] if bank["is_connected"]}
    explained.update(gateway.counters.get("diverged_banks", ()))  # each has a warning of its own
    return [
        (gateway, bank)
        for bank in current
        if bank.role == "bank"
        and bank.node not in explained
        and gateway.checked_at > bank.connected_at + _CONNECTING_S
    ]


def node_warnings(node: NodeStatus, nodes: Nodes) -> Iterator[NodeWarning]:
    """Yield the warnings that a process reports, and those that follow from comparing it with the others."""
    yield from node.warnings
    others = _other_replicas(node, nodes)
    if node.role in WEB and not any(each.is_ready for each in (node, *others)) and not is_down(nodes):
        yield NodeWarning(WarningCode.WEB_NOT_SERVING, "is not serving; payments over gRPC are not affected")
    yield from _replica_warnings(node, others)
    if (error := balance_check_obstacle(node.counters)) and is_balance_check_overdue(nodes):
        text = f"cannot check whether the ledgers balance: {error}; run `cluster audit`"
        yield NodeWarning(WarningCode.BALANCE_CHECK_OVERDUE, text)
    yield from stale_credentials(node, nodes)


def _replica_warnings(node: NodeStatus, others: Nodes) -> Iterator[NodeWarning]:
    is_needed = is_leader(node) and node.role not in WEB
    if not (node.is_ready or is_needed) and any(each.is_ready for each in others):
        yield NodeWarning(WarningCode.REPLICA_NOT_SERVING, f"is not serving, so {node.node} has one replica fewer")
    for leader in filter(is_leader, others) if node.is_responding else ():
        if node.certificate.get("token_key") != leader.certificate.get("token_key"):
            text = (
                f"its token.key differs from the token.key of {leader.name}: copy the same file to every replica"
            )
            yield NodeWarning(WarningCode.TOKEN_KEY_DIFFERS, text)


def stale_credentials(node: NodeStatus, nodes: Nodes) -> Iterator[NodeWarning]:
    """Yield each reason why a remote bank needs a renewal."""
    if node.state != "REMOTE" or not node.is_responding:
        return
    days = certificate_days(node)
    if days is not None and days <= RENEWAL_OVERDUE_DAYS:
        text = f"its certificate expires in {days} days and has not been renewed yet: run `cluster certs renew`"
        yield NodeWarning(WarningCode.RENEWAL_OVERDUE, text)
    known = node.certificate.get("revoked", {})
    if any(
        since > known.get(uri, 0) and uri.split("/", 3)[-1] in ("gateway", "operator")  # a bank admits no others
        for gateway in nodes
        if gateway.role == "gateway"
        for uri, since in gateway.certificate.get("revoked", {}).items()
    ):
        text = "it still accepts a revoked certificate of the gateway or an operator: run `cluster certs renew`"
        yield NodeWarning(WarningCode.REVOCATIONS_OUTDATED, text)


def balance_check_obstacle(counters: Counters) -> str:
    """Return why the gateway cannot check every bank's ledger, or an empty string."""
    unchecked = ", ".join(counters.get("unchecked_banks", ()))
    return counters.get("balance_check_error") or (f"no response from {unchecked}" if unchecked else "")


def is_balance_check_overdue(nodes: Nodes) -> bool:
    """Return whether the balance check has long been unable to run, although no node is down or has restarted."""
    counters = gateway_counters(nodes)
    if not balance_check_obstacle(counters) or not all_ready(nodes):
        return False
    ages_s = [seconds_since(node.started_at) for node in nodes if node.started_at and node.role not in WEB]
    if counters.get("balance_check"):
        ages_s.append((counters.get("unchecked_for_ms") or counters["balance_check_age_ms"]) / 1000)
    return min(ages_s, default=0) > _BALANCE_CHECK_LIMIT_S


def describe_own_ledger(outside: OwnLedgerCounters) -> str:
    """Summarize the state of a bank's own ledger in a few words. The node's warnings explain any problem."""
    state = " stopped" if outside["stopped"] else " failing" if outside["error"] else ""
    age = f" (oldest {outside['oldest_ms'] / 1000:.1f} s)" if outside["outbox"] else ""
    redirected = f", {outside['redirected']:,} unapplied" if outside["redirected"] else ""
    return f"own ledger{state}, outbox {outside['outbox']:,}{age}{redirected}"


def describe_backup(nodes: Nodes) -> str:
    """Return how old the last scheduled backup is, such as ``3 h``, or an empty string if there is none."""
    return next((format_age(node.backup_age_s) for node in nodes if node.backup_age_s is not None), "")


def describe_shipment(nodes: Nodes) -> str:
    """Return how old the last off-site shipment is, such as ``1 min``, or an empty string if there is none."""
    return next((format_age(node.shipment_age_s) for node in nodes if node.shipment_age_s is not None), "")


def format_age(age_s: float) -> str:
    """Return an age in whole minutes, hours or days."""
    minutes = max(0, int(age_s // 60))
    if minutes < 60:
        return f"{minutes} min"
    return f"{minutes // 60} h" if minutes < 48 * 60 else f"{minutes // (24 * 60)} days"


def seconds_since(started_at: str) -> float:
    """Return the seconds that have passed since an RFC 3339 time."""
    return (datetime.now(UTC) - datetime.fromisoformat(started_at)).total_seconds()


def certificate_days(node: NodeStatus) -> int | None:
    """Return the whole days until the certificate of a process expires, or None if that is unknown."""
    expiry = node.certificate_ends_at
    return (datetime.fromisoformat(expiry) - datetime.now(UTC)).days if expiry else None


def gateway_counters(nodes: Nodes) -> Counters:
    """Return the counters of the gateway's leader, which are empty if it has reported none."""
    return next((node.counters for node in leaders(nodes) if node.role == "gateway"), Counters())


def count_in_doubt(nodes: Nodes) -> int:
    """Return the number of in-doubt transactions at all banks."""
    return sum(node.counters.get("in_doubt", 0) for node in leaders(nodes))
