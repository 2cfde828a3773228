"""The recent history of the cluster, collected once for all viewers.

The data comes from the supervisor, which sends a report at every change and once a second: through a pipe,
or in a demo through its control socket. If there is no supervisor, as in an exported deployment, the monitor runs
the supervisor's health check itself. Times are Unix times in seconds.
"""

import asyncio
import os
import sys
import time
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from datetime import datetime
from typing import NamedTuple

from interbank.tls import Tls
from nodes.common.platform import short_socket_path
from nodes.common.tasks import first_to_end
from nodes.control.client import Message, Nodes, encode_request, parse_response, read_nodes
from nodes.control.codes import EventCode
from nodes.control.node_status import Counters, Health, NodeSpec, NodeStatus
from nodes.control.probes import HealthProbe, create_probe
from nodes.core.process_names import GATEWAY, LEDGER, POSTGRES
from nodes.health.status import leaders
from nodes.presentation.explain import TimelineEvent, parse_node_event
from nodes.telemetry.log_reader import SUPERVISOR_EVENTS_MAX
from nodes.telemetry.metrics import BUCKETS_MS
from nodes.web.options import ConsoleOptions, Process

PAYMENT_ROLES = (GATEWAY, "bank", POSTGRES, LEDGER)
"""The roles of the processes on which payments depend."""
_HISTORY_S = 180
_SAMPLE_INTERVAL_S = 0.9
"""A little less than the supervisor's heartbeat, so that each heartbeat gives a sample."""
_SUPERVISOR_TIMEOUT_S = 3.0
_EVENTS_MAX = 12
_FAULTS_MAX = 100
_STALE_AFTER_S = 30
"""The gateway checks the ledgers every 10 s."""


class Sample(NamedTuple):
    """The throughput and latency since the previous sample. The latencies are None if nothing was decided."""

    at: float
    committed_per_s: float
    p50_ms: float | None = None
    p99_ms: float | None = None


class Event(NamedTuple):
    """An event in the life of a node. ``event`` is an `EventCode`."""

    at: datetime
    node: str
    event: str
    text: str


class BalanceCheck(NamedTuple):
    """The gateway's latest check of the ledgers."""

    at: float
    details: str
    has_failed: bool
    unchecked: tuple[str, ...] = ()


@dataclass(slots=True)
class ObservedFault:
    """A process that is down or paused, or a network fault, whatever its cause.

    ``nodes`` are the affected nodes.
    """

    label: str
    nodes: set[str]
    started_at: float
    ended_at: float | None = None
    is_only_unresponsive: bool = False


class History:
    """The samples, faults and ledger check derived from a series of status reports. It never reads a clock."""

    def __init__(self) -> None:
        self.nodes: Nodes = []
        self.samples: deque[Sample] = deque(maxlen=_HISTORY_S)
        self.faults: deque[ObservedFault] = deque(maxlen=_FAULTS_MAX)
        self.gateway: Counters = {}
        """The counters of the gateway's leader; empty while none responds."""
        self.balance_check: BalanceCheck | None = None
        self._active: dict[str, ObservedFault] = {}
        self._have_served: set[str] = set()
        self._sampled: NodeStatus | None = None

    def observe(self, nodes: Nodes, now: float) -> None:
        """Update the history with a status report that was received at the time ``now``."""
        self.nodes = nodes
        self._track_faults(now)
        leader = next(node for node in leaders(nodes) if node.node == GATEWAY)
        self.gateway = counters = leader.counters if leader.is_responding else {}
        if counters.get("balance_check"):
            checked_at = leader.checked_at - counters["balance_check_age_ms"] / 1000
            details = counters.get("balance_check_details", "")
            unchecked = tuple(counters.get("unchecked_banks", ()))
            self.balance_check = BalanceCheck(checked_at, details, counters["balance_check_failed"], unchecked)
        if self.samples and 0 <= now - self.samples[-1].at < _SAMPLE_INTERVAL_S:
            return
        if not counters:
            self.samples.append(Sample(now, 0))
            return
        if self._sampled and leader.checked_at > self._sampled.checked_at:
            self.samples.append(_sample(self._sampled, leader, now))
        self._sampled = leader

    def judge_ledgers(self, now: float) -> str:
        """Return the state of the latest ledger check.

        The result is ``unchecked``, ``failed``, ``stale``, ``partial``, ``before-fault`` or ``balanced``.
        """
        check = self.balance_check
        if check is None or check.has_failed:
            return "failed" if check else "unchecked"
        if not self.gateway or self.gateway["balance_check_error"] or now - check.at > _STALE_AFTER_S:
            return "stale"
        if check.unchecked:
            return "partial"
        return "before-fault" if any(fault.started_at > check.at for fault in self.faults) else "balanced"

    def _track_faults(self, now: float) -> None:
        current = {}
        for node in (each for each in self.nodes if each.role in PAYMENT_ROLES):
            name, is_paused = node.name, node.is_paused
            is_recovering = name in self._active and not node.is_ready
            if is_paused or is_recovering or (name in self._have_served and not node.is_responding):
                is_unresponsive = node.state == "RUNNING" and not is_paused
                state = "paused" if is_paused else "unresponsive" if is_unresponsive else "down"
                current[name] = ObservedFault(f"{name} {state}", {node.node}, now, None, is_unresponsive)
            elif node.is_ready:
                self._have_served.add(name)
            if name in self._active and node.state in ("BACKOFF", "STARTING"):
                self._active[name].label = f"{name} down"  # it may have been paused first
                self._active[name].is_only_unresponsive = False
            for each in node.faults:
                ends = {each["source"], each["target"]} - {GATEWAY}
                current[each["id"]] = ObservedFault(each["text"], ends, now)
        for key in self._active.keys() - current.keys():
            self._active.pop(key).ended_at = now
        for key, fault in current.items():
            if self._active.setdefault(key, fault) is fault:
                self.faults.append(fault)


