"""`cluster customer`: the commands with which a bank manages its own customers."""

from collections.abc import Collection, Iterable, Sequence
from pathlib import Path
from typing import Any

import click

from interbank.names import normalize_user
from nodes.common.errors import CommandError
from nodes.core.users.providers import DEFAULT_CLAIM, IDENTIFIER_RULE, is_identifier
from orchestrator.cli.bank.connection import bank_options, find_gateway
from orchestrator.cli.options import (
    Group,
    display_name_option,
    ignore_column_option,
    output_option,
)
from orchestrator.output.console import print_result, render_table
lazy from interbank.lists.rows import Layout
lazy from interbank.lists.table import Table
lazy from interbank.v1.customer_pb2 import Customer, CustomerStatus
lazy from nodes.core.list_limits import COMMAND_ROWS_MAX
lazy from nodes.core.users.display_names import parse_display_name
lazy from nodes.spreadsheets.command_files import command_choices, open_list
lazy from orchestrator.admin.registry.customers import CustomerClient

_encoding_option = click.option(
    "--encoding",
    default="",
    metavar="NAME",
    help="The character encoding of the `--csv` file, such as windows-1252. This option is needed only if the"
    " file is not in UTF-8.",
)
_reason_option = click.option(
    "--reason", default="", help="The reason for this change. It is recorded permanently."
)


@click.group(cls=Group)
def customer() -> None:
    """Enrol and manage a bank's customers, acting as that bank.

    These commands are for a bank's staff. Customers who are enrolled in this way log in through the bank's OpenID
    Connect provider. The commands authenticate with the bank's certificate, so they need neither the cluster's
    directory nor the operator's key.
    """


@customer.command("enrol")
@click.argument("name", type=normalize_user, required=False)
@click.option(
    "--subject",
    metavar="SUB",
    help="The subject by which the bank's OpenID Connect provider identifies the customer. This is the value of"
    " the `sub` claim, or of the claim configured as the provider's `subject_claim`.",
)
@click.option(
    "--csv",
    "file",
    type=click.Path(path_type=Path, exists=True, dir_okay=False),
    help="Enrol all customers in this CSV file, instead of a single NAME. The file must have the header"
    " `name,subject` or `name,subject,display_name`, followed by one line for each customer.",
)
@display_name_option
@_encoding_option
@ignore_column_option
@_reason_option
@bank_options
@output_option
def customer_enrol(
    *,
    name: str | None,
    subject: str | None,
    display_name: str | None,
    file: Path | None,
    encoding: str,
    ignored_columns: tuple[str, ...],
    reason: str,
    output: str,
    **options: Any,
) -> None:
    """Enrol new customers, or reinstate customers whom the bank has removed.

    NAME is the customer's user name. It must be unique in the whole cluster, and belongs to this bank permanently
    once it is enrolled. Give either NAME and `--subject` for one customer, or `--csv` for many. It is safe to run
    the command again with the same customers.

    \b
    Examples:
      cluster customer enrol carol --subject 248289761001
      cluster customer enrol --csv customers.csv --bank HDFC
    """
    if file and (name, subject, display_name) == (None, None, None):
        customers = _read_customers(file, ["name", "subject"], encoding, ignored_columns, ["display_name"])
    elif name and subject is not None and not file:
        customers = {1: {"name": name, "subject": subject, "display_name": display_name or ""}}
    else:
        raise click.UsageError("give either NAME and --subject, or --csv")
    with _connect(**options) as gateway:
        if file:
            _refuse_other_people(file, customers, gateway.customers())
        _print(gateway.enrol([*customers.values()], reason or "cluster customer enrol"), output)


