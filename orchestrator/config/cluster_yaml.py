"""Loading cluster.yaml. `load_config` reports all errors at once, each with its line and key."""

from difflib import get_close_matches
from pathlib import Path

from pydantic import BaseModel, ValidationError

from interbank.text_files import decode_file
from nodes.common.errors import ConfigError
from nodes.core.process_names import API, CONSOLE, LEDGER, POSTGRES
from orchestrator.config.cross_checks import check_sections, check_settings
from orchestrator.config.ledger import LedgerConfig
from orchestrator.config.paths import ClusterFolder
from orchestrator.config.schema import (
    AlertsConfig,
    ApiConfig,
    BackupsConfig,
    BankConfig,
    ConsoleConfig,
    ConsoleReplicaConfig,
    MailConfig,
    OidcConfig,
    OutgoingProxyConfig,
    PostgresConfig,
    ReplicaConfig,
    ServerConfig,
)
from orchestrator.config.strict_yaml import YamlDocument
from orchestrator.config.topology import ClusterConfig

CONFIG_BYTES_MAX = 1_000_000


def load_config(path: Path) -> ClusterConfig:
    """Read and validate cluster.yaml, and make the path in ``users`` absolute. Raises `ConfigError`."""
    path = path.absolute()
    try:
        if path.stat().st_size > CONFIG_BYTES_MAX:
            raise ConfigError(f"{path}: is larger than {CONFIG_BYTES_MAX // 10**6} MB, which is the limit")
        text = decode_file(path.read_bytes())
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read: {error.strerror}") from error
    except UnicodeError as error:
        raise ConfigError(f"{path}: {error}") from error
    return parse_config(text, path)


def parse_config(text: str, path: Path) -> ClusterConfig:
    """Like `load_config`, for the text of a file at the absolute ``path``, which need not exist yet."""
    document = YamlDocument(text)
    if document.content is not None:
        check_sections(document)
        try:
            config = ClusterConfig.model_validate(document.content, context=ClusterFolder(path.parent, path.name))
        except ValidationError as error:
            _report_validation_errors(document, error)
        else:
            check_settings(document, config)
    if document.issues:
        raise ConfigError.from_issues(path.name, sorted(document.issues, key=lambda issue: issue.line))
    banks = {name: bank for name, bank in config.banks.items() if name not in config.retired_banks}
    return config.model_copy(update={"users": path.parent / config.users, "banks": banks})


def _report_validation_errors(document: YamlDocument, errors: ValidationError) -> None:
    """Report pydantic's errors in the terms of cluster.yaml."""
    for error in errors.errors():
        key = tuple(str(part) for part in error["loc"] if part != "[key]")
        is_url = "://" in str(error["input"])  # A misplaced URL may have a password.
        actual = "a URL" if is_url else repr(str(error["input"])[:40])
        match error["type"]:
            case "extra_forbidden":
                message = f"there is no such key; {_suggest_key(key)}"
            case "missing":
                message = "is missing"
            case "model_type" | "model_attributes_type" | "dict_type":
                message = f"must be a block of keys, not {actual}"
            case "tuple_type":
                examples = {
                    "replicas": "[localhost:50052, localhost:50053]",
                    "allow": "[10.1.0.0/16]",
                    "scopes": "[email]",
                }
                message = f"must be a list, such as {examples.get(key[-1], '[till]')}, not {actual}"
            case "bool_parsing" | "bool_type":
                message = f"must be true or false, not {actual}"
            case "literal_error":
                message = f"must be {error['ctx']['expected']}, not {actual}"
            case "string_type":
                message = "must be plain text"
            case _:
                message = error["msg"].removeprefix("Value error, ")
                message = message.replace(repr(error["input"]), actual) if is_url else message
        document.report(key, message)


def _suggest_key(key: tuple[str, ...]) -> str:
    section: type[BaseModel] = ClusterConfig
    optional: dict[str, type[BaseModel]] = {
        POSTGRES: PostgresConfig,
        API: ApiConfig,
        CONSOLE: ConsoleConfig,
        LEDGER: LedgerConfig,
        "alerts": AlertsConfig,
        "mail": MailConfig,
        "backups": BackupsConfig,
        "oidc": OidcConfig,
        "staff_oidc": OidcConfig,
        "outgoing_proxy": OutgoingProxyConfig,
    }
    replica = {API: ServerConfig, CONSOLE: ConsoleReplicaConfig}.get(key[0], ReplicaConfig)
    if key[0] == "banks":
        section, key = BankConfig, key[2:]
    for name in key[:-1]:
        if name == "replicas":
            section = replica
            break
        section = optional.get(name) or type(section.model_fields[name].default)
    similar = get_close_matches(key[-1], section.model_fields, n=1)
    if section is LedgerConfig and not similar:
        return "a connector's own settings belong in `options`"
    if section is AlertsConfig and not similar:
        return "URLs are secret, so they belong in the file that `urls_file` names"
    return f"did you mean {similar[0]}?" if similar else "docs/reference/cluster-yaml.md lists all keys"