def _sample(earlier: NodeStatus, later: NodeStatus, now: float) -> Sample:
    old, new = earlier.counters, later.counters
    # The count of decisions is durable, but the histogram starts anew with each restart and failover.
    counts = new["durations"]
    if new["epoch"] == old["epoch"]:
        counts = [after - before for before, after in zip(old["durations"], counts, strict=True)]
    rate = max(0, new["committed"] - old["committed"]) / (later.checked_at - earlier.checked_at)
    return Sample(now, round(rate, 1), _quantile_ms(counts, 0.5), _quantile_ms(counts, 0.99))


def _quantile_ms(counts: Sequence[int], quantile: float) -> float | None:
    """Interpolate within a bucket, as Prometheus does. The last bucket counts as its lower bound."""
    rank = quantile * sum(counts)
    for count, low_ms, high_ms in zip(counts, (0, *BUCKETS_MS), (*BUCKETS_MS, BUCKETS_MS[-1]), strict=True):
        if 0 < rank <= count:
            return round(low_ms + (high_ms - low_ms) * rank / count, 1)
        rank -= count
    return None


def _parse_event(event: Message) -> Event:
    return Event(datetime.fromisoformat(event["time"]), event["node"], event["event"], event["text"])


class Monitor(History):
    """A `History` that collects its own status reports. ``get_tls`` returns the console's certificate."""

    def __init__(self, config: ConsoleOptions, get_tls: Callable[[], Tls]) -> None:
        super().__init__()
        self.events: deque[Event] = deque(maxlen=_EVENTS_MAX)
        self.timeline: deque[TimelineEvent] = deque(maxlen=SUPERVISOR_EVENTS_MAX)
        """The events that the supervisor has sent through its pipe, for the diagrams of payments."""
        self.is_supervised = False
        self._config = config
        self._get_tls = get_tls
        self._probes: dict[str, HealthProbe] = {}

    async def run(self) -> None:
        """Collect status reports until cancelled."""
        if self._config.status_fd is None:
            return await self._collect(lambda: first_to_end(self._follow_status(), self._follow_events()))
        reader = asyncio.StreamReader(limit=sys.maxsize)
        pipe, _ = await asyncio.get_running_loop().connect_read_pipe(
            lambda: asyncio.StreamReaderProtocol(reader), os.fdopen(self._config.status_fd, "rb")
        )
        with closing(pipe):
            return await self._collect(lambda: self._follow_pipe(reader))

    async def _collect(self, follow_supervisor: Callable[[], Awaitable[object]]) -> None:
        while True:
            with suppress(OSError):
                await follow_supervisor()
            self.is_supervised = False
            nodes = await asyncio.gather(*map(self._probe, self._config.processes))
            was_ready = {node.name: node.is_ready for node in self.nodes}
            for node in nodes:
                if node.is_ready != was_ready.get(node.name):
                    event = EventCode.READY if node.is_ready else EventCode.NOT_READY
                    self.events.append(Event(datetime.now().astimezone(), node.name, event, node.reason))
            self.observe(nodes, time.time())
            await asyncio.sleep(1)

    async def _follow_pipe(self, reader: asyncio.StreamReader) -> None:
        """Read reports until the pipe is closed. Raises TimeoutError if the supervisor is silent."""
        while True:
            async with asyncio.timeout(_SUPERVISOR_TIMEOUT_S):
                line = await reader.readline()
            if not line.endswith(b"\n"):
                return
            report, self.is_supervised = parse_response(line), True
            self.events.extend(map(_parse_event, report["events"][-_EVENTS_MAX:]))
            self.timeline.extend(map(parse_node_event, report["events"]))
            self.observe(read_nodes(report), time.time())

    async def _follow_status(self) -> None:
        async with asyncio.timeout(_SUPERVISOR_TIMEOUT_S) as silence:

            def on_report(report: Message) -> None:
                if not silence.expired():
                    silence.reschedule(asyncio.get_running_loop().time() + _SUPERVISOR_TIMEOUT_S)
                self.is_supervised = True
                self.observe(read_nodes(report), time.time())

            await self._follow({"do": "watch"}, on_report)

    async def _follow_events(self) -> None:
        events: deque[Event] = deque(maxlen=_EVENTS_MAX)

        def on_event(event: Message) -> None:
            events.append(_parse_event(event))
            self.events = events

        await self._follow({"do": "events", "count": _EVENTS_MAX, "follow": True}, on_event)

    async def _follow(self, request: Message, on_response: Callable[[Message], None]) -> None:
        """Pass each of the supervisor's responses to ``on_response``, until the stream ends. Raises OSError."""
        if self._config.control_socket is None:
            return
        with short_socket_path(self._config.control_socket) as address:
            reader, writer = await asyncio.open_unix_connection(address, limit=sys.maxsize)
        with closing(writer):
            writer.write(encode_request(self._config.control_socket, request))
            while (line := await reader.readline()).endswith(b"\n"):
                on_response(parse_response(line))

    async def _probe(self, process: Process) -> NodeStatus:
        role = GATEWAY if process.node == GATEWAY else "bank"
        spec = NodeSpec(process.name, role, process.address, [], replica_of=process.node)
        if spec.name not in self._probes:
            target = {"role": role, "node": spec.node, "address": spec.address}
            self._probes[spec.name] = create_probe(target, self._get_tls)
        result = await self._probes[spec.name].check()
        return Health.from_check(result).describe(spec, "REMOTE")
