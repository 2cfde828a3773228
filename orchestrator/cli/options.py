"""Options that many commands share."""

import getpass
import os
import pwd
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from interbank.names import is_address
from nodes.core.validation import ValidationError, parse_payment_id
from orchestrator.config.folder import ClusterFolder, find_config
from orchestrator.output.formats import parse_duration

_SENTENCE_MAX = 1000


class Duration(click.ParamType[float]):
    """Seconds, from ``500ms``, ``30s``, ``5m`` or ``1h``; refuses less than ``least_s``."""

    name = "duration"

    def __init__(self, least_s: float = 0.0) -> None:
        self._least_s = least_s

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        """Return the seconds in a text."""
        if isinstance(value, float):
            return value
        try:
            seconds = parse_duration(value)
        except ValueError as error:
            self.fail(str(error), param, ctx)
        if seconds < self._least_s:
            self.fail(f"must be at least {self._least_s:g}s", param, ctx)
        return seconds


class _PaymentId(click.ParamType[str]):
    name = "id"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        payment_id = str(value).lower()
        try:
            parse_payment_id(payment_id)
        except ValidationError:
            self.fail(f"{value!r} is not a payment id, such as 01890a5d-ac96-774b-bcce-b302099a8057", param, ctx)
        return payment_id


class _Address(click.ParamType[str]):
    name = "host:port"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        if not is_address(value):
            self.fail(f"{value!r} is not host:port with a port from 1 to 65535", param, ctx)
        return str(value)


ADDRESS = _Address()
"""``host:port``."""

PAYMENT_ID = _PaymentId()
"""A UUID in lower case."""

DURATION = Duration()


def complete_node(ctx: click.Context, _: click.Parameter, incomplete: str) -> list[str]:
    """Return the nodes of the cluster that can complete a name typed in bash or another shell."""
    from orchestrator.config.config import ConfigMistaken, load

    folder = ctx.params.get("folder")  # None if --file names none
    try:
        names = load(folder.config).addresses if folder is not None else ()
    except (ConfigMistaken, OSError):
        return []
    return [name for name in names if name.startswith(incomplete)]


