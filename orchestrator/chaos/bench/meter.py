"""The cost of a load by process: CPU time, memory, fsyncs and bytes written."""

from collections.abc import Mapping
from dataclasses import dataclass, replace

import psutil

from orchestrator.chaos.harness.driven import DrivenCluster
from orchestrator.ops.admin_client import AdminClient, connect_bank, connect_gateway
from orchestrator.ops.status import describe_nodes
from orchestrator.output.errors import CommandError


@dataclass(frozen=True, slots=True)
class Cost:
    """The cost of one process, since its start or during a load."""

    name: str
    role: str
    """gateway, bank or generator."""
    cpu_s: float
    rss_bytes: int
    """At the time of the last reading."""
    commits: int
    """Durable transactions; each is one fsync of the write-ahead log."""
    written_bytes: int
    """Bytes written to disk."""


class Meter:
    """Reads the counters of the cluster's processes on this host. Close it after use."""

    def __init__(self, cluster: DrivenCluster) -> None:
        self._nodes: dict[str, tuple[psutil.Process, AdminClient]] = {}
        for node in describe_nodes(cluster.folder):
            if node["state"] == "REMOTE":
                continue
            line = (
                connect_gateway(cluster.config)
                if node["role"] == "gateway"
                else connect_bank(cluster.config, node["name"])
            )
            self._nodes[node["name"]] = psutil.Process(node["pid"]), line

    def close(self) -> None:
        """Close the connections."""
        for _, line in self._nodes.values():
            line.close()

    def read(self, generator_pid: int) -> dict[str, Cost]:
        """Return the cost of every process up to now. Raises `CommandError`."""
        processes = {name: process for name, (process, _) in self._nodes.items()}
        processes["callers"] = psutil.Process(generator_pid)
        # Read all processes first, since a node under load takes time to answer its status call.
        costs = {name: _read(name, process) for name, process in processes.items()}
        for name, (process, line) in self._nodes.items():
            status = line.status()
            if status.pid != process.pid:
                raise _restarted(name)
            costs[name] = replace(costs[name], role=status.role, commits=status.commits)
        return costs

    def count_in_doubt(self) -> int:
        """Return how many transactions all banks together hold in doubt."""
        return sum(line.status().bank.in_doubt for _, line in self._nodes.values())

    def count_committed(self) -> int:
        """Return how many payments the gateway has on record as committed."""
        _, line = self._nodes["gateway"]
        return line.status().gateway.committed


def compare(before: Mapping[str, Cost], after: Mapping[str, Cost]) -> list[Cost]:
    """Return the cost of each process between two readings: gateway, banks, callers."""
    order = ("gateway", "bank", "generator")
    costs = sorted(after.values(), key=lambda cost: (order.index(cost.role), cost.name))
    return [_subtract(before[cost.name], cost) for cost in costs]


def _subtract(before: Cost, after: Cost) -> Cost:
    return replace(
        after,
        cpu_s=after.cpu_s - before.cpu_s,
        commits=after.commits - before.commits,
        written_bytes=after.written_bytes - before.written_bytes,
    )


def _read(name: str, process: psutil.Process) -> Cost:
    try:
        with process.oneshot():
            spent = process.cpu_times()
            written_bytes = process.io_counters().write_bytes
            return Cost(name, "generator", spent.user + spent.system, process.memory_info().rss, 0, written_bytes)
    except psutil.NoSuchProcess as error:
        raise _restarted(name) from error


def _restarted(name: str) -> CommandError:
    return CommandError(f"{name} ended during the load; see its log")
