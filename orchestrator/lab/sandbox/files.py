"""Prepares the directory of a new sandbox, and refuses any directory that may belong to an existing cluster."""

import json
from collections.abc import Sequence

import yaml

from interbank.text_files import decode_file
from nodes.common.errors import CommandError
from nodes.security.passwords import hash_password, verify_password
from orchestrator.config.cluster_yaml import load_config, parse_config
from orchestrator.config.field_types import SUPERVISED
from orchestrator.config.paths import ClusterFolder, has_content
from orchestrator.config.ports import reserve_port
from orchestrator.config.strict_yaml import YamlDocument
from orchestrator.config.topology import ClusterConfig
from orchestrator.config.users import read_users

MERCHANT = "shop"
MERCHANT_PASSWORD = f"{MERCHANT}123"
_LOOPBACK = "127.0.0.0/8", "::1/128"
_PRIVATE = "10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7"


def adapt_files(folder: ClusterFolder, origins: Sequence[str], *, is_on_loopback: bool) -> None:
    """Rewrite cluster.yaml and users.json for a sandbox. Raises `CommandError` or `ConfigError` before writing.

    ``origins`` are added to the merchant's origins. A sandbox that other hosts can call may also send webhooks to
    private networks.
    """
    config = load_config(folder.config)
    if obstacle := _find_obstacle(config):
        raise CommandError(
            f"{folder.root} cannot become a sandbox, because {obstacle}. A sandbox is always a new cluster with"
            " its own data: run `cluster init` in an empty directory and write `profile: test` into its"
            " cluster.yaml, or omit --directory"
        )
    settings = _adapt_settings(config, _LOOPBACK if is_on_loopback else _LOOPBACK + _PRIVATE)
    parse_config(settings, folder.config)
    config.users.write_text(_adapt_users(config, origins), encoding="utf-8")
    folder.config.write_text(settings, encoding="utf-8")


def _find_obstacle(config: ClusterConfig) -> str | None:
    folder = config.folder
    commit_log = folder.root / config.gateway.commit_log
    if folder.has_data or any(map(has_content, (folder.certs, folder.state, commit_log))):
        return "it already has state or certificates"
    for path in (folder.config, config.users, folder.certs, folder.state, folder.logs, commit_log):
        if not path.resolve().is_relative_to(folder.root):
            return f"{path} leads outside it"
    for name, store in config.stores.items():
        if store.database not in ("", SUPERVISED):
            return f"{name} uses an existing database"
    if config.exposures:
        return f"other hosts could log in ({config.exposures[0]})"
    return None if config.is_test else "it is not a test cluster"


def _adapt_settings(config: ClusterConfig, webhook_networks: Sequence[str]) -> str:
    settings = YamlDocument(decode_file(config.folder.config.read_bytes())).content
    for name in ("api", "console"):
        settings.setdefault(name, {"address": f"localhost:{reserve_port()}"})
    settings["api"].setdefault("webhooks", {"allow": list(webhook_networks)})
    settings["settlement"] = settings.get("settlement") or {"close_every": "24h"}
    # A suite crashes the same node many times in a row, and all of its tests may share one API key.
    settings.setdefault("restart", {"backoff": "100ms", "max_backoff": "100ms"})
    settings.setdefault("gateway", {}).setdefault("limits", {"max_concurrent_calls": 4096})
    # This is long enough for a busy CI machine, and short enough for a test that waits for a bank to time out.
    settings["gateway"].setdefault("payment_timeout", "5s")
    return yaml.safe_dump(settings, sort_keys=False, allow_unicode=True)


def _adapt_users(config: ClusterConfig, origins: Sequence[str]) -> str:
    read_users(config)  # This reports any mistake with its line.
    declared = json.loads(config.users.read_bytes())
    shop = next((user for user in declared["users"] if user["name"] == MERCHANT), None)
    if shop is None:
        bank = min(config.banks, key=lambda name: config.banks[name].ledger is not None)
        password_hash = hash_password(MERCHANT_PASSWORD)
        shop = {"name": MERCHANT, "role": "customer", "password_hash": password_hash, "accounts": {bank: "0"}}
        declared["users"].append(shop)
    elif not verify_password(password=MERCHANT_PASSWORD, password_hash=shop.get("password_hash", "")):
        raise CommandError(
            f"{config.users}: a sandbox logs in as {MERCHANT} with the password {MERCHANT_PASSWORD}: restore that"
            " password, or give your own user another name"
        )
    merchant = shop.setdefault("merchant", {"name": "Example Shop"})
    merchant["origins"] = list(dict.fromkeys([*merchant.get("origins", ()), *origins]))
    return json.dumps(declared, indent=2)
