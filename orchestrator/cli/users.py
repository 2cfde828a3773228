"""The command `user`, which edits users.json."""

import json
import sys
from collections.abc import Collection
from datetime import UTC, datetime
from typing import Any

import click

from interbank.money import format_amount, parse_amount
from interbank.names import fold_bank, normalize_user
from orchestrator.cli.options import Group, decode_password, folder_option, output_option, password_option
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.console import print_result, render_table

_name_argument = click.argument("name", type=normalize_user)


@click.group(cls=Group)
def user() -> None:
    """List and change the users in users.json. A running cluster has applied a change when the command returns.

    A password is prompted for, read from --password-file, or piped in. It is never taken from the command line,
    where others could see it, nor from CLUSTER_PASSWORD, which is the one that you log in with.
    """


@user.command("ls")
@output_option
@folder_option
def user_ls(*, output: str, folder: ClusterFolder) -> None:
    """List the users, their roles, and the banks at which they have accounts.

    \b
    Examples:
      cluster user ls
    """
    from orchestrator.config.cluster_yaml import load_config
    from orchestrator.config.users import read_users

    rows = [
        (each.name, each.role.name.lower(), "disabled" if each.is_disabled else "enabled", each.banks)
        for each in read_users(load_config(folder.config))
    ]
    header = "name", "role", "status", "banks"
    if output == "json":
        click.echo(json.dumps({"users": [dict(zip(header, row, strict=True)) for row in rows]}))
    else:
        cells = [[*row, " ".join(banks)] for *row, banks in rows]
        click.echo("\n".join(render_table([list(map(str.upper, header)), *cells])))


@user.command("add")
@_name_argument
@click.option(
    "--role", type=click.Choice(["customer", "operator", "auditor"]), default="customer", show_default=True
)
@click.option(
    "--account",
    "accounts",
    multiple=True,
    metavar="BANK[=AMOUNT]",
    help="Open an account, with an opening balance of 0 by default. Repeatable.",
)
@password_option
@output_option
@folder_option
def user_add(
    *, name: str, role: str, accounts: tuple[str, ...], password: str | None, output: str, folder: ClusterFolder
) -> None:
    """Add a user, and open the user's accounts.

    \b
    Examples:
      cluster user add frank --account HDFC --account SBI=500
      cluster user add grace --role auditor --password-file password.txt
    """
    from orchestrator.config.cluster_yaml import load_config

    config, opening = load_config(folder.config), dict[str, str]()
    try:
        for text, has_amount, amount in (each.partition("=") for each in accounts):
            if (bank := fold_bank(text)) not in config.banks or bank in opening:
                raise ValueError(f"{text!r} must be one of {', '.join(config.banks)}, and given only once")
            opening[bank] = format_amount(
                parse_amount(amount if has_amount else "0", config.currency), config.currency
            )
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--account") from None
    password_hash = _hash_new_password(password, [name, *map(str.lower, config.banks)])
    _apply(folder, name, "added", output, role=role, password_hash=password_hash, accounts=opening)


@user.command("disable")
@_name_argument
@output_option
@folder_option
def user_disable(*, name: str, output: str, folder: ClusterFolder) -> None:
    """End a user's sessions and refuse logins. The accounts can still receive.

    \b
    Examples:
      cluster user disable alice
    """
    _apply(folder, name, "disabled", output, disabled=True, disabled_at=datetime.now(UTC).isoformat())


@user.command("enable")
@_name_argument
@output_option
@folder_option
def user_enable(*, name: str, output: str, folder: ClusterFolder) -> None:
    """Let a disabled user log in again.

    \b
    Examples:
      cluster user enable alice
    """
    _apply(folder, name, "enabled", output, disabled=False)


@user.command("passwd")
@_name_argument
@password_option
@output_option
@folder_option
def user_passwd(*, name: str, password: str | None, output: str, folder: ClusterFolder) -> None:
    """Set a user's password, and end the user's sessions.

    \b
    Examples:
      cluster user passwd alice
    """
    _apply(folder, name, "password changed", output, password_hash=_hash_new_password(password, [name]))


@user.command("hash-password")
@password_option
@output_option
def hash_password(*, password: str | None, output: str) -> None:
    """Print the hash of a password, for a program that writes users.json.

    \b
    Examples:
      cluster user hash-password --password-file new-password.txt
    """
    hashed = _hash_new_password(password)
    click.echo(json.dumps({"password_hash": hashed}) if output == "json" else hashed)


def _hash_new_password(password: str | None, context_words: Collection[str] = ()) -> str:
    from nodes.security import passwords

    if password is None and sys.stdin.isatty():
        password = str(click.prompt("Password", hide_input=True, confirmation_prompt=True, err=True))
    elif password is None:
        password = decode_password(sys.stdin.buffer.read(), "the piped password")
    try:
        passwords.validate_new_password(password, context_words)
    except ValueError as error:
        raise click.ClickException(f"the password {error}") from None
    return passwords.hash_password(password)


def _apply(folder: ClusterFolder, name: str, change: str, output: str, **fields: Any) -> None:
    from orchestrator.config.cluster_yaml import load_config
    from orchestrator.ops.users import wait_until_applied, write_user

    config = load_config(folder.config)
    write_user(config, name, fields, is_new=change == "added")
    notes = wait_until_applied(config, name, fields.get("accounts", ()))
    print_result(output, "\n".join([f"{name}: {change}", *notes]), user=name, change=change, notes=notes)
