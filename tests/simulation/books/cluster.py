"""A closed loop with three banks in this process, which can be killed, backed up and recovered.

The engines, the services, the databases, the commit log and the recovery are real. Only the network and the
wall clock are not. The methods block, and the nodes run only during a call. The banks use SQLite. So does the
gateway, which keeps the books, unless it is given a PostgreSQL server.
"""

import asyncio
import json
import os
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from datetime import datetime
from functools import partial
from itertools import count
from pathlib import Path
from unittest.mock import AsyncMock, Mock, patch

from google.protobuf.message_factory import GetMessageClass

from interbank.v1 import bank_pb2
from nodes.bank.batch import load_state
from nodes.bank.consent import TokenVerifier
from nodes.bank.engine import BankEngine
from nodes.bank.service import BankService
from nodes.common.local_time import set_zone
from nodes.common.scheduling import read_schedule
from nodes.common.tasks import cancel_all
from nodes.core.users.banks import Bank
from nodes.gateway.access import Access
from nodes.gateway.auth.devices import DeviceTokens
from nodes.gateway.auth.passkeys import PasskeySettings
from nodes.gateway.banks.head_proofs import HeadProofs
from nodes.gateway.banks.stream import coalesce
from nodes.gateway.batch import begin_epoch
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.logs.commit_log import CommitLog
from nodes.gateway.registry.live import LiveRegistry
from nodes.gateway.services.accounts.service import AccountService
from nodes.gateway.services.bank_statements.service import BankStatementService
from nodes.gateway.services.bulk_funding.funder import Funder
from nodes.gateway.services.cash.service import CashService
from nodes.gateway.services.payments.service import PaymentService
from nodes.gateway.services.payments.submitter import Submitter
from nodes.gateway.services.payouts.service import PayoutService
from nodes.gateway.services.reconciliation.service import ReconciliationService
from nodes.gateway.services.settlement.schedule import Schedule, close_windows
from nodes.gateway.services.settlement.service import SettlementService
from nodes.gateway.services.users.service import AdminService
from nodes.recovery.options import RecoveryOptions
from nodes.recovery.result import RecoveryResult
from nodes.rpc.context import set_caller
from nodes.rpc.errors import FailedPrecondition
from nodes.security.signing_keys import TokenKeys
from nodes.security.tokens import TokenIssuer
from nodes.storage import database_at
from orchestrator.backup.recover_cluster import recover_cluster
from orchestrator.backup.take import take_backup
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.paths import ClusterFolder
from orchestrator.pki.certificates import ensure_certificates
from orchestrator.pki.hmac_keys import write_hmac_key
from tests.simulation.books.model import BANK, CASH_BANK, CURRENCY, OTHER_BANK, REAL_IBANS, ZONE
from tests.support.cluster_files import set_database
from tests.support.credentials import COMMIT_LOG_KEY
from tests.support.gateway.administered import KEY, caller, hash_cheaply
from tests.support.gateway.desk import METHODS
from tests.support.gateway.engine import OPERATOR
from tests.support.gateway.enrolling import CONTEXT
from tests.support.postgres import Postgres
from tests.support.recovery import log_location
from tests.support.registry import banks_request, cached_hash, users_request
from tests.support.templates import from_template

_NAME, _PASSWORD = "books.local", "a password for everybody"
_BANKS = {name: Bank(name, iban=iban, account_holder=name) for name, iban in REAL_IBANS.items()}
_BANKS[CASH_BANK] = Bank(CASH_BANK)
_CONFIG = f"""\
name: {_NAME}
currency: {CURRENCY}
time_zone: {ZONE.key}
gateway: {{address: localhost:1}}
banks:
  {BANK}: {{address: localhost:2}}
  {CASH_BANK}: {{address: localhost:3}}
  {OTHER_BANK}: {{address: localhost:4}}
"""
_CALL_TIMEOUT_S = 60


class Killed(Exception):
    """All nodes have died during a call, and have been started again."""


