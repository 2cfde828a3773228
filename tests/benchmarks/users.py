"""``make bench-users``: what a million users cost an operator's commands, and the gateway's start and memory."""

import json
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from statistics import median

import click
from click.testing import CliRunner

from interbank import Unauthenticated
from interbank.v1.admin_pb2 import ApplyBanksRequest
from nodes.security.passwords import hash_password
from orchestrator.chaos.harness.cluster import ClusterHandle, ClusterSpec, TempCluster, poll
from orchestrator.cli.users import user
from orchestrator.config.files import atomic_write
from orchestrator.ops.admin_client import connect_gateway
from orchestrator.output.errors import CommandError
from orchestrator.proxy.addresses import GATEWAY
from tests.benchmarks.slices import audit, errors_as_messages, peak_rss_mb, restart_gateway
from tests.benchmarks.table import format_table, judge

_BANKS = "BANK01", "BANK02"
_CHANGE_TARGET_S, _START_TARGET_S, _MEMORY_TARGET_MB = 1, 5, 300
_TIMEOUT_S = 3600


def _time(action: Callable[[], object]) -> float:
    started_s = time.perf_counter()
    action()
    return time.perf_counter() - started_s


def _line(title: str, value: float, target: float | None = None) -> list[str]:
    click.echo(f"{title}: {value:,.2f}", err=True)
    return [title, f"{value:,.2f}", judge(value, target, is_maximum=True) if target else ""]


def _write_users(cluster: ClusterHandle, count: int) -> None:
    customer = {"role": "customer", "password_hash": hash_password(cluster.password)}
    lines = (
        json.dumps({"name": f"user-{number}", **customer, "accounts": {_BANKS[number % 2]: "10.00"}})
        for number in range(count)
    )
    cluster.config.users.write_text('{"users": [\n' + ",\n".join(lines) + "\n]}\n")


def _up(cluster: ClusterHandle) -> None:
    cluster.run("up", "--wait", f"{_TIMEOUT_S}s", timeout_s=_TIMEOUT_S)


def _gateway_mb(cluster: ClusterHandle) -> float:
    return max(peak_rss_mb(node["pid"]) for node in cluster.nodes().values() if node["node"] == GATEWAY)


def _run_user_command(cluster: ClusterHandle, *arguments: str) -> None:
    """Run `cluster user` in this process, so that its time has no start of Python in it."""
    options = "--file", str(cluster.folder.config)
    done = CliRunner().invoke(user, [*arguments, *options], input=cluster.password, catch_exceptions=False)
    if done.exit_code:
        raise CommandError(done.output)


def _add_and_disable(cluster: ClusterHandle, name: str) -> tuple[float, float]:
    """Return the seconds of each command. Raises `CommandError` unless it is then in force."""
    add_s = _time(partial(_run_user_command, cluster, "add", name, "--account", f"{_BANKS[0]}=5"))
    with cluster.connect(name) as client:
        if [each.posted_minor for each in client.balances().balances] != [500]:
            raise CommandError(f"the account of {name} is not open")
        disable_s = _time(partial(_run_user_command, cluster, "disable", name))
        try:
            client.balances()
        except Unauthenticated:
            return add_s, disable_s
    raise CommandError(f"{name} is disabled, but still has a session")


def _edit_one_line(cluster: ClusterHandle) -> None:
    """Disable a user in users.json, and return once the supervisor has applied that."""
    path, entry = cluster.config.users, b'"name": "user-0",'
    atomic_write(path, path.read_bytes().replace(entry, entry + b' "disabled": true,'))
    with connect_gateway(cluster.config) as gateway:
        applied = partial(gateway.apply_banks, ApplyBanksRequest(currency="INR", actor="bench", dry_run=True))
        before = applied().users_digest
        poll(lambda: applied().users_digest not in ("", before), _TIMEOUT_S)
        if not gateway.list_users(prefix="user-0", page_size=1).users[0].is_disabled:
            raise CommandError("the edit of users.json is not in force")


def _measure(cluster: ClusterHandle, rounds: int) -> Iterator[list[str]]:
    yield _line("first `cluster up`, with the first apply and the accounts, s", _time(partial(_up, cluster)))
    yield _line("peak MB of the gateway, with the first apply", _gateway_mb(cluster), _MEMORY_TARGET_MB)
    adds, disables = zip(*(_add_and_disable(cluster, f"new-{number}") for number in range(rounds)), strict=True)
    yield _line("`user add`, s", median(adds), _CHANGE_TARGET_S)
    yield _line("`user disable`, s", median(disables), _CHANGE_TARGET_S)
    starts = [_time(partial(restart_gateway, cluster)) for _ in range(rounds)]
    yield _line("start of the gateway, s", median(starts), _START_TARGET_S)
    cluster.restore_service()
    yield _line("apply of a one-line edit, s", _time(partial(_edit_one_line, cluster)))
    cluster.down()
    yield _line("later `cluster up`, s", _time(partial(_up, cluster)))
    yield _line("peak MB of the gateway, after that start", _gateway_mb(cluster), _MEMORY_TARGET_MB)


@click.command(context_settings={"show_default": True})
@click.option("--users", type=click.IntRange(1), default=1_000_000, help="The users, each with one account.")
@click.option("--replicas", type=click.IntRange(0), default=0, help="Of each node, on PostgreSQL; 0 for SQLite.")
@click.option("--rounds", type=click.IntRange(1), default=3, help="The number of changes, and of starts.")
@click.option("--scratch", type=click.Path(path_type=Path), default="/var/tmp", help="Where to put the cluster.")
@errors_as_messages()
def main(users: int, replicas: int, rounds: int, scratch: Path) -> None:
    """Print the times and the gateway's peak memory in Markdown, then audit the cluster."""
    with TempCluster(ClusterSpec(_BANKS, {}, replicas=replicas), scratch) as cluster:
        _write_users(cluster, users)
        click.echo(format_table(["", f"{users:,} users", "target"], _measure(cluster, rounds)))
        click.echo(f"\nThe changes and the start are medians of {rounds} rounds.")
        click.echo(audit(cluster, users + rounds), err=True)


if __name__ == "__main__":
    main()
