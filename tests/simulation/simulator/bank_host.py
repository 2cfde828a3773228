"""The host of a bank that loses its database, rebuilds it from the running gateway, and is readmitted (I34).

While the bank is *detached*, no process of it has a stream, and `World.disks` keeps the database that served last.
The host's own database replaces that one as soon as it passes a handshake. From then on, all the usual checks
apply to it.
"""

from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from types import SimpleNamespace
from typing import Any, cast

from msgspec import msgpack

from interbank.v1 import registry_pb2
from nodes.bank import recover, roll_forward
from nodes.bank.batch import BankState, load_state
from nodes.bank_history import reader as bank_history
from nodes.bank_history.queries import HistoryPage, HistoryQuery
from nodes.core.models import AttemptKey
from nodes.core.settlement import clearing_of
from nodes.gateway.banks import handshake, readmission
from nodes.gateway.banks.readmission import BankBusy, LedgerDiffers, LedgerSummary
from nodes.gateway.batch import GatewayState
from nodes.gateway.services.member_banks.registration import BankRegistrationService
from nodes.rpc.errors import Unavailable
from tests.simulation.simulator.bank import compare
from tests.simulation.simulator.disk import Disk
from tests.simulation.simulator.network import GATEWAY, RECOVERING
from tests.simulation.simulator.oracle import (
    committed_transactions,
    posted_transactions,
    read_checkpoints,
    read_holds,
    read_journal,
    require,
)
from tests.simulation.simulator.process import finish, open_store, suspend
from tests.simulation.simulator.world import EMPTY_IMAGES, World

EMPTY = EMPTY_IMAGES[RECOVERING]
_STAGING, _SCRATCH = Disk(EMPTY), Disk(EMPTY)


