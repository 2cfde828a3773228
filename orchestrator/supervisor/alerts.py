"""Sends the problems that `cluster status` shows to the operator's alert services, and sends the heartbeat.

The daemon checks the status that it already has, and starts an `alert_sender` only if there is something to send.
Each service has an outbox of its own, so a service that is down neither delays nor repeats another's messages.
Delivery is at least once: a message is repeated if the daemon dies between sending it and recording that.

To announce a new problem, add a warning to the status. Nothing here needs to change. Waiting proposals are
announced separately, because they do not make the cluster unhealthy.
"""

import asyncio
import json
import signal
import socket
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from datetime import datetime
from pathlib import Path
from zoneinfo import ZoneInfo

from nodes.common.files import atomic_write
from nodes.common.lock import is_held
from nodes.common.polling import until_tick_s
from nodes.control.client import Nodes
from nodes.control.codes import EventCode
from nodes.control.node_status import NodeStatus
from nodes.health.status import Problem, find_problems, gateway_counters
from nodes.telemetry.warning_codes import NodeWarning, WarningCode
from orchestrator.config.alert_urls import AlertUrl, AlertUrls, read_alert_urls
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.errors import DECLINED
from orchestrator.supervisor.alert_rules import (
    PROPOSAL_NOTICE,
    START_FAILED,
    STATUS_UNKNOWN,
    History,
    Line,
    Notices,
    describe,
    describe_subject,
    find_news,
    review,
    review_proposals,
    shorten_outbox,
)
from orchestrator.supervisor.events import RecordEvent
from orchestrator.supervisor.process import module_command, run_command

_CHECK_INTERVAL_S = 4.0
_HEARTBEAT_INTERVAL_S = 300.0
_RETRY_DELAY_MAX_S = 600.0
_CRASHES_PER_ALERT = 3
_FAILED_STARTS_PER_ALERT = 5
_STATE_BYTES = 64 * 1024
"""The state file is padded to this size, so that it can be overwritten when its disk is full."""


@dataclass(frozen=True, slots=True)
class AlertSettings:
    """What the daemon needs to know of cluster.yaml in order to send alerts. It contains no secret."""

    urls_file: str
    cluster_name: str
    time_zone: str
    after_s: float


@dataclass(slots=True)
class _Channel:
    """The state of the deliveries to one URL."""

    told: list[Problem] = field(default_factory=list)
    """The alerts whose beginning has entered the outbox, and whose end has not."""
    outbox: list[Line] = field(default_factory=list)
    error: str = ""
    failures: int = 0
    wait_s: float = 0.0
    """The time until the next attempt."""


async def deliver(url: AlertUrl, title: str = "", body: str = "") -> str:
    """Send one message or heartbeat. Return the cause of a failure, which contains no secret, or ``""``."""
    request = json.dumps({"kind": url.kind, "url": url.url, "title": title, "body": body}).encode()
    code, lines = await run_command(module_command("orchestrator.supervisor.alert_sender"), stdin=request)
    if code == DECLINED and lines:
        return lines[-1]
    return {0: "", -signal.SIGALRM: "the service did not respond"}.get(code, "the sending process failed")


def locate(folder: ClusterFolder) -> str:
    """Return the words that tell the reader of a message where the cluster is."""
    return f"in {folder.root} on {socket.gethostname()}"


