"""User actions in the shells, and faults while the shells send their outboxes.

The schedule continues while a shell waits for an answer, so most of these events happen during a call.
"""

from collections.abc import Callable, Sequence
from functools import partial

from interbank.models import PaymentOrder
from nodes.core.validation import format_payment_id
from tests.simulation.simulator.callers import draw_payment
from tests.simulation.simulator.events import ALWAYS, SOMETIMES, BaseEvents, Event, WeightedEvent
from tests.simulation.simulator.network import GATEWAY, USERS, Message
from tests.simulation.simulator.shell import Shell
from tests.simulation.simulator.world import World


class ShellFaults:
    """The events of the shells of ``users``. ``schedule_next`` is called with events that are to happen next."""

    def __init__(
        self, world: World, base: BaseEvents, users: Sequence[str], schedule_next: Callable[..., None]
    ) -> None:
        self._world = world
        self._rng = world.rngs["shell faults"]
        self._base = base
        self._users = users
        self._schedule_next = schedule_next
        self._saved_id = 255

    def weighted_events(self) -> list[WeightedEvent]:
        """Return what may happen, and how often."""
        return [
            (0.4, ALWAYS, self.save_some),
            (3, ALWAYS, lambda: self._choose_shell().deliver()),
            (1.5, SOMETIMES, self._let_calls_succeed),
            (2, SOMETIMES, self._break_call),
            (0.5, SOMETIMES, self._kill_shell),
            (1.5, SOMETIMES, self._cancel),
            (0.5, SOMETIMES, self._base.skip_days),
            (0.5, SOMETIMES, self._base.break_stream),
            (0.5, SOMETIMES, self._world.callers.reuse_id),
            (0.7, SOMETIMES, self._suspend_or_readmit),
            (0.5, SOMETIMES, self._cancel_and_leave),
            (2, SOMETIMES, self._suspend_for_one_call),
            (1, SOMETIMES, self._reuse_id_for_one_call),
            (0.3, SOMETIMES, self._send_twice_days_later),
        ]

    def _choose_shell(self) -> Shell:
        return self._world.shells[self._rng.choice(self._users)]

    # -- single events ----------------------------------------------------------

    def save_some(self) -> None:
        """Let users save up to three payments in their outboxes, to be sent later."""
        for _ in range(self._rng.choice((1, 1, 1, 2, 2, 3))):
            self._save()

    def _save(self) -> None:
        world = self._world
        # Ids decrease, so that an order by id cannot pass for the order of saving. Some are used again: by another
        # user, since ids are per user, or by the same one, and then the second payment is rejected.
        self._saved_id -= self._rng.random() < 0.7
        payment = draw_payment(self._rng, bytes([self._saved_id]) * 16, len(self._users))
        if world.observer.saved_payments and self._rng.random() < 0.15:
            payment = world.observer.saved_payments[
                0
            ]  # as a program does that does not know whether it has saved it
        world.trace("save", payment)
        world.shells[payment.payer].save(
            PaymentOrder(
                format_payment_id(payment.payment_id),
                f"{payment.payer}@{payment.payer_bank}",
                f"{payment.payee}@{payment.payee_bank}",
                payment.amount_minor,
                payment.currency,
            )
        )

    def _let_calls_succeed(self) -> None:
        self._base.deliver_in_order("pay", "look_up", "receive", "receive_response", "answer")

    def _break_call(self) -> None:
        """Let a shell's call fail, although its request may still arrive."""
        shell = self._choose_shell()
        self._world.trace("break call", shell.user)
        shell.is_call_broken = True

    def _kill_shell(self) -> None:
        """Kill a shell in the middle of a call. The next one finds on its disk what it was about to do."""
        shell = self._choose_shell()
        self._world.trace("kill", shell.user)
        shell.is_killed = shell.is_delivering

    def _cancel(self) -> None:
        saved = self._world.observer.saved_payments
        if saved:
            payment = self._rng.choice(saved[-2:] if self._rng.random() < 0.7 else saved)
            self._world.trace("cancel", payment)
            self._world.shells[payment.payer].cancel(payment)

    def _suspend_or_readmit(self) -> None:
        """Take the right to pay from a user, or give it back."""
        user = self._rng.choice(self._users)
        self._world.trace("suspend or readmit", user)
        self._world.suspended ^= {user}

    # -- scenarios--------------------------------------------------------------

    def _cancel_and_leave(self) -> None:
        """Cancel a payment, perhaps while an earlier one is being sent, whose answer is read days later."""
        self._world.trace("scenario: cancel and leave")
        self._cancel()
        self._let_calls_succeed()
        self._base.skip_days()

    def _suspend_for_one_call(self) -> None:
        """Suspend a user while a repeated call arrives. The first call may arrive after the suspension."""
        world = self._world
        again = self._retried_call()
        if again is not None:
            world.trace("scenario: suspend for one call", again.sender)
            world.suspended.add(again.sender)
            self._base.try_deliver(again)
            world.suspended.discard(again.sender)
            world.advance_clock(self._rng.choice([0, 100_000]))
            self._trigger_lookup(again.sender, self._rng.choice((self._let_answers_arrive, self._answer_late)))

    def _reuse_id_for_one_call(self) -> None:
        """Have a retry find another payment under its id, and crash the gateway before it decides that payment.

        The first call may arrive after that.
        """
        world = self._world
        again = self._retried_call()
        if again is not None:
            world.trace("scenario: reuse id for one call", again.sender)
            world.callers.reuse_id_of(again.body.transaction)
            self._base.try_deliver(world.network.in_transit[-1])
            self._base.try_deliver(again)
            world.process_batch(GATEWAY)
            self._trigger_lookup(again.sender, self._let_answers_arrive, partial(self._base.restart, GATEWAY))

    def _send_twice_days_later(self) -> None:
        """Send a payment again long after the first attempt: once without an answer, and once to be rejected."""
        self._world.trace("scenario: send twice days later")
        self._base.skip_days()
        self._schedule_next(*(self._break_call, self._choose_shell().deliver) * 2, self._suspend_for_one_call)

    def _retried_call(self) -> Message | None:
        """Return a shell's newest call if an earlier one for the same payment is still in transit."""
        found, before = None, set()
        for message in self._world.network.in_transit:
            if message.kind == "pay" and message.sender in USERS:
                call = message.sender, message.body.transaction
                found = message if call in before else found
                before.add(call)
        return found

    def _trigger_lookup(self, user: str, *then: Event) -> None:
        """Deliver a rejection to a shell, which then looks up its payment."""
        base = self._base
        for answer in [message for message in self._world.network.in_transit if message.to == user][-1:]:
            base.try_deliver(answer)
        self._schedule_next(partial(base.deliver_in_order, "look_up"), *then)

    def _let_answers_arrive(self) -> None:
        self._base.deliver_in_order("answer")

    def _answer_late(self) -> None:
        """Deliver earlier calls after the lookup, and have the shell read its answer days later."""
        self._base.deliver_in_order("answer", "pay")
        self._base.skip_days()
