"""Faults of the gateway, the banks and the network between them, while callers send and retry payments."""

from typing import Any

from msgspec.structs import replace

from nodes.core import consent
from nodes.core.models import AttemptKey, Consent, Kind, Prepare, Transaction
from nodes.gateway.banks.stream import Batch
from tests.simulation.simulator.bank import TOKEN_EXPIRES_US
from tests.simulation.simulator.clocks import DAY_US, HOUR_US
from tests.simulation.simulator.events import ALWAYS, SOMETIMES, BaseEvents, WeightedEvent
from tests.simulation.simulator.gateway import TIMEOUT_MS
from tests.simulation.simulator.network import BANKS, GATEWAY, NODES, USERS
from tests.simulation.simulator.world import World


def send_prepare(world: World, bank: str, transaction: Transaction, order: Consent, *, has_consent: bool) -> None:
    """Send a prepare that the coordinator knows nothing about."""
    epoch = world.gateway.coordinator.epoch if world.gateway else 1
    if not has_consent:
        world.observer.unauthorized.add(AttemptKey(*transaction.key, epoch))
    prepares = [Prepare(transaction, epoch, order)]
    gateway, is_plain = world.gateway, transaction.kind is Kind.PAYMENT and not transaction.other_initiator
    # A forgery of another kind may be malformed, for which a bank would end the stream before it checks consent.
    if world.has_streams and is_plain and gateway and gateway.connections[bank].is_connected:
        # Only the engine writes to a stream, which it must begin with the decisions that the bank lacks.
        gateway.engine._send_to_bank(bank, prepares, [])
    else:
        world.network.send(GATEWAY, bank, "receive", (epoch, Batch(prepares, [], None)))  # type: ignore[arg-type]


