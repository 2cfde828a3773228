"""A bank with its own ledger as a simulated process, and an operator who reconciles it."""

from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from functools import partial
from types import SimpleNamespace
from typing import Any, cast

from interbank import connector
from interbank.v1 import bank_pb2 as pb
from nodes.bank import batch as bank_batch
from nodes.bank import reconciliation
from nodes.bank.batch import BankState, Query, Received, Response, StreamOpened
from nodes.bank.connector import LedgerError
from nodes.core.own_ledger import outbox
from nodes.core.own_ledger import participant as own_ledger
from nodes.core.own_ledger.outbox import Follow
from nodes.core.own_ledger.participant import Call, Completion
from nodes.storage.sqlite.bank import SqliteBankStore
from tests.simulation.simulator.bank import Bank
from tests.simulation.simulator.disk import Disk
from tests.simulation.simulator.oracle import read_holds, read_journal, require
from tests.simulation.simulator.own_ledger_checks import CallChecks, check_balances
from tests.simulation.simulator.process import finish, suspend
lazy from tests.simulation.simulator.institution import Institution
lazy from tests.simulation.simulator.world import World

_ROUNDS_MAX = 200


def vary_constants(world: World) -> None:
    """Make the limits of the real code tiny in some worlds, and give it the world's clock and random numbers."""
    page = world.rngs["PAGE"].choice((outbox.PAGE, outbox.PAGE, 2, 3))
    for module in (outbox, own_ledger, reconciliation):
        world.set_constant(module, "PAGE", page)
    world.vary(own_ledger, "CALLS_MAX", 1)
    world.vary(own_ledger, "BACKLOG_MAX", 3)
    world.vary(reconciliation, "RECORDS_PAGE", 2)
    world.set_constant(reconciliation, "clock", SimpleNamespace(now_us=lambda: world.now_ms * 1000))
    world.set_constant(
        reconciliation,
        "secrets",
        SimpleNamespace(token_hex=lambda n: world.rngs["generations"].randbytes(n).hex()),
    )


class OwnLedgerBank(Bank):
    """Also makes calls of the institution's ledger, and sends late votes. It can crash before any of those."""

    def __init__(self, state: BankState, store: SqliteBankStore, world: World) -> None:
        super().__init__(state, store, world)
        assert state.own_ledger is not None
        self.participant = state.own_ledger
        self.institution = world.institutions[self.name]
        self.call_checks = CallChecks(self, world)
        self.tick()

    def tick(self) -> None:
        """Queue an empty message, as `BankEngine.tick` does."""
        self.inbox.append(Received([], [], [], None))

    async def _process_batch(self, events: list[bank_batch.Event]) -> None:
        # The number of responses is not known in advance, so each commit is a batch of its own.
        for segment in bank_batch._split_at_barriers(events):
            await self._process_segment(segment)

    async def _process_segment(self, events: list[bank_batch.Event]) -> None:
        world, now_us = self._world, self._world.now_ms * 1000
        held, responses, calls = dict(self.ledger.holds), list[Response](), list[Call]()
        messages = [each for each in events if isinstance(each, Received | StreamOpened)]
        self.call_checks.begin_batch(messages, [each for each in events if isinstance(each, Completion)], now_us)

        async def send(_: BankState) -> None:
            world.observer.bank_processed(self, held, messages, responses, now_us)
            self.call_checks.end_batch(responses, calls)
            for response in responses:
                self._send(response)
            for call in calls:
                world.maybe_crash(self.name, "before calling")
                self.institution.begin(self, call)

        # A query may change the state, so the checks come first. Without any, the step must not get another fence.
        first = [Query(send, lambda: None)] * any(isinstance(each, Query) for each in events)
        await bank_batch.process_batch(
            self.state, [*first, *events], self.clock.now_us(), responses.append, calls.append
        )
        if not first:
            await send(self.state)


