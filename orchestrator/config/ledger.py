"""The schema of ``ledger`` in cluster.yaml, which connects a bank to its own ledger.

Error messages never quote a value, because a value in the wrong place may be a secret. The docstrings of
`LedgerConfig` and its fields are Markdown, from which the reference for cluster.yaml is generated.
"""

import re
from pathlib import Path
from typing import Annotated, Self
from urllib.parse import urlsplit

from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, model_validator

EXAMPLE = "example"
_HTTP_CONNECTOR = "interbank.http_connector:HttpConnector"
RENAMED_CONNECTORS = {
    "orchestrator.example.plain_ledger:PlainLedger": "orchestrator.lab.examples.plain_ledger:PlainLedger"
}
_TLS_FILES = ("ca", "certificate", "key")
_FORMS = "write `example`, a block with `connector`, or a block with `url`, `ca`, `certificate` and `key`"
_SECRET_NAME = re.compile(r"(.*_)?(password|passwd|passphrase|secret|token|api_key)", re.IGNORECASE)
_SECRET_VALUE = re.compile(r"://[^/@]*:.*@|password\s*=", re.IGNORECASE)


def _parse_connector(text: str) -> str:
    module, _, name = text.partition(":")
    if not all(part.isidentifier() for part in (*module.split("."), *name.split("."))):
        raise ValueError(
            "must have the form module:name, such as my_ledger:Ledger for the class Ledger in my_ledger.py"
        )
    if renamed := RENAMED_CONNECTORS.get(text):
        raise ValueError(f"names a connector that has been renamed: write {renamed}")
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
            raise ValueError("contains a key that is not a valid name for a Python keyword argument")
        if not (isinstance(value, str) and value.isprintable()):
            raise ValueError(f"{name} must be one line of text: put any other value into `options_file`")
        if _SECRET_NAME.fullmatch(name) or _SECRET_VALUE.search(value):
            raise ValueError(
                f"{name} appears to contain a secret, which any user of the machine could read on the bank's"
                " command line: move it into a JSON file, and set `options_file` to the path of that file"
            )
    return options


def _parse_file(value: object) -> object:
    if not (isinstance(value, str) and value and value.isprintable()):
        raise ValueError("must be the path of a file")
    return value


_File = Annotated[Path | None, BeforeValidator(_parse_file)]


class LedgerConfig(BaseModel):
    """The connector through which a bank reaches the institution's own ledger.

    For a connector in Python, set `connector`, and optionally `options` and `options_file`. For a connector over
    HTTP, set `url`, `ca`, `certificate` and `key`. The two groups of keys cannot be combined. Backups and
    `cluster export operator` do not include the files that these keys refer to. After you change one of the files,
    restart the bank with `cluster restart NAME`.
    """

    model_config = ConfigDict(extra="forbid", frozen=True, defer_build=True)

    connector: Annotated[str, AfterValidator(_parse_connector)] = ""
    """The Python class or function that returns the ledger connector, in the form `module:name`, such as
    `my_ledger:Ledger`. The module must be installed, or be in the directory of cluster.yaml, and its dependencies
    must be installed too. The bank's process receives this setting as `--ledger`, and the directory as
    `--ledger-path`. Either this key or `url` is required.
    """
    options: Annotated[dict[str, str], BeforeValidator(_parse_options)] = {}
    """The keyword arguments for the Python connector, as a block such as `{currency: INR}`. Each value must be one
    line, and is passed as a string. Any paths must be absolute. The values are visible on the bank's command line,
    as `--ledger-option NAME TEXT`, so an option that looks like a password is rejected. Put secrets in
    `options_file` instead. By default, there are no options.
    """
    options_file: _File = None
    """The path of a JSON file with additional keyword arguments for the Python connector, such as
    `hdfc-ledger.json`. The file contains one object, whose values can be of any type. **Put secrets, such as a
    database password, in this file.** Only the bank's process reads it (through `--ledger-options`), `cluster up`
    makes it unreadable to other users, and the bank replaces its strings with `***` in the connector's error
    messages. A relative path starts from the directory of cluster.yaml. By default, no file is read.
    """
    url: Annotated[str, AfterValidator(_parse_url)] = ""
    """The HTTPS URL of a ledger connector that the bank calls over HTTP, such as
    `https://ledger.example.org:8443`. The URL must not contain a user name, a query or a fragment. The connection
    uses mutual TLS, so this key requires `ca`, `certificate` and `key`. Either this key or `connector` is
    required.
    """
    ca: _File = None
    """The path of the certificate of the certificate authority (CA) that issued the server certificate of the HTTP
    connector, such as `sbi/ca.crt`. Use the institution's own CA, so that the cluster's CA cannot grant access to
    the ledger. A relative path starts from the directory of cluster.yaml. This key is required with `url`.
    """
    certificate: _File = None
    """The path of the client certificate that the bank presents to the HTTP connector, such as `sbi/node.crt`. The
    institution issues this certificate, not the cluster. A relative path starts from the directory of
    cluster.yaml. This key is required with `url`.
    """
    key: _File = None
    """The path of the private key for the client certificate that the bank presents to the HTTP connector, such as
    `sbi/node.key`. `cluster up` makes the file unreadable to other users. A relative path starts from the
    directory of cluster.yaml. This key is required with `url`.
    """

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
        """The class or function that returns the connector, as ``module:name``."""
        return self.connector or _HTTP_CONNECTOR

    @property
    def files(self) -> dict[str, Path]:
        """The paths of the files that the bank's process reads, by their key in cluster.yaml."""
        return {name: path for name in ("options_file", *_TLS_FILES) if (path := getattr(self, name))}

    def arguments(self, root: Path) -> dict[str, str]:
        """Return the connector's non-secret keyword arguments, for a bank whose files are in ``root``."""
        if self.url:
            return {"url": self.url} | {name: str(root / path) for name, path in self.files.items()}
        return self.options

    def find_source(self, root: Path) -> Path | None:
        """Return the path of the connector's module or package in ``root``, or None if it is not there."""
        name = re.split("[.:]", self.factory)[0]
        if name in ("interbank", "nodes", "orchestrator"):  # a checkout has these beside its cluster.yaml
            return None
        return next(filter(Path.exists, (root / f"{name}.py", root / name)), None)


class ExampleLedgerConfig(LedgerConfig):
    """The settings for ``ledger: example``, a plain table in a PostgreSQL server that the supervisor runs."""

    connector: str = "orchestrator.lab.examples.plain_ledger:PlainLedger"


def parse_ledger(value: object) -> object:
    """Expand `EXAMPLE` into its settings, and return a block unchanged. Raises ValueError for any other value."""
    if value == EXAMPLE:
        return ExampleLedgerConfig()
    if not isinstance(value, dict):
        raise ValueError(f"is not a valid ledger setting: {_FORMS}")
    return value
