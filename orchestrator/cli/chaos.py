"""`cluster chaos`: inject faults into nodes and links, crash processes at failpoints, and run whole experiments.

A command that injects a fault for a time holds its lease: when the command exits for any reason, the supervisor
heals the fault.
"""

import json
import os
import re
import secrets
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from interbank.names import fold_node, fold_user, match_name
from orchestrator.cli.options import (
    DURATION,
    FILE,
    Duration,
    Group,
    complete_node,
    folder_option,
    output_option,
    report_option,
    require_folder,
    require_password,
    scratch_option,
)
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.console import print_result, render_table
from orchestrator.output.errors import FAILED, OK
from orchestrator.output.formats import pluralize
from orchestrator.proxy.faults import ANY, SHIFT_UNITS_S, FaultKind
from orchestrator.supervisor.control import (
    RESPONSE_TIMEOUT_S,
    SupervisorNotRunning,
    fetch_nodes,
    find_process,
    send_command,
    stream_command,
)

if TYPE_CHECKING:
    from orchestrator.chaos.nemesis import Schedule
    from orchestrator.chaos.run import RunResult

_SHIFT_MAX_DAYS = 3650

_node_argument = click.argument("node", type=fold_node, shell_complete=complete_node)


@click.group(cls=Group)
def chaos() -> None:
    """Inject faults into nodes and the network between them.

    \b
    Examples:
      cluster chaos kill HDFC           SIGKILL; the supervisor restarts it
      cluster chaos pause gateway       paused until it counts as hung, then killed and restarted
      cluster chaos pause SBI --hold    paused until it is resumed
      cluster chaos resume SBI
      cluster chaos crash gateway --at gateway.decision.before-dispatch
      cluster chaos cut 'HDFC->gateway' --for 20s     network faults need `profile: test`
      cluster chaos clock gateway --by 40d            so does a wrong clock
      cluster chaos run --for 60s --report report     all faults in a new cluster, with a verdict
    """


# -- nodes ----------------------------------------------------------------------------


@chaos.command()
@_node_argument
@output_option
@folder_option
def kill(*, node: str, output: str, folder: ClusterFolder) -> None:
    """Kill NODE with SIGKILL; the supervisor restarts it.

    NODE may also be one replica, postgres for the supervised database, or an example ledger such as HDFC-ledger.
    A node with replicas means its leader.

    \b
    Examples:
      cluster chaos kill HDFC
      cluster chaos kill gateway-2
    """
    node = find_process(folder.control_socket, node)
    send_command(folder.control_socket, {"do": "kill", "node": node})
    print_result(output, f"{node} was killed; see it come back with `cluster status -w`", node=node, done="killed")


@chaos.command()
@_node_argument
@click.option("--hold", is_flag=True, help="Keep it paused until `chaos resume`, even after it counts as hung.")
@click.option("--for", "for_s", type=DURATION, help="Resume it after this time, or when this command exits.")
@output_option
@folder_option
def pause(*, node: str, hold: bool, for_s: float | None, output: str, folder: ClusterFolder) -> None:
    """Pause NODE, like a machine that is swapping or a virtual machine that is being moved.

    NODE is named as in `chaos kill`.

    \b
    Examples:
      cluster chaos pause gateway
      cluster chaos pause SBI --hold
      cluster chaos pause SBI --for 3s
    """
    if hold and for_s is not None:
        raise click.UsageError("give --hold or --for, not both")
    node = find_process(folder.control_socket, node)
    if for_s is None:
        send_command(folder.control_socket, {"do": "pause", "node": node, "hold": hold})
        end = f"`cluster chaos resume {node}` resumes it" if hold else "it will count as hung, and be restarted"
        print_result(output, f"{node} is paused; {end}", node=node, done="paused", is_held=hold)
        return
    message = f"{node} is paused for {for_s:g} s; Ctrl-C resumes it"
    request = {"do": "pause", "node": node, "for_s": for_s}
    _hold_lease(folder, request, lambda _: print_result(output, message, node=node, done="paused", for_s=for_s))
    print_result(output, f"{node} continues", node=node, done="resumed")


