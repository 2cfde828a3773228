"""The events of schedules in which banks have their own ledgers, and the end of such a schedule."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from msgspec.structs import replace

from interbank.connector import CLEARING, SUSPENSE, Status
from nodes.core.consent import fingerprint
from nodes.core.follow_ons import capture_of, refund_of
from nodes.core.models import Consent, Kind, Transaction
from nodes.core.own_ledger.outbox import Follow
from nodes.core.own_ledger.participant import Lookup
from tests.simulation.simulator.events import ALWAYS, SOMETIMES, BaseEvents, Event, WeightedEvent
from tests.simulation.simulator.gateway import TIMEOUT_MS
from tests.simulation.simulator.institution import Institution, OpenCall
from tests.simulation.simulator.kinds import STAGES
from tests.simulation.simulator.network import BANKS, GATEWAY, USERS
from tests.simulation.simulator.node_faults import send_prepare
from tests.simulation.simulator.oracle import list_accounts
from tests.simulation.simulator.own_ledger_bank import OwnLedgerBank, Reconciliation, check_restored_node
from tests.simulation.simulator.own_ledger_checks import check_balances, read_rows
from tests.simulation.simulator.rules import SPENDING
from tests.simulation.simulator.world import SPARE_DISKS, World

_FOLLOW_INTERVAL_MS = 200
_STATUSES: tuple[Status, ...] = "frozen", "closed"


class OwnLedgerFaults:
    """Most events hit the ledger of the first such bank."""

    def __init__(self, world: World, base: BaseEvents) -> None:
        self._world = world
        self._rng = world.rngs["ledger faults"]
        self._base = base
        self._backups = {name: each.ledger.copy() for name, each in world.institutions.items()}
        self._main = next(iter(world.institutions.values()))

    def weighted_events(self) -> list[WeightedEvent]:
        """Return what may happen, and how often. In half of the schedules no node has a cause to stop."""
        disturbances: list[WeightedEvent] = [
            (3, ALWAYS, self._back_up),
            (3, SOMETIMES, self._restore),
            (2, SOMETIMES, self._lose_outbox),
            (4, SOMETIMES, self._break_contract),
            (3, SOMETIMES, self._correct),
            (2, SOMETIMES, partial(self._overtake_list, self._correct)),
            (5, ALWAYS, self._disturb_among_payments),
            (8, ALWAYS, self._correct_if_stopped),
        ]
        return [
            (14, ALWAYS, self._pay),
            (14, ALWAYS, self._answer),
            (6, ALWAYS, self._work),
            (8, ALWAYS, lambda: self._world.advance_clock(self._rng.choice((20, 200, 200, 999)))),
            (5, SOMETIMES, self._fail),
            (1, SOMETIMES, self._crash),
            (1.5, SOMETIMES, self._break_or_mend),
            (3, SOMETIMES, self._move_cash),
            (4, SOMETIMES, self._change_status),
            (2, SOMETIMES, lambda: self._base.restart(self._choose().bank)),
            (3, SOMETIMES, self._interrupt_debit),
            (2, SOMETIMES, self._close_after_vote),
            (3, SOMETIMES, self._pay_behind_decision),
            (2, SOMETIMES, partial(self._overtake_list, self._answer)),
            (4 * self._world.is_mixed, SOMETIMES, self._follow_on),
            (2, SOMETIMES, partial(self._reconcile, correct=False)),
            (4, ALWAYS, self._continue_reconciling),
            (1, SOMETIMES, self._back_up_node),
            *disturbances * (self._rng.random() < 0.5),
        ]

    def _choose(self) -> Institution:
        return self._rng.choice([self._main] * 6 + [*self._world.institutions.values()])

    def _choose_call(self) -> tuple[Institution, OpenCall] | None:
        calls = [(each, call) for each in self._world.institutions.values() for call in each.calls]
        return self._rng.choice(calls) if calls else None

    # -- calls ------------------------------------------------------------------

    def _work(self) -> None:
        if (chosen := self._choose_call()) and not chosen[1].is_done:
            Institution.work_on(*chosen)

    def _answer(self) -> None:
        if chosen := self._choose_call():
            Institution.answer(*chosen)
            self._maybe_process(chosen[0])

    def _fail(self) -> None:
        if chosen := self._choose_call():
            Institution.fail(*chosen, is_lost=self._rng.random() < 0.3)
            self._maybe_process(chosen[0])

    def _maybe_process(self, institution: Institution) -> None:
        if self._rng.random() < 0.7:
            self._world.process_batch(institution.bank)

    def _crash(self) -> None:
        institution = self._choose()
        self._world.trace("crash ledger", institution.bank)
        for each in list(institution.calls):
            institution.fail(each, is_lost=True)

    def _break_or_mend(self) -> None:
        """Make one of the three calls fail every time, or work again."""
        institution = self._choose()
        institution.failing = set() if institution.failing else {self._rng.choice((list, Lookup, Follow))}
        self._world.trace("failing calls", institution.bank, *(each.__name__ for each in institution.failing))

    # -- the institution's other business ---------------------------------------

    def _move_cash(self) -> None:
        institution, user = self._choose(), self._rng.choice(USERS)
        ledger = institution.ledger
        amount_minor = self._rng.choice((100, -max(0, ledger.balances[user]), -max(0, ledger.balances[user]) // 2))
        self._world.trace("cash", institution.bank, user, amount_minor)
        ledger.balances[user] += amount_minor
        ledger.cash_minor[user] += amount_minor

    def _change_status(self) -> None:
        institution, user = self._choose(), self._rng.choice(USERS)
        ledger = institution.ledger
        if (ledger.statuses or ledger.declining) and self._rng.random() < 0.6:
            ledger.statuses, ledger.declining = {}, set()
        elif self._rng.random() < 0.2:
            ledger.declining.add(user)
        else:
            ledger.statuses[user] = self._rng.choice(_STATUSES)
        self._world.trace("statuses", institution.bank, ledger.statuses, sorted(ledger.declining))

    # -- restores, and connectors that break the contract -----------------------

    def _back_up(self) -> None:
        institution = self._choose()
        self._world.trace("back up ledger", institution.bank)
        self._backups[institution.bank] = institution.ledger.copy()

    def _restore(self) -> None:
        """Restore a ledger. The node need not notice an outage, and calls may be under way."""
        institution = self._choose()
        self._world.trace("restore ledger", institution.bank)
        institution.ledger = self._backups[institution.bank].copy()
        institution.checks.disturb()

    def _back_up_node(self) -> None:
        institution = self._choose()
        self._world.trace("back up node", institution.bank)
        institution.node_backup = self._world.disks[institution.bank].connection.serialize("main")

    def _lose_outbox(self) -> None:
        """Leave the node its journal and holds only, as a recovery or a migration does."""
        world, institution = self._world, self._choose()
        if not world.replicas:
            world.trace("lose outbox", institution.bank)
            self._base.kill(institution.bank)
            world.disks[institution.bank].connection.execute("DELETE FROM outbox")
            institution.checks.disturb()
            self._base.restart(institution.bank)

    def _break_contract(self) -> None:
        institution, how = self._choose(), self._rng.choice(("repeats", "miscounts", "refuses"))
        ledger = institution.ledger
        self._world.trace("connector", institution.bank, how)
        if how == "repeats" and ledger.applied:
            ledger.applied.append(transfer := self._rng.choice(ledger.applied))
            ledger.move(transfer, transfer.amount_minor)
            institution.checks.disturb()
        institution.miscounts = how == "miscounts"
        ledger.declining = {self._rng.choice((SUSPENSE, CLEARING))} if how == "refuses" else set()

    # -- the operator -----------------------------------------------------------

    def _reconcile(self, *, correct: bool, institution: Institution | None = None) -> None:
        institution = institution or self._choose()
        if bank := self._world.banks[institution.bank]:
            self._world.trace("reconcile", institution.bank, correct)
            Reconciliation(bank, institution, correct=correct)
            self._continue_reconciling()

    def _correct(self) -> None:
        self._reconcile(correct=True)

    def _correct_if_stopped(self) -> None:
        for name, institution in self._world.institutions.items():
            bank = self._world.banks[name]
            is_stopped = isinstance(bank, OwnLedgerBank) and bank.participant.outbox.link.stopped
            if is_stopped and not institution.reconciliations:
                self._reconcile(correct=True, institution=institution)

    def _continue_reconciling(self) -> None:
        for institution in self._world.institutions.values():
            for _ in range(self._rng.choice((1, 2, 4, 20))):
                for each in list(institution.reconciliations):
                    each.step()
                    self._world.process_batch(institution.bank)

    # -- scenarios --------------------------------------------------------------

    @contextmanager
    def _slow(self) -> Iterator[None]:
        """Leave all calls open that begin meanwhile."""
        usual, self._main.promptness = self._main.promptness, 0
        yield
        self._main.promptness = usual

    def _begin(self, scenario: str) -> None:
        self._world.trace("scenario:", scenario)
        self._base.settle()

    def _submit(self, kind: Kind = Kind.PAYMENT) -> Transaction:
        rng = self._rng
        sides = zip(USERS[:2], (self._main.bank, rng.choice(BANKS)), strict=True)
        payer, payee = [*sides][:: rng.choice((1, 1, -1))]
        amount = rng.choice((2, 20, 20, 20, 200)), "INR"
        transaction = Transaction(self._world.callers.new_id(), *payer, *payee, *amount, "", kind)
        transaction = replace(transaction, duration_s=30 * (kind is Kind.AUTHORIZATION))
        self._world.callers.submit(transaction)
        return transaction

    def _advance(self, stages: int = len(STAGES)) -> None:
        """Take transactions through their stages. A late vote needs one more message than another."""
        for stage in STAGES[:stages]:
            self._base.deliver_in_order(stage, stage)

    def _pay(self) -> None:
        for _ in range(self._rng.choice((1, 1, 3))):
            self._submit()
        self._advance(self._rng.choice((2, 3, 4, 4)))

    def _interrupt_debit(self) -> None:
        """While the ledger is slow, restart a node or replace the stream. Then the payment is asked for again."""
        world, bank = self._world, self._main.bank
        self._begin("interrupt debit")
        with self._slow():
            self._submit()
            self._advance(2)
            earlier = [each for each in world.network.delivered[-2:] if each.kind == "receive"]
            if node := self._rng.choice((GATEWAY, bank, "")):
                self._base.restart(node)
            else:
                world.break_stream(bank)
            self._base.settle()
            world.callers.retry_unanswered()
            self._advance(2)
            for message in earlier * self._rng.randrange(2):
                world.deliver(message)
                world.process_batch(message.to)

    def _close_after_vote(self) -> None:
        """Close the accounts between the votes and the decision, and perhaps open them again."""
        self._begin("close after vote")
        self._submit()
        self._advance(2)
        self._main.ledger.statuses = dict.fromkeys(USERS, "closed")
        self._advance()
        if self._rng.random() < 0.7:
            self._main.ledger.statuses = {}

    def _pay_behind_decision(self) -> None:
        """Start payments while the transfers that follow from a decision are under way."""
        self._begin("pay behind decision")
        self._submit()
        self._advance(3)
        with self._slow():
            self._base.deliver_in_order("receive")
            self._pay()

    def _overtake_list(self, meanwhile: Event) -> None:
        """Have the ledger read its list, and deliver that page only after something else has happened."""
        self._begin("overtake list")
        with self._slow():
            self._world.advance_clock(_FOLLOW_INTERVAL_MS)
        follows = [each for each in self._main.calls if isinstance(each.call, Follow)]
        for each in follows:
            self._main.work_on(each)
        self._pay()
        meanwhile()
        for each in follows:
            if each in self._main.calls:
                self._main.answer(each)

    def _follow_on(self) -> None:
        """Capture part of an authorization, or have a faulty gateway refund a payment twice at once."""
        world, kind = self._world, self._rng.choice(SPENDING)
        self._begin("follow up")
        original = self._submit(kind)
        self._advance()
        if (decision := world.observer.decided.get(original.key)) is None or not decision.is_committed:
            return
        if kind is Kind.AUTHORIZATION:
            world.callers.submit(capture_of(decision.transaction, world.callers.new_id(), 1))
            self._advance(2)
            world.advance_clock(self._rng.choice((0, TIMEOUT_MS)))
            return
        world.observer.forged_references.add(original.key)
        for _ in range(2):
            refund = refund_of(original, self._rng.randbytes(16), original.amount_minor)
            order = Consent(refund.initiator, fingerprint(refund), world.now_ms * 1000)
            send_prepare(world, refund.payer_bank, refund, order, has_consent=True)
        self._base.deliver_as_batches()

    def _disturb_among_payments(self) -> None:
        """Disturb a ledger while one payment has ended, one has its votes, and one waits for the ledger."""
        world, choice = self._world, self._rng.choice
        self._begin("disturb among payments")
        self._submit(choice(SPENDING) if world.is_mixed else Kind.PAYMENT)
        self._advance(choice((0, 4)))
        world.advance_clock(_FOLLOW_INTERVAL_MS)
        self._back_up()
        self._submit()
        self._advance()
        world.advance_clock(choice((0, _FOLLOW_INTERVAL_MS)))
        self._submit()
        self._advance(2)
        with self._slow():
            self._submit()
            self._advance(2)
        choice((self._restore, self._restore, self._break_contract, self._correct))()
        world.advance_clock(_FOLLOW_INTERVAL_MS)
        self._answer()
        self._advance()
        self._correct_if_stopped()


# -- once faults have stopped ---------------------------------------------------


def correct_stopped_banks(world: World) -> None:
    """Complete the reconciliations that have begun, and correct each ledger whose node has stopped."""
    for name, institution in world.institutions.items():
        bank = world.banks[name]
        assert isinstance(bank, OwnLedgerBank), "all nodes run in the liveness phase"
        _finish_reconciling(world, institution)
        if bank.participant.outbox.link.stopped:
            world.trace("reconcile", name, True)
            Reconciliation(bank, institution, correct=True)
            _finish_reconciling(world, institution)


def _finish_reconciling(world: World, institution: Institution) -> None:
    while institution.reconciliations:
        institution.reconciliations[0].step()
        world.process_batch(institution.bank)


def list_unfinished(world: World) -> list[str]:
    """Return the banks that have stopped, have an attempt that waits, or have a row in their outbox."""
    return [
        name
        for name, bank in world.banks.items()
        if isinstance(bank, OwnLedgerBank)
        and (bank.participant.outbox.link.stopped or bank.call_checks.since_us or read_rows(world.disks[name]))
    ]


def check_ledgers(world: World) -> None:
    """Check each ledger against the gateway's commits, and then against an old copy of its node."""
    for name, institution in world.institutions.items():
        committed = [
            (each, *list_accounts(each, name)) for each in world.observer.list_committed() if name in each.banks
        ]
        check_balances(name, institution.ledger, committed)
        institution.checks.may_stop = False
        Reconciliation(world.banks[name], institution, correct=False)
        _finish_reconciling(world, institution)
        if institution.node_backup:
            world.trace("restore node", name)
            check_restored_node(institution, SPARE_DISKS[name], world.now_ms * 1000)
