"""What users do in their shells, and what goes wrong while these deliver their outboxes.

A shell that waits for an answer lets the schedule go on, so most of these events happen in the middle of a call.
"""

from collections.abc import Callable, Sequence
from functools import partial

from interbank.models import PaymentRequest
from nodes.core.validation import format_payment_id
from tests.simulation.simulator.callers import draw_payment
from tests.simulation.simulator.network import GATEWAY, USERS, Message
from tests.simulation.simulator.routine import ALWAYS, SOMETIMES, Event, Happening, Routine
from tests.simulation.simulator.shell import Shell
from tests.simulation.simulator.world import World


class ShellTrouble:
    """The events of the shells of ``users``. ``go_on`` is called with events that are to happen next."""

    def __init__(self, world: World, routine: Routine, users: Sequence[str], go_on: Callable[..., None]) -> None:
        self._world = world
        self._dice = world.dice
        self._routine = routine
        self._users = users
        self._go_on = go_on
        self._saved_id = 255

    def happenings(self) -> list[Happening]:
        """Return what may happen, and how often."""
        return [
            (0.4, ALWAYS, self.save_some),
            (3, ALWAYS, lambda: self._choose_shell().deliver()),
            (1.5, SOMETIMES, self._let_calls_succeed),
            (2, SOMETIMES, self._break_call),
            (0.5, SOMETIMES, self._kill_shell),
            (1.5, SOMETIMES, self._cancel),
            (0.5, SOMETIMES, self._routine.let_days_pass),
            (0.5, SOMETIMES, self._routine.break_stream),
            (0.5, SOMETIMES, self._world.callers.take_id),
            (0.7, SOMETIMES, self._suspend_or_readmit),
            (0.5, SOMETIMES, self._cancel_and_leave),
            (2, SOMETIMES, self._suspend_for_one_call),
            (1, SOMETIMES, self._take_id_for_one_call),
            (0.3, SOMETIMES, self._send_twice_days_later),
        ]

    def _choose_shell(self) -> Shell:
        return self._world.shells[self._dice.choice(self._users)]

    # -- single events ----------------------------------------------------------

    def save_some(self) -> None:
        """Let users save up to three payments in their outboxes, to be sent later."""
        for _ in range(self._dice.choice((1, 1, 1, 2, 2, 3))):
            self._save()

    def _save(self) -> None:
        world = self._world
        # Ids decrease, so that an order by id cannot pass for the order of saving. Some are used again: by another
        # user, since each has their own ids, or by the same one, and then the second payment is refused.
        self._saved_id -= self._dice.random() < 0.7
        payment = draw_payment(world, bytes([self._saved_id]) * 16, len(self._users))
        if world.witness.promises and self._dice.random() < 0.15:
            payment = world.witness.promises[0]  # as a program does that does not know whether it has saved it
        world.note("save", payment)
        world.shells[payment.payer].save(
            PaymentRequest(
                format_payment_id(payment.payment_id),
                f"{payment.payer}@{payment.payer_bank}",
                f"{payment.payee}@{payment.payee_bank}",
                payment.amount_minor,
                payment.currency,
            )
        )

    def _let_calls_succeed(self) -> None:
        self._routine.go_well("pay", "look", "receive", "hear", "answer")

    def _break_call(self) -> None:
        """Let a shell's call fail, although its request may still arrive."""
        shell = self._choose_shell()
        self._world.note("break call", shell.user)
        shell.is_call_broken = True

    def _kill_shell(self) -> None:
        """Kill a shell in the middle of a call. The next one finds on its disk what it was about to do."""
        shell = self._choose_shell()
        self._world.note("kill", shell.user)
        shell.is_killed = shell.is_delivering

    def _cancel(self) -> None:
        promised = self._world.witness.promises
        if promised:
            payment = self._dice.choice(promised[-2:] if self._dice.random() < 0.7 else promised)
            self._world.note("cancel", payment)
            self._world.shells[payment.payer].cancel(payment)

    def _suspend_or_readmit(self) -> None:
        """Take the right to pay from a user, or give it back."""
        user = self._dice.choice(self._users)
        self._world.note("suspend or readmit", user)
        self._world.suspended ^= {user}

    # -- stories ----------------------------------------------------------------

    def _cancel_and_leave(self) -> None:
        """Cancel a payment, perhaps while an earlier one is being sent, whose answer is read days later."""
        self._world.note("story: cancel and leave")
        self._cancel()
        self._let_calls_succeed()
        self._routine.let_days_pass()

    def _suspend_for_one_call(self) -> None:
        """Suspend a user while a repeated call arrives. The first call may arrive after the suspension."""
        world = self._world
        again = self._find_sent_again()
        if again is not None:
            world.note("story: suspend for one call", again.sender)
            world.suspended.add(again.sender)
            self._routine.let_arrive(again)
            world.suspended.discard(again.sender)
            world.let_time_pass(self._dice.choice([0, 100_000]))
            self._let_look_back(again.sender, self._dice.choice((self._let_answers_arrive, self._answer_late)))

    def _take_id_for_one_call(self) -> None:
        """Let a repeated call find another payment under its id, which then comes to nothing.

        The gateway dies before it decides that payment. The first call may arrive after that.
        """
        world = self._world
        again = self._find_sent_again()
        if again is not None:
            world.note("story: take id for one call", again.sender)
            world.callers.take_id_of(again.body.payment)
            self._routine.let_arrive(world.network.bag[-1])
            self._routine.let_arrive(again)
            world.turn(GATEWAY)
            self._let_look_back(again.sender, self._let_answers_arrive, partial(self._routine.restart, GATEWAY))

    def _send_twice_days_later(self) -> None:
        """Let a payment that was sent long ago be sent twice more: without an answer, and then to be refused."""
        self._world.note("story: send twice days later")
        self._routine.let_days_pass()
        self._go_on(*(self._break_call, self._choose_shell().deliver) * 2, self._suspend_for_one_call)

    def _find_sent_again(self) -> Message | None:
        """Return a shell's newest call if an earlier one for the same payment is still in transit."""
        found, before = None, set()
        for message in self._world.network.bag:
            if message.kind == "pay" and message.sender in USERS:
                call = message.sender, message.body.payment
                found = message if call in before else found
                before.add(call)
        return found

    def _let_look_back(self, user: str, *then: Event) -> None:
        """Let a shell hear that it is refused. It continues after this event, and looks up its payment."""
        routine = self._routine
        for answer in [message for message in self._world.network.bag if message.to == user][-1:]:
            routine.let_arrive(answer)
        self._go_on(partial(routine.go_well, "look"), *then)

    def _let_answers_arrive(self) -> None:
        self._routine.go_well("answer")

    def _answer_late(self) -> None:
        """Let earlier calls arrive after the gateway has looked, and the shell read its answer days later."""
        self._routine.go_well("answer", "pay")
        self._routine.let_days_pass()
