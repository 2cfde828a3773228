"""The files that `cluster init` writes for a real installation, which has every safeguard and no demo users."""

import os
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any

import yaml

from interbank.money import EXPONENTS, fold_currency, format_amount, parse_amount
from interbank.names import split_address
from interbank.text_files import decode_file
from interbank.typed_amounts import AmountError, read_amount
from nodes.common.errors import CommandError, ConfigError
from orchestrator.config import alert_urls, offsite_address
from orchestrator.config.cluster_yaml import parse_config
from orchestrator.config.field_types import SUPERVISED
from orchestrator.config.paths import CONFIG_NAME, create_files
from orchestrator.config.schema import (
    AlertsConfig,
    ApiConfig,
    BackupsConfig,
    ConsoleConfig,
    GatewayConfig,
    MailConfig,
)

_FIRST_BANK_PORT = 60051
_SECOND_REPLICA_OFFSET = 1000
"""It is added to the port of a node's first replica, and leaves room for every bank's port."""
_POSTGRES_ADDRESS = "localhost:5433"
_STAFF_ADDRESS = "localhost:5081"
_ALERT_URLS = str(AlertsConfig.model_fields["urls_file"].default)
_OFFSITE_HINT = "  # offsite: sftp:vault.example.com:payments  # See docs/how-to/backup.md.\n"
_HEADER = """\
# `cluster up` reads this file. docs/reference/cluster-yaml.md describes every key.
# The console's first replica is for customers. The second is for staff: publish it only at `staff_public_url`.

"""
_AMOUNTS = "ceiling", "net_debit_cap", "per_payment", "per_day"


