"""`cluster chaos`: inject faults into nodes and links, crash processes at failpoints, and run whole experiments.

A command that injects a temporary fault holds a lease on that fault. If the command exits for any reason, the
lease ends and the supervisor heals the fault.
"""

import json
import os
import re
import secrets
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any
lazy from tempfile import mkdtemp

import click

from interbank.names import fold_bank, fold_node, fold_user, match_name
from nodes.common.errors import CommandError
from nodes.control.client import (
    RESPONSE_TIMEOUT_S,
    SupervisorNotRunning,
    fetch_nodes,
    fetch_supervisor,
    find_process,
    send_command,
    stream_command,
)
from nodes.control.faults import ANY, SHIFT_UNITS_S, FaultKind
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
    require_here,
    require_password,
    scratch_option,
)
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.console import print_result, render_table
from orchestrator.output.errors import FAILED, OK
from orchestrator.output.formats import pluralize
lazy from nodes.storage import database_at
lazy from orchestrator.config.cluster_yaml import load_config
lazy from orchestrator.lab.chaos.failpoints import (
    Crash,
    get_failpoint,
    inject_crash,
    match_failpoints,
    validate_crash,
)
lazy from orchestrator.lab.chaos.nemesis import KINDS, UNSUPPORTED_KINDS, Schedule, validate_kind
lazy from orchestrator.lab.chaos.run import BANKS, RunResult, cluster_spec, run_chaos, validate_existing
lazy from orchestrator.lab.harness.cluster import ClusterHandle, TempCluster
lazy from orchestrator.output.errors import sigterm_as_ctrl_c
lazy from orchestrator.supervisor.lifecycle.maintenance import bank_stopped

_SHIFT_MAX_DAYS = 3650

_node_argument = click.argument("node", type=fold_node, shell_complete=complete_node)
_duration_option = click.option(
    "--for",
    "for_s",
    type=DURATION,
    default="30s",
    show_default=True,
    help="How long the fault lasts before it is healed automatically.",
)


@click.group(cls=Group)
def chaos() -> None:
    """Inject faults into nodes and the network between them.

    You can kill and pause the nodes of any cluster. Network faults, wrong clocks, crashes at failpoints and wiped
    databases require `profile: test` in cluster.yaml. `cluster chaos run` injects a whole series of faults into a
    temporary cluster, and then checks that its records are correct.

    \b
    Examples:
      cluster chaos kill HDFC
      cluster chaos pause SBI --hold
      cluster chaos resume SBI
      cluster chaos crash gateway --at gateway.decision.before-dispatch
      cluster chaos cut 'HDFC->gateway' --for 20s
      cluster chaos clock gateway --by 40d
      cluster chaos run --for 60s --report report
    """


# -- nodes ----------------------------------------------------------------------------


@chaos.command()
@_node_argument
@output_option
@folder_option
def kill(*, node: str, output: str, folder: ClusterFolder) -> None:
    """Kill a node with SIGKILL, and let the supervisor restart it.

    NODE is the name of a node, or of a single replica such as `gateway-2`. If you give the name of a node that has
    replicas, its leader is killed. NODE can also be `postgres` for the supervised PostgreSQL server, or the name
    of an example ledger such as `HDFC-ledger`.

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
@click.option(
    "--hold",
    is_flag=True,
    help="Keep the node paused until you run `cluster chaos resume`, even if the supervisor considers it hung.",
)
@click.option(
    "--for", "for_s", type=DURATION, help="Resume the node after this time, or earlier if this command exits."
)
@output_option
@folder_option
def pause(*, node: str, hold: bool, for_s: float | None, output: str, folder: ClusterFolder) -> None:
    """Pause a node, as if its machine were swapping or being migrated.

    NODE is the name of a node or a replica, as for `cluster chaos kill`. Unless you pass `--hold` or `--for`, the
    supervisor will soon consider the paused node hung, and will kill and restart it.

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
        end = (
            f"`cluster chaos resume {node}` resumes it"
            if hold
            else "the supervisor will consider it hung, and restart it"
        )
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
    """Resume a node that was paused with `cluster chaos pause`.

    NODE is the name of a node or a replica. If you give the name of a node that has replicas, all of them are
    resumed.

    \b
    Examples:
      cluster chaos resume SBI
    """
    socket = folder.control_socket
    names = [each.name for each in fetch_nodes(socket) if each.node == node]
    names = names or [node := find_process(socket, node)]
    if sum(send_command(socket, {"do": "resume", "node": name})["done"] for name in names):
        print_result(output, f"{node} continues", node=node, done="resumed")
    else:
        print_result(output, f"{node} was not paused", node=node, done="nothing")


