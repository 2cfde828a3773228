"""The schema of conform.yaml, which says where the connector is, and what the institution has prepared."""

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
from nodes.common.errors import ConfigError
from orchestrator.config.ledger import LedgerConfig
from orchestrator.config.strict_yaml import YamlDocument
from orchestrator.output.errors import CommandError
from orchestrator.pki.connector import create_test_certificates

FILE_NAME = "conform.yaml"
HINTS = {
    "accounts.closed": "the user of a linked account that is closed",
    "accounts.unlinked": "the ledger's own name or number of an account that has money, and is not linked",
    "accounts.foreign": "the user of a linked account in another currency. If your ledger has only one currency,"
    " add foreign-account to `not_applicable`",
    "accounts.held": "the user of a linked account with a hold or an overdraft. If your ledger has neither, add"
    " held-funds to `not_applicable`",
    "commands.withdraw": "a shell command that pays $AMOUNT_MINOR out of $ACCOUNT in cash, if the balance covers"
    " it",
    "commands.freeze": "a shell command that freezes $ACCOUNT",
    "commands.unfreeze": "a shell command that unfreezes $ACCOUNT",
    "commands.open": "a shell command that creates an empty account, and links it to the new user $ACCOUNT",
    "commands.close": "a shell command that closes $ACCOUNT, which is empty",
    "commands.restart": "a shell command that kills the ledger and the connector's server, and starts them again",
    "commands.pause": "a shell command that stops only the ledger, as `kill -STOP` does. If the ledger and the"
    " connector are one process, add paused-ledger to `not_applicable`",
    "commands.resume": "a shell command that lets the paused ledger continue, as `kill -CONT` does",
    "commands.disconnect": "a shell command that kills only the ledger and starts it again, or ends its"
    " connections. If the ledger and the connector are one process, add lost-connection to `not_applicable`",
}
"""What to write for each optional setting, which the report shows if a case needs that setting."""
_User = Annotated[str, AfterValidator(normalize_user)]
_MESSAGES = {"missing": "is required", "extra_forbidden": "is not a known key", "model_type": "must be a block"}


class _Section(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True)


class Accounts(_Section):
    """The test accounts. ``unlinked`` is what the ledger itself calls an account that belongs to no user."""

    first: _User
    second: _User
    closed: _User = ""
    unlinked: str = ""
    foreign: _User = ""
    held: _User = ""

    @property
    def names(self) -> list[str]:
        """Those that are given."""
        return [
            name for name in (self.first, self.second, self.closed, self.unlinked, self.foreign, self.held) if name
        ]

    @model_validator(mode="after")
    def _require_distinct(self) -> Self:
        if len(set(self.names)) < len(self.names):
            raise ValueError("must all differ")
        return self


class Commands(_Section):
    """Shell commands for what happens to a ledger besides the connector's calls."""

    withdraw: str = ""
    freeze: str = ""
    unfreeze: str = ""
    open: str = ""
    close: str = ""
    restart: str = ""
    pause: str = ""
    resume: str = ""
    disconnect: str = ""


class Settings(_Section):
    """The whole file."""

    ledger: LedgerConfig
    currency: Annotated[str, AfterValidator(normalize_currency)]
    accounts: Accounts
    commands: Annotated[Commands, BeforeValidator(lambda value: value or {})] = Commands()
    pause_s: Annotated[float, Field(gt=0, le=120)] = 35
    """The longest pause of the ledger. The default outlasts the common timeouts of 5 to 30 seconds."""
    not_applicable: tuple[Literal["foreign-account", "held-funds", "paused-ledger", "lost-connection"], ...] = ()
    """The cases about something that this ledger does not have."""


def load_settings(path: Path) -> Settings:
    """Raise `ConfigError` with every issue in the file, or `CommandError` if it is missing."""
    if not path.is_file():
        raise CommandError(f"{path} does not exist: `cluster conform --init {path.parent}` writes one")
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
    """Write settings to start from, and test certificates. Raises `CommandError` rather than replace a file."""
    for name in (FILE_NAME, "ca.crt", "server.crt", "server.key", "node.crt", "node.key"):
        if (folder / name).exists():
            raise CommandError(f"{folder / name} exists: remove it, or choose another folder")
    folder.mkdir(parents=True, exist_ok=True)
    create_test_certificates(folder)
    (folder / FILE_NAME).write_text(Path(__file__).with_name(FILE_NAME).read_text())