@chaos.command()
@_node_argument
@output_option
@folder_option
def resume(*, node: str, output: str, folder: ClusterFolder) -> None:
    """Resume NODE after a pause. A node with replicas means all of them.

    \b
    Examples:
      cluster chaos resume SBI
    """
    socket = folder.control_socket
    names = [each["name"] for each in fetch_nodes(socket) if each["node"] == node]
    names = names or [node := find_process(socket, node)]
    if sum(send_command(socket, {"do": "resume", "node": name})["done"] for name in names):
        print_result(output, f"{node} continues", node=node, done="resumed")
    else:
        print_result(output, f"{node} was not paused", node=node, done="nothing")


def _parse_shift(text: str) -> float:
    """Return the seconds in a duration that may have a sign, and may be in days."""
    match = re.fullmatch(r"([+-]?[0-9]{1,6}(?:\.[0-9]{1,3})?)([smhd])", text)
    shift_s = float(match[1]) * SHIFT_UNITS_S[match[2]] if match else 0.0
    if not 0 < abs(shift_s) <= _SHIFT_MAX_DAYS * SHIFT_UNITS_S["d"]:
        raise ValueError(f"{text!r} is not a shift of up to {_SHIFT_MAX_DAYS} days; write it like 40d, 90s or -1h")
    return shift_s


@chaos.command()
@_node_argument
@click.option(
    "--by", "shift_s", type=_parse_shift, metavar="DURATION", required=True, help="Such as 40d; -1h is backwards."
)
@click.option("--for", "for_s", type=DURATION, default="30s", show_default=True, help="How long the fault lasts.")
@output_option
@folder_option
def clock(*, node: str, shift_s: float, for_s: float, output: str, folder: ClusterFolder) -> None:
    """Set the clock of NODE forwards or backwards. The cluster must have `profile: test` in cluster.yaml.

    NODE is the gateway, a bank, api, console, or one replica. A node with replicas means its leader. The clock
    stays wrong if the process restarts. It is corrected after the given time, with `cluster chaos heal`, or when
    this command exits for any reason.

    \b
    Examples:
      cluster chaos clock gateway --by 40d
      cluster chaos clock HDFC --by -1h --for 10s
    """
    node = find_process(folder.control_socket, node)
    _inject(folder, output, for_s, kind=FaultKind.CLOCK, source=node, target=node, shift_s=shift_s)


def _inject(folder: ClusterFolder, output: str, for_s: float, **fields: object) -> None:
    """Hold the lease of the `Fault` with these fields, and report its beginning and its end."""

    def announce(fault: dict[str, Any]) -> None:
        message = f"{fault['id']} {fault['text']}, for {for_s:g} s; Ctrl-C heals it"
        print_result(output, message, fault=fault, done="injected")

    fields["owner"] = f"chaos {fields['kind']}, process {os.getpid()}"
    fault = _hold_lease(folder, {"do": "inject", "fault": fields, "for_s": for_s}, announce)
    print_result(output, f"healed: {fault['text']}", fault=fault, done="healed")


def _hold_lease(
    folder: ClusterFolder, request: dict[str, Any], on_granted: Callable[[dict[str, Any]], None]
) -> dict[str, Any]:
    """Send a request for a leased fault, and return the supervisor's first response once the fault has ended."""
    responses = stream_command(folder.control_socket, request, timeout_s=RESPONSE_TIMEOUT_S)
    if (first := next(responses, None)) is None:
        raise SupervisorNotRunning("the supervisor exited before it responded")
    on_granted(first)
    for _ in responses:
        pass
    return first


# -- links ----------------------------------------------------------------------------