@dataclass(frozen=True, kw_only=True)
class Installation:
    """The operator's choices, as they were typed.

    Each field is named after its key in cluster.yaml. A field that is None leaves that key at its default.
    """

    name: str
    currency: str
    time_zone: str
    banks: tuple[str, ...]
    ceiling: str
    net_debit_cap: str | None
    per_payment: str
    per_day: str
    public_url: str | None
    staff_public_url: str | None
    commit_log: str | None
    backup_directory: str | None
    offsite: str | None = None
    iban: str | None = None
    account_holder: str | None = None
    top_up_text: str | None = None
    mail_server: str | None = None
    mail_sender: str | None = None
    help_url: str | None
    imprint_url: str | None
    privacy_url: str | None
    is_replicated: bool = False
    """Whether the gateway and each bank get two replicas, on a PostgreSQL server that `cluster up` runs."""

    def write(self, root: Path) -> list[Path]:
        """Write cluster.yaml, an empty users.json and the files for secrets into ``root``. Return their paths.

        Raises `CommandError` and writes nothing if a choice is invalid, or if any of the files exists.
        """
        files = {CONFIG_NAME: self.render(root), "users.json": '{"users": []}\n', _ALERT_URLS: alert_urls.TEMPLATE}
        if self.mail_server is not None:
            files[str(MailConfig.model_fields["password_file"].default)] = ""
        return create_files(root, files)

    def render(self, root: Path) -> str:
        """Return the text of cluster.yaml for the directory ``root``. Raises `CommandError`."""
        text = _HEADER + yaml.safe_dump(self._settings(), sort_keys=False, allow_unicode=True)
        if self.offsite is None:
            text = text.replace("\nbackups:\n", f"\nbackups:\n{_OFFSITE_HINT}", 1)
        problems = [f"--bank: {bank!r} is given twice" for bank in self.banks if self.banks.count(bank) > 1]
        if offsite_problem := self.offsite is not None and _explain_offsite(self.offsite.strip()):
            problems.append(f"--offsite: {offsite_problem}")
        try:
            parse_config(text, root.absolute() / CONFIG_NAME)
        except ConfigError as error:
            issues = [issue for issue in error.issues if not (offsite_problem and issue.key == "backups.offsite")]
            problems += [f"{_option_for(issue.key)}: {issue.message}" for issue in issues]
        if problems:
            raise CommandError("\n".join([*dict.fromkeys(problems), "nothing was written"]))
        return text

    def list_differences(self, config: Path) -> list[str]:
        """Return the options that a valid cluster.yaml contradicts. Raises `CommandError` as `render` does."""
        texts = self.render(config.parent), decode_file(config.read_bytes())
        wanted, found = (yaml.load(text, yaml.BaseLoader) for text in texts)  # noqa: S506 - It creates only strings.
        if wanted["banks"].keys() != found.get("banks", {}).keys():
            return ["--bank"]
        settings = dict(_flatten(found))
        options = {_option_for(key) for key, value in _flatten(wanted) if settings.get(key) != value}
        # The other keys, such as the addresses, come from no option.
        return sorted(options - {"--bank"} - (set() if self.backup_directory else {"--backup-directory"}))

    def _settings(self) -> dict[str, object]:
        bank_settings = self._given("ceiling", "net_debit_cap", "iban", "account_holder", "top_up_text")
        mail = {key.removeprefix("mail_"): text for key, text in self._given("mail_server", "mail_sender").items()}
        return {
            "operator": self._given("name", "help_url", "imprint_url", "privacy_url"),
            **self._given("currency", "time_zone"),
            "default_limits": self._given("per_payment", "per_day"),
            "second_approver": True,
            "require_staff_passkeys": True,
            "backups": {
                **BackupsConfig().model_dump(mode="json", exclude_none=True),
                **({"directory": self.backup_directory} if self.backup_directory else {}),
                **self._given("offsite"),
            },
            "alerts": {"urls_file": _ALERT_URLS},
            **({"mail": mail} if mail else {}),
            **({"postgres": {"address": _POSTGRES_ADDRESS}} if self.is_replicated else {}),
            "gateway": {**self._place(GatewayConfig().address), **self._given("commit_log")},
            "banks": {
                bank: {**self._place(f"localhost:{port}"), **bank_settings}
                for port, bank in enumerate(self.banks, _FIRST_BANK_PORT)
            },
            "settlement": {"close_every": "month"},
            "api": {"address": ApiConfig().address, **({"database": SUPERVISED} if self.is_replicated else {})},
            "console": {
                **self._given("public_url", "staff_public_url"),
                "trusted_proxies": ["127.0.0.1/32", "::1/128"] if self.public_url else [],
                "replicas": [
                    {"address": ConsoleConfig().address, "audience": "customers"},
                    {"address": _STAFF_ADDRESS, "audience": "everyone"},
                ],
            },
        }

    def _place(self, address: str) -> dict[str, object]:
        """Return the keys that say where a node runs, given the address of its first process."""
        if not self.is_replicated:
            return {"address": address}
        host, port = split_address(address)
        return {"replicas": [address, f"{host}:{port + _SECOND_REPLICA_OFFSET}"], "database": SUPERVISED}

    def _given(self, *keys: str) -> dict[str, str]:
        given = {key: value.strip() for key in keys if (value := getattr(self, key)) is not None}
        return {key: self._rewrite_amount(key, text) if key in _AMOUNTS else text for key, text in given.items()}

    def _rewrite_amount(self, key: str, text: str) -> str:
        """Return a typed amount in the notation of cluster.yaml. Raises `CommandError`."""
        currency = fold_currency(self.currency.strip())
        if (
            text.lower() == "none" or currency not in EXPONENTS
        ):  # The check of the whole file reports the currency.
            return text
        try:
            minor = read_amount(text, currency)
        except AmountError as error:
            raise CommandError(f"{_option_for(key)}: {error}\nnothing was written") from None
        with suppress(ValueError):
            if parse_amount(text, currency) == minor:
                return text
        return format_amount(minor, currency).replace(",", "")


def _flatten(settings: dict[str, Any], prefix: str = "") -> Iterator[tuple[str, object]]:
    for key, value in settings.items():
        yield from _flatten(value, f"{prefix}{key}.") if isinstance(value, dict) else [(prefix + key, value)]


def _explain_offsite(setting: str) -> str:
    """Return why a new cluster must not have this setting, or an empty string."""
    is_variable = setting.startswith("env:")
    address = os.environ.get(setting.removeprefix("env:")) if is_variable else setting
    if address is None or setting == offsite_address.NONE:
        return ""
    if not offsite_address.is_understood(address):
        return f"this address is not understood: write {offsite_address.FORMS}, or `{offsite_address.NONE}`"
    if not is_variable and offsite_address.may_contain_password(address):
        return "this address may contain a password: write env:NAME, and put the address into that variable"
    return ""


def _option_for(key: str) -> str:
    """Return the option that supplied a key such as ``banks.UNI.ceiling``. Only banks' names become keys."""
    name = "backup_directory" if key == "backups.directory" else key.replace("mail.", "mail_").rpartition(".")[2]
    return f"--{name.replace('_', '-')}" if name in {field.name for field in fields(Installation)} else "--bank"
