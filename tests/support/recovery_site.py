"""A cluster's directory with a backup, a commit log and earlier copies of its databases."""

import csv
import shutil
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest

from interbank.blocking import run_without_loop
from nodes.common.errors import CommandError
from nodes.core.users.banks import Bank
from nodes.recovery.options import RecoveryOptions
from nodes.storage import SqliteDatabase
from orchestrator.backup.keys import find_keys
from orchestrator.backup.recover_cluster import recover_cluster
from orchestrator.backup.take import take_backup
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.paths import ClusterFolder, init_folder
from orchestrator.config.users import read_users
from orchestrator.pki.certificates import ensure_certificates
from orchestrator.pki.hmac_keys import write_hmac_key
from orchestrator.pki.key_file import save_keys
from tests.support.credentials import COMMIT_LOG_KEY
from tests.support.in_process_cluster import BANKS, OPENING_MINOR, InProcessCluster
from tests.support.recovery import log_location, logging_commits, open_store, refuse_losses
from tests.support.registry import seed_registry

NODES = ["gateway", *BANKS]


class Site:
    """A cluster's directory, whose nodes run in this process."""

    def __init__(self, root):
        self.root, self.folder = root, ClusterFolder(root)
        self.paths = {node: self.folder.database(node) for node in NODES}

    @contextmanager
    def running(self):
        self.nodes = nodes = InProcessCluster(self.folder.state)
        with logging_commits(
            nodes.gateway.store, log_location(self.root), find_keys(self.folder, None).commit_log
        ) as self.log:
            yield nodes
            nodes.stop()

    def pay(self, copy_as=""):
        with self.running() as nodes:
            nodes.pay(3), nodes.pay(5, payer_bank="SBI")
        if copy_as:
            shutil.copytree(self.folder.state, self.root / copy_as)

    def back_up(self, name):
        take_backup(load_config(self.folder.config), path := self.root / "backups" / name)
        return path

    def suffer(self, **faults):
        for node, fault in faults.items():
            if fault == "lost":
                self.paths[node].unlink()
            elif fault == "flipped":
                flip(self.paths[node])
            else:
                shutil.copy(self.root / fault / f"{node}.db", self.paths[node])

    def lose(self, *directories):
        for name in directories:
            shutil.rmtree(self.root / name)

    def recover(self, run=recover_cluster, *, accept_loss=False, **options):
        """Recover as with --yes, or else as with --accept-loss."""
        options |= {} if accept_loss else {"confirm": refuse_losses}
        return run(self.folder, RecoveryOptions(actor="eve", reason="disk lost", **options))

    @contextmanager
    def killed_before(self, node):
        """Require that the block is interrupted just before it replaces the database of ``node``."""
        swap = SqliteDatabase.replace_with

        def swap_or_die(database, staged):
            if database.path.stem == node:
                raise KeyboardInterrupt
            return swap(database, staged)

        with patch.object(SqliteDatabase, "replace_with", swap_or_die), pytest.raises(KeyboardInterrupt):
            yield

    def contents(self):
        """Return the decisions and the balances, after a full audit."""
        assert self.nodes.audit().findings == []
        with open_store(self.paths["gateway"]) as store:
            found = {"gateway": run_without_loop(store.read_decisions(0, 999))}
        for bank in BANKS:
            with open_store(self.paths[bank]) as store:
                found[bank] = {
                    account.name: account.posted for account in run_without_loop(store.read_accounts("", 99))
                }
        return found

    def files(self):
        return {
            path: path.read_bytes() for path in self.root.rglob("*") if path.is_file() and path.suffix != ".lock"
        }

    def assert_refused(self, message, **options):
        before = self.files()
        with pytest.raises(CommandError, match=message):
            self.recover(**options)
        assert self.files() == before


@contextmanager
def unshipped(site, *lost):
    """Yield the running nodes, and then lose the gateway's host, except for an earlier copy of its log."""
    shipped = shutil.copytree(site.root / "commit-log", site.root / "shipped")
    with site.running() as nodes:
        yield nodes
    site.lose("commit-log", "logs"), site.suffer(**dict.fromkeys(("gateway", *lost), "lost"))
    shipped.rename(site.root / "commit-log")


def gains(site):
    """Return the change of each customer's balance since the log was shipped, after a full audit."""
    after = site.contents()
    return {
        f"{user}@{bank}": change
        for bank in BANKS
        for user in ("alice", "bob")
        if (change := after[bank][user] - site.before[bank][user])
    }


def read_dropped(result, columns=("account", "amount")):
    """Return the ``columns`` of each row in a recovery's list of dropped postings."""
    lines = Path(result.dropped_file).read_text().splitlines() if result.dropped_file else []
    return [tuple(row[column] for column in columns) for row in csv.DictReader(lines)]


def flip(path):
    data = bytearray(path.read_bytes())
    data[-100] ^= 1
    path.write_bytes(data)


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    """Make a copy of state/ called `early`, then a backup, and then a copy called `late`."""
    site = Site(tmp_path_factory.mktemp("original"))
    init_folder(site.root)
    list(ensure_certificates(config := load_config(site.folder.config)))
    write_hmac_key(site.folder, site.folder.commit_log_key, COMMIT_LOG_KEY)
    save_keys(config, site.root / "keys")
    accounts = dict.fromkeys(BANKS, OPENING_MINOR)
    users = [replace(user, accounts=accounts) for user in read_users(config) if user.name in ("alice", "bob")]
    with site.running() as nodes:
        run_without_loop(seed_registry(nodes.gateway.store, users, map(Bank, BANKS), nodes.gateway.chain))
    site.pay("early"), site.pay(), site.back_up("first"), site.pay("late")
    return site


@pytest.fixture
def site(original, tmp_path):
    site = Site(shutil.copytree(original.root, tmp_path / "site"))
    site.pay()
    site.before = site.contents()
    return site
