"""The schema of conform.yaml, which says where the connector is, and what the institution has prepared."""

from pathlib import Path
from typing import Annotated, Self

from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, ValidationError, model_validator

from interbank.money import normalize_currency
from interbank.names import normalize_user
from nodes.common.errors import ConfigError
from orchestrator.config.ledger import LedgerConfig
from orchestrator.config.strict_yaml import YamlDocument
from orchestrator.output.errors import CommandError
from orchestrator.pki.connector import create_test_certificates

FILE_NAME = "conform.yaml"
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

    @property
    def names(self) -> list[str]:
        """Those that are given."""
        return [name for name in (self.first, self.second, self.closed, self.unlinked) if name]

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
    restart: str = ""


class Settings(_Section):
    """The whole file."""

    ledger: LedgerConfig
    currency: Annotated[str, AfterValidator(normalize_currency)]
    accounts: Accounts
    commands: Annotated[Commands, BeforeValidator(lambda value: value or {})] = Commands()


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
