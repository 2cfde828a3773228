"""The state of one schedule: disks, processes, the network, the clock, and the random streams."""

import hashlib
import re
from ast import literal_eval
from collections.abc import Mapping
from datetime import timedelta, timezone
from functools import cache
from math import inf
from random import Random
from types import ModuleType, SimpleNamespace
from typing import Any, Protocol

import apsw

from interbank.deadlines import deadlines
from interbank.outbox import IN_FLIGHT_MAX_S
from nodes.bank import batch as bank_batch
from nodes.bank import reconciliation
from nodes.bank import service as bank_service
from nodes.bank import snapshot as accounts_snapshot
from nodes.core import ledger, participant
from nodes.core.history.hash_chain import HashChain
from nodes.core.limits import UserLimits
from nodes.core.roles import Role
from nodes.core.users.banks import Bank as AdmittedBank
from nodes.core.users.changes import DeclaredUser
from nodes.gateway import batch as gateway_batch
from nodes.gateway import engine
from nodes.gateway.banks import handshake, stream
from nodes.gateway.banks.pacing import Pacer
from nodes.storage.errors import LeaseLost
from nodes.storage.sqlite import bank as bank_store
from nodes.storage.sqlite import history_index, migrate
from nodes.storage.sqlite.bank import SqliteBankStore
from tests.simulation.simulator.bank import Bank
from tests.simulation.simulator.callers import Callers
from tests.simulation.simulator.clocks import Clocks
from tests.simulation.simulator.coverage import Coverage
from tests.simulation.simulator.disk import Disk, Killed, make_image
from tests.simulation.simulator.gateway import BOOTED_MS, TIMEOUT_MS, Gateway
from tests.simulation.simulator.institution import Institution
from tests.simulation.simulator.loop import Loop
from tests.simulation.simulator.network import (
    BANKS,
    CALLERS,
    CURRENCIES,
    GATEWAY,
    NODES,
    RECOVERING,
    USERS,
    Message,
    Network,
)
from tests.simulation.simulator.observer import Observer
from tests.simulation.simulator.oracle import read_head, read_owed, require
from tests.simulation.simulator.own_ledger_bank import OwnLedgerBank, vary_constants
from tests.simulation.simulator.process import Process, SuspendingStore, finish, open_store
from tests.simulation.simulator.replicas import ReplicaSet
from tests.simulation.simulator.shell import OUTBOX, OUTBOX_IMAGE, Shell
from tests.simulation.simulator.streams import Frame
from tests.support.registry import seed_registry

OPENING_MINOR = 300
_OPENING_MINOR = dict.fromkeys(USERS, OPENING_MINOR)
_LOW_BALANCE_MAX = 350
"""The maximum balance in some worlds: one of the smaller payments fits, two do not."""
_ROOM_MINOR = 50, 200, 0, -100
"""How far below its ceiling a bank starts."""
_SPLIT_EVERY = 7
"""In one world of this many, a request of a real stream holds only one prepare and one decision."""
_GRACE_EVERY = 11
"""In one plain world of this many, a new gateway suspends presumed abort until it has checked all banks.

No mixed world does: a hold of the previous epoch would remain, and its bank then declines a competing follow-on.
"""


def _make_bank_image(name: str, *, has_accounts: bool = True) -> bytes:
    def fill(connection: apsw.Connection) -> None:
        migrate(connection, "bank")
        connection.execute("INSERT INTO bank VALUES (?)", (name,))
        state = finish(bank_batch.load_state(name, SqliteBankStore(connection)))
        for currency, (users, banks) in CURRENCIES.items():
            if name in banks and has_accounts:
                finish(bank_batch.open_accounts(state, dict.fromkeys(users, OPENING_MINOR), currency, now_us=0))

    return make_image(fill)


@cache
def _make_registry_image(opening_minor: int) -> bytes:
    """Return a gateway's disk with the registry from which a rebuilt ledger takes its opening balances."""
    disk = Disk(_IMAGES[GATEWAY])
    users = [DeclaredUser(user, Role.CUSTOMER, "no salt", accounts={RECOVERING: opening_minor}) for user in USERS]
    chain = HashChain(read_head(disk))
    if opening_minor:  # No decision has opened these accounts, so only a checkpoint shows that they exist.
        chain.add_checkpoint(RECOVERING, read_head(Disk(_IMAGES[RECOVERING])))
    finish(seed_registry(open_store(GATEWAY, disk), users, map(AdmittedBank, BANKS), chain))
    return disk.connection.serialize("main")