@customer.command("relink")
@click.argument("name", type=normalize_user, required=False)
@click.option(
    "--old-subject",
    metavar="SUB",
    help="The subject by which the OpenID Connect provider has identified the customer until now.",
)
@click.option(
    "--subject",
    metavar="SUB",
    help="The new subject by which the OpenID Connect provider identifies the customer.",
)
@click.option(
    "--csv",
    "file",
    type=click.Path(path_type=Path, exists=True, dir_okay=False),
    help="Relink all customers in this CSV file, instead of a single NAME. The file must have the header"
    " `name,old_subject,subject`, followed by one line for each customer.",
)
@_encoding_option
@ignore_column_option
@click.option("--reason", required=True, help="The reason for this change. It is recorded permanently.")
@bank_options
@output_option
def customer_relink(
    *,
    name: str | None,
    old_subject: str | None,
    subject: str | None,
    file: Path | None,
    encoding: str,
    ignored_columns: tuple[str, ...],
    reason: str,
    output: str,
    **options: Any,
) -> None:
    """Link existing customers to a new identity at the bank's OpenID Connect provider.

    Use this command when a customer's subject (their identifier at the provider) has changed. NAME is the
    customer's user name. The command logs the customer out everywhere, and revokes their API keys. It is safe to
    run it again.

    Anyone who can log in with the new subject gains control of the account, so first verify that the subject
    belongs to the same person.

    \b
    Examples:
      cluster customer relink carol --old-subject c-1001 --subject c-2001 --reason "new login, ticket 4711"
      cluster customer relink --csv moved.csv --reason "moved to the new provider"
    """
    if file and (name, old_subject, subject) == (None, None, None):
        customers = [
            *_read_customers(file, ["name", "old_subject", "subject"], encoding, ignored_columns).values()
        ]
    elif name and old_subject is not None and subject is not None and not file:
        customers = [{"name": name, "old_subject": old_subject, "subject": subject}]
    else:
        raise click.UsageError("give either NAME, --old-subject and --subject, or --csv")
    with _connect(**options) as gateway:
        _print(gateway.relink(customers, reason), output)


@customer.command("ls")
@bank_options
@output_option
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
@bank_options
@output_option
def customer_remove(*, name: str, reason: str, output: str, **options: Any) -> None:
    """Remove a customer, so that they can no longer log in.

    NAME is the customer's user name. The command also logs the customer out everywhere, and revokes their API
    keys. The customer's account can still receive money, and the display name is kept. To reinstate the
    customer, run `cluster customer enrol` again.

    \b
    Examples:
      cluster customer remove carol --bank HDFC --reason "has left the bank"
    """
    with _connect(**options) as gateway:
        _print([gateway.remove(name, reason or "cluster customer remove")], output)


def _connect(**options: Any) -> CustomerClient:
    return CustomerClient(*find_gateway(**options))


def _read_customers(
    file: Path, columns: list[str], encoding: str, ignored: Collection[str], optional: Sequence[str] = ()
) -> dict[int, dict[str, str]]:
    """Map each line number to its name and subjects, by column. All are checked before any is sent."""
    with open_list(file) as content:
        table = Table(content, Layout(columns, optional, COMMAND_ROWS_MAX), command_choices(encoding, ignored))
    customers, first_lines, line = {}, dict[tuple[str, str], int](), 0
    try:
        for row in table:
            line = row.line
            cells = table.match(row)
            display_name = cells.get("display_name", "")
            name, *subjects = (cells[column] for column in columns)
            if not (name and all(map(is_identifier, subjects))):
                wanted = "a subject" if len(subjects) == 1 else "two subjects"
                raise ValueError(f"must have a name and {wanted} of {IDENTIFIER_RULE}")
            fields = customers[line] = dict(zip(columns, [normalize_user(name), *subjects], strict=True))
            for column in ("name", "subject"):
                if (first := first_lines.setdefault((column, fields[column]), line)) != line:
                    raise ValueError(f"the same {column} is also on line {first}: list each customer only once")
            if display_name:
                fields["display_name"] = parse_display_name(display_name)
    except ValueError as error:
        raise CommandError(f"{file}, line {line}: {error}") from error
    return customers


def _refuse_other_people(file: Path, customers: dict[int, dict[str, str]], enrolled: Iterable[Customer]) -> None:
    """Report each line that contradicts an earlier enrolment. The gateway would refuse only that line's batch."""
    subjects = {known.name: known.subject for known in enrolled}
    names, errors = {subject: name for name, subject in subjects.items()}, []
    for line, fields in customers.items():
        name, subject = fields["name"], fields["subject"]
        if subjects.get(name, subject) != subject:
            errors.append(
                f"{file}, line {line}: {name} was enrolled with another subject, {subjects[name]!r}: if this is"
                " the same person, use `cluster customer relink`; otherwise, choose another name"
            )
        elif names.get(subject, name) != name:
            errors.append(f"{file}, line {line}: the subject already belongs to {names[subject]}: use that name")
    if errors:
        raise CommandError("\n".join(["no customer was enrolled, because the file has errors:", *errors]))


def _print(customers: Iterable[Customer], output: str) -> None:
    rows = [
        {
            "name": each.name,
            "status": CustomerStatus.Name(each.status).rpartition("_")[2].lower(),
            "subject": each.subject,
            "issuer": each.issuer,
            "claim": each.claim or DEFAULT_CLAIM,
        }
        for each in customers
    ]
    table = [["NAME", "STATUS", "SUBJECT", "ISSUER", "CLAIM"], *([*row.values()] for row in rows)]
    print_result(output, "\n".join(render_table(table)), customers=rows)
