"""The schema of ``ledger`` in cluster.yaml, which connects a bank to its own ledger.

No error repeats a value, because a misplaced one may be a secret.
"""

import re
from pathlib import Path
from typing import Annotated, Self
from urllib.parse import urlsplit

from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, model_validator

EXAMPLE = "example"
_HTTP_CONNECTOR = "interbank.http_connector:HttpConnector"
_TLS_FILES = ("ca", "certificate", "key")
_FORMS = "write `example`, a block with `connector`, or a block with `url`, `ca`, `certificate` and `key`"
_SECRET_NAME = re.compile(r"(.*_)?(password|passwd|passphrase|secret|token|api_key)", re.IGNORECASE)
_SECRET_VALUE = re.compile(r"://[^/@]*:.*@|password\s*=", re.IGNORECASE)


def _parse_connector(text: str) -> str:
    module, _, name = text.partition(":")
    if not all(part.isidentifier() for part in (*module.split("."), *name.split("."))):
        raise ValueError("must be a Python module and a name in it, such as my_ledger:Ledger for my_ledger.py")
    return text


def _parse_url(text: str) -> str:
    try:
        url = urlsplit(text)
        is_valid = url.scheme == "https" and url.hostname and url.port != 0 and not re.search(r"[\s@?#]", text)
    except ValueError:
        is_valid = False
    if not (is_valid and text.isprintable()):
        raise ValueError("must be a URL such as https://ledger.example.org:8443, without a user or a query")
    return text


def _parse_options(options: object) -> object:
    if not isinstance(options, dict):
        raise ValueError("must be a block of the connector's keyword arguments, such as {currency: INR}")
    for name, value in options.items():
        if not name.isidentifier():
            raise ValueError("has a key that is not the name of a keyword argument")
        if not (isinstance(value, str) and value.isprintable()):
            raise ValueError(f"{name} must be one line of text: put any other value into `options_file`")
        if _SECRET_NAME.fullmatch(name) or _SECRET_VALUE.search(value):
            raise ValueError(
                f"{name} has a secret, which everybody could read on the bank's command line: move it into a file"
                " with a JSON object, and name that file in `options_file`"
            )
    return options


def _parse_file(value: object) -> object:
    if not (isinstance(value, str) and value and value.isprintable()):
        raise ValueError("must be the path of a file")
    return value


_File = Annotated[Path | None, BeforeValidator(_parse_file)]


class LedgerConfig(BaseModel):
    """A connector in Python, or one over HTTP. Paths are relative to cluster.yaml."""

    model_config = ConfigDict(extra="forbid", frozen=True, defer_build=True)

    connector: Annotated[str, AfterValidator(_parse_connector)] = ""
    options: Annotated[dict[str, str], BeforeValidator(_parse_options)] = {}
    options_file: _File = None
    """A JSON object with more keyword arguments, which only the bank's process reads."""
    url: Annotated[str, AfterValidator(_parse_url)] = ""
    ca: _File = None
    certificate: _File = None
    key: _File = None

    @model_validator(mode="after")
    def _require_one_form(self) -> Self:
        if bool(self.connector) == bool(self.url):
            raise ValueError(f"needs either `connector` or `url`: {_FORMS}")
        form, others = ("url", ("options", "options_file")) if self.url else ("connector", _TLS_FILES)
        if misplaced := [name for name in others if name in self.model_fields_set]:
            raise ValueError(f"`{misplaced[0]}` cannot be combined with `{form}`: remove it")
        if self.url and (missing := [name for name in _TLS_FILES if getattr(self, name) is None]):
            raise ValueError(f"`url` needs the institution's files for mutual TLS: add {', '.join(missing)}")
        return self

    @property
    def factory(self) -> str:
        """What returns the connector, as ``module:name``."""
        return self.connector or _HTTP_CONNECTOR

    @property
    def files(self) -> dict[str, Path]:
        """The files that the bank's process reads, by their key."""
        return {name: path for name in ("options_file", *_TLS_FILES) if (path := getattr(self, name))}

    def arguments(self, root: Path) -> dict[str, str]:
        """Return the keyword arguments that are not secret, for a bank whose files are in ``root``."""
        if self.url:
            return {"url": self.url} | {name: str(root / path) for name, path in self.files.items()}
        return self.options

    def find_source(self, root: Path) -> Path | None:
        """Return the connector's module or package, if it is in ``root`` and not installed."""
        name = re.split("[.:]", self.factory)[0]
        if name in ("interbank", "nodes", "orchestrator"):  # which a checkout has beside its cluster.yaml
            return None
        return next(filter(Path.exists, (root / f"{name}.py", root / name)), None)


class ExampleLedgerConfig(LedgerConfig):
    """``ledger: example``: a plain table in a PostgreSQL server that the supervisor runs."""

    connector: str = "orchestrator.example.plain_ledger:PlainLedger"


def parse_ledger(value: object) -> object:
    """Expand `EXAMPLE`, and leave a block to `LedgerConfig`. Raises ValueError for anything else."""
    if value == EXAMPLE:
        return ExampleLedgerConfig()
    if not isinstance(value, dict):
        raise ValueError(f"is not a ledger: {_FORMS}")
    return value
