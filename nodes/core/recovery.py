"""An operator's act that lets a node serve again after its records were lost or replaced by an old copy.

It has a link of its own in the gateway's chain, and gives up what others had heard of that node's old chain.

After a recovery of the gateway (`nodes.recovery.rebuilding`), that link's number is above all that banks have
heard of; from there on they hear of the new chain. After a recovery of a bank (`nodes.recovery.replaying`), the
same link records the head of the bank's new chain: the gateway trusts the bank again on an operator's word,
never on the bank's own.
"""

import json
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from nodes.core.hash_chain import Heard

GATEWAY = "gateway"
"""The name of the gateway's own chain; no bank has this name."""

RECORDS_LOST = "nothing: the gateway's records of it were lost"
"""What the gateway has on record of a transaction that only an operator can settle (`nodes.core.heuristic`)."""


class Recovery(NamedTuple):
    """Link ``link`` of the gateway's chain follows link ``follows``.

    ``node`` is the one whose records were rebuilt. ``heads`` are the heads heard of the old chain, as written by
    `write_heads`: of the gateway's by each bank, or of a bank's by the gateway, under the bank's name.
    """

    link: int
    follows: int
    who: str
    why: str
    at_us: int
    heads: str
    node: str = GATEWAY

    @property
    def act(self) -> str:
        """The text that the gateway's chain covers."""
        # Recoveries of the gateway omit the name: the format dates from when there were no others.
        return json.dumps(["recover", *(self[:-1] if self.node == GATEWAY else self)])

    @property
    def what(self) -> str:
        """Say what was rebuilt, and from what."""
        if self.node == GATEWAY:
            return "the gateway's records were rebuilt from the banks' books"
        return f"{self.node}'s books were rebuilt from the gateway's decisions"

    def given_up(self) -> dict[str, Heard]:
        """Return the head that each bank had heard."""
        return {node: Heard(node, number, bytes.fromhex(hash_)) for node, number, hash_ in json.loads(self.heads)}

    def explain(self, bank: str, told: Heard) -> str:
        """Describe how a head that ``bank`` heard earlier differs from what was given up; empty if it does not."""
        given_up = self.given_up().get(bank)
        if given_up is not None and (told.number < given_up.number or told.hash == given_up.hash):
            return ""
        return f"{bank} has heard of link {told.number}, which the recovery by {self.who} did not give up"


def find_last(recoveries: Sequence[Recovery]) -> Recovery | None:
    """Return the newest recovery of the gateway's records, or None; ``recoveries`` are ordered oldest first."""
    return next((each for each in reversed(recoveries) if each.node == GATEWAY), None)


def write_heads(heads: Iterable[Heard]) -> str:
    """Write the heads heard, by bank, as one line of text."""
    return json.dumps([[node, number, hash_.hex()] for node, number, hash_ in sorted(heads)])
