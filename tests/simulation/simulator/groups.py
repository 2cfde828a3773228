"""The events of schedules with payment groups, whose callers retry with the same or with other legs."""

from msgspec.structs import replace

from interbank.group_ids import list_leg_ids
from nodes.core.limits import UserLimits
from nodes.core.models import Transaction
from tests.simulation.simulator.events import ALWAYS, SOMETIMES, BaseEvents, WeightedEvent
from tests.simulation.simulator.gateway import Call, Gateway
from tests.simulation.simulator.group_checks import LEGS_MAX
from tests.simulation.simulator.network import BANKS, CALLERS, GATEWAY, USERS
lazy from tests.simulation.simulator.world import World

_AMOUNTS_MINOR = 1, 1, 20, 50, 50, 120, 250


class GroupEvents:
    """Most groups come from one account, so that they race for its money and its limits."""

    def __init__(self, world: World, base: BaseEvents) -> None:
        self._world, self._base = world, base
        self._rng = world.rngs["groups"]
        self._payer = USERS[0], self._rng.choice(BANKS)
        self._sent: list[Call] = []

    def weighted_events(self) -> list[WeightedEvent]:
        """Return what may happen, and how often."""
        return [
            (8, ALWAYS, self.request),
            (4, ALWAYS, self._retry),
            (1, SOMETIMES, self._pay_alone),
            (3, SOMETIMES, self._keep_one_bank_waiting),
            (3 * self._world.is_mixed, SOMETIMES, self._close_window_before_the_votes),
        ]

    def request(self) -> None:
        """Request a group. Its key may be that of a single payment, or of another group."""
        rng = self._rng
        key_id = bytes(16) if rng.random() < 0.1 else len(self._sent).to_bytes(15) + b"g"
        payer = self._payer if rng.random() < 0.8 else (rng.choice(USERS), rng.choice(BANKS))
        self._send(key_id, [self._draw_leg(payer) for _ in range(rng.randint(2, LEGS_MAX))])

    def _draw_leg(self, payer: tuple[str, str]) -> Transaction:
        rng = self._rng
        payee = rng.choice([(user, bank) for user in USERS for bank in BANKS if (user, bank) != payer])
        if rng.random() < 0.04:
            payee = rng.choice([("nobody", payee[1]), (payee[0], "NOWHERE")])
        return Transaction(b"", *payer, *payee, rng.choice(_AMOUNTS_MINOR), "INR", "")

    def _send(self, key_id: bytes, legs: list[Transaction]) -> None:
        ids = list_leg_ids(key_id, len(legs))
        named = tuple(replace(leg, payment_id=leg_id) for leg, leg_id in zip(legs, ids, strict=True))
        self._sent.append(call := Call(CALLERS, 0, named[0], named, (key_id, named[0].payer)))
        self._world.callers.submit_group(call)

    def _retry(self) -> None:
        if self._sent:
            call = self._rng.choice(self._sent[-3:])
            legs, changed = list(call.legs), replace(call.legs[-1], amount_minor=2)
            others = [legs[:-1], [*legs, changed], [*legs[:-1], changed], legs[::-1]]
            legs = self._rng.choice([legs] * 6 + [other for other in others if 2 <= len(other) <= LEGS_MAX])
            assert call.group_key is not None
            self._send(call.group_key[0], legs)

    def _pay_alone(self) -> None:
        """Send one leg as a single payment, under its own ID or under the key of its group."""
        if self._sent:
            call = self._rng.choice(self._sent[-3:])
            assert call.group_key is not None
            leg = self._rng.choice(call.legs)
            self._world.callers.send(self._rng.choice([leg, replace(leg, payment_id=call.group_key[0])]))

    def _keep_one_bank_waiting(self) -> None:
        """Let some legs get all their votes, while one bank has yet to hear of the others."""
        self._world.trace("scenario: keep one bank waiting")
        self.request()
        slow = self._rng.choice(BANKS)
        for _ in range(3):
            self._base.deliver_in_order(except_to=slow)

    def _close_window_before_the_votes(self) -> None:
        """Start a group on its bank's credit of the open window, and close that window."""
        world, (user, bank) = self._world, self._payer
        world.trace("scenario: close window before the votes")
        world.limits = {user: UserLimits(self._rng.choice((None, 100)))}, {bank: 0}
        other = self._rng.choice([name for name in BANKS if name != bank])
        world.callers.submit(Transaction(world.callers.new_id(), USERS[1], other, user, bank, 120, "INR", ""))
        for operate in (Gateway.reload_limits, Gateway.close_window):
            for _ in range(4 * (operate is Gateway.reload_limits)):
                self._base.deliver_in_order()
            if gateway := world.gateway:
                operate(gateway)
                world.process_batch(GATEWAY)
            if operate is Gateway.reload_limits:
                self.request()
                self._base.deliver_in_order("pay")