class BankHost:
    """The databases of the bank `RECOVERING`, as images, and what an operator can do with them."""

    def __init__(self, world: World) -> None:
        self.database = EMPTY
        """The database with which the detached bank would start."""
        self.copies: list[bytes] = []
        """All backups and former databases, oldest first."""
        self.rebuild: Coroutine[Any, None, None] | None = None
        """The roll-forward in progress."""
        self.refusal = ""
        """Why the gateway last refused to readmit the bank."""
        self._dials = 0
        """Counts the handshakes, of which the gateway abandons all but the newest."""
        self._world = world
        world.set_constant(roll_forward, "time", SimpleNamespace(time_ns=lambda: world.now_ms * 1_000_000))
        world.set_constant(bank_history, "RECORDS_PAGE", world.rngs["history page"].choice((500, 500, 3)))

    @property
    def is_detached(self) -> bool:
        """Whether the bank has yet to pass a handshake with its present database."""
        return RECOVERING in self._world.detached

    # -- the databases ----------------------------------------------------------

    def back_up(self) -> bytes:
        """Copy the bank's database, and return the copy."""
        served = self._world.disks[RECOVERING].connection
        self.copies.append(self.database if self.is_detached else served.serialize("main"))
        return self.copies[-1]

    def replace_database(self, image: bytes) -> None:
        """Stop the bank, and give it another database. The former one becomes the newest of the copies."""
        self._world.trace("replace database", RECOVERING)
        self.back_up()
        if not self.is_detached:
            self._world.detach(RECOVERING)
        self.database = image
        self._dials += 1

    # -- `start --recover` ------------------------------------------------------

    def start_rebuild(self, copy: bytes) -> None:
        """Begin to roll a copy forward in the staging area, unless the database is current."""
        self.kill_rebuild()
        self._world.trace("rebuild", RECOVERING)
        self.rebuild = self._roll_forward(copy)
        self._resume()

    def continue_rebuild(self, reads: int) -> None:
        """Let the gateway serve up to this many reads of the history."""
        for _ in range(reads):
            if self.rebuild is None:
                return
            self._world.process_batch(GATEWAY)
            self._resume()

    def kill_rebuild(self) -> None:
        """Kill the roll-forward, if one is in progress."""
        if self.rebuild is not None:
            self._count("a rebuild is killed")
            self.rebuild.close()
            self.rebuild = None

    def _resume(self) -> None:
        try:
            if self.rebuild is not None:
                self.rebuild.send(None)
        except StopIteration:
            self.rebuild = None
            lacking = self._list_lacking(self.database)
            require(not lacking, "I34 a rebuilt ledger lacks no commit, and no vote that still counts", lacking)

    async def _roll_forward(self, copy: bytes) -> None:
        """Stand in for `recover_ledger`, without its files. Every copy is genuine, so none may be rejected."""
        history = bank_history.BankHistory(self._send, RECOVERING)
        await history.head()
        _STAGING.restore(self.database)
        store = open_store(RECOVERING, _STAGING)
        if read_journal(_STAGING) and not await roll_forward.explain_staleness(store, history):
            self._count("a database is current")
            return
        _STAGING.restore(copy)
        store = open_store(RECOVERING, _STAGING)
        await recover._require_known_checkpoint(store, history)
        await roll_forward.roll_forward(store, history, RECOVERING in self._world.institutions)
        await recover._compare_postings(store, history)
        self.replace_database(_STAGING.connection.serialize("main"))

    async def _send(self, query: HistoryQuery) -> HistoryPage:
        while (page := await self._read(partial(_serve, query))) is None:
            self._count("a rebuild must wait")
        for decision in page.decisions:
            is_own = RECOVERING in decision.transaction.banks and not decision.transaction.memo
            require(is_own, "I34 a rebuild reveals only the bank's own transactions, without memos", decision)
        return page

    async def _read[Result](self, function: Callable[[GatewayState], Awaitable[Result]]) -> Result:
        """Run a query at the gateway's leader, and repeat it at each successor until one responds."""
        results: list[Result] = []
        asked = None
        while not results:
            if (gateway := self._world.gateway) and gateway is not asked:
                if asked:
                    self._count("a rebuild continues at the next gateway")
                gateway.query(function, results.append)
                asked = gateway
            await suspend("history")
        return results[0]

    # -- the handshake ----------------------------------------------------------

    def register(self) -> None:
        """Start the detached bank, so that the gateway runs a handshake with it."""
        gateway = self._world.gateway
        if gateway is None or self.rebuild or not self.is_detached:
            return
        dial = self._dials = self._dials + 1

        def ask(challenge: handshake.Challenge) -> None:
            response = finish(compare(_load(self.database), challenge))
            check = partial(gateway.divergence.check, bank=RECOVERING, challenge=challenge, response=response)
            gateway.query(check, conclude)

        def conclude(difference: str) -> None:
            if dial != self._dials or self.rebuild or gateway.is_deposed:
                return
            self._count("the handshake refuses" if difference else "the handshake accepts")
            if not difference:
                self._admit()

        gateway.query(partial(gateway.divergence.challenge, bank=RECOVERING), ask)

    def register_former(self, image: bytes) -> None:
        """Have a second process register with a former database. It would displace the first if it passed."""
        gateway = self._world.gateway

        async def inspect(state: GatewayState) -> None:
            assert gateway is not None
            challenge = await gateway.divergence.challenge(state, RECOVERING)
            if handshake.check_bank(challenge, await compare(_load(image), challenge)):
                self._count("a second process is refused")
            elif not gateway.is_deposed:
                self._check_unreplaced(image)

        if gateway is not None:
            gateway.query(inspect, lambda _: None)

    # -- the readmission --------------------------------------------------------

    def readmit(self, falsify: Callable[[LedgerSummary], LedgerSummary] | None = None) -> None:
        """Ask the gateway to readmit the detached bank, whose totals ``falsify`` may alter."""
        gateway, image = self._world.gateway, self.database
        if gateway is None or self.rebuild or not self.is_detached:
            return
        ledger = finish(_summarize(_load(image)))
        ledger = falsify(ledger) if falsify else ledger

        async def record(state: GatewayState) -> str:
            self._dials += 1
            if not self.is_detached:
                return "it is connected"
            least_minor, most_minor, _ = await readmission.sum_openings(RECOVERING, "", state)
            opened_minor, now_us = range(least_minor, most_minor + 1), self._world.now_ms * 1000
            try:
                await readmission.readmit(
                    state, RECOVERING, ledger, "eve", "lost", now_us, opened_minor=opened_minor
                )
            except (BankBusy, LedgerDiffers) as error:
                self._count("a readmission must wait" if isinstance(error, BankBusy) else "a ledger differs")
                return str(error)
            self._dials += 1
            require(not falsify, "I34 a ledger whose totals differ is not readmitted", ledger)
            if not gateway.is_deposed:
                self._check_readmitted(image, ledger)
            return ""

        gateway.query(record, partial(setattr, self, "refusal"))

    # -- the checks -------------------------------------------------------------

    def _check_readmitted(self, image: bytes, ledger: LedgerSummary) -> None:
        self._count("a ledger is readmitted")
        lacking = self._list_lacking(image)
        require(not lacking, "I34 a readmitted ledger lacks no commit, and no vote that still counts", lacking)
        disk = self._world.disks[GATEWAY]
        stored = read_checkpoints(disk).get(RECOVERING)
        require(stored == (ledger.head.number, ledger.head.hash), "I34 the readmitted head is durable", stored)
        recorded = disk.rows("SELECT 1 FROM recovery WHERE entry = (SELECT max(number) FROM chain_entry)")
        require(recorded, "I34 the gateway's chain records each readmission", ledger.head)

    def _admit(self) -> None:
        """Check a database that has passed the handshake, and let it serve."""
        self._check_unreplaced(self.database)
        lacking = self._list_lacking(self.database)
        require(not lacking, "I34 an accepted copy lacks no commit, and no vote that still counts", lacking)
        self._world.attach(RECOVERING, self.database)

    def _list_lacking(self, image: bytes) -> set[AttemptKey]:
        """Return the commits, and the yes votes that still count, which a ledger neither has posted nor holds."""
        observer, gateway = self._world.observer, self._world.gateway
        due = {*committed_transactions(observer.decided.values(), RECOVERING)}
        if gateway is not None:
            in_flight = (AttemptKey(*key, gateway.coordinator.epoch) for key in gateway.coordinator.in_flight)
            due.update(attempt for attempt in in_flight if (RECOVERING, attempt) in observer.voted_at_us)
        _SCRATCH.restore(image)
        held = (hold.attempt for hold in read_holds(_SCRATCH))
        return due.difference(posted_transactions(read_journal(_SCRATCH)), held)

    def _check_unreplaced(self, image: bytes) -> None:
        _SCRATCH.restore(image)
        stored = read_checkpoints(self._world.disks[GATEWAY]).get(RECOVERING)
        is_same = not stored or not stored[0] or stored in _SCRATCH.rows("SELECT number, hash FROM chain_entry")
        require(is_same, "I34 only a readmission replaces the chain that the gateway has recorded", stored)

    def _count(self, row: str) -> None:
        self._world.trace("recovery:", row)
        self._world.coverage.count(f"recovery: {row}")


async def _serve(query: HistoryQuery, state: GatewayState) -> HistoryPage | None:
    """Answer with the real `ReadHistory`. Return None if the bank has to try again."""

    def run[Result](function: Callable[[GatewayState], Result]) -> Result:
        return function(state)

    engine = SimpleNamespace(query=run, read=run, divergence=SimpleNamespace(gateway_error=""))
    service: Any = SimpleNamespace(_calling_bank=lambda: RECOVERING, _engine=engine)
    request = registry_pb2.ReadHistoryRequest(query=msgpack.encode(query))
    try:
        response = await BankRegistrationService.ReadHistory(service, request, cast(Any, None))
    except Unavailable:
        return None
    return msgpack.decode(response.page, type=HistoryPage)


def _load(image: bytes) -> BankState:
    """Return the state of a process that starts from ``image``. It is valid until the next use of the disk."""
    _SCRATCH.restore(image)
    return finish(load_state(RECOVERING, open_store(RECOVERING, _SCRATCH)))


async def _summarize(state: BankState) -> LedgerSummary:
    checkpoint, accounts = await state.store.newest_checkpoint(GATEWAY), await state.store.own_accounts()
    return LedgerSummary(state.chain.head, checkpoint, clearing_of(accounts), state.participant.in_doubt())