class Alerter:
    """Keeps the history of each problem and the outbox of each service, and saves both for the next daemon."""

    def __init__(self, settings: AlertSettings, folder: ClusterFolder, record_event: RecordEvent) -> None:
        self._settings = settings
        self._folder = folder
        self._record_event = record_event
        self._urls = AlertUrls()
        self._histories: dict[Problem, History] = {}
        self._notices = Notices()
        self._channels: dict[str, _Channel] = {}
        self._heartbeats: dict[str, _Channel] = {}
        self._sending: set[str] = set()
        self._is_saved = False
        with suppress(OSError, ValueError, TypeError, KeyError):  # At worst, current alerts are sent again.
            state = json.loads(folder.alert_state.read_bytes())
            histories = {Problem(*problem): History(**history) for problem, history in state["histories"]}
            for key, channel in state["channels"].items():
                told = [Problem(*problem) for problem in channel["told"]]
                outbox = [Line.load(line, told) for line in channel["outbox"]]
                self._channels[key] = _Channel(**{**channel, "told": told, "outbox": outbox})
            self._histories, self._notices = histories, Notices(**state.get("notices", {}))
        self._read_urls()

    async def run(self, describe_nodes: Callable[[], Nodes]) -> None:
        """Check the nodes and send what is due, until the task is cancelled."""
        interval_s = min(_CHECK_INTERVAL_S, self._settings.after_s)
        unsteady_s = self._settings.after_s / _CRASHES_PER_ALERT
        async with asyncio.TaskGroup() as group:
            while True:
                await asyncio.sleep(until_tick_s(interval_s))
                self._read_urls()
                nodes = describe_nodes()
                silent = {node.node for node in nodes} - {node.node for node in nodes if node.is_responding}
                try:
                    problems = list(find_problems(nodes, unsteady_s=unsteady_s))
                except Exception:  # A report from another host must not be able to stop the daemon.
                    problems, silent = [STATUS_UNKNOWN], {node.node for node in nodes}
                self._check_proposals(gateway_counters(nodes).get("newest_proposal_us"), interval_s)
                self._check(problems, silent, interval_s)
                for url in self._take_due_messages():
                    group.create_task(self._send_outbox(url))
                for url in self._take_due_heartbeats():
                    group.create_task(self._send_heartbeat(url))

    async def count_failed_start(self) -> None:
        """Count one failed start of the daemon, and send what is then due."""
        silent = {problem.node for problem in self._histories}
        self._check([START_FAILED], silent, self._settings.after_s / _FAILED_STARTS_PER_ALERT)
        if self._save():  # Otherwise each of the endless attempts to start would send the same message.
            await asyncio.gather(*map(self._send_outbox, self._take_due_messages()))

    def complete(self, gateway: NodeStatus) -> NodeStatus:
        """Add at most one warning about the alerts, and one about the heartbeat, to the status of the gateway."""
        path, warnings = self._settings.urls_file, list(gateway.warnings)
        if self._urls.error:
            warnings.append(NodeWarning(WarningCode.ALERTS_FAILING, self._urls.error))
        for code, what, urls, channels in (
            (WarningCode.ALERTS_FAILING, "alerts", () if self._urls.error else self._urls.send_to, self._channels),
            (WarningCode.HEARTBEAT_FAILING, "the heartbeat", self._urls.heartbeats, self._heartbeats),
        ):
            if lines := [f"line {url.line} ({why})" for url in urls if (why := channels[url.fingerprint].error)]:
                text = f"cannot send {what} to the URL in {' and '.join(lines)} of {path}"
                warnings.append(NodeWarning(code, f"{text}: correct that, and run `cluster alerts test`"))
        return replace(gateway, warnings=warnings)

    def _read_urls(self) -> None:
        """Apply any edit of the file. While it has an error, no service's state is discarded."""
        urls = read_alert_urls(Path(self._settings.urls_file))
        if urls.error and not urls.send_to:
            urls = replace(self._urls, error=urls.error)  # The former URLs can still announce that error.
        self._urls = urls
        self._channels = (self._channels if urls.error else {}) | {
            url.fingerprint: self._channels.get(url.fingerprint, _Channel()) for url in urls.send_to
        }
        # The first heartbeat waits, so that a daemon which keeps being killed does not appear to be alive.
        self._heartbeats = {
            url.fingerprint: self._heartbeats.get(url.fingerprint, _Channel(wait_s=self._settings.after_s))
            for url in urls.heartbeats
        }

    def _check(self, problems: Collection[Problem], silent_nodes: Collection[str], elapsed_s: float) -> None:
        before, after_s = self._histories, self._settings.after_s
        self._histories = review(before, problems, silent_nodes, elapsed_s=elapsed_s, after_s=after_s)
        self._is_saved &= before.keys() == self._histories.keys()
        for channel in (*self._channels.values(), *self._heartbeats.values()):
            channel.wait_s = max(0.0, channel.wait_s - elapsed_s)
        for channel in self._channels.values():
            begun, ended = find_news(self._histories, channel.told, is_failing=bool(channel.error))
            for problem in begun:
                self._post(channel, Line(describe(problem, has_ended=False), problem))
            for problem in ended:
                self._post(channel, Line(describe(problem, has_ended=True)))
            channel.told = [problem for problem in (*channel.told, *begun) if problem not in ended]
        if not self._is_saved:
            self._save()

    def _check_proposals(self, newest_us: int | None, elapsed_s: float) -> None:
        self._notices, is_due = review_proposals(
            self._notices, newest_us, elapsed_s=elapsed_s, after_s=self._settings.after_s
        )
        for channel in self._channels.values():
            # While a service is down, repeated notices must not push the problems out of its outbox.
            if is_due and not any(line.is_notice for line in channel.outbox):
                self._post(channel, Line(PROPOSAL_NOTICE, is_notice=True))

    def _post(self, channel: _Channel, line: Line) -> None:
        now = datetime.fromtimestamp(time.time(), ZoneInfo(self._settings.time_zone))
        channel.outbox.append(line._replace(text=f"{now:%Y-%m-%d %H:%M %Z} {line.text}"))
        self._is_saved = False

    def _take_due_messages(self) -> list[AlertUrl]:
        return self._take([url for url in self._urls.send_to if self._channels[url.fingerprint].outbox])

    def _take_due_heartbeats(self) -> list[AlertUrl]:
        """Withhold the heartbeat while an alert reaches nobody, so that the heartbeat's monitor raises one."""
        errors = [self._channels[url.fingerprint].error for url in self._urls.send_to]
        is_unheard = all(errors) if errors else any(history.is_firing for history in self._histories.values())
        return [] if is_unheard else self._take(self._urls.heartbeats)

    def _take(self, urls: Collection[AlertUrl]) -> list[AlertUrl]:
        due = [url for url in urls if url.fingerprint not in self._sending and not self._channel(url).wait_s]
        self._sending.update(url.fingerprint for url in due)
        return due

    def _channel(self, url: AlertUrl) -> _Channel:
        return (self._heartbeats if url.kind == "heartbeat" else self._channels)[url.fingerprint]

    async def _send_outbox(self, url: AlertUrl) -> None:
        channel = self._channel(url)
        channel.outbox = shorten_outbox(channel.outbox, channel.told)
        lines, title = [line.text for line in channel.outbox], describe_subject(self._histories, channel.told)
        advice = f"For details and advice, run `cluster status` {locate(self._folder)}."
        body = [*lines, "", advice]
        if all(line.is_notice for line in channel.outbox):
            title, body = "a proposal is waiting", lines
        error = await deliver(url, f"{self._settings.cluster_name}: {title}", "\n".join(body))
        if not error:
            del channel.outbox[: len(lines)]
            for line in lines:
                self._record_event("", EventCode.ALERT, f"sent to the URL in line {url.line}: {line}")
        self._finish(url, channel, error, 0.0)
        self._save()

    async def _send_heartbeat(self, url: AlertUrl) -> None:
        channel = self._channel(url)
        self._finish(url, channel, await deliver(url), _HEARTBEAT_INTERVAL_S)

    def _finish(self, url: AlertUrl, channel: _Channel, error: str, pause_s: float) -> None:
        self._sending.remove(url.fingerprint)
        if error and error != channel.error:
            self._record_event("", EventCode.ALERT, f"cannot send to the URL in line {url.line}: {error}")
        channel.error, channel.failures = error, channel.failures + 1 if error else 0
        backoff_s = self._settings.after_s / 4 * 2 ** min(channel.failures, 20)
        channel.wait_s = min(backoff_s, _RETRY_DELAY_MAX_S) if error else pause_s

    def _save(self) -> bool:
        """Write the state file, and return whether that succeeded. If not, the next check tries again."""
        state = {
            "settings": asdict(self._settings),
            "histories": [(problem, asdict(history)) for problem, history in self._histories.items()],
            "notices": asdict(self._notices),
            "channels": {key: asdict(channel) for key, channel in self._channels.items()},
        }
        path, content = self._folder.alert_state, json.dumps(state).encode().ljust(_STATE_BYTES)
        self._is_saved = False
        if not path.parent.exists():  # The cluster's directory has been moved, and must not be created again.
            return False
        with suppress(OSError):
            try:
                atomic_write(path, content)
            except OSError:
                with path.open("r+b") as file:
                    file.write(content)
                    file.truncate()
            self._is_saved = True
        return self._is_saved


def report_failed_start(folder: ClusterFolder) -> None:
    """Count a failure of `up --foreground`, which a service manager repeats, and send an alert after a few.

    The settings are those of the last daemon, because the cause may be an invalid cluster.yaml.
    """
    with suppress(OSError, ValueError, TypeError, KeyError):
        settings = AlertSettings(**json.loads(folder.alert_state.read_bytes())["settings"])
        if not is_held(folder.supervisor_lock):
            asyncio.run(Alerter(settings, folder, lambda *_: None).count_failed_start())