class Reconciliation:
    """The real `reconcile`, for which this stands in for the engine and the connector. It waits at every call."""

    def __init__(self, bank: Any, institution: Institution, *, correct: bool) -> None:
        self._bank, self._institution, self._correct = bank, institution, correct
        if correct:
            institution.checks.disturb()
        self._disturbances = institution.checks.disturbances
        self._has_stopped_node = False
        self._was_exact = not institution.checks.may_stop
        self._run: Coroutine[Any, None, pb.ReconcileResponse] = reconciliation.reconcile(
            cast(Any, self), cast(Any, self), correct=correct
        )
        institution.reconciliations.append(self)

    def step(self) -> None:
        """Continue until it waits again. It ends if its process has lost the lease or has crashed."""
        with suppress(LedgerError):  # another correction has begun
            try:
                if not self._bank.is_deposed:
                    self._run.send(None)
                    return
            except StopIteration as end:
                self._check(end.value)
        self._run.close()
        self._institution.reconciliations.remove(self)

    def _check(self, response: pb.ReconcileResponse) -> None:
        checks = self._institution.checks
        if checks.disturbances != self._disturbances:
            return
        require(not response.findings, "I31 a reconciliation explains the ledger's own accounts", response)
        if self._has_stopped_node:
            checks.may_stop = any(each._correct for each in self._institution.reconciliations if each is not self)
        elif self._was_exact:
            require(not response.differences, "I31 a reconciliation finds no difference without a cause", response)

    @property
    def is_transferring(self) -> bool:
        """False, as for a ledger across a network. Only a correction that has stopped the node asks."""
        self._has_stopped_node = True
        return False

    async def query[Result](self, function: Callable[[BankState], Awaitable[Result]]) -> Result:
        """Run a function between two batches."""
        results: list[Result] = []
        self._bank.query(function, results.append)
        while not results:
            await suspend("query")
        return results[0]

    async def wait_for_calls(self) -> None:
        """Wait for the calls that the node now waits for."""
        calls = self._institution.calls
        for each in list(calls):
            while each in calls and each.caller is self._bank:
                await suspend("calls")

    async def transfers(self, after: int) -> list[connector.Posting]:
        """Read a page of the ledger's list."""
        await suspend("transfers")
        return self._institution.ledger.transfers(after, outbox.PAGE)

    async def accounts(self, names: Sequence[str]) -> list[connector.Account]:
        """Read accounts."""
        await suspend("accounts")
        return self._institution.ledger.accounts(names)


def check_restored_node(institution: Institution, disk: Disk, now_us: int) -> None:
    """Start the node from its old copy, after the schedule. The ledger must come to agree with that copy."""
    disk.restore(institution.node_backup)
    state = finish(bank_batch.load_state(institution.bank, SqliteBankStore(disk.connection), "restored"))
    assert state.own_ledger is not None
    node: Any = SimpleNamespace(is_deposed=False, inbox=[], query=lambda run, reply: reply(finish(run(state))))
    institution.checks.disturb()
    for _ in range(_ROUNDS_MAX):
        (events, node.inbox), now_us = (node.inbox, []), now_us + 1_000_000
        has_followed = any(isinstance(each.call, Follow) for each in events)
        events.append(Received([], [], [], None))
        finish(bank_batch.process_batch(state, events, now_us, lambda _: None, partial(institution.begin, node)))
        institution.heal()
        box = state.own_ledger.outbox
        if box.link.stopped:
            require(institution.checks.may_stop, "I31 a correction lasts", box.link)
            correction = Reconciliation(node, institution, correct=True)
            while institution.reconciliations:
                correction.step()
        elif has_followed and box.is_verified and not box.unanswered:
            posted = [
                (each, each.debit_account, each.credit_account) for each in read_journal(disk) if each.currency
            ]
            check_balances(institution.bank, institution.ledger, posted, read_holds(disk))
            return
    require(False, "I31 a restored node resumes after a correction", state.own_ledger.outbox.link)
