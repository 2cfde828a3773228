"""The nodes' wall clocks, and the checks of I33. The world's time is the true time.

At most one node has a wrong clock, which it keeps if it restarts. The rules and `Clock` are real. A comparison of
two clocks takes no time, and a bank that starts can always learn the true time.
"""

from nodes.common.clock import Clock
from nodes.core.clocks import MAX_OFFSET_DEFAULT_S, Sample
from nodes.core.coordinator import Effects, WrongClock
from nodes.core.models import Decision, IdempotencyKey, Kind, Reason
from tests.simulation.simulator.network import BANKS, GATEWAY
from tests.simulation.simulator.oracle import require
lazy from tests.simulation.simulator.gateway import Gateway
lazy from tests.simulation.simulator.world import World

DAY_US = 86_400 * 1_000_000
HOUR_US = 3600 * 1_000_000


class Clocks:
    """The clocks of one world. Unless it ``has_faults``, they are trusted without a check."""

    def __init__(self, world: World, *, has_faults: bool) -> None:
        self.has_faults = has_faults
        self.errors_us: dict[str, int] = {}
        self.slept_us = 0
        """How long all machines have slept, during which their monotonic clocks stood still."""
        self._world = world

    def start(self, node: str) -> Clock:
        """Return the clock of a new process."""
        world = self._world
        clock = Clock(
            lambda: world.now_ms * 1000 + self.errors_us.get(node, 0), lambda: world.now_ms * 1000 - self.slept_us
        )
        if self.has_faults:
            clock.start(MAX_OFFSET_DEFAULT_S)
            if node != GATEWAY:
                clock.evidence.compare_with_gateway(self._sample(world.now_ms * 1000), clock.read())
        return clock

    def set(self, node: str, error_us: int) -> None:
        """Make the clock of a node wrong. The previous fault ends first, and its end is noticed."""
        self.correct()
        self._world.trace("set clock", node, error_us)
        self.errors_us = {node: error_us}

    def correct(self) -> None:
        """Correct every clock, and let the nodes compare them."""
        if self.errors_us:
            self._world.trace("correct clock")
        self.errors_us = {}
        self.compare()

    def compare(self) -> None:
        """Have the gateway ask each connected bank for its time, and then each bank ask the gateway."""
        if not (self.has_faults and (gateway := self._world.gateway)):
            return
        self._world.trace("compare clocks")
        for name in BANKS:
            if gateway.connections[name].is_connected:
                self.ask(gateway, name)
        for bank in filter(None, self._world.banks.values()):
            if gateway.engine.clock.verdict().is_trusted:
                sample = self._sample(gateway.engine.clock.wall_us())
                bank.clock.evidence.compare_with_gateway(sample, bank.clock.read())

    def ask(self, gateway: Gateway, name: str) -> None:
        """Give the gateway a sample of a bank's clock."""
        bank, error_us = self._world.banks[name], self.errors_us.get(name, 0)
        jump_us = bank.clock.evidence.jump_us(bank.clock.wall_us(), bank.clock.monotonic_us()) if bank else 0
        gateway.sampled_errors_us[name] = error_us
        gateway.lost_with_wrong_clock.discard(name)
        gateway.engine.record_bank_time(name, self._sample(self._world.now_ms * 1000 + error_us, jump_us))

    def _sample(self, time_us: int, jump_us: int = 0) -> Sample:
        monotonic_us = self._world.now_ms * 1000 - self.slept_us
        return Sample(time_us, monotonic_us, monotonic_us, jump_us)


class ClockChecks:
    """What the gateway could know about the clocks when a batch began."""

    def __init__(self, gateway: Gateway, clocks: Clocks) -> None:
        sampled = gateway.sampled_errors_us
        self._in_flight: set[IdempotencyKey] = {*gateway.coordinator.in_flight}
        self._wrong = {bank for bank, error_us in sampled.items() if error_us}
        if GATEWAY in clocks.errors_us:
            self._wrong.add(GATEWAY)
        if GATEWAY not in self._wrong and len(sampled) >= 2:
            gateway.has_heard_two_banks = True
        # A request can precede the loss of its bank's stream in the same batch, and then gets the last verdict.
        self._doubtful = self._wrong | gateway.lost_with_wrong_clock
        if not gateway.has_heard_two_banks:
            self._doubtful.add(GATEWAY)
        if GATEWAY in self._wrong:
            gateway.has_heard_two_banks = False
        self._gateway = gateway

    def check(self, effects: Effects) -> None:
        """Check what the batch has started, and what it has refused."""
        for record in (*effects.decisions.values(), *self._gateway.coordinator.in_flight.values()):
            transaction = record.transaction
            # A withdrawal depends on no clock. Neither does the decline of a revoked charge, which I26 requires.
            is_withdrawal = transaction.kind in (Kind.CANCELLATION, Kind.REVOCATION)
            is_revoked = isinstance(record, Decision) and record.reason is Reason.MANDATE_REVOKED
            if transaction.key not in self._in_flight and not (is_withdrawal or is_revoked):
                is_right = self._wrong.isdisjoint((GATEWAY, *transaction.banks))
                require(is_right, "I33 nothing starts at a node whose clock is wrong", transaction)
        for answers in effects.answers.values():
            for request, answer in answers:
                if isinstance(answer, WrongClock):
                    is_right = answer.node in self._doubtful.intersection((GATEWAY, *request.transaction.banks))
                    require(is_right, "I33 a bank's wrong clock affects only its own transactions", answer)