class NodeFaults:
    """The events of nodes in one world."""

    def __init__(self, world: World, base: BaseEvents) -> None:
        self._world = world
        self._rng = world.rngs["node faults"]
        self._base = base

    def weighted_events(self) -> list[WeightedEvent]:
        """Return what may happen, and how often."""
        world, base, choice = self._world, self._base, self._rng.choice
        return [
            (6, ALWAYS, world.callers.request),
            (6, ALWAYS, world.callers.retry),
            (5, SOMETIMES, self._deliver_old),
            (3, ALWAYS, lambda: self._ask(choice(BANKS))),
            (1, ALWAYS, lambda: world.open_stream(choice(BANKS))),
            (0.7, SOMETIMES, lambda: base.kill(choice(NODES))),
            (0.5, SOMETIMES, lambda: base.kill(GATEWAY)),
            (0.7, SOMETIMES, lambda: base.restart(GATEWAY)),
            (0.5, SOMETIMES, base.break_stream),
            (1, SOMETIMES, self._partition_or_heal),
            (1, SOMETIMES, self._pause_or_resume),
            (0.5, SOMETIMES, self._send_unauthorized_prepare),
            (0.1, SOMETIMES, base.skip_days),
            (0.7, SOMETIMES, self._retry_in_next_epoch),
            (0.3, SOMETIMES, self._hold_three),
            (0.1, SOMETIMES, self._end_some_of_five),
            (0.1, SOMETIMES, self._reconnect_between_payments),
        ]

    def snapshot_events(self) -> list[WeightedEvent]:
        """Return what may happen as well where streams keep their order."""
        return [
            (6, ALWAYS, self._request_snapshot),
            (1.5, SOMETIMES, self._inquire_during_snapshot),
            (1, SOMETIMES, self._open_streams_among_votes),
        ]

    def clock_events(self) -> list[WeightedEvent]:
        """Return what may happen as well where clocks jump."""
        clocks = self._world.clocks
        return [
            (8, ALWAYS, self._set_clock),
            (4, ALWAYS, clocks.compare),
            (3, ALWAYS, clocks.correct),
            (2, SOMETIMES, lambda: self._base.restart(self._rng.choice([*clocks.errors_us, GATEWAY]))),
        ]

    # -- single events ----------------------------------------------------------

    def _set_clock(self) -> None:
        """Set a clock forwards, or backwards if the world is old enough, because no clock is before 1970."""
        error_us = self._rng.choice((40 * DAY_US, HOUR_US, -HOUR_US))
        if error_us < 0 and self._world.now_ms * 1000 < -error_us:
            self._world.advance_clock(-error_us // 1000)
        self._world.clocks.set(self._rng.choice((GATEWAY, *NODES)), error_us)

    def _deliver_old(self) -> None:
        """Deliver a message again that arrived before, however long ago."""
        old, rng = self._world.network.delivered, self._rng
        if old:
            self._world.deliver(old[min(rng.randrange(len(old)), rng.randrange(len(old)))])

    def _ask(self, name: str) -> None:
        bank = self._world.banks[name]
        if bank is not None and name not in self._world.paused:
            self._world.trace("ask", name)
            bank.ask()

    def _partition_or_heal(self) -> None:
        bank = self._choose_among(self._world.network.partitioned, BANKS)
        self._world.trace("partition or heal", bank)
        self._world.network.partitioned ^= {bank}

    def _pause_or_resume(self) -> None:
        """Stop a node as SIGSTOP does, or resume it. It receives messages but does nothing, past every timeout."""
        node = self._choose_among(self._world.paused, NODES)
        self._world.trace("pause or resume", node)
        self._world.paused ^= {node}

    def _choose_among(self, faulty: set[str], nodes: tuple[str, ...]) -> str:
        """Pick a node, usually one that is already faulty, so that its fault ends."""
        should_heal = faulty and self._rng.random() < 0.7
        return self._rng.choice(sorted(faulty) if should_heal else nodes)

    def _send_unauthorized_prepare(self) -> None:
        """Simulate a faulty gateway, which sends a prepare for a payment that its payer did not order.

        The token is another user's, is not yet valid or has expired; or one field of the payment differs.
        """
        world, rng = self._world, self._rng
        (bank, other_bank), (payer, other) = rng.sample(BANKS, 2), rng.sample(USERS, 2)
        transaction = Transaction(rng.randbytes(16), payer, bank, other, bank, 1, "INR", "")
        changed: list[dict[str, Any]] = [
            {"payment_id": rng.randbytes(16)},
            {"payer": other},
            {"payer_bank": other_bank},
            {"payee": payer},
            {"payee_bank": other_bank},
            {"amount_minor": 2},
            {"currency": "USD"},
            {"reference": transaction.key},
        ]
        now_us = world.now_ms * 1000
        wrong = (
            (other, transaction, now_us),
            (payer, transaction, -1),
            (payer, transaction, TOKEN_EXPIRES_US + 1),
            (payer, replace(transaction, **rng.choice(changed)), now_us),
        )
        token, ordered, accepted_at_us = rng.choice(wrong)
        order = Consent(token, consent.fingerprint(ordered), accepted_at_us)
        send_prepare(world, bank, transaction, order, has_consent=False)

    def _request_snapshot(self) -> None:
        """Request a snapshot. Sometimes this replaces an unfinished one, as if that had timed out."""
        gateway = self._world.gateway
        if gateway is not None and (not gateway.is_snapshotting or self._rng.random() < 0.2):
            retain_state = self._rng.random() < 0.5
            self._world.trace("request snapshot", retain_state)
            gateway.start_snapshot(retain_state=retain_state)

    # -- scenarios--------------------------------------------------------------

    def _retry_in_next_epoch(self) -> None:
        """Restart the gateway while banks have holds and inquire, then retry, perhaps with changed fields."""
        world, base = self._world, self._base
        world.trace("scenario: retry in next epoch")
        base.deliver_in_order("pay", "receive")
        self._ask(self._rng.choice(BANKS))
        for _ in range(self._rng.choice((1, 1, 2))):
            base.restart(GATEWAY)
        world.callers.retry()
        world.callers.retry_unanswered()
        base.deliver_in_order("pay")
        world.advance_clock(self._rng.choice((0, TIMEOUT_MS)))
        if self._rng.random() < 0.3:
            # The second attempt may end, and then the messages of the first arrive again.
            earlier = [message for message in world.network.delivered if message.kind == "receive"]
            base.deliver_in_order(*("receive", "receive_response", "receive")[: self._rng.choice((1, 3))])
            for message in earlier[-2:]:
                world.deliver(message)
                world.process_batch(message.to)

    def _hold_three(self) -> None:
        """Have one bank prepare three payments, one after another. In between, some may end or it may restart."""
        world, base, bank = self._world, self._base, self._rng.choice(BANKS)
        world.trace("scenario: hold three", bank)
        # Sometimes the third is too much for the account.
        payers, amount_minor = self._rng.choice([(USERS, 1), (USERS, 1), (USERS[:1], 120)])
        for _ in range(3):
            world.callers.request_from(bank, payers, amount_minor)
            base.deliver_in_order("pay", "receive")
            world.now_ms += 1
            if (draw := self._rng.random()) < 0.2:
                base.deliver_in_order("receive_response")
            elif draw < 0.4:
                base.restart(bank)

    def _end_some_of_five(self) -> None:
        """Have one bank prepare five payments. If another is then partitioned, the others end in one batch."""
        world, base, bank = self._world, self._base, self._rng.choice(BANKS)
        world.trace("scenario: end some of five", bank)
        for _ in range(5):
            world.callers.request_from(bank)
        base.deliver_as_batches()
        base.deliver_as_batches()
        self._partition_or_heal()
        base.deliver_as_batches()
        base.deliver_as_batches()

    def _reconnect_between_payments(self) -> None:
        """Replace a bank's stream while its vote is due, in the batch in which its next payment starts."""
        world, bank = self._world, self._rng.choice(BANKS)
        world.trace("scenario: reconnect between payments", bank)
        world.callers.request_from(bank)
        self._base.deliver_in_order("pay")
        world.callers.request_from(bank)
        world.open_stream(bank)
        self._base.deliver_in_order("open")
        self._base.deliver_as_batches()

    def _inquire_during_snapshot(self) -> None:
        """Count votes while a bank's barrier is in transit, and have that bank inquire about its holds."""
        world, base, bank = self._world, self._base, self._rng.choice(BANKS)
        world.trace("scenario: inquire during snapshot", bank)
        world.callers.request_from(bank)
        base.deliver_in_order("pay", "receive")
        self._request_snapshot()
        world.process_batch(GATEWAY)
        if self._rng.random() < 0.5:
            base.deliver_in_order("receive", except_to=bank)
        base.deliver_in_order("receive_response")
        for _ in range(3):
            self._ask(bank)
        base.deliver_in_order("inquire", "receive_decisions")

    def _open_streams_among_votes(self) -> None:
        """Reopen all streams in the batches in which votes arrive. Then take a snapshot."""
        self._world.trace("scenario: open streams among votes")
        for bank in BANKS:
            self._world.open_stream(bank)
        self._world.callers.request()
        self._base.deliver_in_order("pay")
        self._base.deliver_as_batches()
        self._base.deliver_as_batches()
        self._request_snapshot()
