"""The cluster in which the history takes place. It can be saved, and rewound to a saved state."""

import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from copy import deepcopy
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import yaml

from interbank import Client
from interbank.deadlines import scale_deadlines
from orchestrator.admin.bank.client import load_bank_tls
from orchestrator.admin.client import connect_gateway
from orchestrator.admin.registry.customers import CustomerClient
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.paths import ClusterFolder
from orchestrator.pki.connector import create_test_certificates
from tests.support import camt
from tests.support.cluster_files import set_database
from tests.support.http_api import Customer
from tests.support.memory_ledger import MemoryLedger
from tests.support.postgres import Postgres
from tests.support.running_cluster import RunningCluster
from tests.support.served_connector import files_of, serving
from tests.support.webhooks import Receiver, receiving

BANKS = "HDFC", "ICICI", "SBI"
STORES = "gateway", *BANKS, "api"


class HistoryCluster(RunningCluster):
    """The demo cluster with the HTTP API. SBI's own ``ledger`` and the ``receiver`` of webhooks run in the test.

    ``results`` maps the name of each step of the history to what the step returned. Files that must outlive the
    cluster's folder belong in ``outside``.
    """

    def __init__(self, outside: Path, ledger: MemoryLedger, receiver: Receiver) -> None:
        super().__init__(outside / "cluster", is_web=True)
        self.outside, self.ledger, self.receiver = outside, ledger, receiver
        self.results: dict[str, Any] = {}
        self._postgres: Postgres | None = None
        self._saved: dict[str, Any] = {}

    @contextmanager
    def settings(self) -> Iterator[dict[str, Any]]:
        """Yield the contents of cluster.yaml, and write any changes back."""
        path = self.folder / "cluster.yaml"
        yield (settings := yaml.safe_load(path.read_text()))
        path.write_text(yaml.safe_dump(settings))

    def migrate(self, postgres: Postgres) -> None:
        """Move every database of the stopped cluster to PostgreSQL."""
        self._postgres = postgres
        for store in STORES:
            target = postgres.create_database(f"history_{store}")
            set_database(self.folder, store, target.url, target.password_file)
        self.run("recover", "--yes")
        ClusterFolder(self.folder).database("api").unlink()  # The API starts on an empty database.
        assert not list(self.folder.glob("state/*.db"))

    def lose_database(self, store: str) -> None:
        """Delete one database of the stopped cluster."""
        if self._postgres:
            self._postgres.create_database(f"history_{store}")
        for path in self.folder.glob(f"state/{store}.db*"):
            path.unlink()

    def save(self, name: str) -> None:
        """Keep a copy of the stopped cluster's folder and databases, and of SBI's ledger."""
        shutil.copytree(self.folder, self.outside / name)
        self._copy_postgres("history", f"history_{name}")
        ledger = self.ledger
        self._saved[name] = self._postgres, deepcopy((ledger.balances, ledger.answered, ledger.applied))

    def rewind(self, name: str) -> None:
        """Return the stopped cluster to a state that `save` has kept."""
        shutil.rmtree(self.folder)
        shutil.copytree(self.outside / name, self.folder)
        self._postgres, ledger = self._saved[name]
        self._copy_postgres(f"history_{name}", "history")
        self.ledger.balances, self.ledger.answered, self.ledger.applied = deepcopy(ledger)
        self.receiver.file.unlink(missing_ok=True)

    def _copy_postgres(self, source: str, target: str) -> None:
        if self._postgres:
            for store in STORES:
                self._postgres.sql(f'DROP DATABASE IF EXISTS "{target}_{store}" WITH (FORCE)')
                self._postgres.sql(f'CREATE DATABASE "{target}_{store}" TEMPLATE "{source}_{store}" OWNER node')


@contextmanager
def create_cluster(outside: Path) -> Iterator[HistoryCluster]:
    """Yield a cluster that has not been started yet."""
    create_test_certificates(outside)
    (secret := outside / "oidc.secret").write_text("The provider is never called.")
    ledger = MemoryLedger(alice=100_000, charlie=100_000)
    with (
        serving(ledger, outside) as (_, url),
        receiving(outside / "webhooks") as receiver,
        HistoryCluster(outside, ledger, receiver) as cluster,
    ):
        ca, certificate, key = files_of(outside, "node")
        cluster.set_ledger("SBI", {"url": url, "ca": ca, "certificate": certificate, "key": key})
        with cluster.settings() as settings:
            del settings["demo"]
            # It is about noon in this zone, so no daily limit starts again during the tests. It is never UTC.
            settings["time_zone"] = f"Etc/GMT{datetime.now(UTC).hour - 12 or 1:+d}"
            settings["gateway"]["payment_timeout"] = "20s"
            settings["liveness"] = {"hung_after": "120s"}  # Only the tests decide when a node is restarted.
            provider = {"issuer": "https://localhost:1", "client_id": "test", "client_secret_file": str(secret)}
            settings["banks"]["HDFC"]["oidc"] = provider
            settings["banks"]["HDFC"] |= {"iban": camt.IBAN, "account_holder": "Student Union"}
            settings["banks"]["ICICI"]["net_debit_cap"] = "2,000.00"
        yield cluster


class Clients(ExitStack):
    """New connections to the running cluster, for everybody who takes part in the history. Close it."""

    def __init__(self, cluster: HistoryCluster) -> None:
        super().__init__()
        self.cluster, self.results = cluster, cluster.results
        config = load_config(cluster.folder / "cluster.yaml")
        scale_deadlines(config.gateway.payment_timeout)
        self._address = config.addresses["gateway"]
        self.operator = self.enter_context(connect_gateway(config))
        self.hdfc = self.enter_context(CustomerClient(self._address, load_bank_tls(config.folder, "HDFC")))
        self.alice, self.bob, self.shop, self.auditor = map(self.log_in, ("alice", "bob", "shop", "eve"))
        self.shop_http = self.http("shop")
        assert self.shop_http.log_in()
        self.callback(self.shop_http.delete, "/v1/sessions/current")

    def connect(self, api_key: str | None = None, certificate: str = "shell") -> Client:
        certs = self.cluster.folder / "certs"
        return self.enter_context(Client(self._address, certs, certificate, api_key=api_key))

    def log_in(self, user: str, password: str = "", certificate: str = "shell") -> Client:
        """Return a client whose session ends with these connections. The default is the demo password."""
        client = self.connect(certificate=certificate)
        client.login(user, password or f"{user}123")
        self.callback(client.logout)
        return client

    def with_key(self, step: str) -> Client:
        """Return a client with the API key that a step has created."""
        return self.connect(self.results[step].secret)

    def http(self, user: str) -> Customer:
        return self.enter_context(Customer(self.cluster, user))