class _Connection:
    """Stands in for the gateway's connection to a bank, and calls the bank's engine and service directly."""

    is_distant, is_connected, address = False, True, "localhost:1"

    def __init__(self, name: str, bank: BankEngine, gateway: PaymentEngine, issuer: TokenIssuer) -> None:
        self.name, self._bank, self._gateway, self._issuer = name, bank, gateway, issuer
        self._service = BankService(name, bank, Mock(), Mock())
        self._numbers = count(1)

    async def open(self) -> None:
        gateway, name = self._gateway, self.name
        gateway.banks.add(self)
        challenge = await gateway.query(lambda state: gateway.divergence.challenge(state, name))
        heads = await self._service.CompareHeads(challenge.to_proto(), None)
        assert not await gateway.query(lambda state: gateway.divergence.check(state, name, challenge, heads))
        self._bank.open_stream(partial(gateway.bank_connected, name))
        await self._bank.confirm_lease()
        await gateway.confirm_lease()

    def send(self, batch) -> None:
        for request in coalesce([batch]):
            request.number, request.proof = next(self._numbers), self._gateway.divergence.proofs.issue(batch.head)
            request.token_keys.extend(self._issuer.public_keys())
            self._bank.receive(request, partial(self._gateway.bank_responded, self.name))

    async def get_balances(self, user: str) -> bank_pb2.GetBalancesResponse:
        return await self._service.GetBalances(bank_pb2.GetBalancesRequest(user=user), None)

    async def list_balances(self, after: str, limit: int) -> bank_pb2.ListBalancesResponse:
        return await self._service.ListBalances(bank_pb2.ListBalancesRequest(after=after, limit=limit), None)


