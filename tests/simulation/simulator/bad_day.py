"""The safety phase of a schedule: anything may go wrong, and no invariant may break.

Each schedule picks a theme, and its own rate for each event (swarm testing). This also finds bugs that only show
when an event hardly ever happens, or happens all the time.

Most events are single faults. A *story* chains several, where chance alone would need thousands of days to do so.
It only sets the scene: each of its steps can fail like any other, and it checks nothing itself.

Source: Groce et al., Swarm Testing (ISSTA 2012).
"""

from typing import NamedTuple

from tests.simulation.simulator.invariants import check_safety
from tests.simulation.simulator.network import BANKS, USERS
from tests.simulation.simulator.node_trouble import NodeTrouble
from tests.simulation.simulator.routine import Event, Routine
from tests.simulation.simulator.shell_trouble import ShellTrouble
from tests.simulation.simulator.world import World


class Theme(NamedTuple):
    """What a day is about: its number of steps, the weight of each kind of trouble, how many shells are used."""

    steps: int
    nodes: float
    shells: float
    users: int


_THEMES = (
    *[Theme(steps=40, nodes=1, shells=0, users=0)] * 14,
    *[Theme(steps=50, nodes=0.1, shells=6, users=1)] * 6,
    Theme(steps=100, nodes=1, shells=1.5, users=3),
    Theme(steps=200, nodes=1, shells=0.7, users=3),
)
"""Most days are short and about one thing, because a rare bug needs several faults to hit the same payment."""


class BadDay:
    """Picks all events of the day, and lets them happen one after another. Without a ``theme``, it picks one."""

    def __init__(self, world: World, theme: Theme | None = None) -> None:
        self._world = world
        dice = world.dice
        theme = self._theme = theme or dice.choice(_THEMES)
        world.network.lose = dice.choice([0, 0.02, 0.2])
        world.network.double = dice.choice([0, 0.05, 0.2, 0.5])
        world.network.rush = dice.choice([1, 1, 3])
        world.crash_rate = dice.choice([0, 0.01, 0.05])
        world.phase = self
        routine = Routine(world)
        nodes, shells = (
            NodeTrouble(world, routine),
            ShellTrouble(world, routine, USERS[: theme.users], self._go_on),
        )
        tables = (
            (1, routine.happenings()),
            (theme.nodes, nodes.happenings()),
            (theme.nodes * world.network.is_orderly, nodes.happenings_of_cuts()),
            (theme.shells, shells.happenings()),
        )
        weighted = [
            (event, share * weight * dice.choice(factors))
            for share, happenings in tables
            if share
            for weight, factors, event in happenings
        ]
        self._first = shells.save_some if theme.users else world.callers.want
        self._to_come = dice.choices(*zip(*weighted, strict=True), k=theme.steps)

    def pass_by(self) -> None:
        """Run the whole bad day. It begins with somebody who wants to pay, mostly with all banks connected."""
        world = self._world
        assert world.gateway is not None
        is_connected = world.dice.random() < 0.8
        for bank in BANKS:
            if is_connected:
                world.gateway.connect(bank, in_doubt=[])
            else:
                world.open_stream(bank)
        self._first()
        while self._to_come:
            self.play_on()
        world.crash_rate = 0.0

    def _go_on(self, *events: Event) -> None:
        """Replace the next events by these."""
        self._to_come[-len(events) :] = reversed(events)

    # -- the interface for those that wait (`Phase`) -----------------------------

    def play_on(self) -> None:
        """Let the next event happen."""
        if not self._to_come:
            return
        # Remove it first: the event may be a call, within which the schedule goes on.
        event = self._to_come.pop()
        if self._world.is_copied and len(self._to_come) == self._theme.steps // 2:
            # More checks would find next to nothing else: what is wrong on a disk mostly stays until the end.
            check_safety(self._world)
            self._world.copy_disks()
        event()

    def is_over(self) -> bool:
        """Return whether nothing more will happen."""
        return not self._to_come
