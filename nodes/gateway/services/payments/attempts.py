"""Finds what has become of the rows of a batch of deposits or withdrawals.

A decline is final for its payment ID, so a row needs a new ID for each attempt. The IDs form a `Series`: they
share their first 12 bytes, and end with the attempt's number. There are four kinds of series:

    the series of   is derived from                                and commits
    a row ID        that row ID alone                              at most once
    an account      the account, and the batch's kind and key      once for each of the account's rows
    a payout        the payout's ID, and the kind                  at most once
    a write-off     the row ID of its hand-in                      at most once

Earlier releases have used the same IDs, so the derivation must never change.
"""

from collections.abc import Collection, Iterable
from functools import partial
from itertools import batched
from operator import attrgetter

from interbank.file_registration import file_payment_id
from nodes.core.funding.payout_ids import first_payment_id
from nodes.core.funding.write_offs import first_write_off_id
from nodes.core.kinds import FUNDING
from nodes.core.models import BY_OPERATOR, PAYMENT_ID_BYTES, Decision, Kind
from nodes.core.validation import format_payment_id, parse_payment_id
from nodes.gateway.batch import ReadState
from nodes.gateway.engine import PaymentEngine
from nodes.storage.interface import GatewayStore

_PREFIX_BYTES = 12
_ROW_ID_FIRST_NUMBER = 0x1D1D0000
"""The number of the first attempt at a row ID, which makes the payment IDs of such rows recognizable."""
_SERIES_PER_READ = 250


class Series:
    """The payment IDs from ``first_id`` on, and the operators' decisions under them, once they are loaded.

    The decisions can have gaps, because a recovery may lose a decline and keep a later commit. They can be of any
    kind, because an operator may use any ID, for example for a freeze.
    """

    def __init__(self, first_id: str) -> None:
        self.first_id = parse_payment_id(first_id)
        self.prefix = prefix_of(self.first_id)
        self.last_id = self.prefix.ljust(PAYMENT_ID_BYTES, b"\xff")
        self.decisions: dict[bytes, Decision] = {}
        self._number = int.from_bytes(self.first_id[_PREFIX_BYTES:])

    @classmethod
    def of_row_id(cls, row_id: str) -> Series:
        """Return the series of a row ID."""
        return cls(file_payment_id("", row_id, _ROW_ID_FIRST_NUMBER))

    @classmethod
    def of_account(cls, account: str, kind: Kind, key: str) -> Series:
        """Return the series of an account's rows without row IDs. ``key`` is the batch's key, as a payment ID."""
        return cls(file_payment_id(account, f"{kind.name} {key}", 0))

    @classmethod
    def of_payout(cls, payout_id: str, kind: Kind = Kind.WITHDRAWAL) -> Series:
        """Return the series of a payout's withdrawal, or of the deposit that puts it back.

        The two share their prefix, so load them separately.
        """
        series = cls(format_payment_id(first_payment_id(payout_id, kind)))
        series.last_id = series.first_id[:-2] + b"\xff\xff"
        return series

    @classmethod
    def of_write_off(cls, row_id: str) -> Series:
        """Return the series of a hand-in's write-off. The two share their prefix, so load them separately."""
        series = cls(format_payment_id(first_write_off_id(cls.of_row_id(row_id).first_id)))
        series.last_id = series.first_id[:-2] + b"\xff\xff"
        return series

    def next_id(self) -> bytes:
        """Return the first ID that has no decision.

        No run passes an undecided ID, so concurrent runs choose the same one, and only one of them can commit it.
        """
        while (found := self.prefix + self._number.to_bytes(PAYMENT_ID_BYTES - _PREFIX_BYTES)) in self.decisions:
            self._number += 1
        return found

    def attempts(self) -> list[Decision]:
        """Return the deposits and the withdrawals, oldest first."""
        found = (decision for decision in self.decisions.values() if decision.transaction.kind in FUNDING)
        return sorted(found, key=attrgetter("sequence"))

    def outcome(self) -> Decision | None:
        """Return a row ID's committed deposit or withdrawal, else its latest decline, else None."""
        return max(self.attempts(), key=attrgetter("is_committed", "sequence"), default=None)


def prefix_of(payment_id: bytes) -> bytes:
    """Return the part of a payment ID that all IDs of its series share."""
    return payment_id[:_PREFIX_BYTES]


def has_row_id(payment_id: bytes) -> bool:
    """Return whether a payment ID looks like one from the series of a row ID."""
    return int.from_bytes(payment_id[_PREFIX_BYTES:]) >> 16 == _ROW_ID_FIRST_NUMBER >> 16


async def load_series(store: GatewayStore, series: Collection[Series]) -> None:
    """Add the recorded decisions to each of the distinct ``series``, with one index lookup for each."""
    by_prefix = {one.prefix: one for one in series}
    for decision in await store.decisions_between([(one.first_id, one.last_id) for one in series]):
        payment_id, initiator = decision.transaction.key
        if initiator == BY_OPERATOR:
            by_prefix[payment_id[:_PREFIX_BYTES]].decisions[payment_id] = decision


async def read_series(engine: PaymentEngine, series: Iterable[Series]) -> None:
    """Like `load_series`, for any number of series. Payments continue between the pages."""

    async def read(page: Collection[Series], state: ReadState) -> None:
        await load_series(state.store, page)

    for page in batched(series, _SERIES_PER_READ):
        await engine.read(partial(read, page))


async def load_outcomes(store: GatewayStore, row_ids: Iterable[str]) -> dict[str, Decision]:
    """Return the committed deposit or withdrawal of each row ID, or else its latest decline.

    A row ID that has neither is omitted. Pass a few hundred row IDs in one query or read.
    """
    series = {row_id: Series.of_row_id(row_id) for row_id in row_ids}
    await load_series(store, series.values())
    return {row_id: outcome for row_id, one in series.items() if (outcome := one.outcome())}