class Cluster:
    """Create it with `running_cluster`. The wall clock stands at ``now_us``, and ticks whenever it is read."""

    def __init__(self, root: Path, postgres: Postgres | None) -> None:
        self.now_us = 0
        self.commits_left: int | None = None
        """If it is set, all nodes die when they have made this many more commits, and attempt another."""
        self._folder, self._backups = ClusterFolder(root), count()
        self._log = log_location(root).folder
        self._life, self._postgres = ExitStack(), postgres
        self._decisions = []

    def set_time(self, moment: datetime) -> None:
        """Move the wall clock forwards."""
        self.now_us = max(self.now_us, int(moment.timestamp()) * 1_000_000)

    def read_time_ns(self) -> int:
        """Stand in for `time.time_ns`."""
        self.now_us += 1
        return self.now_us * 1000

    # -- calls ------------------------------------------------------------------

    def call(self, method: str, request=None, /, *, by=OPERATOR, **fields):
        """Call an RPC, by default with the operator's certificate. Raises `RpcError` and `Killed`."""
        handler = next(getattr(service, method) for service in self._services if hasattr(service, method))

        async def call():
            set_caller(by)
            return await handler(request or GetMessageClass(METHODS[method].input_type)(**fields), CONTEXT)

        return self._run(call())

    def add_user(self, name: str, **fields) -> None:
        """Add a customer, and wait until her account is open."""
        password_hash = hash_cheaply(_PASSWORD)
        with patch("nodes.gateway.services.users.codec.validate_password_hash", lambda _: None):
            self.call("AddUser", name=name, role="ROLE_CUSTOMER", password_hash=password_hash, **fields)
        self._wait_for_accounts()

    def log_in(self, user: str):
        """Return a customer's session, to pass to `call`."""
        token = self.call("Login", by=caller(), user=user, password=_PASSWORD).token
        principal = self._access.authenticator.authenticate(token, caller().binding)
        return caller()._replace(principal=principal, token=token)

    def request_payout(self, user: str, iban: str) -> None:
        """Let a member ask for her balance."""
        self.call("RequestPayout", by=self.log_in(user), iban=iban, holder=user, password=_PASSWORD)

    def confirm_account(self, balance_minor: int | None) -> bool:
        """Type yesterday's closing balance, or say that there are no statements. Return False if refused."""
        try:
            self.call("ConfirmAccount", bank=BANK, closing_balance_minor=balance_minor, actor="eve")
        except FailedPrecondition:
            return False
        return True

    def confirm_corrections(self) -> int:
        """Confirm that no open correction hides a recall or a payout, and return their number."""
        corrections = self.call("GetPayoutEvidence", bank=BANK).corrections
        for correction in corrections:
            self.call("ConfirmCorrection", id=correction.id, actor="eve", reason="a test")
        return len(corrections)

    def start_run(self, run_id: str) -> None:
        """Start a planned payout run, or finish it. After a recovery, confirm that no order waits at the bank."""
        commits_left = self.commits_left  # Any call resets it.
        confirmation = self.call("GetPayoutEvidence", bank=BANK).recovery.confirmation
        self.commits_left = commits_left
        self.call("StartPayoutRun", run_id=run_id, recovery_confirmation=confirmation, actor="eve")

    def close_month(self) -> None:
        """Let the gateway's schedule close the open window, which must be due."""
        windows = len(self._state.windows.closed)
        schedule = close_windows(self._engine, self._audit, Schedule(close_every="month"))
        task = self._runner.get_loop().create_task(schedule)
        self._wait_until(lambda: len(self._state.windows.closed) > windows)
        self._run(cancel_all(task))

    def read_decisions(self):
        """Return the gateway's whole decision log. Each start of the nodes reads it afresh."""

        async def read():
            after = self._decisions[-1].sequence if self._decisions else 0
            return await self._engine.query(lambda state: state.store.read_decisions(after, 1_000_000))

        self._decisions = self._decisions + self._run(read())
        return self._decisions

    def _wait_for_accounts(self) -> None:
        self._wait_until(lambda: not (self._access.opener.remaining or self._engine.coordinator.opening))

    def _wait_until(self, condition) -> None:
        async def wait():
            while not condition():
                await self._engine.confirm_lease()

        self._run(wait())

    def _run(self, coroutine):
        async def run():
            task = asyncio.create_task(coroutine)
            ends = [task, *self._tasks, self._death]
            done, _ = await asyncio.wait(ends, timeout=_CALL_TIMEOUT_S, return_when=asyncio.FIRST_COMPLETED)
            assert done, "a call has hung"
            return done.pop().result()

        try:
            return self._runner.run(run())
        except Killed:
            self.restart()
            raise
        finally:
            self.commits_left = None

    # -- faults -----------------------------------------------------------------

    def restart(self) -> None:
        """Kill all nodes, and start them again."""
        self.kill()
        self.start()

    def back_up(self) -> None:
        """Take a backup, and do the same as `ship_log`."""
        with self._stopped():
            take_backup(load_config(self._folder.config), self._folder.backups / f"{next(self._backups):04}")
            self._copy_log()

    def ship_log(self) -> None:
        """Keep a copy of the commit log for `lose_log_tail`."""
        with self._stopped():
            self._copy_log()

    def go_back(self, to_us: int) -> RecoveryResult:
        """Recover the cluster as it was at an earlier time."""
        with self._stopped():
            return self._recover(to_us=to_us)

    def lose_log_tail(self) -> RecoveryResult:
        """Lose the gateway's database, and the part of its commit log that was not shipped. Then recover."""
        with self._stopped():
            database_at(self._location).destroy()
            shutil.rmtree(self._log)
            shutil.copytree(self._folder.root / "shipped", self._log)
            return self._recover()

    def _copy_log(self) -> None:
        shutil.rmtree(self._folder.root / "shipped", ignore_errors=True)
        shutil.copytree(self._log, self._folder.root / "shipped")

    def _recover(self, **options) -> RecoveryResult:
        return recover_cluster(self._folder, RecoveryOptions(actor="eve", reason="a test", **options))

    @contextmanager
    def _stopped(self) -> Iterator[None]:
        async def stop():
            for engine, task in zip(self._engines, self._tasks, strict=False):
                engine.stop()
                await task

        self._runner.run(stop())
        self.kill()
        yield
        self.start()

    # -- one life of the nodes --------------------------------------------------

    def create(self) -> None:
        """Write the cluster's directory, and start the cluster without customers."""
        folder = self._folder
        folder.config.write_text(_CONFIG)
        if self._postgres:
            set_database(
                folder.root, "gateway", self._postgres.url(_database_name()), self._postgres.password_file
            )
        (users := folder.root / "users.json").touch(mode=0o600)
        operator = {"name": "eve", "role": "operator", "password_hash": cached_hash(_PASSWORD)}
        users.write_text(json.dumps({"users": [operator]}))
        list(ensure_certificates(load_config(folder.config)))
        write_hmac_key(folder, folder.commit_log_key, COMMIT_LOG_KEY)
        self._location = load_config(folder.config).database("gateway")
        self.start()
        self.call("ApplyUsers", users_request([]))
        self.call("ApplyBanks", banks_request(_BANKS, currency=CURRENCY))
        self._run(self._connect())

    def start(self) -> None:
        """Start all nodes on their files, and wait until the banks have learned all decisions."""
        self._decisions, self._ends = [], self._life.enter_context(ExitStack())
        self._runner = self._life.enter_context(asyncio.Runner())
        self._runner.run(self._start())
        if self._access.registry.is_open:
            self._run(self._connect())
            self._wait_for_accounts()

    def kill(self) -> None:
        """Drop all nodes with whatever they were doing."""
        self._life.close()
        self.commits_left = None

    async def _start(self) -> None:
        self._death = asyncio.get_running_loop().create_future()
        if self._postgres:
            store = self._mortal(await database_at(self._location).open_gateway())
            self._life.callback(store._connection.end, "killed")
            self._ends.callback(self._expire_lease, store)
            _skip_idle_fences(store)
        else:
            store = self._mortal(await from_template(self._location, "gateway").open_gateway())
            self._life.callback(store._connection.close)
        log = self._life.enter_context(closing(CommitLog(log_location(self._folder.root), COMMIT_LOG_KEY)))
        await log.require_current(store)
        self._state = await begin_epoch(store, ZONE, timeout_ms=600_000)
        await log.lead(store)
        proofs = await HeadProofs.load(COMMIT_LOG_KEY, store)
        self._engine = engine = PaymentEngine(
            self._state, await store.counters(), record=lambda _: None, report=_fail, proofs=proofs
        )
        self._audit = audit = Mock(find_served_marker=lambda: None)
        self._issuer = issuer = TokenIssuer(TokenKeys(KEY), _NAME)
        dialer = Mock(admit=AsyncMock(side_effect=lambda _, banks: engine.banks.admit(banks.keys())))
        passkeys, devices = PasskeySettings(_NAME, "id", ()), DeviceTokens(b"secret")
        self._access = access = Access(
            engine, LiveRegistry(audit, ""), dialer, issuer, CURRENCY, passkeys, devices=devices
        )
        self._life.callback(access.close)
        submitter = Submitter(engine, audit, issuer, access.step_up)
        self._services = [
            AdminService(engine, audit, access, submitter),
            PaymentService(access, engine, audit, submitter),
            AccountService(engine, submitter),
            CashService(engine, audit, access, submitter),
            SettlementService(engine, audit, submitter),
            BankStatementService(engine, audit, Funder(engine, submitter, CURRENCY)),
            ReconciliationService(engine, audit, CURRENCY),
            PayoutService(engine, audit, access, submitter),
        ]
        self._engines = [engine]
        for name in _BANKS:
            ledger = self._mortal(await from_template(self._folder.database(name), "bank").open_bank(name))
            self._life.callback(ledger._connection.close)
            self._engines.append(BankEngine(await load_state(name, ledger), TokenVerifier(_NAME), _fail))
        self._tasks = [asyncio.create_task(node.run()) for node in (*self._engines, access.opener)]
        await engine.query(access.put_into_force)

    async def _connect(self) -> None:
        for name, bank in zip(_BANKS, self._engines[1:], strict=True):
            await _Connection(name, bank, self._engine, self._issuer).open()
        for engine in self._engines:
            await engine.confirm_lease()

    def _expire_lease(self, store) -> None:
        """Spare the next start the wait for a dead gateway's lease. The event loop must have ended."""
        for connection in store._connection, *store.read_pool._idle, *store.read_pool._busy:
            connection._driver.pgconn.finish()
        self._postgres.sql("UPDATE lease SET holder = ''", self._location)

    def _mortal(self, store):
        """Let a store's commits count towards ``commits_left``."""
        commit = store.commit

        async def commit_or_die(*changes):
            if self.commits_left == 0:
                if not self._death.done():
                    self._death.set_exception(Killed())
                await asyncio.Event().wait()
            if self.commits_left:
                self.commits_left -= 1
            await commit(*changes)

        store.commit = commit_or_die
        return store


def _skip_idle_fences(store) -> None:
    """Spare each read its write to the lease, which nobody contests, unless it publishes a decision."""
    fence, told = store.fence, None

    async def fence_if_new():
        nonlocal told
        if told != store._told:
            told = store._told
            await fence()

    store.fence = fence_if_new


def _database_name() -> str:
    return f"books_{os.getpid()}"


def _fail(contradiction) -> None:
    raise AssertionError(contradiction)


@contextmanager
def running_cluster(root: Path, moment: datetime, postgres: Postgres | None = None) -> Iterator[Cluster]:
    """Provide a new cluster in an empty directory, whose clock begins at ``moment``."""
    if postgres:
        postgres.create_database(_database_name())
    cluster = Cluster(root, postgres)
    cluster.set_time(moment)
    # Calls are made one at a time, so reads need not pause to leave time for payments.
    with patch("time.time_ns", cluster.read_time_ns), patch.object(read_schedule, "DEBT_MAX_S", 0):
        try:
            cluster.create()
            yield cluster
        finally:
            cluster.kill()
            set_zone(None)
            if postgres:  # Each recovery has left a schema behind.
                postgres.sql(f"DROP DATABASE {_database_name()} WITH (FORCE)")
