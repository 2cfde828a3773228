"""Everything in a schedule: disks, processes, the network, the clock, and the dice that decide all events."""

import hashlib
import re
from ast import literal_eval
from math import inf
from random import Random
from types import ModuleType
from typing import Protocol

import apsw

from interbank.outbox import IN_FLIGHT_MAX_S
from nodes.core import participant
from nodes.storage.sqlite import bank as bank_store
from nodes.storage.sqlite import gateway as gateway_store
from nodes.storage.sqlite import history_index
from nodes.storage.sqlite import snapshot as accounts_at_cut
from nodes.storage.sqlite.bank import BankStore
from tests.simulation.simulator.bank import Bank
from tests.simulation.simulator.callers import Callers
from tests.simulation.simulator.coverage import Coverage
from tests.simulation.simulator.disk import Disk, Killed, make_image
from tests.simulation.simulator.gateway import Gateway
from tests.simulation.simulator.network import BANKS, CALLERS, CURRENCIES, GATEWAY, NODES, USERS, Message, Network
from tests.simulation.simulator.shell import OUTBOX, OUTBOX_IMAGE, Shell
from tests.simulation.simulator.witness import Witness

OPENING_MINOR = 300
_OPENING_MINOR = dict.fromkeys(USERS, OPENING_MINOR)
_LOW_BALANCE_MAX = 350
"""The maximum balance in some worlds: one of the smaller payments fits, two do not."""


def _make_bank_image(name: str) -> bytes:
    def fill(connection: apsw.Connection) -> None:
        connection.execute("INSERT INTO bank VALUES (?)", (name,))
        store = BankStore(connection)
        for currency, (users, banks) in CURRENCIES.items():
            if name in banks:
                store.open_accounts(dict.fromkeys(users, OPENING_MINOR), currency, now_us=0)

    return make_image(bank_store.SCHEMA, fill)


_IMAGES = {GATEWAY: make_image(gateway_store.SCHEMA)}
_IMAGES |= {name: _make_bank_image(name) for name in BANKS}
_IMAGES[OUTBOX] = OUTBOX_IMAGE
SPARE_DISKS = {node: Disk(_IMAGES[node]) for node in NODES}
"""For whoever examines a copy of a node's disk."""
_unused: list[dict[str, Disk]] = []
"""Disks of finished worlds, for reuse."""


class Phase(Protocol):
    """The current phase, which continues while somebody waits: the bad day, or the calm after it."""

    def play_on(self) -> None:
        """Let something happen.

        This may be a call by a shell, which waits by calling this method again. So calls are nested, and a shell
        has to cope with whatever happened in between.
        """

    def is_over(self) -> bool:
        """Return whether nothing more will happen, so that waiting is pointless."""


