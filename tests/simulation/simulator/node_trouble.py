"""What goes wrong with gateway, banks and the links between them, while callers pay and repeat payments."""

from nodes.core import authorization as authority
from nodes.core.authorization import PayerAuthorization
from nodes.core.models import Prepare
from tests.simulation.simulator.bank import LOGIN_ENDS_US
from tests.simulation.simulator.gateway import TIMEOUT_MS
from tests.simulation.simulator.network import BANKS, GATEWAY, NODES, USERS
from tests.simulation.simulator.routine import ALWAYS, SOMETIMES, Happening, Routine
from tests.simulation.simulator.world import World


class NodeTrouble:
    """The events of nodes in one world."""

    def __init__(self, world: World, routine: Routine) -> None:
        self._world = world
        self._dice = world.dice
        self._routine = routine

    def happenings(self) -> list[Happening]:
        """Return what may happen, and how often."""
        world, routine, choice = self._world, self._routine, self._dice.choice
        return [
            (6, ALWAYS, world.callers.want),
            (6, ALWAYS, world.callers.ask_again),
            (5, SOMETIMES, self._deliver_old),
            (3, ALWAYS, lambda: self._ask(choice(BANKS))),
            (1, ALWAYS, lambda: world.open_stream(choice(BANKS))),
            (0.7, SOMETIMES, lambda: routine.kill(choice(NODES))),
            (0.5, SOMETIMES, lambda: routine.kill(GATEWAY)),
            (0.7, SOMETIMES, lambda: routine.restart(GATEWAY)),
            (0.5, SOMETIMES, routine.break_stream),
            (1, SOMETIMES, self._cut_off_or_heal),
            (1, SOMETIMES, self._pause_or_resume),
            (0.5, SOMETIMES, self._ask_for_what_nobody_ordered),
            (0.1, SOMETIMES, routine.let_days_pass),
            (0.7, SOMETIMES, self._begin_again_in_next_epoch),
            (0.3, SOMETIMES, self._hold_three),
            (0.1, SOMETIMES, self._end_some_of_five),
            (0.1, SOMETIMES, self._reconnect_between_payments),
        ]

    def happenings_of_cuts(self) -> list[Happening]:
        """Return what may happen as well where streams keep their order."""
        return [
            (6, ALWAYS, self._take_cut),
            (1.5, SOMETIMES, self._ask_past_markers),
            (1, SOMETIMES, self._open_streams_among_votes),
        ]

    # -- single events ----------------------------------------------------------

    def _deliver_old(self) -> None:
        """Deliver a message again that arrived before, however long ago."""
        old, dice = self._world.network.delivered, self._dice
        if old:
            self._world.deliver(old[min(dice.randrange(len(old)), dice.randrange(len(old)))])

    def _ask(self, name: str) -> None:
        bank = self._world.banks[name]
        if bank is not None and name not in self._world.paused:
            self._world.note("ask", name)
            bank.ask()

    def _cut_off_or_heal(self) -> None:
        bank = self._choose_among(self._world.network.cut_off, BANKS)
        self._world.note("cut off or heal", bank)
        self._world.network.cut_off ^= {bank}

    def _pause_or_resume(self) -> None:
        """Stop a node as SIGSTOP does, or resume it. It receives messages but does nothing, past every timeout."""
        node = self._choose_among(self._world.paused, NODES)
        self._world.note("pause or resume", node)
        self._world.paused ^= {node}

    def _choose_among(self, troubled: set[str], nodes: tuple[str, ...]) -> str:
        """Pick a node, mostly one that is in trouble already, so that its trouble ends."""
        is_to_pass = troubled and self._dice.random() < 0.7
        return self._dice.choice(sorted(troubled) if is_to_pass else nodes)

    def _ask_for_what_nobody_ordered(self) -> None:
        """Simulate a rogue gateway, which asks a bank for a payment that its payer did not order.

        The login belongs to somebody else, has not begun or has ended; or any one field of the payment is
        different.
        """
        world, dice = self._world, self._dice
        (bank, other_bank), (payer, other) = dice.sample(BANKS, 2), dice.sample(USERS, 2)
        fields = dice.randbytes(16), payer, bank, other, bank, 1, "INR"
        others = dice.randbytes(16), other, other_bank, payer, other_bank, 2, "USD"
        at, now_us = dice.randrange(len(fields)), world.now_ms * 1000
        another = (*fields[:at], others[at], *fields[at + 1 :])
        wrong = (
            (other, fields, now_us),
            (payer, fields, -1),
            (payer, fields, LOGIN_ENDS_US + 1),
            (payer, another, now_us),
        )
        login, ordered, accepted_at_us = dice.choice(wrong)
        order = PayerAuthorization(login, authority.fingerprint(ordered), accepted_at_us)
        epoch = world.gateway.coordinator.epoch if world.gateway else 1
        prepare = Prepare(*fields[:2], epoch, *fields[2:], order)
        world.witness.not_ordered.add(prepare[:3])
        world.network.send(GATEWAY, bank, "receive", (epoch, ([prepare], [], None, None)))

    def _take_cut(self) -> None:
        """Request a cut. Sometimes this replaces an unfinished one, as if that had taken too long."""
        gateway = self._world.gateway
        if gateway is not None and (not gateway.is_cutting or self._dice.random() < 0.2):
            retain_state = self._dice.random() < 0.5
            self._world.note("want a cut", retain_state)
            gateway.begin_cut(retain_state=retain_state)

    # -- stories ----------------------------------------------------------------

    def _begin_again_in_next_epoch(self) -> None:
        """Restart the gateway while banks hold money and inquire, and begin again, perhaps with another body."""
        world, routine = self._world, self._routine
        world.note("story: begin again in next epoch")
        routine.go_well("pay", "receive")
        self._ask(self._dice.choice(BANKS))
        for _ in range(self._dice.choice((1, 1, 2))):
            routine.restart(GATEWAY)
        world.callers.ask_again()
        world.callers.insist()
        routine.go_well("pay")
        world.let_time_pass(self._dice.choice((0, TIMEOUT_MS)))
        if self._dice.random() < 0.3:
            # The second attempt may end, and then the banks hear of the first once more.
            earlier = [message for message in world.network.delivered if message.kind == "receive"]
            routine.go_well(*("receive", "hear", "receive")[: self._dice.choice((1, 3))])
            for message in earlier[-2:]:
                world.deliver(message)
                world.turn(message.to)

    def _hold_three(self) -> None:
        """Let one bank promise three payments, one after another. In between some may end, or it may restart."""
        world, routine, bank = self._world, self._routine, self._dice.choice(BANKS)
        world.note("story: hold three", bank)
        # Sometimes the third is too much for the account.
        payers, amount_minor = self._dice.choice([(USERS, 1), (USERS, 1), (USERS[:1], 120)])
        for _ in range(3):
            world.callers.want_from(bank, payers, amount_minor)
            routine.go_well("pay", "receive")
            world.now_ms += 1
            if (fate := self._dice.random()) < 0.2:
                routine.go_well("hear")
            elif fate < 0.4:
                routine.restart(bank)

    def _end_some_of_five(self) -> None:
        """Let one bank promise five payments. If another is then cut off, all that do not need it end together."""
        world, routine, bank = self._world, self._routine, self._dice.choice(BANKS)
        world.note("story: end some of five", bank)
        for _ in range(5):
            world.callers.want_from(bank)
        routine.gather()
        routine.gather()
        self._cut_off_or_heal()
        routine.gather()
        routine.gather()

    def _reconnect_between_payments(self) -> None:
        """Replace a bank's stream while its vote is due, in the very turn in which its next payment begins."""
        world, bank = self._world, self._dice.choice(BANKS)
        world.note("story: reconnect between payments", bank)
        world.callers.want_from(bank)
        self._routine.go_well("pay")
        world.callers.want_from(bank)
        world.open_stream(bank)
        self._routine.go_well("open")
        self._routine.gather()

    def _ask_past_markers(self) -> None:
        """Let votes be counted while a bank's marker is in transit, and let that bank inquire about its holds."""
        world, routine, bank = self._world, self._routine, self._dice.choice(BANKS)
        world.note("story: ask past markers", bank)
        world.callers.want_from(bank)
        routine.go_well("pay", "receive")
        self._take_cut()
        world.turn(GATEWAY)
        if self._dice.random() < 0.5:
            routine.go_well("receive", but_to=bank)
        routine.go_well("hear")
        for _ in range(3):
            self._ask(bank)
        routine.go_well("inquire", "receive_decisions")

    def _open_streams_among_votes(self) -> None:
        """Renew all streams while payments begin: some open in the turn in which others vote. Then take a cut."""
        self._world.note("story: open streams among votes")
        for bank in BANKS:
            self._world.open_stream(bank)
        self._world.callers.want()
        self._routine.go_well("pay")
        self._routine.gather()
        self._routine.gather()
        self._take_cut()