class Group(click.Group):
    """A group that lists each command with its whole first sentence, which click would cut to fit the terminal."""

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the first sentence of each command."""
        commands = [(name, self.get_command(ctx, name)) for name in self.list_commands(ctx)]
        lines = [(name, command.get_short_help_str(limit=_SENTENCE_MAX)) for name, command in commands if command]
        with formatter.section("Commands"):
            formatter.write_dl(lines)


def open_folder(_: click.Context, __: click.Parameter, file: Path) -> ClusterFolder:
    """Call `require_folder`, as the callback of `folder_option`."""
    return require_folder(file)


def require_folder(file: Path) -> ClusterFolder:
    """Return the folder of an existing cluster.yaml; what a cluster has created there must belong to this user."""
    try:
        str(file).encode()
    except UnicodeEncodeError as error:
        raise click.ClickException(
            f"the path {str(file)!r} is not valid UTF-8, so no database can be opened there: rename the folder"
        ) from error
    folder = ClusterFolder(file.parent, file.name)
    if not file.is_file() and folder.database("gateway").exists():
        raise click.ClickException(
            f"{file} is missing, but a cluster's books are in its folder: correct the name, or put the file back; "
            "every backup has a copy"
        )
    if not file.is_file():
        raise click.ClickException(
            f"{file} does not exist; run this in the cluster's folder or give --file; "
            "`cluster init` creates a new one"
        )
    for made in (folder.state, folder.certs, folder.logs):
        if made.exists():
            _require_own(made)
    return folder


def _read_password(_: click.Context, __: click.Parameter, file: Path | None) -> str | None:
    if file is None:
        return None
    try:
        return file.read_text(encoding="utf-8").partition("\n")[0].removesuffix("\r")
    except UnicodeDecodeError as error:
        raise click.ClickException(f"{file} is not UTF-8 text: is it the right password file?") from error


def require_password(user: str) -> str:
    """Return the password of the user who pays in a running cluster."""
    password = os.environ.get("CLUSTER_PASSWORD")
    if password is None:
        raise click.ClickException(f"set CLUSTER_PASSWORD to the password of {user}, or choose another --user")
    return password


def _make_folder(_: click.Context, __: click.Parameter, folder: Path | None) -> Path | None:
    if folder is not None:
        # Create it now, so that a bad path fails before minutes are spent on the report.
        folder.mkdir(parents=True, exist_ok=True)
    return folder


def _find_login() -> str:
    """Return the name of the calling user, who may have none in a container."""
    try:
        return getpass.getuser()
    except (KeyError, OSError):
        return f"uid-{os.getuid()}"


def require_here(ctx: click.Context, folder: ClusterFolder, then: str) -> None:
    """Refuse, with ``then`` in the message, a cluster that was found outside this folder and not named.

    Commands that only read use the nearest cluster; one that replaces or removes books must be certain.
    """
    if ctx.get_parameter_source("folder") is ParameterSource.DEFAULT and folder.root != Path.cwd():
        raise click.ClickException(
            f"there is no cluster.yaml here: {then} the books in {folder.root}, run this command there"
        )


def _require_own(made: Path) -> None:
    """Refuse what another user's cluster has created: its nodes could not read files that root writes there.

    Also refuse another user's link to our own files: their cluster.yaml and users.json would control our cluster.
    A link made by root is one to another disk, such as to /var/log.
    """
    for owner in ({made.lstat().st_uid} - {0} | {made.stat().st_uid}) - {os.geteuid()}:
        try:
            name = pwd.getpwuid(owner).pw_name
        except KeyError:
            name = f"'#{owner}'"
        raise click.ClickException(
            f"{made.parent} is the cluster of user {name}: run this command as `sudo -u {name} ...`"
        )


FILE: dict[str, Any] = {
    "default": find_config,
    "show_default": "cluster.yaml here or above, else beside ./cluster",
    "type": click.Path(path_type=Path, resolve_path=True),
    "envvar": "CLUSTER_FILE",
    "metavar": "FILE",
    "help": "The cluster's configuration; the cluster's data is in the same folder.",
}
"""The common settings of every option that names the configuration."""

folder_option = click.option("-f", "--file", "folder", callback=open_folder, **FILE)
"""``--file FILE``; the command receives the `ClusterFolder` that contains it."""

long_folder_option = click.option("--file", "folder", callback=open_folder, **FILE)
"""The same for commands whose ``-f`` means ``--follow``."""

books_option = click.option(
    "--bank",
    "books",
    nargs=2,
    multiple=True,
    type=(str, click.Path(path_type=Path, exists=True, dir_okay=False)),
    metavar="NAME FILE",
    help="The books of a bank that runs elsewhere, copied from there.",
)
"""``--bank NAME FILE``, repeatable."""

password_option = click.option(
    "--password-file",
    "password",
    type=click.Path(path_type=Path, exists=True, dir_okay=False),
    callback=_read_password,
    help="Read the password from the first line of this file.",
)
"""``--password-file FILE``; the command receives the password in it, or None."""

report_option = click.option(
    "--report",
    type=click.Path(path_type=Path, file_okay=False, writable=True),
    callback=_make_folder,
    metavar="DIR",
    help="Also write a page with charts, and all figures, to this folder.",
)
"""``--report DIR``, created if necessary."""

scratch_option = click.option(
    "--scratch",
    type=click.Path(path_type=Path, exists=True, file_okay=False, writable=True),
    default="/var/tmp",  # noqa: S108 - made by mkdtemp below it
    show_default=True,
    help="Where to put the temporary clusters.",
)
"""``--scratch DIR``."""

by_option = click.option(
    "--by", "who", default=_find_login, show_default="your login", help="Who decided this; kept with the reason."
)
"""``--by NAME``; the command receives it as ``who``."""

output_option = click.option(
    "-o", "--output", type=click.Choice(["table", "wide", "json"]), default="table", show_default=True
)
"""``-o table|wide|json``."""
