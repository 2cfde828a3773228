"""Options, parameter types and completions that several commands share."""

import getpass
import os
import pwd
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any, get_args

import click
from click.core import ParameterSource

from interbank.api_key_format import as_api_key
from interbank.csv_writer import Dialect
from interbank.names import (
    TRANSACTION_ID_RULE,
    fold_bank,
    fold_user,
    is_payment_id,
    is_user_name,
    parse_transaction_id,
)
from interbank.text_files import decode_file
from nodes.common.durations import parse_duration
from nodes.common.errors import CommandError, ConfigError
from nodes.common.local_time import set_zone
from orchestrator.cli.remote_directory import refuse_in_remote_directory
from orchestrator.config.paths import CONFIG_NAME, ClusterFolder, find_config, has_content
from orchestrator.config.time_zone import read_time_zone
from orchestrator.install import layout
from orchestrator.supervisor import unit
lazy from interbank.deadlines import scale_deadlines
lazy from nodes.common.process import exit_with_parent
lazy from nodes.core.short_references import parse_short_reference
lazy from nodes.core.users.display_names import parse_display_name
lazy from orchestrator.config.cluster_yaml import load_config
lazy from orchestrator.config.topology import ADDRESS_OVERRIDES
lazy from orchestrator.deploy.operator_files import refresh_export
lazy from orchestrator.deploy.pod_relay import open_relay

_SUMMARY_MAX = 1000
_NETWORK_COMMANDS = (
    "status",
    "doctor",
    "metrics",
    "apply",
    "user",
    "audit",
    "reconcile",
    "payment",
    "indoubt",
    "account",
    "settlement",
    "backup",
    "recover BANK",
    "certs",
)
"""These commands need only the operator's certificate and the nodes' addresses."""
_REMOTE_NODE_COMMANDS = ("status", "logs")
_SUPERVISOR_COMMANDS = ("ps", "logs", "events", "restart", "chaos", "down")
_QUICK_COMMANDS = ("status", "ps", "logs", "events", "chaos", "down")
"""In a supervised cluster, these skip `adopt_deadlines`, whose imports are slow. They only ask the supervisor,
except for `chaos crash`, which gets the deadlines from its `ClusterHandle`.
"""


class Duration(click.ParamType[float]):
    """A duration such as ``500ms``, ``30s``, ``5m`` or ``1h``, converted to seconds and at least ``minimum_s``."""

    name = "duration"

    def __init__(self, minimum_s: float = 0.0) -> None:
        self._minimum_s = minimum_s

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        """Parse and validate a duration."""
        if isinstance(value, float):
            return value
        try:
            seconds = parse_duration(value)
        except ValueError as error:
            self.fail(str(error), param, ctx)
        if seconds < self._minimum_s:
            self.fail(f"must be at least {self._minimum_s:g}s", param, ctx)
        return seconds


def _parse_payment_id(text: str) -> str:
    if parse_transaction_id(text):
        return text
    if not is_payment_id(text.lower()):
        raise ValueError(f"{text!r} is not a payment ID: it {TRANSACTION_ID_RULE}, or a UUID")
    return text.lower()


def _parse_receipt_reference(text: str) -> str:
    if text and not parse_short_reference(text):
        raise ValueError(f"{text!r} is not the six digits on a receipt, such as 664-846")
    return text


RECEIPT_REFERENCE = _parse_receipt_reference
PAYMENT_ID = _parse_payment_id
"""The type of an argument that is a transaction ID or a UUID. A UUID is converted to lower case."""
DURATION = Duration()