def _parse_direction(_: click.Context, __: click.Parameter, value: str) -> tuple[str, str]:
    source, arrow, target = value.partition("->" if "->" in value else ":")
    if not (source and arrow and target):
        # Without quotes, the user's shell takes the > as a redirection.
        raise click.BadParameter(f"{value!r} is not A->B: quote it, as in 'HDFC->gateway', or write HDFC:gateway")
    return fold_node(source), fold_node(target)


def _add_link_command(kind: FaultKind, summary: str, example: str, *options: click.Option) -> None:
    """Add the command for one kind of network fault. The ``options`` are named as the fields of its `Fault`."""
    help_text = f"""{summary}

    A and B are gateway, client, the name of a bank, or *. A->B is what A sends to B, on every connection between
    the two, whoever opened it. Quote the arrow, or write A:B. The fault ends after the given time, with
    `cluster chaos heal`, or when this command exits for any reason.

    \b
    Examples:
      cluster chaos {kind} {example}
    """

    @chaos.command(kind.value, help=help_text, params=list(options))
    @click.argument("direction", metavar="A->B", callback=_parse_direction)
    @click.option(
        "--for", "for_s", type=DURATION, default="30s", show_default=True, help="How long the fault lasts."
    )
    @output_option
    @folder_option
    def inject(
        *, direction: tuple[str, str], for_s: float, output: str, folder: ClusterFolder, **amounts: float
    ) -> None:
        source, target = direction
        _inject(folder, output, for_s, kind=kind, source=source, target=target, **amounts)


_add_link_command(
    FaultKind.DELAY,
    "Delay what A sends to B.",
    "HDFC:gateway --by 200ms --jitter 50ms",
    click.Option(["--by", "delay_s"], type=DURATION, default="200ms", show_default=True, help="The delay."),
    click.Option(
        ["--jitter", "jitter_s"], type=DURATION, default=0.0, help="Additional random delay, up to this."
    ),
)
_add_link_command(
    FaultKind.DROP,
    "Drop packets from A to B, which TCP then retransmits.",
    "gateway:SBI --rate 20 --for 1m",
    click.Option(
        ["--rate", "loss"], type=click.FloatRange(0, 100, min_open=True), default=10.0, show_default=True,
        callback=lambda _, __, percent: percent / 100, help="Percentage of packets to drop.",
    ),
)  # fmt: skip
_add_link_command(
    FaultKind.LIMIT,
    "Limit the bandwidth from A to B.",
    "client:gateway --to 4",
    click.Option(
        ["--to", "bytes_per_s"], type=click.FloatRange(1), default=16.0, show_default=True,
        callback=lambda _, __, kib_per_s: kib_per_s * 1024, help="The limit in KiB per second.",
    ),
)  # fmt: skip
_add_link_command(
    FaultKind.CUT, "Block everything from A to B, but nothing from B to A.", "'HDFC->gateway' --for 20s"
)
_add_link_command(
    FaultKind.PARTITION, "Block everything between A and B, in both directions.", "'gateway->*' --for 10s"
)
_add_link_command(
    FaultKind.RESET, "Reset each connection in the middle of what A sends to B.", "client:gateway --for 5s"
)


@chaos.command()
@output_option
@folder_option
def ls(*, output: str, folder: ClusterFolder) -> None:
    """Show the active faults, how long each will last, and which nodes are paused.

    \b
    Examples:
      cluster chaos ls
      cluster chaos ls -o json
    """
    nodes = fetch_nodes(folder.control_socket)
    faults = list({fault["id"]: fault for node in nodes for fault in node["faults"]}.values())
    paused = {node["name"]: node["reason"] for node in nodes if node["reason"].startswith("paused")}
    if output == "json":
        click.echo(json.dumps({"faults": faults, "paused": list(paused)}, indent=2))
        return
    if not faults and not paused:
        click.echo("no faults are active", err=True)
    for line in render_table([(f["id"], f["text"], f"{f['left_s']:.1f} s left", f["owner"]) for f in faults]):
        click.echo(line)
    for name, reason in paused.items():
        click.echo(f"{name} is {reason}; `cluster chaos resume {name}` resumes it")