class World:
    """The cluster and its clients."""

    def __init__(self, seed: int, log: list[str] | None = None, *, is_observed: bool = False) -> None:
        self.dice = Random(seed)
        self.phase: Phase
        self.now_ms = 0
        self.calm_since_ms: float = inf
        self._calls_since_ms = 0
        """When calls were last lost. None in transit is older."""

        # Limits of the real code, which are tiny in some worlds.
        self.capacity = self.dice.choice([100_000, 100_000, 1])
        """How many payments the gateway may have open, in total; ``bank_capacity`` is the limit for each bank."""
        self.bank_capacity = self.dice.choice([100_000, 100_000, 1])
        self.cached_accounts = self.dice.choice([100_000, 100_000, 1])
        """How many accounts a bank caches between turns."""
        self._constants: list[tuple[ModuleType, str, float]] = []
        """The original values of changed constants, to restore at the end."""
        self.balance_max = self._vary(participant, "BALANCE_MAX", _LOW_BALANCE_MAX)
        self._vary(bank_store, "_FULL_CHECK_ROWS_MAX", 0)
        self._vary(history_index, "_MERGE_THRESHOLD", 2)
        self._vary(history_index, "_SLICE_MIN", 1)
        self._vary(history_index, "_ROWS_PER_USER_MAX", 1)
        # These run on the machine's clock: a schedule must not change if its process is stopped for a while.
        self._replace(accounts_at_cut, "_IDLE_TIMEOUT_S", inf)
        self._replace(accounts_at_cut, "_LINGER_S", inf)

        self.crash_rate = 0.0
        """The probability that a process dies, in each turn and before each message that it sends."""
        self.paused: set[str] = set()
        """Nodes that receive messages but do nothing."""
        self.suspended: set[str] = set()
        """Users who may not pay."""
        self.network = Network(self.dice)

        self.digest = hashlib.blake2b(digest_size=16)
        self.events = 0
        self.log = log
        self.coverage = Coverage()
        self.coverage.is_on = is_observed
        self._is_observed = is_observed or log is not None
        self.witness = Witness(self)

        self.disks = _unused.pop() if _unused else {name: Disk(image) for name, image in _IMAGES.items()}
        self.disks |= dict.fromkeys(USERS, self.disks[OUTBOX])
        self.is_copied = False
        self.copies: dict[str, bytes] = {}
        """The nodes' disks in the middle of the bad day, if ``is_copied``."""
        self.gateway: Gateway | None = Gateway(self)
        self.banks: dict[str, Bank | None] = {name: Bank(name, self) for name in BANKS}
        self.shells = {user: Shell(user, self) for user in USERS}
        self.callers = Callers(self)
        self._clients = {CALLERS: self.callers, **self.shells}

    def end(self) -> None:
        """Release the disks. Nothing in this world may be used afterwards."""
        for module, name, value in self._constants:
            setattr(module, name, value)
        for name, image in _IMAGES.items():
            self.disks[name].restore(image)
        _unused.append(self.disks)

    def _vary(self, module: ModuleType, name: str, other: int) -> int:
        """Set a constant of the real code to ``other`` in one world out of three; return its value in this one."""
        usual = getattr(module, name)
        chosen = self.dice.choice([usual, usual, other])
        self._replace(module, name, chosen)
        return chosen

    def _replace(self, module: ModuleType, name: str, value: float) -> None:
        self._constants.append((module, name, getattr(module, name)))
        setattr(module, name, value)

    def copy_disks(self) -> None:
        """Save a copy of the nodes' disks."""
        self.copies = {node: self.disks[node].connection.serialize("main") for node in NODES}

    def note(self, *event: object) -> None:
        """Record an event: in the digest if this world is observed, and in the log if there is one."""
        self.events += 1
        if not self._is_observed:
            return
        line = " ".join(map(str, event))
        self.digest.update(line.encode())
        if self.log is not None:
            self.log.append(f"{self.now_ms:6} {make_readable(line)}")

    def let_time_pass(self, step_ms: int) -> None:
        """Advance the clock. The gateway takes a turn then."""
        self.now_ms += step_ms
        if self.now_ms - self._calls_since_ms >= IN_FLIGHT_MAX_S * 1000:
            self.network.lose_calls()
            self._calls_since_ms = self.now_ms
        self.note("time")
        self.turn(GATEWAY)

    # -- dice -------------------------------------------------------------------

    def happens(self, chance: float) -> bool:
        """Return whether a fault with this probability happens now; never during the calm."""
        return self.now_ms < self.calm_since_ms and self.dice.random() < chance

    def may_die(self, name: str, where: str) -> None:
        """Let a process die here, now and then."""
        if self.crash_rate and self.dice.random() < self.crash_rate:
            self.note("dies", name, where)
            raise Killed

    def endanger(self, name: str) -> None:
        """Now and then, let a process die at some statement of its next transaction."""
        if self.crash_rate and self.dice.random() < self.crash_rate:
            statement = self.dice.randrange(9)
            self.note("in danger", name, statement)
            self.disks[name].arm(statement)

    # -- processes --------------------------------------------------------------

    def process(self, node: str) -> Gateway | Bank | None:
        """Return a node's process, if it is running."""
        return self.gateway if node == GATEWAY else self.banks[node]

    def turn(self, node: str) -> None:
        """Let a node take a turn over the messages that it has received. It may die in it."""
        process = self.process(node)
        if process is None or node in self.paused or not (process.inbox or node == GATEWAY):
            return
        self.note("turn", node, len(process.inbox))
        self.endanger(node)
        try:
            process.turn()
            self.disks[node].disarm()
        except Killed:
            self.kill(node)

    def kill(self, node: str) -> None:
        """End a process. Everything that was not on its disk is lost."""
        self.note("dead", node)
        self.disks[node].tear_off()
        self.paused.discard(node)
        if node == GATEWAY:
            self.gateway = None
        else:
            self.banks[node] = None
            if self.network.is_orderly:
                self.break_stream(node)

    def break_stream(self, bank: str) -> None:
        """Lose everything in transit on a bank's stream. The gateway notices."""
        self.network.drop(GATEWAY, bank)
        process = self.banks[bank]
        if process is not None and self.network.is_orderly:
            process.lose_stream()
        if self.gateway is not None:
            self.gateway.lose_stream(bank)

    def start(self, node: str) -> None:
        """Start a process from its disk. It may die before it serves."""
        self.note("start", node)
        self.endanger(node)
        try:
            if node == GATEWAY:
                self.gateway = Gateway(self)
                self.witness.gateway_started(self.gateway)
            else:
                bank = self.banks[node] = Bank(node, self)
                bank.store.open_accounts(_OPENING_MINOR, "INR", self.now_ms * 1000)  # all are there already
                self.witness.bank_started(bank)
            self.disks[node].disarm()
        except Killed:
            self.kill(node)
            return
        for bank_name in BANKS if node == GATEWAY else (node,):
            self.open_stream(bank_name)

    def open_stream(self, bank: str) -> None:
        """Let the gateway open its stream to a bank, and ask what the bank knows of its books."""
        if self.gateway is not None:
            body = self.gateway.coordinator.epoch, self.gateway.heads.challenge(bank)
            self.network.send(GATEWAY, bank, "open", body)

    def deliver(self, message: Message) -> None:
        """Hand a message to its receiver. If that is a node that is down, the message is lost."""
        self.note("deliver", *message)
        receiver = self._clients.get(message.to) or self.process(message.to)
        if message.kind == "answer":
            self.witness.told(*message.body)
        if receiver is not None:
            getattr(receiver, message.kind)(message)


_HASH = re.compile(r""",? hash(?:=b|: )(['"])(?:\\.|(?!\1).)*\1""")
_ID = re.compile(r"b'(\\x..|\\.|.)\1{15}'")
_MEMBER = re.compile(r"<(\w+\.\w+): \d+>")


def _name_id(found: re.Match[str]) -> str:
    return f"#{literal_eval(found[0])[0]:02x}"


def make_readable(text: str) -> str:
    """Return an event as one line without hashes, and with #01 for a payment id of sixteen bytes 01."""
    text = _HASH.sub("", " ".join(text.split()))
    return _MEMBER.sub(r"\1", _ID.sub(_name_id, text))
