"""The schema of conform.yaml, which specifies the connector, the test accounts and the shell commands."""

from pathlib import Path
from typing import Annotated, Literal, Self

from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    ValidationError,
    model_validator,
)

from interbank.money import normalize_currency
from interbank.names import normalize_user
from nodes.common.errors import CommandError, ConfigError
from orchestrator.config.ledger import LedgerConfig
from orchestrator.config.strict_yaml import YamlDocument
from orchestrator.pki.connector import create_test_certificates

FILE_NAME = "conform.yaml"
HINTS = {
    "accounts.closed": "the user name of a linked account that is closed",
    "accounts.unlinked": (
        "the ledger's internal name or number for an account that contains money and is not linked to any user"
    ),
    "accounts.foreign": (
        "the user name of a linked account in another currency. If your ledger has only one currency, add"
        " foreign-account to `not_applicable`"
    ),
    "accounts.held": (
        "the user name of a linked account that has a hold or an overdraft. If your ledger supports neither, add"
        " held-funds to `not_applicable`"
    ),
    "commands.withdraw": (
        "a shell command that withdraws $AMOUNT_MINOR from $ACCOUNT as cash, and fails if the balance is too low"
    ),
    "commands.freeze": "a shell command that freezes $ACCOUNT",
    "commands.unfreeze": "a shell command that unfreezes $ACCOUNT",
    "commands.open": "a shell command that creates an empty account, and links it to the new user $ACCOUNT",
    "commands.close": "a shell command that closes the empty account $ACCOUNT",
    "commands.unlink": (
        "a shell command that removes the link between the user $ACCOUNT and their empty account. If your ledger"
        " never removes a link, add unlinking-account to `not_applicable`"
    ),
    "commands.restart": "a shell command that kills the ledger and the connector's server, and starts them again",
    "commands.pause": (
        "a shell command that suspends the ledger but not the connector, as `kill -STOP` does. If the ledger and"
        " the connector run in one process, add paused-ledger to `not_applicable`"
    ),
    "commands.resume": "a shell command that resumes the paused ledger, as `kill -CONT` does",
    "commands.disconnect": (
        "a shell command that kills and restarts the ledger but not the connector, or that closes the ledger's"
        " connections. If the ledger and the connector run in one process, add lost-connection to"
        " `not_applicable`"
    ),
}
"""A description of each optional setting. The report shows it if a case requires a setting that is missing."""
_User = Annotated[str, AfterValidator(normalize_user)]
_MESSAGES = {"missing": "is required", "extra_forbidden": "is not a known key", "model_type": "must be a block"}


class _Section(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True)


class Accounts(_Section):
    """The test accounts. ``unlinked`` is the ledger's internal name for an account that belongs to no user."""

    first: _User
    second: _User
    closed: _User = ""
    unlinked: str = ""
    foreign: _User = ""
    held: _User = ""

    @property
    def names(self) -> list[str]:
        """The names of all test accounts that are configured."""
        return [
            name for name in (self.first, self.second, self.closed, self.unlinked, self.foreign, self.held) if name
        ]

    @model_validator(mode="after")
    def _require_distinct(self) -> Self:
        if len(set(self.names)) < len(self.names):
            raise ValueError("must all be different accounts")
        return self


class Commands(_Section):
    """The shell commands that act on the ledger directly, without going through the connector."""

    withdraw: str = ""
    freeze: str = ""
    unfreeze: str = ""
    open: str = ""
    close: str = ""
    unlink: str = ""
    restart: str = ""
    pause: str = ""
    resume: str = ""
    disconnect: str = ""


class Settings(_Section):
    """The contents of conform.yaml."""

    ledger: LedgerConfig
    currency: Annotated[str, AfterValidator(normalize_currency)]
    accounts: Accounts
    commands: Annotated[Commands, BeforeValidator(lambda value: value or {})] = Commands()
    pause_s: Annotated[float, Field(gt=0, le=120)] = 35
    """The longest time for which the ledger is paused, in seconds. The default exceeds the common timeouts."""
    not_applicable: tuple[
        Literal["foreign-account", "held-funds", "unlinking-account", "paused-ledger", "lost-connection"], ...
    ] = ()
    """The cases to skip, because they test a feature that this ledger does not have."""


def load_settings(path: Path) -> Settings:
    """Read and validate conform.yaml.

    Raises `ConfigError` with all problems found in the file, or `CommandError` if the file does not exist.
    """
    if not path.is_file():
        raise CommandError(f"{path} does not exist: create it with `cluster conform --init {path.parent}`")
    document = YamlDocument(path.read_text(errors="replace"))
    if not document.issues:
        try:
            return Settings.model_validate(document.content)
        except ValidationError as errors:
            for each in errors.errors():
                message = _MESSAGES.get(each["type"], each["msg"].removeprefix("Value error, "))
                document.report(tuple(map(str, each["loc"])), message)
    raise ConfigError.from_issues(path, document.issues)


def create_folder(folder: Path) -> None:
    """Write an example conform.yaml and test certificates. Raises `CommandError` if any of the files exists."""
    for name in (FILE_NAME, "ca.crt", "server.crt", "server.key", "node.crt", "node.key"):
        if (folder / name).exists():
            raise CommandError(f"{folder / name} exists: remove it, or choose another directory")
    folder.mkdir(parents=True, exist_ok=True)
    create_test_certificates(folder)
    (folder / FILE_NAME).write_text(Path(__file__).with_name(FILE_NAME).read_text())
