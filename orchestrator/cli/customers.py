"""The command `customer`, with which a bank manages its own customers."""

import csv
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from interbank.names import is_address_list, normalize_bank, normalize_user
from interbank.sanitize import decode_text
from nodes.core.providers import IDENTIFIER_RULE, is_identifier
from orchestrator.cli.options import Group, output_option
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.console import print_result, render_table
from orchestrator.output.errors import CommandError

if TYPE_CHECKING:
    from interbank.v1.customer_pb2 import Customer
    from orchestrator.ops.customers import CustomerClient

_reason_option = click.option("--reason", default="", help="Why; recorded permanently.")


def _bank_options(command: Any) -> Any:
    options = (
        click.option(
            "--folder",
            type=click.Path(path_type=Path, exists=True, file_okay=False),
            default=".",
            help="The bank's folder, which has certs/. By default, the working directory.",
        ),
        click.option("--bank", type=normalize_bank, metavar="NAME", help="Needed if the folder has several."),
        click.option(
            "--gateway",
            metavar="HOST:PORT,...",
            envvar="CLUSTER_GATEWAY",
            help="The gateway, or its replicas; also CLUSTER_GATEWAY. Needed if the folder has no cluster.yaml.",
        ),
        output_option,
    )
    for option in reversed(options):
        command = option(command)
    return command


@click.group(cls=Group)
def customer() -> None:
    """As a bank: enrol, list and remove its own customers, who log in at its OpenID provider.

    These commands use the bank's certificate, and need neither the cluster's folder nor the operator's key.
    """


@customer.command("enrol")
@click.argument("name", type=normalize_user, required=False)
@click.option("--subject", metavar="SUB", help="The claim `sub` of the customer's ID tokens.")
@click.option(
    "--csv",
    "file",
    type=click.Path(path_type=Path, exists=True, dir_okay=False),
    help="In place of NAME: a file with the header `name,subject`, and a line for each customer.",
)
@_reason_option
@_bank_options
def customer_enrol(
    *, name: str | None, subject: str | None, file: Path | None, reason: str, output: str, **options: Any
) -> None:
    """Enrol customers, or admit removed ones again. It is safe to repeat.

    A name is unique in the whole cluster, and belongs to its subject and to this bank for good.

    \b
    Examples:
      cluster customer enrol carol --subject 248289761001 --gateway pay.example.org:50052
      cluster customer enrol --csv customers.csv --bank HDFC
    """
    if file and name is None and subject is None:
        customers = _read_customers(file)
    elif name and subject is not None and not file:
        customers = [(name, subject)]
    else:
        raise click.UsageError("give either NAME and --subject, or --csv")
    with _connect(**options) as gateway:
        _print(gateway.enrol(customers, reason or "cluster customer enrol"), output)


@customer.command("ls")
@_bank_options
def customer_ls(*, output: str, **options: Any) -> None:
    """List the customers whom the bank has enrolled.

    \b
    Examples:
      cluster customer ls --bank HDFC
    """
    with _connect(**options) as gateway:
        _print(gateway.customers(), output)


@customer.command("remove")
@click.argument("name", type=normalize_user)
@_reason_option
@_bank_options
def customer_remove(*, name: str, reason: str, output: str, **options: Any) -> None:
    """End a customer's sessions and API keys, and refuse logins. The account can still receive.

    \b
    Examples:
      cluster customer remove carol --bank HDFC --reason "has left the bank"
    """
    with _connect(**options) as gateway:
        _print([gateway.remove(name, reason or "cluster customer remove")], output)


def _connect(*, folder: Path, bank: str | None, gateway: str | None) -> "CustomerClient":
    from orchestrator.config.cluster_yaml import load_config
    from orchestrator.ops.customers import CustomerClient, load_bank_tls

    paths = ClusterFolder(folder.absolute())
    tls = load_bank_tls(paths, bank)
    if gateway is None and paths.config.exists():
        gateway = load_config(paths.config).addresses["gateway"]
    if gateway is None or not is_address_list(gateway):
        raise click.UsageError("give --gateway HOST:PORT, as the bank's script `start` has it")
    return CustomerClient(gateway, tls)


def _read_customers(file: Path) -> list[tuple[str, str]]:
    """Return the name and the subject of each line. All are checked before any is sent."""
    try:
        rows = csv.reader(decode_text(file.read_bytes()).splitlines())
    except UnicodeError as error:
        raise CommandError(f"{file} {error}") from error
    customers = []
    try:
        if next(rows, None) != ["name", "subject"]:
            raise ValueError("must be the header `name,subject`")
        for row in filter(None, rows):
            if len(row) != 2 or not is_identifier(row[1]):
                raise ValueError(f"must have a name and a subject of {IDENTIFIER_RULE}")
            customers.append((normalize_user(row[0]), row[1]))
    except (ValueError, csv.Error) as error:
        raise CommandError(f"{file}, line {max(rows.line_num, 1)}: {error}") from error
    return customers


def _print(customers: Iterable["Customer"], output: str) -> None:
    from interbank.v1.customer_pb2 import CustomerStatus

    rows = [
        {
            "name": each.name,
            "status": CustomerStatus.Name(each.status).rpartition("_")[2].lower(),
            "subject": each.subject,
            "issuer": each.issuer,
        }
        for each in customers
    ]
    table = [["NAME", "STATUS", "SUBJECT", "ISSUER"], *([*row.values()] for row in rows)]
    print_result(output, "\n".join(render_table(table)), customers=rows)
