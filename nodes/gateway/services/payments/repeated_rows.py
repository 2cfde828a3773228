"""Finds the rows of a payment file that the user has already paid, for example in an earlier version of the file.

The user's recent payments come from the search index, so nothing is written, and older history costs nothing.
"""

import re
import time
from functools import partial
from itertools import chain
from typing import NamedTuple

from msgspec.structs import replace

from interbank.payment_files import file_payment_id, hash_payment
from interbank.v1 import file_pb2 as pb
from nodes.common.clock import clock
from nodes.core.closed_loop.batches import ZERO_DECIMALS
from nodes.core.models import Decision, IdempotencyKey, Kind
from nodes.core.validation import parse_payment_id
from nodes.gateway.batch import ReadState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.services.payments.search import SCAN_S
from nodes.storage.copy import pages
from nodes.storage.search import terms
from nodes.storage.search.reader import Found, search

HEAD_START_S = 10
"""How long a file has for its first payments, before another file with some of its rows is checked."""
_WHOLE_NUMBER = re.compile(r"([0-9]+)([.,]0+)?")
_PADDED_DIGITS_MAX = 15
_ID_LENGTH_MAX = 35
_LOOKUPS_MAX = 1000
"""Each spelling costs a lookup in each node of the index that a search visits."""
_STEP_ROWS = 500
_POSITION_BYTES = 4
"""The length of the position with which a `file_payment_id` ends."""


class Repeats(NamedTuple):
    """The earlier payments that rows repeat, by the position of the row in its file."""

    earlier: dict[int, Decision]
    resume_at: int
    """The newest sequence number that has not been examined, or 0 if the search is complete."""


class _Start(NamedTuple):
    at_s: float
    positions: dict[int, int]
    """The position of each row in its file, by the row's hash."""


class Starts:
    """The files that were registered moments ago. Their rows are not paid yet, so `find_repeats` misses them."""

    def __init__(self, engine: PaymentEngine) -> None:
        self._engine = engine
        self._by_user: dict[str, dict[str, _Start]] = {}

    async def must_wait(self, user: str, request: pb.RegisterFileRequest) -> bool:
        """Return whether another file may be about to pay a row of this one. Otherwise, note this file's start.

        Call it before `find_repeats`, so that one of the two sees each row.
        """
        self._forget_old()
        rows = enumerate(request.payment_hashes, request.first_position)
        positions = {digest: position for position, digest in rows if digest}
        starts = self._by_user.setdefault(user, {})
        # Nothing is awaited until this file is noted, so the later of two files always sees the earlier one.
        shared = {
            name: [position for digest, position in start.positions.items() if digest in positions][:_STEP_ROWS]
            for name, start in starts.items()
            if name != request.name
        }
        if not request.dry_run:
            starts[request.name] = _Start(clock.now_s(), positions)
        for name, others in shared.items():
            if len(await _find_decided(self._engine, user, name, others)) < len(others):
                self.forget(user, request.name)
                return True
        return False

    def forget(self, user: str, name: str) -> None:
        """Forget a file that has been refused, or has to wait."""
        self._by_user.get(user, {}).pop(name, None)

    def _forget_old(self) -> None:
        now_s = clock.now_s()
        for user, starts in list(self._by_user.items()):
            for name in [name for name, start in starts.items() if not 0 <= now_s - start.at_s < HEAD_START_S]:
                del starts[name]
            if not starts:
                del self._by_user[user]


async def find_repeats(
    engine: PaymentEngine, user: str, request: pb.RegisterFileRequest, since_us: int
) -> Repeats:
    """Compare a request's rows with the user's payments since ``since_us``, for as long as one call may search.

    A row that has its own outcome is no repeat, because sending that row again pays nothing.
    """
    query, hashes = _recent_payments(user, request, since_us), set(request.payment_hashes) - {0}
    ids = set(request.end_to_end_ids)  # A large file does not state them.
    own_prefix = row_key(user, request.name, 0)[0][:-_POSITION_BYTES]
    paid: dict[int, Decision] = {}
    resume_at, stop_s = request.resume_at, time.monotonic() + SCAN_S

    async def read_step(state: ReadState) -> Found:
        newest = min(resume_at or state.last_sequence, state.last_sequence)
        return await search(state.store, query, range(newest, 0, -1), _STEP_ROWS)

    while True:
        decisions, rest = await engine.read(read_step)
        for decision in decisions:
            payment = decision.transaction
            if payment.payer != user or payment.payment_id.startswith(own_prefix):
                continue
            payee = f"{payment.payee}@{payment.payee_bank}"
            spellings = _spellings(payment.end_to_end_id, _PADDED_DIGITS_MAX)
            for spelling in spellings & ids if ids else spellings:
                if (digest := hash_payment(payee, payment.amount_minor, spelling)) in hashes:
                    paid.setdefault(digest, decision)
        resume_at = rest.start if rest else 0
        if not resume_at or time.monotonic() >= stop_s:
            break
    if not paid:
        return Repeats({}, resume_at)
    rows = enumerate(request.payment_hashes, request.first_position)
    earlier = {position: paid[digest] for position, digest in rows if digest in paid}
    for position in await _find_decided(engine, user, request.name, list(earlier)):
        del earlier[position]
    return Repeats(earlier, resume_at)


def row_key(user: str, name: str, position: int) -> IdempotencyKey:
    """Return the key of the payment at ``position`` in the user's file ``name``."""
    return parse_payment_id(file_payment_id(user, name, position)), user


def _spellings(end_to_end_id: str, width_max: int) -> set[str]:
    """Return an ID as a spreadsheet may save it, in which 7, 007 and 7.0 are one number. Rows arrive as hashes."""
    if not (number := _WHOLE_NUMBER.fullmatch(end_to_end_id)):
        return {end_to_end_id}
    digits = number[1].lstrip("0") or "0"
    padded = (digits.zfill(width) for width in range(len(digits), width_max + 1))
    return {end_to_end_id, *padded, *(digits + decimals for decimals in ZERO_DECIMALS)}


def _recent_payments(user: str, request: pb.RegisterFileRequest, since_us: int) -> terms.Query:
    ids = {spelling for text in request.end_to_end_ids for spelling in _spellings(text, _ID_LENGTH_MAX)}
    if len(ids) > _LOOKUPS_MAX:
        ids = set()
    by_ids = tuple(chain.from_iterable(terms.by_end_to_end_id(text, user) for text in ids))
    query = terms.user_query(
        user, by_ids or terms.by_payers([user]), lambda it: it.is_committed and it.kind is Kind.PAYMENT
    )
    return replace(query, decided_from_us=since_us)


async def _find_decided(engine: PaymentEngine, user: str, name: str, positions: list[int]) -> list[int]:
    """Return those of the positions whose rows have an outcome."""
    decided: list[int] = []
    for page in pages(positions):
        keys = {row_key(user, name, position): position for position in page}
        decided += [keys[key] for key in await engine.read(partial(_load_decisions, set(keys)))]
    return decided


async def _load_decisions(keys: set[IdempotencyKey], state: ReadState) -> dict[IdempotencyKey, Decision]:
    return await state.store.load_decisions(keys)