@chaos.command()
@click.argument("bank", type=fold_bank, shell_complete=complete_node)
@output_option
@folder_option
@click.pass_context
def wipe(ctx: click.Context, *, bank: str, output: str, folder: ClusterFolder) -> None:
    """Destroy a bank's database, as if its disk had been lost.

    The command kills all processes of BANK, deletes its database permanently, and starts the bank again. The
    gateway then refuses the bank until you run `cluster recover BANK`. This command requires `profile: test` in
    cluster.yaml.

    \b
    Examples:
      cluster chaos wipe HDFC
    """
    config, supervisor = load_config(folder.config), fetch_supervisor(folder.control_socket)
    if not (config.is_test and supervisor["is_test"]):
        raise CommandError("only a cluster that was started with `profile: test` can have a database wiped")
    require_here(ctx, folder, "to wipe one of")
    if bank not in config.local_banks:
        raise CommandError(
            f"no bank {bank[:40]!r} runs on this host; local banks: {', '.join(config.local_banks)}"
        )
    if supervisor["settings"].get(f"banks.{bank}", {}).get("database") != config.banks[bank].database:
        raise CommandError(f"{bank} is not running on the database in cluster.yaml: undo your edit of that file")
    with bank_stopped(config, bank, kill=True):
        database_at(config.database(bank)).destroy()
    message = f"{bank} has lost its database; bring it back with `cluster recover {bank}`"
    print_result(output, message, node=bank, done="wiped")


def _parse_shift(text: str) -> float:
    """Return the seconds in a duration that may have a sign, and may be in days."""
    match = re.fullmatch(r"([+-]?[0-9]{1,6}(?:\.[0-9]{1,3})?)([smhd])", text)
    shift_s = float(match[1]) * SHIFT_UNITS_S[match[2]] if match else 0.0
    if not 0 < abs(shift_s) <= _SHIFT_MAX_DAYS * SHIFT_UNITS_S["d"]:
        raise ValueError(
            f"{text!r} is not a clock offset of up to {_SHIFT_MAX_DAYS} days; write it like 40d, 90s or -1h"
        )
    return shift_s


@chaos.command()
@_node_argument
@click.option(
    "--by",
    "shift_s",
    type=_parse_shift,
    metavar="DURATION",
    required=True,
    help="How far to move the clock, such as 90s or 40d. A negative value, such as -1h, moves it backwards.",
)
@_duration_option
@output_option
@folder_option
def clock(*, node: str, shift_s: float, for_s: float, output: str, folder: ClusterFolder) -> None:
    """Move a node's clock forwards or backwards for a limited time.

    NODE is `gateway`, `api`, `console`, or the name of a bank or a single replica. If you give the name of a node
    that has replicas, its leader is affected. This command requires `profile: test` in cluster.yaml.

    The clock stays wrong even if the process restarts. It is corrected when the time given in `--for` has passed,
    when you run `cluster chaos heal`, or when this command exits for any reason.

    \b
    Examples:
      cluster chaos clock gateway --by 40d
      cluster chaos clock HDFC --by -1h --for 10s
    """
    node = find_process(folder.control_socket, node)
    _inject(folder, output, for_s, kind=FaultKind.CLOCK, source=node, target=node, shift_s=shift_s)


def _inject(folder: ClusterFolder, output: str, for_s: float, **fields: object) -> None:
    """Hold the lease of the `NetworkFault` with these fields, and report its beginning and its end."""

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
    """Add the command for one kind of `NetworkFault`. Each option is named after the field that it sets."""
    help_text = f"""{summary}

    A and B can each be `gateway`, `client`, the name of a bank, or `*` for all of them. `A->B` stands for the data
    that A sends to B, on every connection between the two, regardless of which side opened the connection. Quote
    the argument so that your shell does not treat the arrow as a redirection, or write `A:B` instead.

    Network faults require `profile: test` in cluster.yaml. The fault ends when the time given in `--for` has
    passed, when you run `cluster chaos heal`, or when this command exits for any reason.

    \b
    Examples:
      cluster chaos {kind} {example}
    """

    @chaos.command(kind.value, help=help_text, params=list(options))
    @click.argument("direction", metavar="A->B", callback=_parse_direction)
    @_duration_option
    @output_option
    @folder_option
    def inject(
        *, direction: tuple[str, str], for_s: float, output: str, folder: ClusterFolder, **amounts: float
    ) -> None:
        source, target = direction
        _inject(folder, output, for_s, kind=kind, source=source, target=target, **amounts)


