"""`cluster user`: tools for users.json."""

import json
import sys

import click

from orchestrator.cli.options import Group, output_option, password_option


@click.group(cls=Group)
def user() -> None:
    """Tools for users.json, the only place where users are defined."""


@user.command("hash-password")
@password_option
@output_option
def hash_password(*, password: str | None, output: str) -> None:
    """Print the hash of a password, for "password_hash" in users.json.

    The password is asked for, read from --password-file, or piped in. It is never taken from the command
    line, where others could see it, nor from CLUSTER_PASSWORD, which is the one that you log in with.

    \b
    Examples:
      cluster user hash-password
      cluster user hash-password --password-file new-password.txt
    """
    from nodes.security.passwords import hash_password, validate_new_password

    password = _ask_password() if password is None else password
    try:
        validate_new_password(password)
    except ValueError as error:
        raise click.ClickException(f"the password {error}") from None
    hashed = hash_password(password)
    click.echo(json.dumps({"password_hash": hashed}) if output == "json" else hashed)


def _ask_password() -> str:
    if not sys.stdin.isatty():
        return sys.stdin.readline().rstrip("\r\n")
    password: str = click.prompt("Password", hide_input=True, confirmation_prompt=True, err=True)
    return password