_IMAGES = {GATEWAY: make_image(lambda connection: migrate(connection, "gateway"))}
_IMAGES |= {name: _make_bank_image(name) for name in BANKS}
_IMAGES[OUTBOX] = OUTBOX_IMAGE
EMPTY_IMAGES = {name: _make_bank_image(name, has_accounts=False) for name in BANKS}
SPARE_DISKS = {node: Disk(_IMAGES[node]) for node in NODES}
"""For a stale primary, and for checks that examine a copy of a node's disk."""
_unused: list[dict[str, Disk]] = []
"""Disks of finished worlds, for reuse."""


class Phase(Protocol):
    """The current phase of the schedule, which continues while a client waits for a call."""

    def step(self) -> None:
        """Let something happen.

        This may be a call by a shell, which waits by calling this method again. So calls are nested, and a shell
        has to cope with whatever happened in between.
        """

    def is_over(self) -> bool:
        """Return whether nothing more will happen, so that waiting is pointless."""


class World:
    """The cluster and its clients."""

    def __init__(  # noqa: PLR0915 - one for each part of the state
        self,
        rngs: Mapping[str, Random],
        log: list[str] | None = None,
        *,
        is_observed: bool = False,
        is_replicated: bool = False,
        is_mixed: bool = False,
        has_opens: bool = False,
        has_checkout: bool = False,
        has_own_ledgers: bool = False,
        has_wrong_clocks: bool = False,
        has_recoveries: bool = False,
        has_ceilings: bool = False,
        has_groups: bool = False,
    ) -> None:
        self.rngs = rngs
        """The random stream of each source of faults and of each setting, by name (randomness.py)."""
        self.is_mixed = is_mixed
        """Whether it has every kind of transaction, limits and windows, or only payments."""
        self.has_groups = has_groups
        """Whether callers also send payment groups."""
        self.has_opens = has_opens
        """Whether one of the accounts in a mixed world must be opened first."""
        self.has_checkout = has_checkout
        """Whether a mixed world is mostly about payment requests and mandates."""
        own = (
            self.rngs["own ledgers"].sample(BANKS, self.rngs["own ledgers"].choice((1, 1, 2, 3)))
            if has_own_ledgers
            else []
        )
        own = [RECOVERING] if own and has_recoveries else own
        self.has_recoveries = has_recoveries
        """Whether a bank may lose its database, and banks may lie."""
        self.detached: set[str] = set()
        """The banks that cannot start or connect until their database passes a handshake (bank_host.py)."""
        self.institutions = {name: Institution(name, OPENING_MINOR, self) for name in own}
        """The ledgers of the banks that have their own."""
        self.clocks = Clocks(self, has_faults=has_wrong_clocks)
        self.phase: Phase
        self.now_ms = 1 if has_checkout else 0  # A bank declines a charge that was accepted at the time 0.
        self.faults_end_ms: float = inf
        self._calls_since_ms = 0
        """When calls were last lost. None in transit is older."""

        # Limits of the real code, which are tiny in some worlds.
        capacities = [100_000] * 9 + [2] if is_mixed else [100_000, 100_000, 1]
        self.capacity = self.rngs["capacity"].choice(capacities)
        """The gateway's limit of payments in flight. ``bank_capacity`` is the limit for each bank."""
        self.bank_capacity = self.rngs["bank_capacity"].choice(capacities)
        self.cached_accounts = self.rngs["cached_accounts"].choice([100_000, 100_000, 1])
        """How many accounts a bank caches between batches."""
        self._constants: list[tuple[object, str, object]] = []
        """The original values of changed constants, to restore at the end."""
        self._vary_constants()

        self.limits: tuple[dict[str, UserLimits], dict[str, int]] = {}, {}
        """The users' limits and the banks' caps."""
        self._clear_faults()
        self.has_streams = rngs["has_streams"].choice((False, True, True) if is_replicated else (False, True))
        """Whether the gateway and the banks talk through their real streams."""
        self.has_streams |= has_recoveries  # Nothing would keep a bare message from a refused bank.
        self.network = Network(rngs["network"], is_fifo=self.has_streams)
        self.loop = Loop()  # type: ignore[abstract]

        self._observe(log, is_observed)
        self.disks = _unused.pop() if _unused else {name: Disk(image) for name, image in _IMAGES.items()}
        self.disks |= dict.fromkeys(USERS, self.disks[OUTBOX])
        for name in own:
            self.disks[name].restore(EMPTY_IMAGES[name])
        if has_recoveries:
            self.disks[GATEWAY].restore(_make_registry_image(0 if own else OPENING_MINOR))
        self.ceilings_minor = {
            name: max(0, read_owed(self.disks[name]) + rngs["room"].choice(_ROOM_MINOR))
            for name in BANKS
            if has_ceilings
        }
        self.is_copied = False
        self.copies: dict[str, bytes] = {}
        """The nodes' disks in the middle of the safety phase, if ``is_copied``."""
        try:
            self._adapt_engine(has_grace=not is_mixed and rngs["grace"].random() < 1 / _GRACE_EVERY)
            if rngs["split requests"].random() < 1 / _SPLIT_EVERY:
                self.set_constant(stream, "_MESSAGE_ITEMS_MAX", 1)
            self._start_nodes(is_replicated)
        except BaseException:
            self.end()
            raise
        self.shells = {user: Shell(user, self) for user in USERS}
        self.callers = Callers(self)
        self._clients = {CALLERS: self.callers, **self.shells}

    def _observe(self, log: list[str] | None, is_observed: bool) -> None:
        self.digest = hashlib.blake2b(digest_size=16)
        self.events = 0
        self.log = log
        self.coverage = Coverage()
        self.coverage.is_on = is_observed
        self._is_observed = is_observed or log is not None
        self.observer = Observer(self)

    def _clear_faults(self) -> None:
        self.crash_rate = 0.0
        """The probability that a process crashes, in each batch, while it waits, and before each send."""
        self.suspension_rate = 0.0
        """The probability that a store suspends before a commit, and again after it."""
        self.write_failure_rate = 0.0
        """The probability that a write to a shared database is not acknowledged."""
        self.stray_rate = 0.0
        """The probability that a message reaches a deposed leader."""
        self.paused: set[str] = set()
        """Nodes that receive messages but do nothing."""
        self.suspended: set[str] = set()
        """Users who may not pay."""
        self.disabled: set[str] = set()
        """Users who may not be charged."""

    def _vary_constants(self) -> None:
        self.midnight_s = self.rngs["midnight_s"].choice([1, 3, 40_000]) if self.is_mixed else 0
        """When the first day ends in the cluster's time zone."""
        # A paid-in account starts below the low limit, which would prevent deposits and settlements.
        low_balance_max = ledger.BALANCE_MAX if self.is_mixed or self.institutions else _LOW_BALANCE_MAX
        self.balance_max = self.vary(participant, "BALANCE_MAX", low_balance_max)
        self.vary(bank_store, "_FULL_CHECK_ROWS_MAX", 0)
        self.vary(history_index, "_MERGE_THRESHOLD", 2)
        self.vary(history_index, "_SLICE_MIN", 1)
        self.vary(history_index, "_SEQUENCES_PER_ROW", 1)
        # These run on the machine's clock: a schedule must not change if its process is stopped for a while.
        self.set_constant(accounts_snapshot, "_IDLE_TIMEOUT_S", inf)
        self.set_constant(accounts_snapshot, "_LINGER_S", inf)
        if self.is_mixed:
            self.set_constant(gateway_batch, "TOTALS_INTERVAL", self.rngs["TOTALS_INTERVAL"].choice([-2, 1, 3]))
            self.vary(gateway_batch, "RECORDS_PAGE", 2)
        if self.institutions:
            vary_constants(self)

    def _adapt_engine(self, *, has_grace: bool) -> None:
        clock = SimpleNamespace(
            monotonic_ns=lambda: (BOOTED_MS + self.now_ms) * 1_000_000,
            monotonic=lambda: (BOOTED_MS + self.now_ms) / 1000,
        )
        self.set_constant(engine, "time", clock)
        self.set_constant(handshake, "time", clock)
        self.set_constant(engine, "process_batch", gateway_batch.process_batch)  # which may be a mutant
        if not has_grace:
            self.set_constant(deadlines, "startup_grace_s", 0)
        if self.has_streams:
            self._vary_pipelining(clock)

    def _vary_pipelining(self, clock: SimpleNamespace) -> None:
        """Choose when a request may follow one in flight: never, after a timer, or at once.

        The schedule gives messages no realistic latencies, so this choice replaces the pacer's estimate.
        """
        self.set_constant(stream, "time", clock)
        self.set_constant(bank_service, "time", clock)
        interval_s = self.rngs["pipelining"].choice([inf, 0.001, 0, 0])
        self.set_constant(Pacer, "interval_s", lambda _: interval_s)
        self.vary(stream, "WINDOW_MAX", 3)
        self.vary(stream, "_LARGE_MESSAGE_ITEMS", 0)

    def _start_nodes(self, is_replicated: bool) -> None:
        self.replicas = {node: ReplicaSet(node, self) for node in NODES if is_replicated}
        self.gateway: Gateway | None = None
        self.banks: dict[str, Bank | None] = dict.fromkeys(BANKS)
        self._is_new = True
        for node in NODES:
            self.start(node)
        self._is_new = False

    def end(self) -> None:
        """Restore the constants and release the disks. Nothing in this world may be used afterwards."""
        for module, name, value in reversed(self._constants):
            setattr(module, name, value)
        self.loop.close()
        for name, image in _IMAGES.items():
            self.disks[name].restore(image)
        _unused.append(self.disks)

    def vary(self, module: ModuleType, name: str, other: int) -> int:
        """Set a constant of the real code to ``other`` in one world out of three; return its value in this one."""
        usual = getattr(module, name)
        chosen = self.rngs[name].choice([usual, usual, other])
        self.set_constant(module, name, chosen)
        return chosen

    def set_constant(self, owner: object, name: str, value: object) -> None:
        """Change a constant of the real code until this world ends."""
        self._constants.append((owner, name, getattr(owner, name)))
        setattr(owner, name, value)

    def copy_disks(self) -> None:
        """Save a copy of the nodes' disks."""
        self.copies = {node: self.disks[node].connection.serialize("main") for node in NODES}

    def trace(self, *event: object) -> None:
        """Record an event: in the digest if this world is observed, and in the log if there is one."""
        self.events += 1
        if not self._is_observed:
            return
        line = " ".join(map(str, event))
        self.digest.update(line.encode())
        if self.log is not None:
            self.log.append(f"{self.now_ms:6} {make_readable(line)}")

    def advance_clock(self, step_ms: int) -> None:
        """Advance the clock, and have the gateway process a batch."""
        self.now_ms += step_ms
        if self.now_ms - self._calls_since_ms >= IN_FLIGHT_MAX_S * 1000:
            self.network.lose_calls()
            self._calls_since_ms = self.now_ms
        self.trace("time")
        self.process_batch(GATEWAY)
        self.tick()

    def tick(self) -> None:
        """Have each bank with its own ledger process a batch."""
        for name, bank in self.banks.items():
            if isinstance(bank, OwnLedgerBank):
                bank.tick()
                self.process_batch(name)

    # -- random faults ----------------------------------------------------------

    def happens(self, source: str, chance: float) -> bool:
        """Return whether a fault of ``source`` happens now, by ``chance``. None does in the liveness phase."""
        return self.now_ms < self.faults_end_ms and self.rngs[source].random() < chance

    def maybe_crash(self, name: str, where: str) -> None:
        """Crash a process here, with probability ``crash_rate``."""
        if self.crash_rate and self.rngs[f"crashes of {name}"].random() < self.crash_rate:
            self.trace("crash", name, where)
            raise Killed

    def maybe_arm_crash(self, name: str) -> None:
        """With probability ``crash_rate``, crash a process at some statement of its next transaction."""
        # A shared database outlives the process, and has failures of its own.
        if (
            self.crash_rate
            and name not in self.replicas
            and self.rngs["torn transactions"].random() < self.crash_rate
        ):
            statement = self.rngs["torn transactions"].randrange(9)
            self.trace("arm crash", name, statement)
            self.disks[name].arm(statement)

    def stop_faults(self) -> None:
        """Stop the crashes, suspensions and failed writes, and end the terms of the deposed leaders."""
        self.crash_rate = self.suspension_rate = self.write_failure_rate = 0.0
        for replicas in self.replicas.values():
            replicas.stop_faults()

    # -- processes --------------------------------------------------------------

    def process(self, node: str) -> Gateway | Bank | None:
        """Return a node's process, if it is running."""
        return self.gateway if node == GATEWAY else self.banks[node]

    def list_busy(self) -> list[str]:
        """Return the nodes that have queued events or a suspended step."""
        return [process.name for process in (self.gateway, *self.banks.values()) if process and process.has_work]

    def process_batch(self, node: str) -> None:
        """Have a node continue its step and process its queue, until its store suspends. It may crash."""
        process = self.process(node)
        if process is not None and node not in self.paused and (process.has_work or node == GATEWAY):
            self.run(process)

    def run(self, process: Gateway | Bank) -> None:
        """Like `process_batch`, for any process."""
        node = process.name
        self.trace("batch", node, len(process.inbox))
        self.maybe_arm_crash(node)
        try:
            process.work()
            self.disks[node].disarm()
        except Killed, LeaseLost:
            self.end_process(process)
        if self.has_streams:
            self.loop.run_ready()
            if node == GATEWAY and not self.happens("late timers", 0.3):
                self.loop.fire_timers()
                for connection in self.gateway.connections.values() if self.gateway else ():
                    connection.check_lingering()
        if node in self.institutions:
            self.institutions[node].serve()

    def end_process(self, process: Gateway | Bank) -> None:
        """End the term of a process, which may be deposed."""
        if not process.is_deposed:
            self.kill(process.name)
            return
        self.trace("down deposed", process.name)
        if isinstance(process, Bank) and process.keeps_stream:
            self.break_stream(process.name)
        self._discard(process)

    def kill(self, node: str) -> None:
        """End a process. Everything that was not on its disk is lost."""
        self.trace("down", node)
        self.disks[node].roll_back()
        if process := self.process(node):
            self._discard(process)
        self.depose(node)
        if node != GATEWAY and self.has_streams:
            self.break_stream(node)

    def detach(self, bank: str) -> None:
        """End all processes of a bank, and start none until `attach`."""
        self.kill(bank)
        for process in self.list_deposed(bank):
            self.end_process(process)
        if self.replicas:
            self.replicas[bank].reopen()
        self.detached.add(bank)

    def attach(self, bank: str, image: bytes) -> None:
        """Let a detached bank start again, from another database."""
        self.detached.remove(bank)
        self.network.drop(GATEWAY, bank)
        self.observer.snapshots.keep_journal(bank)
        self.disks[bank].restore(image)
        self.observer.database_replaced(bank)
        if self.replicas:
            self.replicas[bank].reopen()
        if bank in self.institutions:
            self.institutions[bank].checks.disturb()

    def _discard(self, process: Process) -> None:
        if process.step:
            process.step.close()
        if isinstance(process, Gateway):
            for connection in process.connections.values():
                connection.cut()
        if self.replicas:
            self.replicas[process.name].end_term(process)

    def depose(self, node: str) -> None:
        """Record that the process of a node, if it has one, no longer holds the lease."""
        self.paused.discard(node)
        if node == GATEWAY:
            self.gateway = None
        elif bank := self.banks[node]:
            bank.keeps_stream, self.banks[node] = self.has_streams, None

    def list_deposed(self, node: str) -> list[Any]:
        """Return the former leaders of a node that are still running."""
        return self.replicas[node].list_deposed() if self.replicas else []

    def reach(self, bank: str) -> Bank | None:
        """Return the process that a call to a bank reaches, which may be a deposed one."""
        deposed = self.list_deposed(bank)
        return (
            self.rngs["calls to deposed banks"].choice([*deposed, self.banks[bank]])
            if deposed
            else self.banks[bank]
        )

    def break_stream(self, bank: str) -> None:
        """Lose everything in transit on a bank's stream. The gateway notices."""
        self.network.drop(GATEWAY, bank)
        for gateway in (self.gateway, *self.list_deposed(GATEWAY)):
            if gateway is not None:
                gateway.lose_stream(bank)
        for process in (self.banks[bank], *self.list_deposed(bank)):
            if process is not None and self.has_streams:
                process.lose_stream()
        self.loop.run_ready()

    def start(self, node: str) -> None:
        """Start a process from its disk, or have a follower take over. It may crash before it serves."""
        if node in self.detached:
            return
        self.trace("start", node)
        if self.replicas:
            self.replicas[node].elect()
            return
        self.maybe_arm_crash(node)
        try:
            self.lead(finish(self.boot(node, open_store(node, self.disks[node]))))
            self.disks[node].disarm()
        except Killed:
            self.kill(node)

    async def boot(self, node: str, store: Any) -> Any:
        """Load the state of a node, and return its process."""
        suspending: Any = SuspendingStore(store, self)
        ceiling_minor = self.ceilings_minor.get(node)
        if node in self.institutions:
            state = await bank_batch.load_state(
                node, suspending, reconciliation.new_generation(), ceiling_minor=ceiling_minor
            )
            return OwnLedgerBank(state, store, self)
        if node != GATEWAY:
            return Bank(await bank_batch.load_state(node, suspending, ceiling_minor=ceiling_minor), store, self)
        limits = {"timeout_ms": TIMEOUT_MS, "capacity": self.capacity, "bank_capacity": self.bank_capacity}
        time_zone = timezone(timedelta(seconds=-self.midnight_s))
        return Gateway(await gateway_batch.begin_epoch(suspending, time_zone, **limits), store, self)

    def lead(self, process: Gateway | Bank) -> None:
        """Make a new process the one that serves its node. All but the first are checked, and connect."""
        node = process.name
        if isinstance(process, Gateway):
            self.gateway = process
        else:
            self.banks[node] = process
        if self._is_new:
            return
        if isinstance(process, Gateway):
            self.observer.gateway_started(process)
        else:
            self.observer.bank_started(process)
        if isinstance(process, Bank) and node not in self.institutions:
            opened = finish(bank_batch.open_accounts(process.state, _OPENING_MINOR, "INR", self.now_ms * 1000))
            require(not opened, f"I1 {node} opens no account a second time", opened)
        # The gateway may learn of a bank's new leader only later.
        if node == GATEWAY or not self.list_deposed(node) or self.happens("late reconnections", 0.5):
            for bank_name in BANKS if node == GATEWAY else (node,):
                self.open_stream(bank_name)

    def open_stream(self, bank: str, gateway: Gateway | None = None) -> None:
        """Have the gateway, or a deposed one, open its stream to a bank and run the divergence check."""
        if (gateway := gateway or self.gateway) and bank not in self.detached:
            if any(process.keeps_stream for process in self.list_deposed(bank)):
                self.break_stream(bank)
            gateway.start_handshake(bank)
            gateway.connections[bank].open()

    def deliver(self, message: Message) -> None:
        """Hand a message to its receiver. If that is a node that is down, the message is lost."""
        self.trace("deliver", *message)
        if isinstance(message.body, Frame):
            message.body.call.arrive(message)
            self.loop.run_ready()
            return
        if message.to in self.replicas and not self.replicas[message.to].route(message):
            return
        receiver = self._clients.get(message.to) or self.process(message.to)
        if message.kind == "answer":
            self.observer.client_received(*message.body)
        if receiver is not None:
            getattr(receiver, message.kind)(message)
            if isinstance(receiver, Process) and self.happens("readers", 0.05):
                receiver.read()


_HASH = re.compile(r""",? (?:hash|proof)(?:=b|: )(['"])(?:\\.|(?!\1).)*\1""")
_ID = re.compile(r"b'(\\x..|\\.|.)\1{15}'")
_MEMBER = re.compile(r"<(\w+\.\w+): \d+>")


def _name_id(found: re.Match[str]) -> str:
    return f"#{literal_eval(found[0])[0]:02x}"


def make_readable(text: str) -> str:
    """Return an event as one line without hashes, and with #01 for a payment id of sixteen bytes 01."""
    text = _HASH.sub("", " ".join(text.split()))
    return _MEMBER.sub(r"\1", _ID.sub(_name_id, text))
