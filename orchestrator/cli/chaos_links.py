"""`cluster chaos delay|drop|limit|cut|partition|reset A->B`, `ls`, `heal`: break links for a limited time.

Each command runs as long as its fault and owns it: when the command ends for any reason,
the supervisor heals the fault.
"""

import json
import os
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import click

from orchestrator.cli.options import DURATION, folder_option, output_option
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.console import print_result, render_table
from orchestrator.proxy.faults import FaultKind
from orchestrator.supervisor.control import SupervisorNotRunning, fetch_nodes, send_command, stream_command

_SILENT_AFTER_S = 5.0
_DEFAULT_FOR = "30s"
_ABOUT_DIRECTIONS = """

A and B are gateway, client, the name of a bank, or *. A->B is what A sends to B, on every
connection between the two, whoever opened it. Quote the arrow, or write A:B. The fault ends after
the given time, with `cluster chaos heal`, or when this command ends for any reason.
"""


class _Direction(click.ParamType[tuple[str, str]]):
    name = "a->b"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> tuple[str, str]:
        source, arrow, target = value.partition("->" if "->" in value else ":")
        if not (source and arrow and target):
            # Without quotes the shell takes the > as a redirection.
            self.fail(f"{value!r} is not A->B: quote it, as in 'HDFC->gateway', or write HDFC:gateway", param, ctx)
        return source, target


def _link_command(text: str, *examples: str) -> Callable[[Callable[..., None]], click.Command]:
    """Turn a function into a command with help, a direction and the common options, which it gets as arguments."""
    shown = "\n".join(f"  cluster chaos {example}" for example in examples)
    help_text = f"{text}{_ABOUT_DIRECTIONS}\n\b\nExamples:\n{shown}"

    def decorate(function: Callable[..., None]) -> click.Command:
        for decorator in (
            folder_option,
            output_option,
            click.option(
                "--for",
                "for_s",
                type=DURATION,
                default=_DEFAULT_FOR,
                show_default=True,
                help="How long the fault lasts.",
            ),
            click.argument("direction", metavar="A->B", type=_Direction()),
        ):
            function = decorator(function)
        return click.command(help=help_text)(function)

    return decorate


@_link_command("Delay what A sends to B.", "delay HDFC:gateway --by 200ms --jitter 50ms")
@click.option("--by", "delay_s", type=DURATION, default="200ms", show_default=True, help="The delay.")
@click.option("--jitter", "jitter_s", type=DURATION, default=0.0, help="Additional random delay, up to this long.")
def delay(**fields: Any) -> None:
    """Delay one direction."""
    _hold(FaultKind.DELAY, **fields)


@_link_command("Drop packets from A to B, which TCP then sends again.", "drop gateway:SBI --rate 20 --for 1m")
@click.option(
    "--rate",
    "percent",
    type=click.FloatRange(0, 100, min_open=True),
    default=10.0,
    show_default=True,
    help="Percentage of packets to drop.",
)
def drop(*, percent: float, **fields: Any) -> None:
    """Lose packets in one direction."""
    _hold(FaultKind.DROP, loss=percent / 100, **fields)


@_link_command("Limit the bandwidth from A to B.", "limit client:gateway --to 4")
@click.option(
    "--to",
    "kib_per_s",
    type=click.FloatRange(1),
    default=16.0,
    show_default=True,
    help="The limit in KiB a second.",
)
def limit(*, kib_per_s: float, **fields: Any) -> None:
    """Limit the bandwidth of one direction."""
    _hold(FaultKind.LIMIT, bytes_per_s=kib_per_s * 1024, **fields)


@_link_command("Block everything from A to B, but nothing from B to A.", "cut 'HDFC->gateway' --for 20s")
def cut(**fields: Any) -> None:
    """Cut one direction."""
    _hold(FaultKind.CUT, **fields)


@_link_command("Block everything between A and B, in both directions.", "partition 'gateway->*' --for 10s")
def partition(**fields: Any) -> None:
    """Cut both directions."""
    _hold(FaultKind.PARTITION, **fields)


@_link_command("Reset each connection in the middle of what A sends to B.", "reset client:gateway --for 5s")
def reset(**fields: Any) -> None:
    """Reset the connections between two nodes."""
    _hold(FaultKind.RESET, **fields)


@click.command()
@output_option
@folder_option
def ls(*, output: str, folder: ClusterFolder) -> None:
    """Show the active faults, how long each will last, and which nodes are frozen.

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
    for line in describe_faults(faults):
        click.echo(line)
    for name, reason in paused.items():
        click.echo(f"{name} is {reason}; `cluster chaos resume {name}` thaws it")


def describe_faults(faults: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return a line for each fault, in columns."""
    rows = [(fault["id"], fault["text"], f"{fault['left_s']:.1f} s left", fault["owner"]) for fault in faults]
    return render_table(rows)


@click.command()
@click.argument("fault_id", metavar="[ID]", required=False)
@click.option("--all", "is_all", is_flag=True, help="End all faults, and thaw frozen nodes.")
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
    healed = send_command(folder.control_socket, {"do": "heal", "id": fault_id or "*"})["healed"]
    if fault_id is not None and not healed:
        raise click.ClickException(f"there is no fault {fault_id!r}; see `cluster chaos ls`")
    print_result(output, f"healed: {', '.join(healed) or 'no fault was active'}", healed=healed)


def _hold(
    kind: FaultKind,
    *,
    folder: ClusterFolder,
    output: str,
    direction: tuple[str, str],
    for_s: float,
    **amounts: float,
) -> None:
    """Inject the fault, and wait until it has healed."""
    source, target = direction
    owner = f"chaos {kind}, process {os.getpid()}"
    request = {"kind": kind, "source": source, "target": target, "left_s": for_s, "owner": owner, **amounts}
    fault: dict[str, Any] = {}
    for answer in stream_command(folder.control_socket, {"do": "inject", **request}, timeout_s=_SILENT_AFTER_S):
        if not fault:
            fault = answer["fault"]
            said = f"{fault['id']} {fault['text']}, for {for_s:g} s; Ctrl-C heals it"
            print_result(output, said, fault=fault, done="injected")
    if not fault:
        raise SupervisorNotRunning("the supervisor ended before it answered")
    print_result(output, f"healed: {fault['text']}", fault=fault, done="healed")


COMMANDS = (delay, drop, limit, cut, partition, reset, ls, heal)
