"""The cluster under test: a merchant and its customers, with a synthetic history (`orchestrator.chaos.history`)."""

import json
import subprocess
from pathlib import Path

from nodes.security.passwords import hash_password
from orchestrator.chaos.harness.cluster import ClusterHandle
from orchestrator.config.paths import ClusterFolder
from orchestrator.config.ports import assign_free_ports
from orchestrator.output.errors import CommandError
from orchestrator.supervisor.process import module_command

PASSWORD = "growth-benchmark"
MERCHANT, MERCHANT_BANK = "shop", "HDFC"
RARE_CUSTOMER, RARE_BANK = "needle", "COOP"
"""The payer of the needles, who is the only customer of that bank."""
OPERATOR, AUDITOR = "operator", "auditor"
BUSY_BANKS = (MERCHANT_BANK, "ICICI", "SBI")

_CUSTOMERS_MAX = 2000
_OPENING_BALANCE = "1,000,000,000.00"
_CONFIG = """\
name: growth.local
demo: true
gateway:
  address: localhost:1
  payment_timeout: 30s
banks:
  HDFC:
    address: localhost:2
  ICICI:
    address: localhost:3
  SBI:
    address: localhost:4
  COOP:
    address: localhost:5
api:
  address: localhost:6
  webhooks: {allow: [127.0.0.0/8, "::1/128"]}
console:
  address: localhost:7
liveness: {hung_after: 5m}
"""


def customer(number: int) -> tuple[str, str]:
    """Return the name and the bank of a customer."""
    return f"customer-{number}", BUSY_BANKS[number % len(BUSY_BANKS)]


def create(root: Path, payments: int) -> ClusterHandle:
    """Write a stopped cluster with ``payments`` on record into the new folder ``root``."""
    root.mkdir(parents=True)
    cluster = ClusterHandle(ClusterFolder(root), PASSWORD)
    cluster.folder.config.write_text(_CONFIG)
    assign_free_ports(cluster.folder.config, always=True)
    customers = map(customer, range(min(_CUSTOMERS_MAX, 20 + payments // 10)))
    login = {"password_hash": hash_password(PASSWORD)}
    users: list[dict[str, object]] = [
        {"name": name, "role": "customer", **login, "accounts": {bank: _OPENING_BALANCE}}
        for name, bank in [(MERCHANT, MERCHANT_BANK), *customers, (RARE_CUSTOMER, RARE_BANK)]
    ]
    users[0]["merchant"] = {"name": "The Shop"}
    users += [{"name": role, "role": role, **login} for role in (OPERATOR, AUDITOR)]
    (root / "users.json").touch(mode=0o600)
    (root / "users.json").write_text(json.dumps({"users": users}))
    add_payments(cluster, payments)
    return cluster


def add_payments(cluster: ClusterHandle, payments: int) -> None:
    """Extend the history of a stopped cluster."""
    command = module_command("orchestrator.chaos.preload", config=cluster.folder.config, payments=payments)
    if subprocess.run(command, check=False).returncode:
        raise CommandError(f"cannot write {payments:,} payments")