class Group(click.Group):
    """A command group whose help shows each command's summary in full, where click would truncate it."""

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the list of commands."""
        commands = [(name, self.get_command(ctx, name)) for name in self.list_commands(ctx)]
        rows = [(name, command.get_short_help_str(limit=_SUMMARY_MAX)) for name, command in commands if command]
        with formatter.section("Commands"):
            formatter.write_dl(rows)


def complete_node(ctx: click.Context, _: click.Parameter, incomplete: str) -> list[str]:
    """Return the names of the nodes that start with ``incomplete``, for shell completion."""
    folder = ctx.params.get("folder")  # None if --file is invalid
    try:
        config = folder and load_config(folder.config)
    except ConfigError:
        return []
    names = config.addresses | config.listen_addresses if config else {}
    ledgers = [each.name for each in config.example_ledgers.values()] if config else []
    return [name for name in (*names, *ledgers) if name.lower().startswith(incomplete.lower())]


def require_folder(file: Path) -> ClusterFolder:
    """Return the cluster directory that contains ``file``, which is a cluster.yaml, and adopt its time zone.

    Raises `CommandError` if the file is missing, or if the cluster belongs to another user.
    """
    folder = ClusterFolder(file.parent, file.name)
    if ctx := click.get_current_context(silent=True):
        refuse_in_remote_directory(folder, ctx.find_root().invoked_subcommand)
    if not file.is_file() and folder.has_data:
        raise CommandError(
            f"{file} is missing, but its directory contains a cluster's data: correct the file name, or put the"
            " file back; every backup contains a copy, and `cluster recover` brings back a lost cluster"
        )
    if not file.is_file() and Path(sys.prefix) == layout.PROGRAM:
        if not unit.root:
            raise CommandError(f"{file} does not exist; for this host's installation, run `sudo cluster ...`")
        if file.parent == layout.DIRECTORY:
            raise CommandError("this host has no cluster yet: `sudo cluster install` sets one up")
    if not file.is_file():
        raise CommandError(
            f"{file} does not exist; run this command in the cluster's directory or pass --file; `cluster init`"
            " creates a new cluster"
        )
    for directory in (folder.state, folder.certs, folder.logs):
        # The unused certs/ and logs/ of a checkout belong to whoever cloned it, until `up` takes them over.
        is_unused = directory != folder.state and not directory.is_symlink() and not has_content(directory)
        if directory.exists() and not is_unused:
            _require_owner(directory)
    set_zone(read_time_zone(file))
    return folder


def adopt_deadlines(folder: ClusterFolder) -> None:
    """Scale this process's deadlines to the cluster's payment timeout. The option ``--file`` calls this."""
    with suppress(ConfigError):  # A command that needs cluster.yaml reports its errors, and the others still work.
        scale_deadlines(load_config(folder.config).gateway.payment_timeout)


def _open_folder(ctx: click.Context, _: click.Parameter | None, file: Path) -> ClusterFolder:
    """Return the cluster directory, unless the command needs a local cluster and this one was exported."""
    folder, command = ClusterFolder(file.parent, file.name), ctx.find_root().invoked_subcommand
    if command in _REMOTE_NODE_COMMANDS and folder.is_remote_node:
        return folder
    folder = require_folder(file)
    deployment = folder.read_deployment()
    if not ctx.resilient_parsing and (deployment or command not in _QUICK_COMMANDS):
        adopt_deadlines(folder)
    if deployment is None:
        return folder
    if deployment.is_operator_copy and command not in _NETWORK_COMMANDS:
        raise CommandError(
            f"`cluster {command}` must be run in the cluster's own directory, but {folder.root} contains only the"
            f" operator's certificate; these commands work here: {', '.join(_NETWORK_COMMANDS)}"
        )
    if command in _SUPERVISOR_COMMANDS:
        raise CommandError(
            f"`cluster {command}` needs the supervisor, but this cluster was exported for {deployment.target}:"
            f" use that platform's tools, or delete {folder.deployment_marker} if the deployment is not running"
        )
    if ctx.resilient_parsing:  # shell completion
        return folder
    if command in (*_NETWORK_COMMANDS, "retire"):
        reach_pods(ctx, folder)
    if deployment.export and command == "certs" and ctx.command.name in ("renew", "rotate", "revoke", "sign"):
        ctx.call_on_close(lambda: refresh_export(folder, folder.root / deployment.export))
    return folder


def reach_pods(ctx: click.Context, folder: ClusterFolder) -> ClusterFolder:
    """Route all calls through the operator's pod if the cluster runs on Kubernetes. Returns ``folder``."""
    if not (deployment := folder.read_deployment()) or not deployment.namespace:
        return folder
    try:
        ADDRESS_OVERRIDES.update(ctx.with_resource(open_relay(deployment.namespace)))
        ctx.call_on_close(ADDRESS_OVERRIDES.clear)
    except CommandError as error:  # Some commands, such as `certs sign`, also work before the pods exist.
        click.echo(f"warning: using the addresses in cluster.yaml, because {error}", err=True)
    return folder