@chaos.command()
@click.argument("fault_id", metavar="[ID]", required=False)
@click.option("--all", "is_all", is_flag=True, help="End all faults, and resume paused nodes.")
@output_option
@folder_option
def heal(*, fault_id: str | None, is_all: bool, output: str, folder: ClusterFolder) -> None:
    """End one fault, or all of them, early.

    \b
    Examples:
      cluster chaos heal f3
      cluster chaos heal --all
    """
    if (fault_id is not None) == is_all:
        raise click.UsageError("name one fault (see `cluster chaos ls`), or give --all")
    healed = send_command(folder.control_socket, {"do": "heal", "id": fault_id or ANY})["healed"]
    if fault_id is not None and not healed:
        raise click.ClickException(f"there is no fault {fault_id!r}; see `cluster chaos ls`")
    print_result(output, f"healed: {', '.join(healed) or 'no fault was active'}", healed=healed)


# -- failpoints -----------------------------------------------------------------------


@chaos.command()
@click.option("--match", "pattern", default="*", metavar="GLOB", help="Only failpoints whose names match.")
@output_option
def points(*, pattern: str, output: str) -> None:
    """List the failpoints, which lie between any two steps that have an effect on disk or on another process.

    \b
    Examples:
      cluster chaos points
      cluster chaos points --match "bank.*" -o wide
    """
    from orchestrator.chaos.failpoints import match_failpoints

    matches = match_failpoints([pattern])
    if output == "json":
        keys = ("name", "description", "scenario", "actions")
        click.echo(json.dumps([{key: getattr(point, key) for key in keys} for point in matches], indent=2))
        return
    rows = [("FAILPOINT", "STATE AT THIS POINT", "REACHED WHEN")]
    rows += [(point.name, point.description, point.scenario) for point in matches]
    click.echo("\n".join(render_table([row if output == "wide" else row[:2] for row in rows])))


@chaos.command()
@_node_argument
@click.option("--at", "name", required=True, metavar="FAILPOINT", help="`cluster chaos points` lists all.")
@click.option(
    "--action",
    type=click.Choice(["kill", "kill-twice", "raise", "sleep", "full", "io-error", "commit-then-error"]),
    default="kill",
    show_default=True,
    help="What happens there; kill-twice is for a node's start, the last three are for database writes.",
)
@click.option(
    "--hit", type=click.IntRange(1), default=1, show_default=True, help="Fire the Nth time it is reached."
)
@click.option("--sleep", "sleep_s", type=DURATION, default="2s", show_default=True, help="How long `sleep` lasts.")
@click.option("--wait", "wait_s", type=DURATION, default="30s", show_default=True, help="How long to wait for it.")
@output_option
@folder_option
def crash(
    *,
    node: str,
    name: str,
    action: str,
    hit: int,
    sleep_s: float,
    wait_s: float,
    output: str,
    folder: ClusterFolder,
) -> None:
    """Crash NODE when it reaches a failpoint, and report how long it takes to serve again.

    NODE is the program to crash: the gateway, a bank, supervisor, shell, up or down. The cluster must have
    `profile: test` in cluster.yaml. The failpoint fires once, in the first replica that reaches it; if it has not
    fired within --wait, it is disarmed.
    Exits with 1 if the failpoint did not fire or the node does not serve again.

    \b
    Examples:
      cluster chaos crash gateway --at gateway.decision.before-dispatch
      cluster chaos crash HDFC --at bank.hold.before-commit --action full
      cluster chaos crash SBI --at bank.vote.before-send --action sleep --sleep 5s --hit 3
    """
    from orchestrator.chaos.failpoints import Crash, get_failpoint, inject_crash, validate_crash
    from orchestrator.chaos.harness.cluster import ClusterHandle

    cluster, point = ClusterHandle(folder), get_failpoint(name)
    node = match_name(node, {*point.processes(cluster.config), *cluster.config.listen_addresses})
    requested = Crash(node, point, action, hit, sleep_s)
    validate_crash(cluster.config, requested)
    click.echo(
        f"{node} will crash when it reaches {name}, which happens when {requested.point.scenario}", err=True
    )
    result = inject_crash(cluster, requested, wait_s)
    fields = {"is_hit": result.is_hit, "recovered_after_s": result.recovered_after_s}
    print_result(output, result.message, node=node, point=name, action=action, **fields)
    sys.exit(OK if result.is_recovered else FAILED)


