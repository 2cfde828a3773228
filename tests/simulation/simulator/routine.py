"""What happens on every day: messages arrive, nodes take turns and start, time passes."""

from collections.abc import Callable, Sequence

from interbank.outbox import EXPIRES_AFTER_S
from tests.simulation.simulator.gateway import TIMEOUT_MS
from tests.simulation.simulator.network import BANKS, NODES, Message
from tests.simulation.simulator.world import World

Event = Callable[[], None]
Happening = tuple[float, Sequence[float], Event]
"""(weight, factors of which each schedule picks one, event)."""

ALWAYS = 0.5, 1, 2
SOMETIMES = 0, 0, 1, 2
"""Half of the schedules omit such an event."""


class Routine:
    """The events of every day, and the steps from which troubles are made."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._dice = world.dice

    def happenings(self) -> list[Happening]:
        """Return what may happen, and how often."""
        return [
            (30, ALWAYS, self._deliver_any),
            (12, ALWAYS, self._turn_any),
            (4, SOMETIMES, self.go_well),
            (0.5, SOMETIMES, self.gather),
            (2, ALWAYS, self._let_time_pass),
            (6, ALWAYS, self._start_any),
        ]

    def _deliver_any(self) -> None:
        """Deliver a message. Half of the time its receiver acts at once; otherwise more messages may gather."""
        message = self._world.network.take_any()
        if message is not None:
            self._world.deliver(message)
            if message.to in NODES and self._dice.random() < 0.5:
                self._world.turn(message.to)

    def _turn_any(self) -> None:
        world = self._world
        waiting = [node for node in NODES if (process := world.process(node)) is not None and process.inbox]
        if waiting:
            world.turn(self._dice.choice(waiting))

    def _let_time_pass(self) -> None:
        self._world.let_time_pass(self._dice.choice((1, 500, TIMEOUT_MS - 2, TIMEOUT_MS, 2500)))

    def _start_any(self) -> None:
        down = [node for node in NODES if self._world.process(node) is None]
        if down:
            self._world.start(self._dice.choice(down))

    # -- steps ------------------------------------------------------------------

    def go_well(self, *kinds: str, but_to: str = "") -> None:
        """Deliver the messages in transit in order, and let their receivers act on each.

        If ``kinds`` are given, only those: first all of the first kind, and so on. Those for ``but_to`` wait.
        """
        world = self._world
        for kind in kinds or ("",):
            for message in [each for each in world.network.bag if kind in ("", each.kind) and each.to != but_to]:
                if self.let_arrive(message) and message.to in NODES:
                    world.turn(message.to)

    def gather(self) -> None:
        """Deliver all messages in transit before anybody acts, which makes large turns."""
        world = self._world
        for message in list(world.network.bag):
            self.let_arrive(message)
        for node in NODES:
            world.turn(node)

    def let_arrive(self, message: Message) -> bool:
        """Deliver a message if it is still in transit and nothing holds it up; return whether it arrived."""
        is_there = self._world.network.take(message)
        if is_there:
            self._world.deliver(message)
        return is_there

    def let_days_pass(self) -> None:
        """Let half of the time pass for which a payment may wait in an outbox, or a little more than all of it."""
        self._world.let_time_pass(self._dice.choice((EXPIRES_AFTER_S * 500, EXPIRES_AFTER_S * 1000 + 1000)))

    def kill(self, node: str) -> None:
        """Let a node die, unless it is down."""
        if self._world.process(node) is not None:
            self._world.kill(node)

    def restart(self, node: str) -> None:
        """Let a node die, start and connect before anything else happens."""
        self.kill(node)
        self._world.start(node)
        self.go_well("open", "hear_opening")

    def break_stream(self) -> None:
        """Break a bank's stream: messages in transit are lost, and the gateway notices."""
        world, bank = self._world, self._dice.choice(BANKS)
        world.note("break", bank)
        world.break_stream(bank)
        if self._dice.random() < 0.8:
            world.open_stream(bank)
