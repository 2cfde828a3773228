"""What an auditor reads from each node, from its file or over the network: plain values, and streams of records.

Streams are read several times, so they are functions that start over on each call. They yield records in
pages of columns: a node has millions of records, and comparing, hashing and scanning whole columns costs
a fraction of what rows cost. Records altered by hand may hold anything, so numbers are kept as found,
not converted to enums.
"""

from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import Any, NamedTuple, Self

from nodes.core.hash_chain import Head, Heard
from nodes.core.heuristic import Resolution
from nodes.core.ledger import Account, Entry, Hold
from nodes.core.models import Contradiction, Decision, Outcome, Payment, PaymentKey
from nodes.core.recovery import Recovery

Row = tuple[Any, ...]
"""A record as stored in the node's table; its sequence comes first."""

Page = Sequence[Sequence[Any]]
"""One to a few thousand records, ordered by sequence: the columns of the node's table."""

RECORDS_PAGE = 4000
"""How many records a node returns at once; both requests and replies use this number."""

Pages = Callable[[], Iterator[Page]]
"""Starts over and yields all records."""


class Chain(NamedTuple):
    """A node's chain: its links, oldest first, and what they cover besides records, each with its link number."""

    links: Callable[[], Iterator[Head]]
    heard: Callable[[], Iterator[tuple[int, Heard]]]
    """Ordered by link. There is one per node every five seconds, too many in a year to hold in memory."""
    acts: Sequence[tuple[int, str]] = ()
    jumps: Mapping[int, int] = MappingProxyType({})
    """For each link of a recovery, the link that it follows."""

    def newest(self) -> Head | None:
        """Return the newest link, None if there is none. Reads the whole chain."""
        return next(iter(deque(self.links(), maxlen=1)), None)

    def with_acts(self, resolutions: Sequence[tuple[int, Resolution]], recoveries: Sequence[Recovery]) -> Self:
        """Return the chain with the operators' acts, each in its link."""
        acts = [(link, resolution.act) for link, resolution in resolutions]
        acts += [(recovery.link, recovery.act) for recovery in recoveries]
        return self._replace(acts=acts, jumps={recovery.link: recovery.follows for recovery in recoveries})


class GatewayRecords(NamedTuple):
    """The gateway's records: its decisions (`read_decision` parses a row), and more."""

    epoch: int
    decisions: Pages
    contradictions: Sequence[Contradiction]
    resolutions: Sequence[Resolution]
    chain: Chain
    recoveries: Sequence[Recovery] = ()
    faults: Sequence[str] = ()
    """What is wrong with the file that the records were read from."""


class BankRecords(NamedTuple):
    """A bank's records: its journal (`read_entry` parses a row), accounts and holds."""

    name: str
    accounts: Sequence[Account]
    holds: Sequence[Hold]
    entries: Pages
    chain: Chain
    faults: Sequence[str] = ()
    """What is wrong with the file that the records were read from."""


class Told(NamedTuple):
    """What a client was told about a payment: an outcome, or None if it was never sent or never accepted."""

    key: PaymentKey
    payer_account: str
    payee_account: str
    amount_minor: int
    currency: str
    outcome: Outcome | None


def read_decision(row: Row) -> Decision:
    """Parse a row of the gateway's table."""
    sequence, epoch, *payment, outcome, reason, created_at_us, decided_at_us = row
    return Decision(sequence, epoch, Payment(*payment), outcome, reason, created_at_us, decided_at_us)


def read_entry(row: Row) -> Entry:
    """Parse a row of a bank's table."""
    return Entry(*row[1:])


def read_payments(page: Page) -> list[Entry]:
    """Parse a page of a bank's table, without the openings of accounts."""
    return [read_entry(row) for row in zip(*page, strict=True) if row[1] is not None]
