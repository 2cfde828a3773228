"""The events of a checkout schedule: a merchant asks and charges, payers approve and revoke, deadlines pass."""

from collections.abc import Callable
from functools import partial
from typing import Any

from msgspec.structs import replace

from nodes.core import consent, follow_ons, mandates, payment_requests
from nodes.core.models import Consent, Kind, MandateTerms, Period, RequestTerms, Transaction
from tests.simulation.simulator import checkout_rules, rules
from tests.simulation.simulator.events import ALWAYS, SOMETIMES, WeightedEvent
from tests.simulation.simulator.gateway import Gateway
from tests.simulation.simulator.kinds import STAGES, KindEvents
from tests.simulation.simulator.network import API_KEY_LIMITS_MINOR, BANKS, GATEWAY, NODES, USERS
from tests.simulation.simulator.node_faults import send_prepare

_OTHER_KINDS = 0.3
"""The weight of the events of any mixed schedule, relative to what they have there."""
_CHARGES_MINOR = (1, 20, 40, 40, 41, 60)
_DAY_US = 86_400_000_000


class CheckoutEvents(KindEvents):
    """The second of the two accounts is the merchant's, and the first approves most of its requests."""

    def weighted_events(self) -> list[WeightedEvent]:
        """Return what may happen, and how often."""
        others = [(weight * _OTHER_KINDS, *rest) for weight, *rest in super().weighted_events()]
        return [
            *others,  # type: ignore[list-item]
            (1, SOMETIMES, self._grant),
            (2, ALWAYS, partial(self._request, self._draw_approval)),
            (5, SOMETIMES, self._race_to_end_request),
            (4, SOMETIMES, self._reach_request_deadline),
            (12, ALWAYS, self._charge_several),
            (4, SOMETIMES, self._refund_and_charge),
            (4, SOMETIMES, self._reach_end_of_period),
            (3, SOMETIMES, self._reach_end_of_mandate),
            (6, ALWAYS, self._revoke_among_charges),
            (3, SOMETIMES, partial(self._operate, Gateway.expire)),
            (3, SOMETIMES, self._limit_and_charge),
            (2, SOMETIMES, self._disable_or_enable),
            (3, SOMETIMES, partial(self._request, self._draw_payment_by_key)),
            (6, ALWAYS, self._forge_checkout),
            (2, SOMETIMES, self._forge_terms),
        ]

    def begin(self) -> None:
        """Grant a mandate for the charges to refer to."""
        if self._world.has_opens:
            self._complete(self._draw_open())
        self._grant()

    def _complete(self, transaction: Transaction) -> None:
        self._world.callers.submit(transaction)
        self._base.deliver_in_order(*STAGES)

    def _start(self, transaction: Transaction) -> None:
        """Have the gateway receive a transaction, and perhaps its banks too."""
        self._world.callers.submit(transaction)
        self._base.deliver_in_order(*STAGES[: self._rng.choice((1, 1, 2))])

    def _choose_recent(self, transactions: list[Transaction]) -> Transaction | None:
        return self._rng.choice(transactions[-self._rng.choice((1, 1, 2)) :]) if transactions else None

    @property
    def _now_us(self) -> int:
        return self._world.now_ms * 1000

    # -- requests ---------------------------------------------------------------

    def _draw_terms(self) -> MandateTerms:
        choice = self._rng.choice
        ends_at_us = choice((0, self._now_us + choice((100_000_000, 40 * _DAY_US))))
        period = choice(list(Period)), choice(list(checkout_rules.UTC_OFFSETS_S))
        return MandateTerms(choice((40, 60)), choice((60, 80, 100)), *period, ends_at_us)

    def _draw_request(self, mandate_rate: float = 0.5) -> Transaction:
        choice, ((payer, _), merchant) = self._rng.choice, self._accounts
        terms = self._draw_terms() if self._rng.random() < mandate_rate else None
        amount_minor = choice((0, 0, 10, 50) if terms else (10, 50, 301))
        is_manual_capture = bool(amount_minor) and self._rng.random() < 0.35
        return replace(
            Transaction(self._world.callers.new_id(), *merchant, *merchant, amount_minor, "INR", "", Kind.REQUEST),
            duration_s=choice((3, 30, 3600)),
            request_terms=RequestTerms(b"", choice(("", "", payer)), is_manual_capture),
            mandate_terms=terms,
        )

    def _choose_request(self) -> Transaction | None:
        return self._choose_recent([each for each in self._world.observer.list_committed() if each.request_terms])

    def _draw_approval(self, wrong_rate: float = 0.2) -> Transaction:
        """Return an approval. Some come from another payer, and some give something else than was asked."""
        rng, request = self._rng, self._choose_request()
        if request is None:
            return self._draw_request()
        account = self._accounts[0]
        if rng.random() < 2 * wrong_rate:
            account = rng.choice([user for user in USERS if user != request.payee]), rng.choice(BANKS)
        approval = payment_requests.approval_of(request, self._world.callers.new_id(), account, self._now_us)
        if rng.random() < wrong_rate:
            changes: list[dict[str, Any]] = [
                {"amount_minor": approval.amount_minor // 2},
                {"payee": self._find_stranger(approval)},
                {"payee_bank": rng.choice(BANKS)},
                {"mandate_terms": self._draw_terms()},
                {"kind": Kind.AUTHORIZATION, "duration_s": 30} if approval.amount_minor else {},
            ]
            approval = replace(approval, **rng.choice(changes))
        return rules.as_requested(approval)

    def _draw_unpaid_ending(self) -> Transaction:
        """Return a cancellation, or an expiry that may be early, as after the clock has been set back."""
        if request := self._choose_request():
            orders = *[payment_requests.cancellation_of] * 3, payment_requests.request_expiry_of
            return self._rng.choice(orders)(request, self._now_us)
        return self._draw_request()

    def _draw_payment_by_key(self) -> Transaction:
        """Return a payment or an authorization by an API key, which may have been revoked."""
        return replace(
            self._draw_original(), api_key_id=self._rng.choice([*API_KEY_LIMITS_MINOR] * 5 + ["revoked"])
        )

    @staticmethod
    def _find_stranger(transaction: Transaction) -> str:
        return next(user for user in USERS if user not in (transaction.payer, transaction.payee))

    # -- mandates ---------------------------------------------------------------

    def _list_grants(self) -> list[Transaction]:
        return [each for each in self._world.observer.list_committed() if each.mandate_terms and each.reference]

    def _choose_grant(self) -> Transaction | None:
        return self._choose_recent(self._list_grants())

    def _draw_charge(self, stranger_rate: float = 0.05) -> Transaction:
        """Return a charge. Some come from another user, into an account at the merchant's bank."""
        if (grant := self._choose_grant()) is None:
            return self._rng.choice((self._draw_request, self._draw_approval, self._draw_approval))()
        amount_minor = self._rng.choice(_CHARGES_MINOR)
        charge = mandates.charge_of(grant, self._world.callers.new_id(), amount_minor, self._now_us)
        if self._rng.random() < stranger_rate:
            charge = replace(charge, payee=(stranger := self._find_stranger(charge)), other_initiator=stranger)
        return rules.as_requested(charge)

    def _draw_revocation(self) -> Transaction:
        if grant := self._choose_grant():
            return mandates.revocation_of(grant, self._rng.choice((grant.payer, grant.payee)), self._now_us)
        return self._draw_approval()

    # -- scenarios and faults ---------------------------------------------------

    def _begin_scenario(self, name: str) -> None:
        """Usually bring back the nodes and streams that are gone, or few scenarios would reach their last step."""
        world = self._world
        world.trace("scenario:", name)
        if self._rng.random() < 0.9:
            for node in NODES:
                if world.process(node) is None:
                    world.start(node)
            for bank, connection in world.gateway.connections.items() if world.gateway else ():
                if not connection.is_connected:
                    world.open_stream(bank)
            self._base.deliver_in_order("open", "receive_opening")

    def _grant(self) -> None:
        self._complete(self._draw_request(mandate_rate=1))
        self._complete(self._draw_approval(wrong_rate=0))

    def _prepare_mandate(self, scenario: str) -> MandateTerms | None:
        """Usually grant a new mandate if the newest is over. Return the terms of the one that is charged most."""
        self._begin_scenario(scenario)
        grants, committed = self._list_grants(), self._world.observer.list_committed()
        charges = [mandates.charge_of(grant, b"", 0, self._now_us) for grant in grants[-1:]]
        is_over = all(rules.find_objections(each, committed, self._now_us) for each in charges)
        if is_over and self._rng.random() < 0.9:
            self._grant()
        return next((grant.mandate_terms for grant in reversed(self._list_grants())), None)

    def _charge_several(self) -> None:
        self._prepare_mandate("charge several")
        for _ in range(self._rng.choice((0, 1, 2))):
            self._rng.choice((self._start, self._complete))(self._draw_charge())
        self._request(self._draw_charge)

    def _race_to_end_request(self) -> None:
        """Approve a request several times and cancel it, in any order. The gateway may restart in between."""
        self._begin_scenario("race to end request")
        if self._rng.random() < 0.7:
            self._complete(self._draw_request())
        draws: list[Callable[[], Transaction]] = [*[self._draw_approval] * 3, *[self._draw_unpaid_ending] * 2]
        for draw in self._rng.sample(draws, 3):
            self._start(draw())
            if self._rng.random() < 0.1:
                self._base.restart(GATEWAY)
        self._advance()

    def _approach(self, deadline_us: int, *draws: Callable[[], Transaction]) -> None:
        """Request some transactions in the last millisecond before a deadline, and one at the deadline."""
        self._world.advance_clock(max(0, deadline_us // 1000 - 1 - self._world.now_ms))
        for _ in range(self._rng.randrange(3)):
            self._start(self._rng.choice(draws)())
        self._world.now_ms += 1
        self._start(self._rng.choice(draws)())

    def _reach_request_deadline(self) -> None:
        self._begin_scenario("reach request deadline")
        if self._rng.random() < 0.7:
            self._complete(self._draw_request())
        if request := self._choose_request():
            self._approach(request.expires_at_us, *[self._draw_approval] * 2, self._draw_unpaid_ending)
        self._operate(Gateway.expire)

    def _reach_end_of_period(self) -> None:
        if terms := self._prepare_mandate("reach end of period"):
            self._approach(mandates.period_bounds_us(terms, self._now_us)[1], self._draw_charge)
        self._rng.choice((self._advance, self._world.callers.retry_unanswered))()

    def _reach_end_of_mandate(self) -> None:
        if terms := self._prepare_mandate("reach end of mandate"):
            self._approach(terms.ends_at_us, self._draw_charge)
        self._rng.choice((self._advance, self._forge_checkout))()

    def _refund_and_charge(self) -> None:
        world = self._world
        self._prepare_mandate("refund and charge")
        self._complete(self._draw_charge())
        if charges := [each for each in world.observer.list_committed() if each.kind is Kind.CHARGE]:
            self._complete(follow_ons.refund_of(charges[-1], world.callers.new_id(), self._rng.choice((None, 20))))
        self._request(self._draw_charge)

    def _revoke_among_charges(self) -> None:
        """Revoke while charges are in flight. A bank may be unavailable, or its account frozen."""
        world, rng = self._world, self._rng
        self._prepare_mandate("revoke among charges")
        for _ in range(rng.randrange(4)):
            self._start(self._draw_charge())
        if (draw := rng.random()) < 0.25:
            _, bank = rng.choice(self._accounts)
            self._base.kill(bank)
            world.break_stream(bank)
        for each in rng.sample([self._draw_revocation, self._draw_revocation, self._draw_charge], 2):
            world.callers.submit(each())
        rng.choice((self._base.deliver_as_batches, partial(self._base.deliver_in_order, "pay")))()
        if draw > 0.8:
            self._complete(self._by_operator(Kind.FREEZE, rng.choice(self._accounts)))
        if rng.random() < 0.6:
            self._operate(Gateway.expire)
            self._base.deliver_in_order(*STAGES)
            rng.choice((self._forge_checkout, partial(self._request, self._draw_charge)))()

    def _limit_and_charge(self) -> None:
        self._prepare_mandate("limit and charge")
        self._change_limits()
        self._request(self._draw_charge)

    def _disable_or_enable(self) -> None:
        payer, _ = self._accounts[0]
        self._world.trace("disable or enable", payer)
        self._world.disabled ^= {payer}
        self._operate(Gateway.reload_limits)
        self._request(self._draw_charge)

    def _forge_checkout(self) -> None:
        """Have a gateway that has forgotten its records send prepares, which only the banks' checks can stop."""
        rng, charge = self._rng, partial(self._draw_charge, stranger_rate=0.2)
        draws: list[Callable[[], Transaction]] = [self._draw_approval, self._draw_approval, charge, charge, charge]
        draw = rng.choice([*draws, self._draw_revocation, self._draw_unpaid_ending])
        for _ in range(rng.choice((1, 2))):
            transaction = draw()
            if terms := checkout_rules.find_terms(transaction.mandate, self._world.observer.list_committed()):
                assert transaction.mandate is not None
                if transaction.kind is Kind.CHARGE:
                    at_us = self._now_us + rng.choice((0, 0, 0, 0, 1, 40)) * _DAY_US
                    allowance = mandates.allowance_key(transaction.mandate, terms, at_us)
                    transaction = replace(transaction, reference=allowance)
                elif rng.random() < 0.7:
                    transaction = mandates.termination_of(transaction, self._now_us)
            if transaction.mandate_terms:
                start_us = self._now_us + rng.choice((0, 0, 1))
                transaction = replace(
                    transaction, mandate_terms=mandates.started_at(transaction.mandate_terms, start_us)
                )
            self._send_forgery(transaction)

    def _forge_terms(self) -> None:
        """Have a faulty gateway put a mandate into an approval, or change the one that its payer agreed to."""
        approval = replace(self._draw_approval(), payment_id=self._rng.randbytes(16))
        if approval.kind is not Kind.AUTHORIZATION and approval.reference:
            order = Consent(approval.payer, consent.fingerprint(approval), self._now_us)
            forged = replace(approval, mandate_terms=MandateTerms(300, 300, Period.DAY, "UTC"))
            self._world.trace("forge", forged, order.token)
            send_prepare(self._world, approval.payer_bank, forged, order, has_consent=False)
            self._base.deliver_in_order("receive")
