"""The events of schedules with real streams: queries that flush them, and streams that change at a bad moment."""

from tests.simulation.simulator.events import ALWAYS, SOMETIMES, BaseEvents, WeightedEvent
from tests.simulation.simulator.network import BANKS, GATEWAY
from tests.simulation.simulator.streams import Frame
from tests.simulation.simulator.world import World


class StreamFaults:
    """The events of streams in one world."""

    def __init__(self, world: World, base: BaseEvents) -> None:
        self._world = world
        self._rng = world.rngs["stream faults"]
        self._base = base

    def weighted_events(self) -> list[WeightedEvent]:
        """Return what may happen, and how often."""
        return [
            (3, ALWAYS, self._base.flush),
            (3, SOMETIMES, self._change_stream_during_commit),
            (2, SOMETIMES, self._queue_behind_barrier),
            (2, SOMETIMES, self._interrupt_pipeline),
            (4 * bool(self._world.replicas), SOMETIMES, self._prepare_behind_successor),
        ]

    def _start_payment(self, bank: str) -> None:
        self._base.deliver_in_order("receive", "receive_response")
        self._world.callers.request_from(bank)
        self._base.deliver_in_order("pay", "receive")

    def _deliver_from(self, bank: str) -> None:
        for message in [each for each in self._world.network.in_transit if each.sender == bank]:
            self._base.try_deliver(message)

    def _request_snapshot(self) -> None:
        if gateway := self._world.gateway:
            gateway.start_snapshot(retain_state=True)

    def _change_stream_during_commit(self) -> None:
        """Break or replace a stream while the gateway commits a decision for it."""
        world, base, bank = self._world, self._base, self._rng.choice(BANKS)
        world.trace("scenario: change stream during commit", bank)
        usual, world.suspension_rate = world.suspension_rate, 0
        self._start_payment(bank)
        for each in BANKS:
            self._deliver_from(each)
        world.suspension_rate = 1
        world.process_batch(GATEWAY)
        world.suspension_rate = 0
        if self._rng.random() < 0.5:
            self._request_snapshot()
        change = self._rng.choice(("break", "replace", "break and reopen"))
        if change != "replace":
            world.break_stream(bank)
        if change != "break":
            world.open_stream(bank)
            base.deliver_in_order("open")
            self._deliver_from(bank)
        world.suspension_rate = usual
        self._base.flush()

    def _queue_behind_barrier(self) -> None:
        """Have a bank vote and then fall behind, so that a barrier and a later decision wait in its stream."""
        world, base, bank = self._world, self._base, self._rng.choice(BANKS)
        world.trace("scenario: queue behind barrier", bank)
        self._start_payment(bank)
        self._deliver_from(bank)
        for _ in range(2):
            world.callers.request_from(bank)
            base.deliver_in_order("pay")
        self._request_snapshot()
        world.process_batch(GATEWAY)
        base.deliver_in_order("receive_response")

    def _interrupt_pipeline(self) -> None:
        """Send a bank several requests. Break or replace the stream once it has answered any number of them."""
        world, base, bank = self._world, self._base, self._rng.choice(BANKS)
        world.trace("scenario: interrupt pipeline", bank)
        self._start_payment(bank)
        for voter in BANKS:
            self._deliver_from(voter)
        for _ in range(self._rng.randrange(3, 6)):
            if self._rng.random() < 0.1:
                self._request_snapshot()
            world.callers.request_from(bank)
            base.deliver_in_order("pay")
        requests = [message for message in world.network.in_transit if message[1:3] == (bank, "receive")]
        for request in requests[: self._rng.randrange(len(requests) + 1)]:
            if base.try_deliver(request) and self._rng.random() < 0.7:
                world.process_batch(bank)
        if self._rng.random() < 0.7:
            world.break_stream(bank)
        world.open_stream(bank)

    def _prepare_behind_successor(self) -> None:
        """Have a deposed gateway send prepares, which banks read just as its successor's streams open."""
        world, base, gateway = self._world, self._base, self._world.gateway
        world.trace("scenario: prepare behind successor")
        base.deliver_in_order("receive", "receive_response")
        world.callers.request_from(self._rng.choice(BANKS))
        for message in [each for each in world.network.in_transit if each.kind == "pay"]:
            base.try_deliver(message)
        world.replicas[GATEWAY].elect()
        if gateway and gateway in world.list_deposed(GATEWAY):
            world.run(gateway)
        for message in [each for each in world.network.in_transit if each.to in BANKS]:
            if isinstance(message.body, Frame) and world.network.take(message):
                world.trace("deliver", *message)
                message.body.call.arrive(message)
        world.loop.run_ready()