# -- runs -----------------------------------------------------------------------------


@chaos.command()
@click.argument("schedule_file", metavar="[FILE]", required=False, type=click.Path(path_type=Path, exists=True))
@click.option(
    "--for", "for_s", type=Duration(minimum_s=3.0), default="60s", show_default=True, help="The duration."
)
@click.option("--seed", type=click.IntRange(0), help="Seed of the schedule.  [default: random, and printed]")
@click.option(
    "--every",
    "every_s",
    type=Duration(minimum_s=0.1),
    default="3s",
    show_default=True,
    help="Mean time between faults.",
)
@click.option("--only", "kinds", multiple=True, metavar="KIND", help="Only this kind of fault; may be repeated.")
@click.option("--replicated", is_flag=True, help="Run two replicas of each node, on PostgreSQL.")
@report_option
@click.option("--here", is_flag=True, help="Use the running test cluster instead, while one user pays.")
@click.option(
    "-u", "--user", type=fold_user, default="alice", show_default=True, help="With --here: the user who pays."
)
@scratch_option
@output_option
@click.option("-f", "--file", **{**FILE, "help": "With --here: the running cluster's configuration."})
def run(
    *,
    schedule_file: Path | None,
    for_s: float,
    seed: int | None,
    every_s: float,
    kinds: tuple[str, ...],
    replicated: bool,
    report: Path | None,
    here: bool,
    user: str,
    scratch: Path,
    output: str,
    file: Path,
) -> None:
    """Inject a seeded schedule of faults while clients pay, then check the cluster's databases.

    Starts a temporary cluster whose clients pay each other, spend from one account concurrently, reuse
    idempotency keys, read their own writes, and pay from outboxes. Nodes, clients and the supervisor are killed,
    paused, restarted or run out of disk space; links are cut, slowed or reset. After all faults have healed, every
    acknowledged outcome must be in the databases. FILE, the schedule of an earlier report, replays its faults.

    With --replicated, leaders, followers and the database are killed and paused. No disk fills up.

    --report writes a page with charts, JUnit XML, the history, and the schedule.

    With --here the faults go into the running cluster, which must be a test cluster whose records agree. One of
    its users pays between their own accounts, with the password or an API key in CLUSTER_PASSWORD. The cluster is
    stopped for the checks, and started again.

    \b
    Kinds of faults: kill restart pause disk-full cut partition delay drop reset kill-all
      kill-client kill-supervisor (disk-full needs Linux)
    \b
    Exit code: 0 if every check passes, 1 if any fails (the cluster's folder is kept).
    \b
    Examples:
      cluster chaos run --for 60s --report chaos-report
      cluster chaos run --seed 7 --for 2m --only kill --only partition
      cluster chaos run --replicated
      cluster chaos run chaos-report/schedule.json
      CLUSTER_PASSWORD=alice123 cluster chaos run --here --for 30s
    """
    from tempfile import mkdtemp

    from orchestrator.chaos.harness.cluster import ClusterHandle, TempCluster
    from orchestrator.chaos.nemesis import KINDS, UNSUPPORTED_KINDS, Schedule, validate_kind
    from orchestrator.chaos.run import BANKS, cluster_spec, run_chaos, validate_existing
    from orchestrator.output.errors import sigterm_as_ctrl_c

    if here and replicated:
        raise click.UsageError("give --here or --replicated, not both")
    existing = ClusterHandle(require_folder(file), require_password(user)) if here else None
    banks = tuple(existing.config.banks) if existing else BANKS
    for kind in kinds:
        validate_kind(kind)
    if schedule_file:
        schedule = Schedule.from_json(schedule_file.read_bytes())
    else:
        if not kinds and UNSUPPORTED_KINDS:
            click.echo(f"skipping {', '.join(UNSUPPORTED_KINDS)}, which needs Linux", err=True)
        is_on_postgres = replicated or (existing and any(each.database for each in existing.config.nodes.values()))
        skipped = (*UNSUPPORTED_KINDS, "kill-client" if here else "", "disk-full" if is_on_postgres else "")
        kinds = kinds or tuple(kind for kind in KINDS if kind not in skipped)
        seed = secrets.randbelow(10**6) if seed is None else seed
        schedule = Schedule.draw(seed, for_s, banks, kinds, every_s, is_replicated=replicated)
    if existing:
        _validate_schedule_here(schedule, banks)
        validate_existing(existing, user)

    def log(line: str) -> None:
        click.echo(line, err=True)

    log(f"seed {schedule.seed}, {schedule.for_s:g} s, {pluralize(len(schedule.steps), 'fault')}")
    if existing:
        with sigterm_as_ctrl_c():
            try:
                result = run_chaos(existing, schedule, log, user)
            finally:
                existing.up()
        if report is None and not result.is_passed:
            report = Path(mkdtemp(prefix="chaos-report-", dir=scratch))
        _print_run(result, output, report)
    else:
        with TempCluster(cluster_spec(schedule.banks, is_replicated=schedule.is_replicated), scratch) as cluster:
            result = run_chaos(cluster, schedule, log)
            _print_run(result, output, report)
            if not result.is_passed:
                cluster.keep()
                result.write_report(cluster.folder.root)
                log(f"the cluster's folder is kept: {cluster.folder.root}")
    sys.exit(OK if result.is_passed else FAILED)


