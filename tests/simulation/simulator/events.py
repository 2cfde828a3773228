"""The events of every schedule: messages arrive, nodes start and process batches, time passes."""

from collections.abc import Callable, Sequence

from interbank.outbox import EXPIRES_AFTER_S
from tests.simulation.simulator.gateway import TIMEOUT_MS
from tests.simulation.simulator.network import BANKS, NODES, Message
from tests.simulation.simulator.streams import StreamConnection
from tests.simulation.simulator.world import World

Event = Callable[[], None]
WeightedEvent = tuple[float, Sequence[float], Event]
"""(weight, factors of which each schedule picks one, event)."""

ALWAYS = 0.5, 1, 2
SOMETIMES = 0, 0, 1, 2
"""Half of the schedules omit such an event."""


class BaseEvents:
    """The ordinary events, and the steps from which fault scenarios are built."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = world.rngs["ordinary events"]

    def weighted_events(self) -> list[WeightedEvent]:
        """Return what may happen, and how often."""
        return [
            (30, ALWAYS, self._deliver_any),
            (12, ALWAYS, self._process_any),
            (4, SOMETIMES, self.deliver_in_order),
            (0.5, SOMETIMES, self.deliver_as_batches),
            (2, ALWAYS, self._advance_clock),
            (6, ALWAYS, self._start_any),
        ]

    def _deliver_any(self) -> None:
        """Deliver a message. Half of the time its receiver processes it at once; otherwise it stays queued."""
        message = self._world.network.take_any()
        if message is not None:
            self._world.deliver(message)
            if message.to in NODES and self._rng.random() < 0.5:
                self._world.process_batch(message.to)

    def _process_any(self) -> None:
        if busy := self._world.list_busy():
            self._world.process_batch(self._rng.choice(busy))

    def _advance_clock(self) -> None:
        self._world.advance_clock(self._rng.choice((1, 500, TIMEOUT_MS - 2, TIMEOUT_MS, 2500)))

    def _start_any(self) -> None:
        down = [node for node in NODES if self._world.process(node) is None]
        if down:
            self._world.start(self._rng.choice(down))

    # -- steps ------------------------------------------------------------------

    def deliver_in_order(self, *kinds: str, except_to: str = "") -> None:
        """Deliver the messages in transit in order, each as a batch of its own.

        With ``kinds``, deliver only those, one kind after the other. Messages for ``except_to`` stay in transit.
        """
        world = self._world
        for kind in kinds or ("",):
            for message in [
                each for each in world.network.in_transit if kind in ("", each.kind) and each.to != except_to
            ]:
                if self.try_deliver(message) and message.to in NODES:
                    world.process_batch(message.to)

    def deliver_as_batches(self) -> None:
        """Deliver all messages in transit before any node processes them, which makes large batches."""
        world = self._world
        for message in list(world.network.in_transit):
            self.try_deliver(message)
        for node in NODES:
            world.process_batch(node)

    def try_deliver(self, message: Message) -> bool:
        """Deliver a message if it is still in transit and nothing holds it up; return whether it arrived."""
        is_connected = self._world.network.take(message)
        if is_connected:
            self._world.deliver(message)
        return is_connected

    def skip_days(self) -> None:
        """Let half of the time pass for which a payment may wait in an outbox, or a little more than all of it."""
        self._world.advance_clock(self._rng.choice((EXPIRES_AFTER_S * 500, EXPIRES_AFTER_S * 1000 + 1000)))

    def kill(self, node: str) -> None:
        """Kill a node, unless it is down."""
        if self._world.process(node) is not None:
            self._world.kill(node)

    def restart(self, node: str) -> None:
        """Kill a node, then start and reconnect it before anything else happens."""
        self.kill(node)
        self._world.start(node)
        self.deliver_in_order("open", "receive_opening")

    def settle(self) -> None:
        """Start the nodes that have no leader, and complete the handshakes."""
        for node in NODES:
            if self._world.process(node) is None:
                self._world.start(node)
        for bank in BANKS:
            if (gateway := self._world.gateway) and not gateway.connections[bank].is_connected:
                self._world.open_stream(bank)
        for _ in range(2):
            self.deliver_in_order("open", "receive_opening")
            for node in self._world.list_busy():
                self._world.process_batch(node)

    def flush(self) -> None:
        """Flush the real streams, as a query of the banks does."""
        world = self._world
        world.trace("flush")
        for connection in world.gateway.connections.values() if world.gateway else ():
            assert isinstance(connection, StreamConnection)
            world.loop.create_task(connection.check_flush())
        world.loop.run_ready()

    def break_stream(self) -> None:
        """Break a bank's stream: messages in transit are lost, and the gateway notices."""
        world, bank = self._world, self._rng.choice(BANKS)
        world.trace("break", bank)
        world.break_stream(bank)
        if self._rng.random() < 0.8:
            world.open_stream(bank)
