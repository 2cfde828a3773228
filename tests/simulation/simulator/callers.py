"""Clients without an outbox: they request payments, and repeat them with the same or a changed body."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from nodes.core.coordinator import BankUnknown, Decided, IdempotencyConflict
from nodes.core.models import Payment, PaymentKey
from tests.simulation.simulator.gateway import Call
from tests.simulation.simulator.network import BANKS, CALLERS, CURRENCIES, DOLLAR_USER, GATEWAY, USERS, Message

if TYPE_CHECKING:
    from tests.simulation.simulator.world import World

_AMOUNTS_MINOR = (1, 50, 120, 250, 300, 301)
_ODD_USERS = [DOLLAR_USER, "nobody"]


class Callers:
    """Everybody who calls the gateway from a program of their own."""

    def __init__(self, world: "World") -> None:
        self._wanted: dict[PaymentKey, Payment] = {}
        self._answered: set[PaymentKey] = set()
        """Payments with a final answer."""
        self._world = world
        # In a small world, everything happens to the same few payments.
        self._payers, self._ids = world.dice.choice([(1, 1), (1, 1), (2, 1), (3, 2)])

    def want(self) -> None:
        """Request a payment, whether or not the money is there."""
        # There are only a few ids, so that users share them. Each user has their own ids.
        payment_id = bytes([self._world.dice.randrange(self._ids)]) * 16
        payment = draw_payment(self._world, payment_id, self._payers)
        if self._world.dice.random() < 0.03:
            odd = self._world.dice.choice(_ODD_USERS)
            payment = payment._replace(payer=odd, payee=USERS[0])
            if odd == DOLLAR_USER and payment.payer_bank != payment.payee_bank:
                payer_bank, payee_bank = self._world.dice.sample(CURRENCIES["USD"][1], 2)
                payment = payment._replace(payer_bank=payer_bank, payee=odd, payee_bank=payee_bank, currency="USD")
        self._want(payment)

    def want_from(self, bank: str, payers: Sequence[str] = USERS, amount_minor: int = 1) -> None:
        """Request a payment by one of ``payers`` out of ``bank``, under an id that nobody has used."""
        payment_id = bytes([self._ids + len(self._wanted)]) * 16
        choice = self._world.dice.choice
        payer = choice(payers)
        payee = choice([user for user in USERS if user != payer])
        self._want(Payment(payment_id, payer, bank, payee, choice(BANKS), amount_minor, "INR", ""))

    def _want(self, payment: Payment) -> None:
        if payment.key not in self._wanted:
            self._wanted[payment.key] = payment
            self._world.note("want", payment)
            self._send(payment)

    def ask_again(self) -> None:
        """Send a payment again, usually unchanged, sometimes with a changed body."""
        if self._wanted:
            payment = self._world.dice.choice(list(self._wanted.values()))
            if self._world.dice.random() < 0.3:
                payment = self._change(payment)
            self._world.note("again", payment)
            self._send(payment)

    def take_id(self) -> None:
        """Use the id of a payment that waits in a shell's outbox for another payment of the same user."""
        promised = self._world.witness.promises
        if promised:
            self.take_id_of(self._world.dice.choice(promised))

    def take_id_of(self, payment: Payment) -> None:
        """Use the id of a payment for another one."""
        other = self._change(payment)
        self._world.note("take id", other)
        self._send(other)

    def list_waiting(self) -> list[Payment]:
        """Return the payments without a final answer."""
        return [payment for key, payment in self._wanted.items() if key not in self._answered]

    def insist(self) -> bool:
        """Repeat all payments without an answer; return whether there were any."""
        waiting = self.list_waiting()
        for payment in waiting:
            self._send(payment)
        return bool(waiting)

    def answer(self, message: Message) -> None:
        """Receive an answer."""
        call, answer = message.body
        key = call.payment.key
        if self._wanted.get(key) == call.payment and isinstance(
            answer, Decided | IdempotencyConflict | BankUnknown
        ):
            self._answered.add(key)

    def _send(self, payment: Payment) -> None:
        self._world.witness.wanted.add(payment)
        self._world.network.send(CALLERS, GATEWAY, "pay", Call(CALLERS, 0, payment))

    def _change(self, payment: Payment) -> Payment:
        """Return a payment with the same id that differs in one field."""
        dice = self._world.dice
        banks = [bank for bank in BANKS if bank not in (payment.payer_bank, payment.payee_bank)]
        payees = [user for user in USERS if user not in (payment.payer, payment.payee)]
        changed: list[dict[str, Any]] = [
            {"amount_minor": payment.amount_minor + 1},
            {"payer_bank": dice.choice(banks)},
            {"payee_bank": dice.choice(banks)},
            {"payee": dice.choice(payees)},
            {"currency": "USD"},
            {"memo": "rent"},
        ]
        return payment._replace(**dice.choice(changed))


def draw_payment(world: "World", payment_id: bytes, payers: int) -> Payment:
    """Return a random payment by one of the first ``payers`` users."""
    dice = world.dice
    payer = dice.choice(USERS[:payers])
    payer_bank, payee_bank = dice.choice(BANKS), dice.choice(BANKS)
    if dice.random() < 0.02:
        payee_bank = "NOWHERE"
    payees = [user for user in USERS if user != payer or payer_bank != payee_bank]
    if dice.random() < 0.05:
        payees = _ODD_USERS
    return Payment(
        payment_id, payer, payer_bank, dice.choice(payees), payee_bank, dice.choice(_AMOUNTS_MINOR), "INR", ""
    )
