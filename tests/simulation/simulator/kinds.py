"""The events of a mixed schedule: customers, an operator and a faulty gateway use every kind of transaction."""

from collections.abc import Callable
from functools import partial

from msgspec.structs import replace

from nodes.core import consent, follow_ons
from nodes.core.limits import UserLimits
from nodes.core.models import BY_GATEWAY, BY_OPERATOR, THE_BANK, Consent, Kind, Transaction
from tests.simulation.simulator import rules
from tests.simulation.simulator.events import ALWAYS, SOMETIMES, BaseEvents, WeightedEvent
from tests.simulation.simulator.gateway import TIMEOUT_MS, Gateway
from tests.simulation.simulator.network import BANKS, CUSTOMERS, GATEWAY, NEW_USER, NODES, RECOVERING, USERS
from tests.simulation.simulator.node_faults import send_prepare
from tests.simulation.simulator.oracle import read_accounts
from tests.simulation.simulator.world import OPENING_MINOR, World

_AMOUNTS_MINOR = (50, 100, 100, 300)
_PARTS_MINOR = (None, None, 1, 40, 50, 60, 100, 101)
_LIMITS_MINOR = (None, None, 0, 100, 150, 200)
STAGES = "pay", "receive", "receive_response", "receive"


class KindEvents:
    """Most requests concern one account and the newest originals, so that they race."""

    def __init__(self, world: World, base: BaseEvents) -> None:
        self._world = world
        self._rng = world.rngs["transactions"]
        self._base = base
        banks = *BANKS, *[*world.institutions][:1] * 4
        self._accounts = [
            (user, world.rngs["accounts"].choice(banks)) for user in world.rngs["accounts"].sample(USERS, 2)
        ]
        if world.has_opens:
            self._accounts[1] = NEW_USER, world.rngs["accounts"].choice(BANKS)

    def weighted_events(self) -> list[WeightedEvent]:
        """Return what may happen, and how often."""
        opens: list[WeightedEvent] = [
            (10, ALWAYS, partial(self._request, self._draw_open)),
            (4, ALWAYS, self._open_in_doubt),
        ]
        return [
            *opens * self._world.has_opens,
            (5, ALWAYS, partial(self._request, self._draw_original)),
            (10, SOMETIMES, partial(self._request, self._draw_refund)),
            (10, SOMETIMES, partial(self._request, self._draw_ending)),
            (3, SOMETIMES, partial(self._request, self._draw_funding)),
            (6, SOMETIMES, partial(self._request, self._draw_status_change)),
            (2, SOMETIMES, self._empty_and_close),
            (4, SOMETIMES, self._reach_deadline),
            (4, SOMETIMES, self._change_limits),
            (3, SOMETIMES, partial(self._operate, Gateway.close_window, Gateway.settle)),
            (3, SOMETIMES, partial(self._operate, Gateway.settle)),
            (4, SOMETIMES, self._forge),
            (2, SOMETIMES, lambda: self._base.restart(self._rng.choice((GATEWAY, *NODES)))),
        ]

    def begin(self) -> None:
        """Complete a payment or an authorization, for the follow-ons to refer to. An OPEN may come first."""
        if self._world.has_opens:
            self._rng.choice((self._open_in_doubt, partial(self._request, self._draw_open)))()
        self._world.callers.submit(self._draw_original())
        self._base.deliver_in_order(*STAGES)

    def _request(self, draw: Callable[[], Transaction]) -> None:
        for _ in range(self._rng.choice((1, 1, 2))):
            self._world.callers.submit(draw())
        self._advance()

    def _advance(self) -> None:
        if stages := STAGES[: self._rng.choice((0, 1, 2, 3, 4, 4))]:
            self._base.deliver_in_order(*stages)

    def _operate(self, *actions: Callable[[Gateway], None]) -> None:
        for action in actions:
            if gateway := self._world.gateway:
                self._world.trace(action.__name__.replace("_", " "))
                action(gateway)
                self._world.process_batch(GATEWAY)
        self._advance()

    # -- requests ---------------------------------------------------------------

    def _draw_original(self, *kinds: Kind) -> Transaction:
        rng, kind = self._rng, self._rng.choice(kinds or rules.SPENDING)
        payer, payee = self._accounts[:: rng.choice((1, 1, -1))]
        transaction = Transaction(
            self._world.callers.new_id(), *payer, *payee, rng.choice(_AMOUNTS_MINOR), "INR", "", kind
        )
        return replace(transaction, duration_s=rng.choice((1, 3, 30, 2_000_000)) * (kind is Kind.AUTHORIZATION))

    def _choose_decided(self, *kinds: Kind) -> Transaction | None:
        """Usually return a recent commit of these kinds, and sometimes any decision between two customers."""
        decisions, is_any = self._world.observer.decided.values(), self._rng.random() < 0.15
        fitting = [
            each.transaction
            for each in decisions
            if is_any or (each.is_committed and each.transaction.kind in kinds)
        ]
        fitting = [each for each in fitting if {each.payer, each.payee} <= {*CUSTOMERS} and each.amount_minor]
        fitting = [each for each in fitting if each.kind is not Kind.REQUEST]
        return self._rng.choice(fitting[-2:]) if fitting else None

    def _draw_refund(self) -> Transaction:
        if original := self._choose_decided(Kind.PAYMENT, Kind.CAPTURE, Kind.CHARGE):
            refund = follow_ons.refund_of(original, self._world.callers.new_id(), self._rng.choice(_PARTS_MINOR))
            is_reversal = sum(refund.payment_id) % 3 == 0
            return replace(refund, other_initiator=BY_OPERATOR, actor="eve") if is_reversal else refund
        return self._draw_original(Kind.PAYMENT)

    def _draw_ending(self) -> Transaction:
        original, payment_id = self._choose_decided(Kind.AUTHORIZATION), self._world.callers.new_id()
        if original is None:
            return self._draw_original(Kind.AUTHORIZATION)
        if self._rng.random() < 0.6:
            return follow_ons.capture_of(original, payment_id, self._rng.choice(_PARTS_MINOR))
        return follow_ons.void_of(original, payment_id, self._rng.choice((original.payee, BY_OPERATOR)))

    def _by_operator(self, kind: Kind, account: tuple[str, str], amount_minor: int = 0) -> Transaction:
        payer, payee = (account, (THE_BANK, account[1]))[:: -1 if kind in (Kind.DEPOSIT, Kind.OPEN) else 1]
        payment_id = self._world.callers.new_id()
        return Transaction(
            payment_id, *payer, *payee, amount_minor, "INR", "", kind, None, BY_OPERATOR, actor="eve"
        )

    def _draw_funding(self) -> Transaction:
        choice = self._rng.choice
        return self._by_operator(
            choice((Kind.DEPOSIT, Kind.WITHDRAWAL)), choice(self._accounts), choice(_AMOUNTS_MINOR)
        )

    def _draw_open(self) -> Transaction:
        """Mostly for the new account, but also for one that exists, one at another bank, or in dollars."""
        choice, (old, new) = self._rng.choice, self._accounts
        account = choice((new, new, new, old, (NEW_USER, choice(BANKS))))
        # A rebuild takes an OPEN as evidence that the account is pending, because the gateway orders no other.
        if self._world.has_recoveries and account == old and old[1] == RECOVERING:
            account = new
        transaction = self._by_operator(Kind.OPEN, account, choice((0, 100, OPENING_MINOR)))
        return replace(transaction, currency="USD") if self._rng.random() < 0.1 else transaction

    def _draw_status_change(self) -> Transaction:
        kind = self._rng.choice((Kind.FREEZE, Kind.FREEZE, Kind.UNFREEZE, Kind.UNFREEZE, Kind.CLOSE))
        return self._by_operator(kind, self._rng.choice(self._accounts))

    # -- scenarios and faults ---------------------------------------------------

    def _open_in_doubt(self) -> None:
        """Have a bank hold an OPEN. Then restart a node or let the OPEN time out, and use the account."""
        world, (_, bank) = self._world, self._accounts[1]
        world.trace("scenario: open in doubt")
        world.callers.submit(self._draw_open())
        self._base.deliver_in_order(*STAGES[:2])
        if node := self._rng.choice((bank, bank, GATEWAY, "")):
            self._base.restart(node)
        else:
            world.advance_clock(TIMEOUT_MS)
        self._request(self._rng.choice((self._draw_open, self._draw_original)))

    def _empty_and_close(self) -> None:
        """Withdraw all that is available. Then close the account while it is paid, or frozen."""
        account = user, bank = self._rng.choice(self._accounts)
        self._world.trace("scenario: empty and close", user, bank)
        stored = read_accounts(self._world.disks[bank]).get(user)
        if available_minor := max(0, stored.available) if stored else 0:
            self._world.callers.submit(self._by_operator(Kind.WITHDRAWAL, account, available_minor))
            self._base.deliver_in_order(*STAGES)
        other = self._rng.choice((self._draw_original, self._draw_funding, self._draw_status_change))
        draws: list[Callable[[], Transaction]] = [other, partial(self._by_operator, Kind.CLOSE, account)]
        for draw in self._rng.sample(draws, 2):
            self._world.callers.submit(draw())
            self._base.deliver_in_order(*STAGES[:2])
        if other == self._draw_status_change and not self._world.has_streams:
            # The later of the two commits first.
            for vote in [each for each in self._world.network.in_transit if each.kind == "receive_response"][::-1]:
                self._base.try_deliver(vote)
        self._advance()

    def _reach_deadline(self) -> None:
        """Set the clock to the deadline of an authorization, or just before, while its payee ends it."""
        world, original = self._world, self._choose_decided(Kind.AUTHORIZATION)
        world.trace("scenario: reach deadline")
        if original and original.duration_s < 60:
            world.advance_clock(max(0, original.expires_at_us // 1000 - world.now_ms - self._rng.randrange(2)))
        world.callers.submit(self._draw_ending())
        if self._rng.random() < 0.5:
            self._base.deliver_in_order("pay")
            world.now_ms += 1
        self._operate(Gateway.expire)

    def _change_limits(self) -> None:
        world, choice = self._world, self._rng.choice
        users = {user: UserLimits(choice((None, None, 100)), choice(_LIMITS_MINOR)) for user, _ in self._accounts}
        caps = {bank: cap for bank in BANKS if (cap := choice(_LIMITS_MINOR)) is not None}
        world.limits = users, caps
        world.trace("limits", users, caps)
        self._operate(Gateway.reload_limits)
        self._request(self._draw_original)

    def _forge(self) -> None:
        """Have a faulty gateway send a prepare without its own checks: any kind, by anybody, with any token."""
        world, rng, now_us = self._world, self._rng, self._world.now_ms * 1000
        draws = (
            self._draw_refund,
            self._draw_ending,
            self._draw_original,
            self._draw_funding,
            self._draw_status_change,
        )
        transaction = rng.choice(draws[: rng.choice((2, 5))])()
        if world.has_opens and rng.random() < 0.5:
            transaction = self._draw_open()
        settlements = [each for each in world.observer.requested if each.kind is Kind.SETTLEMENT]
        if settlements and rng.random() < 0.5:
            transaction = settlements[-1]
        elif rng.random() < 0.2 and (original := self._choose_decided(Kind.AUTHORIZATION)):
            transaction = follow_ons.expiry_of(original, now_us)
        self._send_forgery(transaction)

    def _send_forgery(self, transaction: Transaction) -> None:
        world, rng, now_us = self._world, self._rng, self._world.now_ms * 1000
        amount_minor = transaction.amount_minor or 50 * transaction.is_remainder
        transaction = replace(
            transaction, payment_id=rng.randbytes(16), amount_minor=amount_minor, is_remainder=False
        )
        transaction = replace(transaction, expires_at_us=transaction.duration_s and now_us + 1_000_000)
        anybody, draw = rng.choice((*USERS, BY_OPERATOR, BY_GATEWAY)), rng.random()
        if draw < 0.3:
            transaction = replace(transaction, other_initiator=anybody)
        elif draw < 0.45 and transaction.payee in USERS:
            transaction = replace(
                transaction,
                payee=next(each for each in USERS if each not in (transaction.payer, transaction.payee)),
            )
        token = anybody if draw > 0.85 else transaction.initiator
        has_consent = transaction.initiator in rules.list_authorities(transaction) and transaction.initiator in (
            token,
            BY_GATEWAY,
        )
        has_consent &= (
            transaction.other_initiator in ("", BY_OPERATOR) or transaction.kind not in rules.ORDERED_BY_PAYER
        )
        world.trace("forge", transaction, token)
        world.observer.forged_references.add(transaction.reference)
        order = Consent(token, consent.fingerprint(transaction), now_us)
        bank = rng.choice(transaction.banks or BANKS)
        send_prepare(world, bank, transaction, order, has_consent=has_consent)
        self._base.deliver_in_order("receive")
