"""Finds the rows of a payment file that the user has already paid, for example in an earlier version of the file.

A row *repeats* a payment of its user that has the same payee and amount, if one of these lines applies:

    the payment is   and
    ---------------  ----------------------------------------------------------------------------------------
    recent           one of the two has no end-to-end ID, or both have the same, or a spreadsheet may have
                     turned one into the other, as `2027-01` into `Jan 27`
    recent           the file is a *copy*: a recent file has the same payments, apart from their IDs and order
    recent           has the same memo, and was not made before the row's execution date, because a program
                     that exports a pain.001 file again may give every row a new ID
    of any age       has the same end-to-end ID and the same memo
    of any age       has lost both in a recovery, and no equal payment has followed it, and the row has an ID

The case of an ID does not count, and the index of IDs therefore cannot find the payments.
Rows arrive as hashes, so that a large file needs few calls, each of which searches the user's payments.
"""

import re
import time
from collections.abc import Iterator
from datetime import date, datetime, tzinfo
from functools import partial
from itertools import zip_longest
from typing import NamedTuple

from msgspec.structs import replace

from interbank.file_registration import hash_memo, hash_payment, hash_transfer, is_end_to_end_id
from interbank.v1 import file_pb2 as pb
from nodes.core.funding.batches import SAVED_DATE, ZERO_DECIMALS
from nodes.core.models import LOST_MEMO, Decision, Kind, Transaction
from nodes.gateway.batch import GatewayState, ReadState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.services.payments.file_rows import find_decided, has_unpaid, ids_of, row_key
from nodes.gateway.services.payments.search import SCAN_S
from nodes.storage.copy import pages
from nodes.storage.search import terms
from nodes.storage.search.reader import Found, search

RECENT_DAYS = 5
"""Longer than a weekend with two holidays, and shorter than the week between two wages."""
RECENT_US = RECENT_DAYS * 24 * 3600 * 1_000_000
_WHOLE_NUMBER = re.compile(r"([0-9]+)([.,]0+)?")
_TYPED_DATE = re.compile(r"[0-9]{4}[/-][0-9]{1,2}([/-][0-9]{1,2})?|[0-9]{1,2}[/-]([0-9]{1,2}|[0-9]{4})")
"""An ID that a spreadsheet turns into a `SAVED_DATE`."""
_PADDED_DIGITS_MAX = 15
_STEP_ROWS, _SUCCESSOR_ROWS = 500, 10
_POSITION_BYTES = 4
"""The payment IDs of one file differ only in this many bytes at their end."""

_Trait = tuple[str, int, int]
"""Something that a row has in common with the payments that it repeats: a label, and up to two hashes."""


class Repeats(NamedTuple):
    """The earlier payments that rows repeat, by the position of the row in its file."""

    earlier: dict[int, Decision]
    resume_at: int
    """The newest sequence number that has not been examined, or 0 if the search is complete."""
    has_others: bool
    """Whether the search has met any payment of the user that does not belong to the file."""


