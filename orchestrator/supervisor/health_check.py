"""The health checker: a helper process that polls the nodes' status for the daemon.

The daemon cannot do this itself, because a process that has loaded gRPC can deadlock when it forks (grpc#14258).
The daemon and the checker exchange JSON lines, and the checker exits at the end of its input::

    in   {"node": "HDFC", "target": {"role": "bank", "node": "HDFC", "address": "...", "instance": "..."}}
    in   {"node": "HDFC", "target": null}
    out  {"node": "HDFC", "instance": "...", "responder": "...", "health": {"is_ready": true, ...}}
    out  {"node": "HDFC", "instance": "...", "error": "...", "waited_s": 1.0}

An error includes ``is_certificate_error`` if the certificate of the node or of the checker is not currently valid.
A result with ``is_overdue`` repeats the last response of a slow node, and does not prove that the node is alive.
`nodes.control.probes` describes the targets, and performs each check. In a result, ``instance`` repeats the
instance ID of the target, and ``responder`` is the instance ID that the node returned.
"""

import asyncio
import json
import re
import sys
import time
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path

import click
import uvloop

from interbank.deadlines import DEFAULT_PAYMENT_TIMEOUT_S, deadlines, scale_deadlines
from interbank.names import PeerKind
from interbank.tls import Tls, TlsFiles, load_tls
from nodes.common.errors import print_error
from nodes.common.file_watch import POLL_INTERVAL_S, FileWatch
from nodes.common.polling import until_tick_s
from nodes.common.tasks import cancel_all
from nodes.common.waiting import backoff_s
from nodes.control.client import Message
from nodes.control.probes import create_probe
from nodes.security.tls import diagnose_certificate, reload_server_tls

_STARTUP_INTERVAL_PER_NODE_S = 0.0125
"""The shortest interval between the checks of a starting node, for each node in the cluster."""
_VALIDITY_ERROR = re.compile("certificate (has expired|is not yet valid)")
"""In the words of OpenSSL and BoringSSL."""


class _OperatorCredentials:
    """The operator's certificate, reloaded when its files change."""

    def __init__(self, files: TlsFiles) -> None:
        self._tls = load_tls(files, kind=PeerKind.OPERATOR)
        self._watch = FileWatch(print_error)
        self._watch.add(self._reload, *files.paths)
        self._next_poll_s = 0.0

    def current(self) -> Tls:
        """Return the certificate that is in force."""
        if time.monotonic() >= self._next_poll_s:  # once for the checks of all nodes
            self._next_poll_s = time.monotonic() + POLL_INTERVAL_S
            self._watch.poll()
        return self._tls

    def _reload(self) -> None:
        self._tls = reload_server_tls(self._tls)


def has_started(role: str, health: Message, targets: Iterable[Message]) -> bool:
    """Return whether a node is ready and, if it is the gateway, can use every bank among ``targets``."""
    counters = health["counters"]
    usable = {bank["name"] for bank in counters.get("banks", ()) if bank["is_connected"]}
    usable -= set(counters.get("opening_banks", ()))
    banks = (target["node"] for target in targets if target["role"] == "bank")
    return bool(health["is_ready"]) and (role != "gateway" or usable.issuperset(banks))


async def _poll(node: str, targets: Mapping[str, Message], get_tls: Callable[[], Tls], interval_s: float) -> None:
    target = targets[node]
    probe = create_probe(target, get_tls)
    since_s, has_responded, is_starting, connected_at = time.monotonic(), False, True, 0.0
    try:
        while True:
            started_s = time.monotonic()
            result = await probe.check()
            result["waited_s"] = round(time.monotonic() - started_s, 3)
            if "error" in result:
                if problem := diagnose_certificate(get_tls()):
                    result["error"] = f"the health check cannot connect as the operator, because {problem}"
                result["is_certificate_error"] = bool(problem or _VALIDITY_ERROR.search(result["error"]))
            elif is_starting:
                if not has_responded:  # The node's imports are over, so it will probably be ready soon.
                    since_s, has_responded = started_s, True
                is_starting = not has_started(target["role"], result["health"], targets.values())
            if (health := result.get("health")) and health["counters"].get("gateway_is_connected"):
                health["connected_at"] = connected_at = connected_at or health["checked_at"]
            else:
                connected_at = 0.0
            sys.stdout.write(json.dumps({"node": node, "instance": target["instance"], **result}) + "\n")
            sys.stdout.flush()
            startup_pause_s = backoff_s(since_s, _STARTUP_INTERVAL_PER_NODE_S * len(targets), interval_s)
            pause_s = startup_pause_s if is_starting and startup_pause_s < interval_s else until_tick_s(interval_s)
            await asyncio.sleep(min(pause_s, started_s + interval_s - time.monotonic()))
    finally:
        await probe.aclose()


async def _run(get_tls: Callable[[], Tls], interval_s: float) -> None:
    stdin = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(stdin), sys.stdin)
    tasks: dict[str, asyncio.Task[None]] = {}
    targets: dict[str, Message] = {}
    while line := await stdin.readline():
        message = json.loads(line)
        node, target = message["node"], message["target"]
        if node in tasks:
            tasks.pop(node).cancel()
            del targets[node]
        if target is not None:
            targets[node] = target
            tasks[node] = asyncio.create_task(_poll(node, targets, get_tls, interval_s))
    await cancel_all(*tasks.values())


@click.command()
@click.option(
    "--ca",
    type=Path,
    required=True,
    help="A PEM file with the certificates of the trusted certificate authorities.",
)
@click.option(
    "--certificate",
    type=Path,
    required=True,
    help="The operator's certificate, as a PEM file. The health checker presents it to the nodes.",
)
@click.option(
    "--key", type=Path, required=True, help="The private key for the operator's certificate, as a PEM file."
)
@click.option(
    "--interval",
    "interval_s",
    default=1.0,
    help="The number of seconds between two health checks of the same node. The default is 1.",
)
@click.option(
    "--payment-timeout",
    default=DEFAULT_PAYMENT_TIMEOUT_S,
    help="The cluster's payment timeout, in seconds. The deadlines of the health checks grow in proportion to it.",
)
def main(ca: Path, certificate: Path, key: Path, interval_s: float, payment_timeout: float) -> None:
    """Check the health of the nodes that are listed on standard input, and print each result as JSON.

    The supervisor starts this program to detect nodes that have stopped responding.
    """
    scale_deadlines(payment_timeout)
    # A slow handshake is not abandoned either, for as long as a node's server would continue it.
    deadlines.connect_s = deadlines.attempt_s
    uvloop.run(_run(_OperatorCredentials(TlsFiles(ca, certificate, key)).current, interval_s))


if __name__ == "__main__":
    main()
