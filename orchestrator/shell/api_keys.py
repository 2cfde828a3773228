"""The shell's command `key`, which creates, lists and revokes API keys."""

from interbank.typed_amounts import read_amount
from nodes.common.errors import CommandError
from orchestrator.output.api_keys import api_key_to_json, render_api_keys
from orchestrator.shell.parser import CreateKey, ListKeys, RevokeKey
from orchestrator.shell.rendering import Output
from orchestrator.shell.session import ShellSession


def run_key_command(session: ShellSession, command: CreateKey | ListKeys | RevokeKey) -> Output:
    """Run a command and return its result. Raises `CommandError` and `ClientError`."""
    match command:
        case CreateKey():
            return _create(session, command)
        case ListKeys():
            keys = session.query(lambda client: client.api_keys())
            return Output(render_api_keys(keys), {"api_keys": [*map(api_key_to_json, keys)]})
        case RevokeKey(key_id):
            key = session.query(lambda client: client.revoke_api_key(key_id))
            return Output([f"Revoked {key.id}."], api_key_to_json(key))


def _create(session: ShellSession, command: CreateKey) -> Output:
    try:
        limit_minor = None if command.limit is None else read_amount(command.limit, session.currency)
    except ValueError as error:
        raise CommandError(f"limit: {error}") from error
    password = session.ask_password_again()
    new = session.query(
        lambda client: client.create_api_key(
            command.name,
            command.scopes,
            password=password,
            daily_limit_minor=limit_minor,
            expires_in=command.duration,
        )
    )
    lines = [f"Created {new.key.id}. Store the key now, because it is not shown again:", new.secret]
    return Output(lines, api_key_to_json(new.key) | {"secret": new.secret})