class RowCheck:
    """Compares the rows of one request with the user's payments. Those since ``since_us`` are recent."""

    def __init__(
        self,
        engine: PaymentEngine,
        user: str,
        request: pb.RegisterFileRequest,
        since_us: int,
        time_zone: tzinfo,
        *,
        is_copy: bool,
    ) -> None:
        self._engine, self._user, self._request, self._is_copy = engine, user, request, is_copy
        self._since_us, self._time_zone = since_us, time_zone
        self._ids = ids_of(user, request)
        self._own_prefix = row_key(self._ids, 0)[0][:-_POSITION_BYTES]
        self._transfers = {row.transfer_hash for row in request.rows}
        self._digests = set(request.payment_hashes) - {0}
        self._typed_dates = [*filter(_TYPED_DATE.fullmatch, request.end_to_end_ids)]
        self._saved_dates = [*filter(_is_saved_date, request.end_to_end_ids)]
        self._by_folded_id = {text.casefold(): text for text in request.end_to_end_ids}

    async def look_in_flight(self) -> tuple[bool, int]:
        """Return whether an unpaid row may repeat a payment in flight, and the newest decision at that moment."""

        async def read(state: GatewayState) -> tuple[list[Transaction], int]:
            attempts = state.coordinator.in_flight.values()
            return [it.transaction for it in attempts if self._counts(it.transaction)], state.last_sequence

        payments, newest = await self._engine.query(read)
        traits = {trait for payment in payments for trait in self._traits_of(payment, is_recent=True)}
        rows = self._list_rows() if traits else ()
        positions = [position for position, own, _ in rows if not traits.isdisjoint(own)]
        return await has_unpaid(self._engine, self._ids, positions), newest

    async def has_others_in_doubt(self) -> bool:
        """Return whether an operator has yet to resolve a transaction of the user that is no row of this file.

        The gateway has lost its payee and its amount, so any row may repeat it.
        """

        async def read(state: GatewayState) -> bool:
            attempts = state.coordinator.unresolved - state.coordinator.resolved.keys()
            return any(
                it.initiator == self._user and not it.payment_id.startswith(self._own_prefix) for it in attempts
            )

        return await self._engine.query(read)

    async def find_repeats(self, newest: int, checked: int) -> Repeats:
        """Examine the decisions from ``newest`` back to those that are ``checked``, for as long as one call may.

        A row that has its own outcome is no repeat, because sending that row again pays nothing.
        """
        latest: dict[_Trait, Decision] = {}
        query, rest = self._select(terms.by_payers([self._user])), range(newest, checked, -1)
        if not (self._digests and self._request.rows):
            query = replace(query, decided_from_us=self._since_us)
        stop_s, has_others = time.monotonic() + SCAN_S, False
        while rest and (rest.start == newest or time.monotonic() < stop_s):
            decisions, rest = await self._engine.read(partial(_search, query, rest, _STEP_ROWS))
            for decision in (decision for decision in decisions if self._counts(decision.transaction)):
                has_others = True
                is_recent = decision.decided_at_us >= self._since_us
                for trait in self._traits_of(decision.transaction, is_recent=is_recent):
                    if trait not in latest and not (trait[0] == "rescued" and await self._has_successor(decision)):
                        latest[trait] = decision
        earlier: dict[int, Decision] = {}
        for position, traits, due in self._list_rows() if latest else ():
            for trait in filter(latest.__contains__, traits):
                if trait[0] != "memo" or self._day_of(latest[trait]).isoformat() >= due:
                    earlier.setdefault(position, latest[trait])
        for page in pages(list(earlier)):
            for position in await find_decided(self._engine, self._ids, page):
                del earlier[position]
        return Repeats(earlier, rest.start if rest else 0, has_others)

    async def _has_successor(self, decision: Decision) -> bool:
        """Return whether the user has since paid the same amount to the same payee, as in her next payroll."""
        payment, rest = decision.transaction, range(self._engine.coordinator.last_sequence, decision.sequence, -1)
        payee = terms.by_counterparty(self._user, payment.payee, payment.payee_bank)
        query = self._select(payee, terms.by_amount(payment.amount_minor, ""))
        while rest:
            decisions, rest = await self._engine.read(partial(_search, query, rest, _SUCCESSOR_ROWS))
            later = (found.transaction for found in decisions if self._counts(found.transaction))
            if _hash_transfer(payment) in map(_hash_transfer, later):
                return True
        return False

    def _counts(self, payment: Transaction) -> bool:
        is_of_user = payment.payer == self._user and payment.kind is Kind.PAYMENT
        return is_of_user and not payment.payment_id.startswith(self._own_prefix)

    def _list_rows(self) -> Iterator[tuple[int, list[_Trait], str]]:
        """Yield each row's position, its traits, and its execution date."""
        pairs = zip_longest(self._request.payment_hashes, self._request.rows)
        for position, (digest, row) in enumerate(pairs, self._request.first_position):
            traits = [("id", digest, 0)] if digest else []
            if row is not None:
                transfer, memo = row.transfer_hash, row.memo_hash
                if digest:
                    traits += ("id and memo", digest, memo), ("no id", transfer, 0), ("rescued", transfer, 0)
                if self._is_copy or not digest:
                    traits.append(("any", transfer, 0))
                if row.execution_date:
                    traits.append(("memo", transfer, memo))
            yield position, traits, "" if row is None else row.execution_date

    def _traits_of(self, payment: Transaction, *, is_recent: bool) -> Iterator[_Trait]:
        payee, transfer = f"{payment.payee}@{payment.payee_bank}", _hash_transfer(payment)
        if self._transfers and transfer not in self._transfers:
            return
        memo, has_id = hash_memo(payment.memo, payment.creditor_reference), is_end_to_end_id(payment.end_to_end_id)
        if is_recent:
            yield from (("any", transfer, 0), ("memo", transfer, memo))
            if not has_id:
                yield "no id", transfer, 0
            for text in self._list_conversions(payment.end_to_end_id):
                if (digest := hash_payment(payee, payment.amount_minor, text)) in self._digests:
                    yield "id", digest, 0
        elif payment.memo == LOST_MEMO:
            yield "rescued", transfer, 0
        for spelling in self._list_spellings(payment.end_to_end_id) if has_id else ():
            if (digest := hash_payment(payee, payment.amount_minor, spelling)) in self._digests:
                yield "id and memo", digest, memo
                if is_recent:
                    yield "id", digest, 0

    def _list_spellings(self, end_to_end_id: str) -> set[str]:
        """Return how the file may write an ID: in another case, or with 7, 007 and 7.0 as one number."""
        if number := _WHOLE_NUMBER.fullmatch(end_to_end_id):
            digits = number[1].lstrip("0") or "0"
            padded = (digits.zfill(width) for width in range(len(digits), _PADDED_DIGITS_MAX + 1))
            return {end_to_end_id, *padded, *(digits + decimals for decimals in ZERO_DECIMALS)}
        # A large file sends only the hashes of its IDs.
        named = self._by_folded_id.get(end_to_end_id.casefold(), end_to_end_id)
        return {end_to_end_id, named, end_to_end_id.upper(), end_to_end_id.lower()}

    def _list_conversions(self, end_to_end_id: str) -> list[str]:
        """Return the file's IDs that a spreadsheet may have made of an ID, or that it may have turned into it."""
        if self._saved_dates and _TYPED_DATE.fullmatch(end_to_end_id):
            return self._saved_dates
        return self._typed_dates if self._typed_dates and _is_saved_date(end_to_end_id) else []

    def _select(self, *clauses: terms.Clause) -> terms.Query:
        categories = terms.categories_where(lambda it: it.is_committed and it.kind is Kind.PAYMENT)
        return terms.Query(clauses, categories, self._user)

    def _day_of(self, decision: Decision) -> date:
        return datetime.fromtimestamp(decision.decided_at_us // 1_000_000, self._time_zone).date()


def _is_saved_date(end_to_end_id: str) -> bool:
    return SAVED_DATE.fullmatch(end_to_end_id.casefold().replace(" ", "")) is not None


def _hash_transfer(payment: Transaction) -> int:
    return hash_transfer(f"{payment.payee}@{payment.payee_bank}", payment.amount_minor)


async def _search(query: terms.Query, sequences: range, limit: int, state: ReadState) -> Found:
    newest = min(sequences.start, state.last_sequence)
    return await search(state.store, query, range(newest, sequences.stop, -1), limit)
