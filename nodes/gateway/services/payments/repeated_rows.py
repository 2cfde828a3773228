"""Finds the rows of a payment file that the user has already paid, for example in an earlier version of the file.

A row *repeats* a payment of its user that has the same payee and amount, if one of these lines applies:

    the payment is   and
    ---------------  ----------------------------------------------------------------------------------------
    recent           one of the two has no end-to-end ID, or both have the same in any case of letters, or a
                     spreadsheet may have turned one into the other, as `2027-01` into `Jan 27`
    recent           has the same memo, and was not made before the row's execution date, because a program
                     that exports a pain.001 file again may give every row a new ID
    of any age       has the same end-to-end ID and the same memo

Rows arrive as hashes, so that a large file needs few calls, each of which searches the user's payments.
"""

import re
import time
from collections.abc import Iterable, Iterator
from datetime import date, datetime, tzinfo
from functools import partial
from itertools import chain, zip_longest
from typing import NamedTuple

from msgspec.structs import replace

from interbank.file_registration import file_payment_id, hash_memo, hash_payment, hash_transfer, is_end_to_end_id
from interbank.v1 import file_pb2 as pb
from nodes.core.closed_loop.batches import SAVED_DATE, ZERO_DECIMALS
from nodes.core.models import Decision, IdempotencyKey, Kind, Transaction
from nodes.core.validation import parse_payment_id
from nodes.gateway.batch import GatewayState, ReadState
from nodes.gateway.engine import PaymentEngine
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
_ID_LENGTH_MAX = 35
_LOOKUPS_MAX = 1000
"""Each spelling costs a lookup in each node of the index that a search visits."""
_STEP_ROWS = 500
_POSITION_BYTES = 4
"""The length of the position with which a `file_payment_id` ends."""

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
        self, engine: PaymentEngine, user: str, request: pb.RegisterFileRequest, since_us: int, time_zone: tzinfo
    ) -> None:
        self._engine, self._user, self._request = engine, user, request
        self._since_us, self._time_zone = since_us, time_zone
        self._own_prefix = row_key(user, request.name, 0)[0][:-_POSITION_BYTES]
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
        return await has_unpaid(self._engine, self._user, self._request.name, positions), newest

    async def find_repeats(self, newest: int, checked: int) -> Repeats:
        """Examine the decisions from ``newest`` back to those that are ``checked``, for as long as one call may.

        A row that has its own outcome is no repeat, because sending that row again pays nothing.
        """
        latest: dict[_Trait, Decision] = {}
        rests = dict.fromkeys(self._list_queries(), range(newest, checked, -1))
        stop_s, resume_at, has_others = time.monotonic() + SCAN_S, newest, False
        while resume_at and (resume_at == newest or time.monotonic() < stop_s):
            query = max(rests, key=lambda it: rests[it].start if rests[it] else 0)
            decisions, rests[query] = await self._engine.read(partial(_search, query, rests[query]))
            for decision in decisions:
                if self._counts(payment := decision.transaction):
                    has_others = True
                    for trait in self._traits_of(payment, is_recent=decision.decided_at_us >= self._since_us):
                        if trait not in latest or latest[trait].sequence < decision.sequence:
                            latest[trait] = decision
            resume_at = max(rest.start if rest else 0 for rest in rests.values())
        earlier: dict[int, Decision] = {}
        for position, traits, due in self._list_rows() if latest else ():
            for trait in filter(latest.__contains__, traits):
                if trait[0] != "memo" or self._day_of(latest[trait]).isoformat() >= due:
                    earlier.setdefault(position, latest[trait])
        for page in pages(list(earlier)):
            for position in await _find_decided(self._engine, self._user, self._request.name, page):
                del earlier[position]
        return Repeats(earlier, resume_at, has_others)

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
                traits += (
                    [("id and memo", digest, memo), ("no id", transfer, 0)] if digest else [("any", transfer, 0)]
                )
                if row.execution_date:
                    traits.append(("memo", transfer, memo))
            yield position, traits, "" if row is None else row.execution_date

    def _traits_of(self, payment: Transaction, *, is_recent: bool) -> Iterator[_Trait]:
        payee = f"{payment.payee}@{payment.payee_bank}"
        transfer = hash_transfer(payee, payment.amount_minor)
        if self._transfers and transfer not in self._transfers:
            return
        memo, has_id = hash_memo(payment.memo, payment.creditor_reference), is_end_to_end_id(payment.end_to_end_id)
        if is_recent:
            yield from (("any", transfer, 0), ("memo", transfer, memo))
            if not has_id:
                yield "no id", transfer, 0
            for text in (*self._list_cases(payment.end_to_end_id), *self._list_conversions(payment.end_to_end_id)):
                if (digest := hash_payment(payee, payment.amount_minor, text)) in self._digests:
                    yield "id", digest, 0
        for spelling in _spellings(payment.end_to_end_id, _PADDED_DIGITS_MAX) if has_id else ():
            if (digest := hash_payment(payee, payment.amount_minor, spelling)) in self._digests:
                yield "id and memo", digest, memo
                if is_recent:
                    yield "id", digest, 0

    def _list_cases(self, end_to_end_id: str) -> set[str]:
        """Return how the file may write an ID in another case. A large file sends only the hashes of its IDs."""
        named = self._by_folded_id.get(end_to_end_id.casefold(), end_to_end_id)
        return {named, end_to_end_id.upper(), end_to_end_id.lower()} - {end_to_end_id}

    def _list_conversions(self, end_to_end_id: str) -> list[str]:
        """Return the file's IDs that a spreadsheet may have made of an ID, or that it may have turned into it."""
        if self._saved_dates and _TYPED_DATE.fullmatch(end_to_end_id):
            return self._saved_dates
        return self._typed_dates if self._typed_dates and _is_saved_date(end_to_end_id) else []

    def _list_queries(self) -> list[terms.Query]:
        """Return the searches that together find every payment that a row can repeat."""
        user = self._user

        def select(clause: terms.Clause) -> terms.Query:
            return terms.user_query(user, clause, lambda it: it.is_committed and it.kind is Kind.PAYMENT)

        every = select(terms.by_payers([user]))
        recent = replace(every, decided_from_us=self._since_us)
        if not (self._digests and self._request.rows):
            return [recent]
        ids = {spelling for text in self._request.end_to_end_ids for spelling in _spellings(text, _ID_LENGTH_MAX)}
        if not 0 < len(ids) <= _LOOKUPS_MAX:
            return [every]
        return [recent, select(tuple(chain.from_iterable(terms.by_end_to_end_id(text, user) for text in ids)))]

    def _day_of(self, decision: Decision) -> date:
        return datetime.fromtimestamp(decision.decided_at_us // 1_000_000, self._time_zone).date()


def row_key(user: str, name: str, position: int) -> IdempotencyKey:
    """Return the key of the payment at ``position`` in the user's file ``name``."""
    return parse_payment_id(file_payment_id(user, name, position)), user


async def has_unpaid(engine: PaymentEngine, user: str, name: str, positions: Iterable[int]) -> bool:
    """Return whether any of these rows of a file has no outcome. The last rows are paid last."""
    for page in pages(sorted(positions, reverse=True)):
        if len(await _find_decided(engine, user, name, page)) < len(page):
            return True
    return False


def _is_saved_date(end_to_end_id: str) -> bool:
    return SAVED_DATE.fullmatch(end_to_end_id.casefold().replace(" ", "")) is not None


def _spellings(end_to_end_id: str, width_max: int) -> set[str]:
    """Return an ID as a spreadsheet may save it, in which 7, 007 and 7.0 are one number."""
    if not (number := _WHOLE_NUMBER.fullmatch(end_to_end_id)):
        return {end_to_end_id}
    digits = number[1].lstrip("0") or "0"
    padded = (digits.zfill(width) for width in range(len(digits), width_max + 1))
    return {end_to_end_id, *padded, *(digits + decimals for decimals in ZERO_DECIMALS)}


async def _search(query: terms.Query, sequences: range, state: ReadState) -> Found:
    newest = min(sequences.start, state.last_sequence)
    return await search(state.store, query, range(newest, sequences.stop, -1), _STEP_ROWS)


async def _find_decided(engine: PaymentEngine, user: str, name: str, positions: list[int]) -> list[int]:
    """Return those of a page of positions whose rows have an outcome."""
    keys = {row_key(user, name, position): position for position in positions}
    return [keys[key] for key in await engine.read(lambda state: state.store.load_decisions(set(keys)))]
