"""`cluster sandbox`: a disposable cluster for tests in any language."""

import json
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Any
from urllib.parse import quote

import click
lazy import psutil

from orchestrator.cli.options import DURATION, Group, folder_option
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.console import render_table
lazy from nodes.common.progress import show_waiting
lazy from nodes.core.users.merchants import validate_origin
lazy from orchestrator.lab.sandbox.lifecycle import (
    SandboxOptions,
    call_test_route,
    remove_sandbox,
    run_sandbox,
    start_sandbox,
)
lazy from orchestrator.output.errors import sigterm_as_ctrl_c

_DEFAULT_LIFETIME_S = 3600.0

_DECLINES = "`insufficient_funds`, `account_frozen`, `account_closed` or `user_limit_exceeded`"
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
    for origin in origins:
        try:
            validate_origin(origin, is_sandbox=True)
        except ValueError as error:
            raise click.BadParameter(f"{origin!r} {error}") from None
    return origins


def _parse_owner(_: click.Context, __: click.Parameter, pid: int | None) -> int | None:
    if pid is not None and not psutil.pid_exists(pid):
        raise click.BadParameter(f"there is no process {pid}; pass the process ID of your test")
    return pid


def _parse_listen(_: click.Context, __: click.Parameter, address: str | None) -> str | None:
    if address is not None:
        host, _colon, port = address.rpartition(":")
        if not (host and port.isdecimal() and 0 < int(port) < 2**16):
            raise click.BadParameter(f"{address!r} must be a host and a port, such as 0.0.0.0:8080")
    return address


def _call_route(folder: ClusterFolder, output: str, path: str, **fields: object) -> None:
    _print_fields(output, call_test_route(folder, path, **fields))


def _request_path(link: str) -> str:
    name = link.partition("?")[0].rpartition("/")[2] if "://" in link else link
    return f"payment_requests/{quote(name, safe='')}"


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
    help="Remove the sandbox automatically after this time. The default is 1h, or no limit with `--foreground`.",
)
@click.option(
    "--listen",
    metavar="HOST:PORT",
    callback=_parse_listen,
    help="The address of the sandbox's HTTP API. The default is a free port of localhost. Anyone who can reach"
    " this address controls the sandbox.",
)
@click.option("--plain-http", "is_plain_http", is_flag=True, help="Serve the HTTP API without TLS.")
@click.option(
    "--foreground",
    "is_foreground",
    is_flag=True,
    help="Keep running until SIGTERM or Ctrl-C, and then remove the sandbox. Use this option in a container.",
)
@click.option(
    "--directory",
    type=click.Path(exists=True, file_okay=False, writable=True),
    help="Run in this directory, which `cluster init` has created and in which no cluster has ever run. Its"
    " cluster.yaml must say `profile: test`. The sandbox rewrites that file and users.json, and keeps them.",
)
@_output_option
def up(*, lifetime_s: float | None, is_foreground: bool, output: str, **values: Any) -> None:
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
      cluster sandbox up --foreground --listen 0.0.0.0:8080 --plain-http
    """
    with sigterm_as_ctrl_c():
        if is_foreground:
            with suppress(KeyboardInterrupt):
                run_sandbox(SandboxOptions(lifetime_s=lifetime_s, **values), partial(_print_fields, output))
        else:
            options = SandboxOptions(lifetime_s=lifetime_s or _DEFAULT_LIFETIME_S, **values)
            with show_waiting("starting the sandbox"):
                fields = start_sandbox(options)
            _print_fields(output, fields)


@sandbox.command()
@click.argument("link")
@click.option(
    "--account",
    help="The account from which to pay, in the form USER@BANK. It must belong to a test customer or a demo user."
    " The default is a test customer who always has enough money.",
)
@_output_option
@folder_option
def approve(*, link: str, account: str | None, output: str, folder: ClusterFolder) -> None:
    """Approve a payment request as a test customer, and print the resulting transaction as JSON.

    LINK is the URL of the payment request, which a real customer would open in a browser. If the request asks for
    a mandate (permission to make later charges), the customer grants it too.

    The exit code is 0 even if the payment is declined, so check the `outcome` field in the output.

    \b
    Examples:
      cluster sandbox approve http://localhost:24637/pay/7r6PZceb
      cluster sandbox approve --account bob@HDFC http://localhost:24637/pay/7r6PZceb
    """
    _call_route(folder, output, f"{_request_path(link)}/approve", account=account)


@sandbox.command()
@click.argument("link")
@click.option(
    "--reason",
    help=f"The reason for the decline: {_DECLINES}. The default is the first that is possible for the request.",
)
@_output_option
@folder_option
def decline(*, link: str, reason: str | None, output: str, folder: ClusterFolder) -> None:
    """Let a test customer's approval of a payment request be declined, and print the transaction as JSON.

    LINK is the URL of the payment request. The request stays open, so it can still be approved.

    \b
    Examples:
      cluster sandbox decline --reason account_frozen http://localhost:24637/pay/7r6PZceb
    """
    _call_route(folder, output, f"{_request_path(link)}/decline", reason=reason)


@sandbox.command()
@click.option(
    "--balance-minor", metavar="AMOUNT", help="The opening balance in minor units. The default is 10000000."
)
@click.option("--bank", help="The customer's bank. The default is a bank other than the demo merchant's.")
@click.option("--decline", metavar="REASON", help=f"Have the customer's payments declined with {_DECLINES}.")
@click.option("--merchant", is_flag=True, help="Make the customer a merchant, who can create payment requests.")
@_output_option
@folder_option
def customer(*, output: str, folder: ClusterFolder, **fields: object) -> None:
    """Create a test customer, and print its account, password and API key as JSON.

    \b
    Examples:
      cluster sandbox customer --balance-minor 50000
      cluster sandbox customer --decline account_frozen
    """
    _call_route(folder, output, "customers", **fields)


@sandbox.command()
@click.option("--seconds", type=click.IntRange(0), help="Advance by this number of seconds.")
@click.option("--days", type=click.IntRange(0), help="Advance by this number of days.")
@click.option("--to", metavar="TIME", help="Advance to this time, such as `2040-01-01T00:00:00Z`.")
@_output_option
@folder_option
def advance(*, output: str, folder: ClusterFolder, **fields: object) -> None:
    """Move the time of a sandbox forwards, and print the new time as JSON.

    The command returns when everything that fell due has happened. All tests that use the sandbox share its time,
    which never moves back.

    \b
    Examples:
      cluster sandbox advance --days 31
    """
    if sum(value is not None for value in fields.values()) != 1:
        raise click.UsageError("pass exactly one of --seconds, --days and --to")
    _call_route(folder, output, "clock/advance", **fields)


@sandbox.command()
@_output_option
@folder_option
def down(*, output: str, folder: ClusterFolder) -> None:
    """Stop a sandbox and delete its temporary directory.

    Select the sandbox with `--file` or the CLUSTER_FILE environment variable. The command refuses to delete a
    cluster that is not a sandbox.

    \b
    Examples:
      cluster sandbox down --file /tmp/cluster-sandbox-k2f8/cluster.yaml
    """
    _print_fields(output, {"removed" if remove_sandbox(folder) else "stopped": str(folder.root)})
