"""The section that compares the backups and the rehearsal with those of another checkout."""

import resource
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import replace
from statistics import median

import psutil

from nodes.core.process_names import GATEWAY
from tests.benchmarks.growth.figures import Figure, Settings, format_number
from tests.benchmarks.growth.operating import BACKUP, REHEARSAL, WEEKLY_BACKUP
from tests.benchmarks.growth.shop import TIMEOUT_S, History
from tests.benchmarks.slices import node_pids

_TARGET = 0.5
"""It is relative to release 4.0."""


def compare_backups(_: Sequence[History], settings: Settings) -> Iterator[Figure]:
    """Report the median ratio of alternating rounds. Both checkouts run on copies of the other one's history."""
    for baseline in settings.baselines:
        contestants, pairs_s = [replace(baseline, checkout=None), baseline], defaultdict(list)
        for number in range(settings.rounds):
            costs_s = {it.checkout: _time_operations(it) for it in contestants[:: -1 if number % 2 else 1]}
            for title, our_s in costs_s[None].items():
                pairs_s[title].append((our_s, costs_s[baseline.checkout][title]))
        for title, pairs in pairs_s.items():
            ours, theirs = (format_number(median(times_s)) for times_s in zip(*pairs, strict=True))
            ratio, note = median(our_s / their_s for our_s, their_s in pairs), f"{ours} against {theirs} s."
            yield Figure(f"{title} relative to the baseline", baseline.payments, ratio, note, at_most=_TARGET)


def _time_operations(history: History) -> dict[str, float]:
    """Return each operation's duration, and the CPU time of its command and of the nodes that it reads."""
    costs_s = {}
    with history.serving() as shop:
        first, second = (str(shop.folder.root.with_name(name)) for name in ("first", "second"))
        nodes = [
            psutil.Process(pid) for name, pid in node_pids(shop).items() if name in (GATEWAY, *shop.config.banks)
        ]
        for operation, read, arguments in (
            (BACKUP, nodes, ("backup", first, "--from-scratch")),
            (WEEKLY_BACKUP, nodes, ("backup", second, "--previous", first, "--full-audit")),
            (REHEARSAL, [], ("recover", "--yes", "--backup", second, "--rehearse")),
        ):
            started_s, cpu_s = time.monotonic(), _cpu_s(read)
            shop.run(*arguments, timeout_s=TIMEOUT_S)
            costs_s[f"{operation}: duration"] = time.monotonic() - started_s
            costs_s[f"{operation}: CPU time"] = _cpu_s(read) - cpu_s
    return costs_s


def _cpu_s(nodes: Sequence[psutil.Process]) -> float:
    commands = resource.getrusage(resource.RUSAGE_CHILDREN)
    return commands.ru_utime + commands.ru_stime + sum(sum(node.cpu_times()[:2]) for node in nodes)
