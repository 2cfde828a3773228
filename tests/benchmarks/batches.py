"""The batches that every system receives, and the outcomes that it must return.

DBOS's environment imports this module too, so it imports nothing from the project.
"""

import random
from collections import deque
from collections.abc import Iterable, Iterator
from itertools import count, islice
from typing import NamedTuple
from uuid import uuid7

COMMITTED, DECLINED = "committed", "declined"
OVERDRAFT_MINOR = 10**14
"""The largest valid amount. No account can afford it after its first payment."""

Order = tuple[str, int, int, int]
"""A payment's ID, the index of the payer's bank, the number of the payee at the other bank, and the amount."""


class WrongOutcome(Exception):
    """A system has not answered its payments as it must."""


class Batch(NamedTuple):
    """The orders of one payer. ``commits`` and ``declines`` count those that are not repeats."""

    orders: list[Order]
    commits: int
    declines: int

    def check(self, outcomes: Iterable[tuple[str, str]]) -> None:
        """Raise `WrongOutcome` unless the pairs of ID and outcome, in any order, decline only the overdrafts."""
        expected = {key: DECLINED if amount == OVERDRAFT_MINOR else COMMITTED for key, _, _, amount in self.orders}
        for key, outcome in outcomes:
            if (right := expected.pop(key, "no further answer")) != outcome:
                raise WrongOutcome(f"payment {key}: expected {right}, but received {outcome}")
        if expected:
            raise WrongOutcome(f"{len(expected)} payments have no answer")


def make_batches(payer: int, payees: int, size: int) -> Iterator[Batch]:
    """Yield a payer's batches endlessly. Apart from their IDs, they depend only on the arguments.

    Of every 100 payments, one is an overdraft, and one repeats a committed or declined payment of an earlier
    batch. A size of 1 stands for single payments, which all commit.
    """
    fraction, positions, repeatable = random.Random(payer).random, count(), deque[Order]()
    while True:
        orders, remembered, declines, repeats = [], [], 0, 0
        for position in islice(positions, size):
            place = position % 100 if size > 1 else 0
            if place == 99 and repeatable:
                orders.append(repeatable.popleft())
                repeats += 1
                continue
            amount = OVERDRAFT_MINOR if place == 50 else 1
            orders.append((str(uuid7()), int(fraction() * 2), int(fraction() * payees), amount))
            if place in {49, 50}:
                remembered.append(orders[-1])
                declines += amount == OVERDRAFT_MINOR
        repeatable += remembered
        yield Batch(orders, size - declines - repeats, declines)