def choose_folder(ctx: click.Context, file: Path, *, may_be_new: bool) -> ClusterFolder:
    """Return the cluster's directory. On a new machine, that is never a cluster above the working directory."""
    refuse_in_remote_directory(ClusterFolder(file.parent, file.name), ctx.find_root().invoked_subcommand)
    if may_be_new and ctx.get_parameter_source("file") is ParameterSource.DEFAULT:
        file = Path.cwd() / CONFIG_NAME
    return (
        ClusterFolder(file.parent, file.name)
        if may_be_new and not file.exists()
        else _open_folder(ctx, None, file)
    )


def _require_owner(directory: Path) -> None:
    """Reject another user's cluster, whose nodes could not read the files that root writes there.

    Also reject another user's symbolic link to our files, through which their cluster.yaml and users.json would
    control our cluster. A link that root made is trusted: it leads to another disk, such as /var/log. So is
    a folder of root's that this user has been given access to, such as a container's volume or mounted secret.
    """
    access = os.R_OK | os.X_OK | (0 if directory.name == "certs" else os.W_OK)
    trusted = {os.geteuid(), 0} if os.access(directory, access) else {os.geteuid()}
    for uid in ({directory.lstat().st_uid} - {0} | {directory.stat().st_uid}) - trusted:
        try:
            name = pwd.getpwuid(uid).pw_name
        except KeyError:
            name = f"'#{uid}'"
        raise CommandError(
            f"the cluster in {directory.parent} belongs to user {name}: run this command as `sudo -u {name} ...`"
        )


def require_here(ctx: click.Context, folder: ClusterFolder, action: str) -> None:
    """Raise `CommandError` unless the cluster is in the working directory or was named explicitly.

    This guards commands that destroy data. ``action`` completes the message, as in "to delete".
    """
    source = ctx.get_parameter_source("folder" if "folder" in ctx.params else "file")
    if source is ParameterSource.DEFAULT and folder.root != Path.cwd():
        raise CommandError(
            f"there is no cluster.yaml here: {action} the databases in {folder.root}, run this command there"
        )


def require_password(user: str) -> str:
    """Return the password or API key of ``user`` from the environment. Raises `CommandError`."""
    password = os.environ.get("CLUSTER_PASSWORD")
    if password is None:
        raise CommandError(f"set CLUSTER_PASSWORD to the password of {user}, or choose another --user")
    try:
        return as_api_key(user, password) or password
    except ValueError as error:
        raise CommandError(f"CLUSTER_PASSWORD: {error}") from None


def _read_password(_: click.Context, __: click.Parameter, file: Path | None) -> str | None:
    if file is None:
        return None
    return decode_password(file.read_bytes(), str(file))


def decode_password(content: bytes, source: str) -> str:
    """Return the first line of a password file or pipe. Raises a `CommandError` that mentions ``source``."""
    try:
        return decode_file(content).partition("\n")[0]
    except UnicodeError as error:
        raise CommandError(f"{source} {error}") from error


def _create_folder(_: click.Context, __: click.Parameter, folder: Path | None) -> Path | None:
    if folder is not None:
        # Now, so that a bad path fails before minutes are spent on the report.
        folder.mkdir(parents=True, exist_ok=True)
    return folder


def default_actor() -> str:
    """Return the name to record as the author of an action when ``--by`` is not given."""
    with suppress(KeyError, OSError):  # in a container, the user may have no name
        if is_user_name(name := fold_user(getpass.getuser())):
            return name
    return f"uid-{os.getuid()}"