def _validate_schedule_here(schedule: "Schedule", banks: tuple[str, ...]) -> None:
    if set(schedule.banks) != set(banks):
        raise click.BadParameter(f"the schedule is for the banks {', '.join(schedule.banks)}: omit --here")
    if schedule.is_replicated:
        raise click.BadParameter("the schedule is for a temporary cluster with replicas: omit --here")
    if any(step.kind == "kill-client" for step in schedule.steps):
        raise click.BadParameter("kill-client needs the clients of a temporary cluster: omit --here")


def _print_run(result: "RunResult", output: str, report: Path | None) -> None:
    if report is not None:
        result.write_report(report)
        click.echo(f"report: {report / 'index.html'}", err=True)
    if output == "json":
        click.echo(json.dumps(result.to_json(), indent=2))
        return
    stats = result.stats
    rows = [(each.claim, f"{each.examined:,}", "ok" if each.is_passed else "FAILED") for each in result.verdicts]
    click.echo("\n".join(render_table([("CHECK", "EXAMINED", "RESULT"), *rows])))
    for verdict in result.verdicts:
        for finding in verdict.findings:
            click.secho(finding, fg="red")
    for event in result.events:
        if event.error:
            click.echo(f"at {event.started_s:.1f} s, {event.step} could not be injected: {event.error}")
    click.echo(
        f"{stats.acknowledged:,} payments acknowledged, {stats.committed:,} committed; "
        f"{stats.settled:,} were unknown for a while; {pluralize(sum(stats.faults.values()), 'fault')}"
    )
    if times_s := stats.recovery_s:
        click.echo(
            f"recovery after a kill, with no other fault active: median {times_s[(len(times_s) - 1) // 2]:.2f} s, "
            f"maximum {times_s[-1]:.2f} s ({pluralize(len(times_s), 'kill')})"
        )
    click.secho("PASSED" if result.is_passed else "FAILED", fg="green" if result.is_passed else "red")
