"""A cluster in the test's process whose gateway writes a commit log, and faults of the log's disk."""

import errno
import os
from contextlib import ExitStack, closing, contextmanager
from unittest.mock import patch

import apsw
import pytest
from msgspec.structs import replace

from interbank.blocking import run_without_loop
from nodes.core import mandates
from nodes.core.history.records import RegisteredFile
from nodes.core.history.replay import RecoveryError
from nodes.core.models import Contradiction, Reason
from nodes.core.payment_requests import cancellation_of
from nodes.core.roles import Scope
from nodes.core.users.api_keys import ApiKey, KeyStatus
from nodes.core.users.changes import new_user, stamp
from nodes.core.users.registry import StoredPassword
from nodes.core.users.registry_log import RegistryChange
from nodes.storage.gateway_changes import GatewayChanges, Session, SessionChanges
from nodes.storage.gateway_tables import CHAINED, UNCHAINED
from nodes.storage.registry_change import store_registry_change
from nodes.storage.registry_tables import RegistryWrites
from tests.support.checkout import approval, charge, grant, reason_of, request
from tests.support.credentials import COMMIT_LOG_KEY
from tests.support.every_kind import close, payment, settle
from tests.support.gateway.administered import entry
from tests.support.in_process_cluster import InProcessCluster
from tests.support.recovery import log_location, logging_commits, open_store, rebuild_gateway, refuse_losses
from tests.support.statuses import codes_from

KEY = ApiKey("ab" * 32, "till", (Scope.PAY,), "", 1)
_CHANGED_BY_RECOVERY = {"recovery", "registry_note", "session", "truncation"}
COMPARED = sorted(
    {*CHAINED, *UNCHAINED, "decision", "counters", "open_authorization", "history"} - _CHANGED_BY_RECOVERY
)


class Logged:
    """A cluster, as ``nodes``, whose gateway has a commit log while it runs."""

    def __init__(self, folder):
        folder.mkdir(exist_ok=True)
        self.folder, self.location, self.database = folder, log_location(folder), folder / "gateway.db"
        self.nodes = None

    @contextmanager
    def running(self, *, key=COMMIT_LOG_KEY, with_log=True):
        """Start the nodes, and end them as a kill would."""
        now_us = self.nodes.now_us if self.nodes else 10_000_000
        self.nodes = nodes = InProcessCluster(self.folder)
        nodes.now_us = now_us
        with ExitStack() as stack:
            stack.callback(nodes.stop, flush_checkpoints=False)
            self.log = (
                stack.enter_context(logging_commits(nodes.gateway.store, self.location, key)) if with_log else None
            )
            yield nodes

    def commit(self, **changes):
        run_without_loop(self.nodes.gateway.store.commit(GatewayChanges(**changes)))

    def store_user(self, user, **passwords):
        state, change = self.nodes.gateway, RegistryChange(0, "eve", "why", self.nodes.now_us)
        stored = {name: StoredPassword(hashed) for name, hashed in passwords.items()}
        run_without_loop(store_registry_change(state.store, state.chain, change, [user], stored))

    def use_everything(self):
        """Write to every table, and leave a key, a mandate and a request in force."""
        nodes, user = self.nodes, new_user(entry("alice", accounts={"ICICI": 0}), "hash", "eve")
        self.user = replace(user, api_keys=(replace(KEY, credential_digest=user.credential_digest),))
        self.store_user(self.user, alice="hash")
        nodes.pay()
        settle(nodes, close(nodes))
        self.granted, self.asked = grant(nodes), request(10, deadline_us=2**62)
        nodes.submit(self.asked)
        nodes.gateway.coordinator.limiter.caps = {"ICICI": 0}
        self.declined = payment(900)
        assert reason_of(nodes.submit(self.declined)) is Reason.BANK_LIMIT_EXCEEDED
        nodes.gateway.coordinator.limiter.caps = {}
        sessions = [Session(name, "alice", "digest", "client/shell", "", 1.5, 2e9) for name in ("ended", "live")]
        self.commit(sessions=SessionChanges(created=sessions))
        self.commit(sessions=SessionChanges(ended=["ended"]))
        self.commit(files=[RegisteredFile("alice", "décembre", bytes(32))])
        self.commit(contradictions=[Contradiction(bytes(16), "alice", 1, "commit", "HDFC: aborted")])
        self.commit(registry=RegistryWrites(opened=[("alice", "ICICI")], notes={"note": "value"}))
        nodes.pay()

    def withdraw_everything(self):
        revoked = replace(self.user, api_keys=(replace(self.user.api_keys[0], revoked_at_us=5),))
        self.store_user(stamp(self.user, revoked, "alice", 5))
        self.nodes.submit(mandates.revocation_of(self.granted, "alice", 1))
        self.nodes.submit(cancellation_of(self.asked, 1))

    def what_still_works(self):
        with self.running() as nodes:
            user = run_without_loop(nodes.gateway.store.registry.load_users(["alice"]))["alice"]
            return [
                user.status_of(user.api_keys[0], 1) is KeyStatus.ACTIVE,
                not reason_of(nodes.submit(charge(nodes, self.granted, 1))),
                not reason_of(nodes.submit(approval(self.asked))),
            ]

    def tables(self):
        with closing(apsw.Connection(str(self.database))) as connection:
            return {name: sorted(connection.execute(f"SELECT * FROM {name}"), key=repr) for name in COMPARED}

    def warnings(self):
        return codes_from(self.log.describe)

    def recover(self, *others, **options):
        return rebuild_gateway(self.nodes.paths, self.location, *others, **options)

    def assert_exact_recovery(self, *others):
        before = self.tables()
        self.database.unlink()
        assert self.recover(*others).losses == []
        assert self.tables() == before
        with open_store(self.database) as store:
            assert run_without_loop(store.sessions()) == []

    def assert_refused(self, message):
        """Require a refusal that leaves every file as it was."""
        before = {path: path.read_bytes() for path in self.folder.rglob("*") if path.is_file()}
        with pytest.raises(RecoveryError, match=message):
            self.recover(confirm=refuse_losses)
        assert {path: path.read_bytes() for path in self.folder.rglob("*") if path.is_file()} == before

    @property
    def segment(self):
        return max(self.location.folder.glob("*.log"))


@contextmanager
def full_disk():
    """Let nothing be appended to a log. A head file can still be overwritten."""
    with patch("nodes.storage.commit_log.os.write", side_effect=OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))):
        yield


def put_back(files):
    """Overwrite files with their earlier contents."""
    for path, data in files.items():
        path.write_bytes(data)