FILE: dict[str, Any] = {
    "default": find_config,
    "show_default": "the nearest cluster.yaml in or above the current directory",
    "type": click.Path(path_type=Path, resolve_path=True),
    "envvar": "CLUSTER_FILE",
    "metavar": "FILE",
    "help": (
        "The path of the cluster's configuration file. The cluster keeps its data in the same directory. You can"
        " also set the path in the CLUSTER_FILE environment variable."
    ),
}
"""The settings shared by every option that takes the path of cluster.yaml."""

folder_option = click.option("-f", "--file", "folder", callback=_open_folder, **FILE)
"""The option ``--file FILE``. The command receives the `ClusterFolder` as ``folder``."""

long_folder_option = click.option("--file", "folder", callback=_open_folder, **FILE)
"""Like `folder_option`, but without the short form, for commands in which ``-f`` means ``--follow``."""

bank_files_option = click.option(
    "--bank",
    "bank_files",
    nargs=2,
    multiple=True,
    type=(fold_bank, click.Path(path_type=Path, exists=True, dir_okay=False)),
    metavar="NAME FILE",
    help="The name of a bank that runs on another host, and the path of a copy of its database file. Repeat this"
    " option for each remote bank.",
)
"""The option ``--bank NAME FILE``, which can be repeated."""

password_option = click.option(
    "--password-file",
    "password",
    type=click.Path(path_type=Path, exists=True, dir_okay=False),
    callback=_read_password,
    help="Read the password from the first line of this file.",
)
"""The option ``--password-file FILE``. The command receives the password from that file, or None."""

report_option = click.option(
    "--report",
    type=click.Path(path_type=Path, file_okay=False, writable=True),
    callback=_create_folder,
    metavar="DIR",
    help="Also write a report to this directory. The report contains an HTML page with charts, and all of the"
    " measurements.",
)
"""The option ``--report DIR``. The directory is created if it does not exist."""

scratch_option = click.option(
    "--scratch",
    type=click.Path(path_type=Path, exists=True, file_okay=False, writable=True),
    default="/var/tmp",  # noqa: S108 - made by mkdtemp below it
    show_default=True,
    help="The directory in which temporary clusters are created.",
)
"""The option ``--scratch DIR``."""

by_option = click.option(
    "--by",
    "actor",
    metavar="NAME",
    type=fold_user,
    default=default_actor,
    show_default="your operating system user name",
    help="The name to record as the person responsible for this action.",
)
"""The option ``--by NAME``. The command receives the name as ``actor``."""

output_option = click.option(
    "-o",
    "--output",
    type=click.Choice(["table", "wide", "json"]),
    default="table",
    show_default=True,
    help="The output format. `table` is for people to read, `wide` adds more details if the command has any, and"
    " `json` is for scripts.",
)
"""The option ``-o table|wide|json``."""

dialect_option = click.option(
    "--dialect",
    type=click.Choice(get_args(Dialect)),
    default="standard",
    show_default=True,
    help="The format of the CSV file. `de` has semicolons and decimal commas, for a German spreadsheet program.",
)


def _parse_display_name(text: str) -> str:
    return parse_display_name(text)


display_name_option = click.option(
    "--display-name",
    type=_parse_display_name,
    metavar="TEXT",
    help="The person's name, given name first, as in `Anna Schmidt`. Payers see a shortened form before they pay."
    " The name is erased when the user's last account is closed.",
)


ignore_column_option = click.option(
    "--ignore-column",
    "ignored_columns",
    multiple=True,
    metavar="NAME",
    help="Accept this column of the list, but do not act on it. Any other column that the command does not"
    " know is an error. Repeat this option for each column.",
)


def _exit_with_parent(_ctx: click.Context, _option: click.Parameter, lifeline_fd: int | None) -> None:
    if lifeline_fd is not None:
        exit_with_parent(lifeline_fd)


lifeline_option = click.option(
    "--lifeline-fd",
    type=int,
    hidden=True,
    expose_value=False,
    callback=_exit_with_parent,
    help="Exit when the pipe with this file descriptor is closed.",
)
"""The option with which the supervisor runs a command, so that the command never outlives it."""
