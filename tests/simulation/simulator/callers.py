"""Clients without an outbox: they request payments, and retry them with the same or with changed fields."""

from collections.abc import Sequence
from random import Random
from typing import Any

from msgspec.structs import replace

from nodes.core.coordinator import BankUnknown, Decided, Superseded
from nodes.core.idempotency import IdempotencyConflict
from nodes.core.models import IdempotencyKey, Kind, Transaction
from tests.simulation.simulator.gateway import Call
from tests.simulation.simulator.network import BANKS, CALLERS, CURRENCIES, DOLLAR_USER, GATEWAY, USERS, Message
lazy from tests.simulation.simulator.world import World

_AMOUNTS_MINOR = (1, 50, 120, 250, 300, 301)
_ODD_USERS = [DOLLAR_USER, "nobody"]


class Callers:
    """All clients that call the gateway from their own programs."""

    def __init__(self, world: World) -> None:
        self._requested: dict[IdempotencyKey, Transaction] = {}
        self._groups: dict[tuple[Transaction, ...], Call] = {}
        """The payment groups without a final answer, by their legs."""
        self._answered: set[IdempotencyKey] = set()
        """Payments with a final answer."""
        self._world = world
        self._rng = world.rngs["callers"]
        # In a small world, everything happens to the same few payments.
        self._payers, self._ids = world.rngs["number of callers"].choice([(1, 1), (1, 1), (2, 1), (3, 2)])

    def request(self) -> None:
        """Request a payment, whether or not the money is there."""
        # There are only a few ids, so that users share them. Each user has their own ids.
        payment_id = bytes([self._rng.randrange(self._ids)]) * 16
        transaction = draw_payment(self._rng, payment_id, self._payers)
        if self._rng.random() < 0.03:
            odd = self._rng.choice(_ODD_USERS)
            transaction = replace(transaction, payer=odd, payee=USERS[0])
            # Limits and windows rely on a bank having one currency, as it does in a real cluster.
            if (
                odd == DOLLAR_USER
                and transaction.payer_bank != transaction.payee_bank
                and not self._world.is_mixed
            ):
                payer_bank, payee_bank = self._rng.sample(CURRENCIES["USD"][1], 2)
                transaction = replace(
                    transaction, payer_bank=payer_bank, payee=odd, payee_bank=payee_bank, currency="USD"
                )
        self.submit(transaction)

    def request_from(self, bank: str, payers: Sequence[str] = USERS, amount_minor: int = 1) -> None:
        """Request a payment by one of ``payers`` from ``bank``, under an unused id."""
        choice = self._rng.choice
        payer = choice(payers)
        payee = choice([user for user in USERS if user != payer])
        self.submit(Transaction(self.new_id(), payer, bank, payee, choice(BANKS), amount_minor, "INR", ""))

    def new_id(self) -> bytes:
        """Return an id that no caller has used. The shells use the highest ones."""
        number = self._ids + len(self._requested)
        return bytes([number]) * 16 if number < 200 else number.to_bytes(16)

    def submit(self, transaction: Transaction) -> None:
        """Request a transaction of any kind, and repeat it in the liveness phase until it has an answer."""
        if transaction.key not in self._requested:
            self._requested[transaction.key] = transaction
            self._world.trace("request", transaction)
            self.send(transaction)

    def submit_group(self, call: Call) -> None:
        """Request a payment group, and repeat it in the liveness phase until it has an answer."""
        self._groups[call.legs] = call
        self._world.observer.requested |= dict.fromkeys(call.legs)
        self._world.trace("request group", *call.legs)
        self._world.network.send(CALLERS, GATEWAY, "pay", call)

    def retry(self) -> None:
        """Send a payment again, usually unchanged, sometimes with a changed field."""
        if self._requested:
            transaction = self._rng.choice(list(self._requested.values()))
            if self._rng.random() < 0.3:
                transaction = self._change(transaction)
            self._world.trace("retry", transaction)
            self.send(transaction)

    def reuse_id(self) -> None:
        """Use the id of a payment that waits in a shell's outbox for another payment of the same user."""
        saved = self._world.observer.saved_payments
        if saved:
            self.reuse_id_of(self._rng.choice(saved))

    def reuse_id_of(self, transaction: Transaction) -> None:
        """Use the id of a payment for another one."""
        other = self._change(transaction)
        self._world.trace("reuse id", other)
        self.send(other)

    def list_waiting(self) -> list[Transaction]:
        """Return the payments without a final answer."""
        return [transaction for key, transaction in self._requested.items() if key not in self._answered]

    def retry_unanswered(self) -> bool:
        """Repeat all payments without an answer; return whether there were any."""
        waiting = self.list_waiting()
        for transaction in waiting:
            self.send(transaction)
        for call in list(self._groups.values()):
            self.submit_group(call)
        return bool(waiting or self._groups)

    def answer(self, message: Message) -> None:
        """Receive an answer."""
        call, answer = message.body
        key = call.transaction.key
        if isinstance(answer, Decided | Superseded | IdempotencyConflict | BankUnknown):
            self._groups.pop(call.legs, None)
            if self._requested.get(key) == call.transaction:
                self._answered.add(key)

    def send(self, transaction: Transaction) -> None:
        """Send one call for a transaction, even if its id has been used."""
        self._world.observer.requested[transaction] = None
        self._world.network.send(CALLERS, GATEWAY, "pay", Call(CALLERS, 0, transaction))

    def _change(self, transaction: Transaction) -> Transaction:
        """Return a payment with the same id that differs in one field."""
        rng = self._rng
        if transaction.kind is Kind.REFUND:
            return replace(
                transaction, amount_minor=transaction.is_remainder * 50, is_remainder=not transaction.is_remainder
            )
        if transaction.reference and not transaction.banks:
            return transaction  # The gateway chooses all of its fields.
        if transaction.kind is not Kind.PAYMENT:
            return replace(transaction, memo="rent")
        banks = [bank for bank in BANKS if bank not in (transaction.payer_bank, transaction.payee_bank)]
        payees = [user for user in USERS if user not in (transaction.payer, transaction.payee)]
        changed: list[dict[str, Any]] = [
            {"amount_minor": transaction.amount_minor + 1},
            {"payer_bank": rng.choice(banks)},
            {"payee_bank": rng.choice(banks)},
            {"payee": rng.choice(payees)},
            {"currency": "USD"},
            {"memo": "rent"},
        ]
        return replace(transaction, **rng.choice(changed))


def draw_payment(rng: Random, payment_id: bytes, payers: int) -> Transaction:
    """Return a random payment by one of the first ``payers`` users."""
    payer = rng.choice(USERS[:payers])
    payer_bank, payee_bank = rng.choice(BANKS), rng.choice(BANKS)
    if rng.random() < 0.02:
        payee_bank = "NOWHERE"
    payees = [user for user in USERS if user != payer or payer_bank != payee_bank]
    if rng.random() < 0.05:
        payees = _ODD_USERS
    return Transaction(
        payment_id, payer, payer_bank, rng.choice(payees), payee_bank, rng.choice(_AMOUNTS_MINOR), "INR", ""
    )
