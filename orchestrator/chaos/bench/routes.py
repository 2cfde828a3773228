"""Endless sequences of payer and payee accounts that are cheap to generate."""

import random
from collections.abc import Iterator, Sequence
from itertools import cycle, permutations

Route = tuple[str, str]


def draw_routes(payer: str, payees: int, banks: Sequence[str]) -> Iterator[Route]:
    """Yield (account of ``payer``, account of ``payee-<number>``) at two different banks, chosen at random."""
    lot = random.Random(payer)
    pairs = list(permutations(banks, 2))
    while True:
        payer_bank, payee_bank = pairs[int(lot.random() * len(pairs))]
        yield f"{payer}@{payer_bank}", f"payee-{int(lot.random() * payees)}@{payee_bank}"


def circle(user: str, banks: Sequence[str]) -> Iterator[Route]:
    """Yield payments around a user's own accounts; each receives what it pays, so none runs dry."""
    accounts = [f"{user}@{bank}" for bank in banks]
    return cycle(zip(accounts, [*accounts[1:], accounts[0]], strict=True))