_add_link_command(
    FaultKind.DELAY,
    "Delay the data that A sends to B.",
    "HDFC:gateway --by 200ms --jitter 50ms",
    click.Option(
        ["--by", "delay_s"],
        type=DURATION,
        default="200ms",
        show_default=True,
        help="The delay to add to the data that A sends to B.",
    ),
    click.Option(
        ["--jitter", "jitter_s"],
        type=DURATION,
        default=0.0,
        help="The maximum random delay to add on top of the delay given in `--by`. By default, there is no random"
        " delay.",
    ),
)
_add_link_command(
    FaultKind.DROP,
    "Drop some of the packets that A sends to B, so that TCP has to retransmit them.",
    "gateway:SBI --rate 20 --for 1m",
    click.Option(
        ["--rate", "loss"], type=click.FloatRange(0, 100, min_open=True), default=10.0, show_default=True,
        callback=lambda _, __, percent: percent / 100, help="The percentage of packets to drop.",
    ),
)  # fmt: skip
_add_link_command(
    FaultKind.LIMIT,
    "Limit the bandwidth from A to B.",
    "client:gateway --to 4",
    click.Option(
        ["--to", "bytes_per_s"], type=click.FloatRange(1), default=16.0, show_default=True,
        callback=lambda _, __, kib_per_s: kib_per_s * 1024, help="The maximum bandwidth, in KiB per second.",
    ),
)  # fmt: skip
_add_link_command(
    FaultKind.CUT, "Block all data from A to B, while data from B to A still arrives.", "'HDFC->gateway' --for 20s"
)
_add_link_command(
    FaultKind.PARTITION, "Block all data between A and B, in both directions.", "'gateway->*' --for 10s"
)
_add_link_command(
    FaultKind.RESET,
    "Reset each connection while A is in the middle of sending data to B.",
    "client:gateway --for 5s",
)


