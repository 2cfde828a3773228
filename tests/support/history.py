"""The declarations that `orchestrator.lab.bench.preload` needs, for tests that start no cluster from them."""

import json
from collections.abc import Mapping
from pathlib import Path

from interbank.money import format_amount
from nodes.security.passwords import hash_password
from orchestrator.config.paths import ClusterFolder
from orchestrator.pki.hmac_keys import write_hmac_key
from tests.support.credentials import COMMIT_LOG_KEY

_CONFIG = """\
gateway: {address: localhost:1}
banks: {HDFC: {address: localhost:2}, ICICI: {address: localhost:3}, SBI: {address: localhost:4}}
"""


def write_declarations(folder: Path, opening_minor: Mapping[str, Mapping[str, int]]) -> None:
    """Write cluster.yaml and users.json. ``opening_minor`` is by user and bank, and begins with the merchant."""
    paths = ClusterFolder(folder)
    write_hmac_key(paths, paths.commit_log_key, COMMIT_LOG_KEY)
    login = {"role": "customer", "password_hash": hash_password("not used for a login")}
    users = [
        {
            "name": user,
            **login,
            "accounts": {bank: format_amount(minor, "INR") for bank, minor in accounts.items()},
        }
        for user, accounts in opening_minor.items()
    ]
    (folder / "cluster.yaml").write_text(_CONFIG)
    (folder / "users.json").write_text(json.dumps({"users": users}))
