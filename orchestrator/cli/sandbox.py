"""`cluster sandbox`: a disposable cluster for tests in any language."""

import json
from collections.abc import Mapping

import click

from orchestrator.cli.options import DURATION, Group, folder_option
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.console import render_table

_output_option = click.option(
    "-o",
    "--output",
    type=click.Choice(["table", "wide", "json"]),
    default="json",
    show_default=True,
    help="The output format. `json` is for test code to read, and `table` and `wide` are for people.",
)
"""The output of these commands is usually read by programs, so it defaults to JSON, unlike other commands."""


def _print_fields(output: str, fields: Mapping[str, object]) -> None:
    rows = [[name, str(value)] for name, value in fields.items() if value is not None]
    click.echo(json.dumps(fields, indent=2) if output == "json" else "\n".join(render_table(rows)))


def _parse_origins(_: click.Context, __: click.Parameter, origins: tuple[str, ...]) -> tuple[str, ...]:
    from nodes.core.merchants import validate_origin

    for origin in origins:
        try:
            validate_origin(origin)
        except ValueError as error:
            raise click.BadParameter(f"{origin!r} {error}") from None
    return origins


def _parse_owner(_: click.Context, __: click.Parameter, pid: int | None) -> int | None:
    import psutil

    if pid is not None and not psutil.pid_exists(pid):
        raise click.BadParameter(f"there is no process {pid}; pass the process ID of your test")
    return pid


@click.group(cls=Group)
def sandbox() -> None:
    """Run a disposable cluster for your integration tests, which can be written in any language.

    \b
    Examples:
      cluster sandbox up > sandbox.json
      export CLUSTER_FILE=$(jq -r .cluster_file sandbox.json)
      cluster sandbox approve http://localhost:24637/pay/7r6PZceb
      cluster sandbox down
    """


@sandbox.command()
@click.option(
    "--origin",
    "origins",
    multiple=True,
    callback=_parse_origins,
    metavar="ORIGIN",
    help="The origin of your shop, such as `http://localhost:3000`, to which customers may be redirected after"
    " they approve a payment. Repeat this option for each origin.",
)
@click.option(
    "--owner-pid",
    type=click.IntRange(1),
    callback=_parse_owner,
    help="Remove the sandbox automatically when the process with this ID exits. Pass the process ID of your test"
    " runner.",
)
@click.option(
    "--for",
    "lifetime_s",
    type=DURATION,
    default="1h",
    show_default=True,
    help="Remove the sandbox automatically after this time.",
)
@_output_option
def up(*, origins: tuple[str, ...], owner_pid: int | None, lifetime_s: float, output: str) -> None:
    """Start a sandbox cluster in a temporary directory, and print its connection details as JSON.

    The output contains the cluster's addresses, the path of its CA certificate, and an API key for the demo
    merchant. The sandbox has the demo users, and listens on free ports. It allows webhooks to this machine, and
    `cluster chaos` can inject every kind of fault into it.

    To run other commands against the sandbox, set the CLUSTER_FILE environment variable to the value of
    `cluster_file` in the output.

    \b
    Examples:
      cluster sandbox up
      cluster sandbox up --origin http://localhost:3000 --owner-pid $$
    """
    from orchestrator.lab.sandbox import start_sandbox
    from orchestrator.output.errors import sigterm_as_ctrl_c

    with sigterm_as_ctrl_c():
        _print_fields(output, start_sandbox(origins, lifetime_s, owner_pid))


@sandbox.command()
@click.argument("link")
@click.option(
    "--account",
    default="alice@ICICI",
    show_default=True,
    help="The account from which to pay, in the form USER@BANK. It must belong to one of the demo customers.",
)
@_output_option
@folder_option
def approve(*, link: str, account: str, output: str, folder: ClusterFolder) -> None:
    """Approve a payment request as a demo customer, and print the resulting transaction as JSON.

    LINK is the URL of the payment request, which a real customer would open in a browser. If the request asks for
    a mandate (permission to make later charges), the customer grants it too.

    The exit code is 0 even if the payment is declined, so check the `outcome` field in the output.

    \b
    Examples:
      cluster sandbox approve http://localhost:24637/pay/7r6PZceb
      cluster sandbox approve --account bob@HDFC http://localhost:24637/pay/7r6PZceb
    """
    from orchestrator.lab.sandbox import approve_link
    from orchestrator.shell.rendering import json_fields

    _print_fields(output, json_fields(approve_link(folder, link, account)))


@sandbox.command()
@_output_option
@folder_option
def down(*, output: str, folder: ClusterFolder) -> None:
    """Stop a sandbox and delete its directory.

    Select the sandbox with `--file` or the CLUSTER_FILE environment variable. The command refuses to delete a
    cluster that is not a sandbox.

    \b
    Examples:
      cluster sandbox down --file /tmp/cluster-sandbox-k2f8/cluster.yaml
    """
    from orchestrator.lab.sandbox import remove_sandbox

    remove_sandbox(folder)
    _print_fields(output, {"removed": str(folder.root)})
