"""The liveness phase of a schedule: nothing goes wrong any more, and everything must finish."""

from tests.simulation.simulator.network import BANKS, GATEWAY, NODES
from tests.simulation.simulator.violation import Violation, demand
from tests.simulation.simulator.world import World

_STEPS = 3000
_PAUSE_MS = 10_000
"""A refused shell tries again after each pause, for as long as an earlier call may still arrive: five minutes."""


class Calm:
    """Stops all faults, starts the nodes that are down, and goes on until nothing is left to do."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._steps_left = _STEPS
        world.phase = self
        world.calm_since_ms = world.now_ms
        world.note("calm")
        world.network.calm_down()
        world.paused.clear()
        world.suspended.clear()

    def come_to_an_end(self) -> None:
        """Go on until everybody has an answer and nothing is in doubt; raises `Violation` if it takes too long."""
        world = self._world
        self._reconnect()
        while True:
            for shell in world.shells.values():
                shell.deliver()
            is_waiting = world.callers.insist()
            while world.network.bag:
                self.play_on()
            if not is_waiting and not any(bank and bank.ledger.holds for bank in world.banks.values()):
                self._take_last_cut()
                return
            self.play_on()

    def _reconnect(self) -> None:
        """Start the nodes that are down, and open the streams that are gone or may have lost a prepare or vote.

        On days whose disks were copied, open all: that compares the books of both sides once more.
        """
        world, gateway = self._world, self._world.gateway
        opens_all = gateway is not None and (world.is_copied or bool(gateway.coordinator.in_flight))
        for bank in BANKS:
            if world.process(bank) is None:
                world.start(bank)
            elif gateway is not None and (opens_all or not gateway.lines[bank].is_connected):
                world.open_stream(bank)
        if gateway is None:
            world.start(GATEWAY)

    def _take_last_cut(self) -> None:
        gateway = self._world.gateway
        if gateway is None or not self._world.network.is_orderly:
            return
        cuts = self._world.witness.cuts
        taken = cuts.taken
        gateway.begin_cut(retain_state=True)
        self._world.turn(GATEWAY)
        while self._world.network.bag:
            self.play_on()
        demand(cuts.taken > taken, "I10 a cut is taken when nothing fails", gateway.markers.pending_banks)

    def play_on(self) -> None:
        """Deliver everything in transit. If there is nothing, let time pass and banks inquire."""
        world = self._world
        self._steps_left -= 1
        if not self._steps_left:
            raise Violation(
                f"I10 everything comes to an end: not within {_STEPS} calm steps, {self._find_waiting()}"
            )
        messages = world.network.take_all()
        if messages:
            for message in messages:
                world.deliver(message)
            for node in NODES:
                if (process := world.process(node)) is not None and process.inbox:
                    world.turn(node)
            return
        for bank in world.banks.values():
            if bank is not None:
                bank.ask()
        world.now_ms += _PAUSE_MS
        world.turn(GATEWAY)

    def _find_waiting(self) -> dict[str, list]:
        """Return who is still waiting, and for what."""
        world = self._world
        return {
            "callers": world.callers.list_waiting(),
            "shells": [user for user, shell in world.shells.items() if shell.is_delivering],
            "banks": [(name, *key) for name, bank in world.banks.items() if bank for key in bank.ledger.holds],
        }

    def is_over(self) -> bool:
        """Return whether nothing more will happen. Never in calm: everybody waits until they have an answer."""
        return False