@chaos.command()
@output_option
@folder_option
def ls(*, output: str, folder: ClusterFolder) -> None:
    """List the active faults with their remaining time, and the nodes that are paused.

    \b
    Examples:
      cluster chaos ls
      cluster chaos ls -o json
    """
    nodes = fetch_nodes(folder.control_socket)
    faults = list({fault["id"]: fault for node in nodes for fault in node.faults}.values())
    paused = {node.name: node.reason for node in nodes if node.is_paused}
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
@click.option("--all", "is_all", is_flag=True, help="End all active faults, and resume all paused nodes.")
@output_option
@folder_option
def heal(*, fault_id: str | None, is_all: bool, output: str, folder: ClusterFolder) -> None:
    """End one fault, or all faults, before their time is up.

    ID identifies the fault, as shown by `cluster chaos ls`. Give either an ID or `--all`.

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
@click.option(
    "--match",
    "pattern",
    default="*",
    metavar="GLOB",
    help="List only the failpoints whose names match this wildcard pattern, such as `bank.*`.",
)
@output_option
def points(*, pattern: str, output: str) -> None:
    """List the failpoints at which `cluster chaos crash` can crash a process.

    A failpoint is a named place in the code where a test can make the process crash, fail or stall. There is a
    failpoint between any two steps that write to disk or affect another process. With `-o wide`, the list also
    shows when each failpoint is reached.

    \b
    Examples:
      cluster chaos points
      cluster chaos points --match "bank.*" -o wide
    """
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
@click.option(
    "--at",
    "name",
    required=True,
    metavar="FAILPOINT",
    help="The name of the failpoint at which to crash. Run `cluster chaos points` to list the failpoints.",
)
@click.option(
    "--action",
    type=click.Choice(["kill", "kill-twice", "raise", "sleep", "full", "io-error", "commit-then-error"]),
    default="kill",
    show_default=True,
    help="What happens when the process reaches the failpoint. `kill` kills the process, `raise` raises an"
    " exception, and `sleep` stalls it. `kill-twice` is for failpoints in a node's start-up, and kills the node"
    " again on its next start. `full`, `io-error` and `commit-then-error` are for failpoints at database writes,"
    " and simulate a full disk, an I/O error, and an error reported after a successful commit.",
)
@click.option(
    "--hit",
    type=click.IntRange(1),
    default=1,
    show_default=True,
    help="Trigger the failpoint only when the process has reached it this many times.",
)
@click.option(
    "--sleep",
    "sleep_s",
    type=DURATION,
    default="2s",
    show_default=True,
    help="How long the process stalls with `--action sleep`.",
)
@click.option(
    "--wait",
    "wait_s",
    type=DURATION,
    default="30s",
    show_default=True,
    help="How long to wait for the process to reach the failpoint.",
)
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
    """Crash a process at a failpoint, and report how long it takes to recover.

    A failpoint is a named place in the code; `cluster chaos points` lists them. NODE is the process to crash:
    `gateway`, the name of a bank, `supervisor`, or one of the commands `shell`, `up` and `down`. This command
    requires `profile: test` in cluster.yaml.

    The failpoint is triggered once, in the first replica that reaches it. If no process reaches it within the time
    given in `--wait`, it is disarmed.

    The exit code is 0 on success, and 1 if the failpoint was not triggered or the node did not recover.

    \b
    Examples:
      cluster chaos crash gateway --at gateway.decision.before-dispatch
      cluster chaos crash HDFC --at bank.hold.before-commit --action full
      cluster chaos crash SBI --at bank.vote.before-send --action sleep --sleep 5s --hit 3
    """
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
    "--for",
    "for_s",
    type=Duration(minimum_s=3.0),
    default="60s",
    show_default=True,
    help="How long to keep injecting faults.",
)
@click.option(
    "--seed",
    type=click.IntRange(0),
    help="The seed from which the random schedule of faults is generated. By default, a random seed is chosen and"
    " printed, so that you can repeat the run.",
)
@click.option(
    "--every",
    "every_s",
    type=Duration(minimum_s=0.1),
    default="3s",
    show_default=True,
    help="The average time between two faults.",
)
@click.option(
    "--only",
    "kinds",
    multiple=True,
    metavar="KIND",
    help="Inject only this kind of fault, such as `kill` or `partition`. Repeat this option to allow several"
    " kinds.",
)
@click.option(
    "--replicated", is_flag=True, help="Run the temporary cluster with two replicas of each node, on PostgreSQL."
)
@report_option
@click.option(
    "--here", is_flag=True, help="Inject the faults into your running test cluster instead of a temporary cluster."
)
@click.option(
    "-u",
    "--user",
    type=fold_user,
    metavar="USER",
    default="alice",
    show_default=True,
    help="The user who makes the payments when you pass `--here`.",
)
@scratch_option
@output_option
@click.option(
    "-f",
    "--file",
    **{**FILE, "help": "The configuration file of the running cluster to use when you pass `--here`."},
)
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
    """Inject random faults while clients make payments, and then check the cluster's databases.

    The command starts a temporary cluster. Its clients pay each other, spend from one account concurrently, reuse
    idempotency keys, read back their own payments, and send queued payments from outboxes. Meanwhile, nodes,
    clients and the supervisor are killed, paused, restarted or run out of disk space, and network links are cut,
    slowed or reset. After all faults have healed, the command checks that the databases contain every outcome that
    was reported to a client.

    `--report` writes an HTML page with charts, the results as JUnit XML, the history of the clients' calls, and
    the schedule of faults. To replay the faults of an earlier run, pass the schedule.json from its report as FILE.

    With `--replicated`, the faults kill and pause leaders, followers and the PostgreSQL server. Full disks are not
    simulated in this mode.

    With `--here`, the faults are injected into your running cluster, which must have `profile: test` and pass an
    audit. One user makes payments between their own accounts. Set CLUSTER_PASSWORD to that user's password or API
    key. The cluster is stopped for the final checks, and then started again.

    The kinds of fault are `kill`, `restart`, `pause`, `disk-full`, `cut`, `partition`, `delay`, `drop`, `reset`,
    `kill-all`, `kill-client` and `kill-supervisor`. `disk-full` requires Linux.

    The exit code is 0 if every check passes, and 1 if any check fails. After a failure, the cluster's directory is
    kept so that you can investigate.

    \b
    Examples:
      cluster chaos run --for 60s --report chaos-report
      cluster chaos run --seed 7 --for 2m --only kill --only partition
      cluster chaos run --replicated
      cluster chaos run chaos-report/schedule.json
      CLUSTER_PASSWORD=alice123 cluster chaos run --here --for 30s
    """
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
                log(f"the cluster's directory is kept: {cluster.folder.root}")
    sys.exit(OK if result.is_passed else FAILED)


def _validate_schedule_here(schedule: Schedule, banks: tuple[str, ...]) -> None:
    if set(schedule.banks) != set(banks):
        raise click.BadParameter(f"the schedule is for the banks {', '.join(schedule.banks)}: omit --here")
    if schedule.is_replicated:
        raise click.BadParameter("the schedule is for a temporary cluster with replicas: omit --here")
    if any(step.kind == "kill-client" for step in schedule.steps):
        raise click.BadParameter("kill-client needs the clients of a temporary cluster: omit --here")


def _print_run(result: RunResult, output: str, report: Path | None) -> None:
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
