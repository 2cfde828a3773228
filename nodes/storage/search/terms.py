"""Defines the terms under which a decision is indexed, and the queries that select decisions by their terms.

Every index entry also records the *shape* of its decision: the kind, the outcome and the two banks. A condition on
the shape therefore needs no term of its own, and can be combined with any term at no extra cost.

A term that contains a user's name is assigned only to the decisions that the user is allowed to see. The duration
of a user's search therefore does not depend on whether other users' payments would match.

Existing databases contain these terms. If you change the terms, add a migration that empties the table
``search_index``, and raise `TERMS_VERSION`. The gateway then rebuilds the index when it starts.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from itertools import product
from struct import Struct
from typing import NamedTuple
from zlib import crc32

from interbank.names import format_transaction_id
from nodes.core.kinds import HIDDEN, LISTED
from nodes.core.mandates import mandate_of
from nodes.core.models import Decision, IdempotencyKey, Kind, Outcome, Record, Transaction
from nodes.core.short_references import reference_number, short_reference

Term = int | tuple[int | str | bytes, ...]
"""An amount, or a tuple that begins with one of the tags below."""
Postings = dict[bytes, dict[Term, list[int]]]
"""The positions of some decisions, by encoded shape and by term."""

TERMS_VERSION = 42
"""The first version of the gateway's schema whose index has today's terms."""

_ANY, _PAYER, _PAYEE, _PARTIES, _END_TO_END_ID, _REQUEST, _MANDATE, _RECEIPT = range(8)
_EVERY_DECISION = (_ANY,)
_RECEIPT_TERMS = [(_RECEIPT, remainder) for remainder in range(128)]
"""Receipts share these few terms, so a search visits every leaf, but checks only a few of its decisions.

A term for each reference would make the index about three times as costly to write. It would also let the duration
of a search reveal whether another user has a certain payment.
"""
_SHAPE = Struct(">B???HH")
SHAPE_BYTES = _SHAPE.size
TIME_MIN_US, TIME_MAX_US = -(2**63), 2**63


class Category(NamedTuple):
    """The part of a shape that does not depend on the banks."""

    kind: Kind
    is_committed: bool
    has_reference: bool
    has_mandate_terms: bool


_CATEGORIES = [Category(*values) for values in product(Kind, (False, True), (False, True), (False, True))]


class Lookup(NamedTuple):
    """Selects the decisions that have ``term``. A non-empty ``payer_bank`` or ``payee_bank`` must match too."""

    term: Term
    payer_bank: str = ""
    payee_bank: str = ""


Clause = tuple[Lookup, ...]
"""Selects the decisions that any of its lookups selects."""


class Query(Record, frozen=True):
    """Selects the decisions that match all of the query's clauses and its other conditions.

    Terms and banks are stored as hashes, so a result can be a false match. The caller must check each result
    against its own conditions.
    """

    clauses: tuple[Clause, ...]
    categories: frozenset[Category]
    user: str = ""
    """If it is set, only the decisions in the history of this user are selected."""
    decided_from_us: int = TIME_MIN_US
    decided_before_us: int = TIME_MAX_US
    short_reference: str = ""
    """The reference on a receipt. It is computed for each decision that the rest selects, so add `by_receipt`."""

    def accepts_key(self, key: IdempotencyKey) -> bool:
        """Return whether the transaction with this key has the query's reference, if the query has one."""
        return not self.short_reference or self.short_reference == short_reference(format_transaction_id(*key))

    def accepts(self, lookup: Lookup, shape: bytes) -> bool:
        """Return whether the query selects an index entry that has the lookup's term and this encoded shape."""
        if len(shape) != SHAPE_BYTES:
            return False
        *category, payer_bank, payee_bank = _SHAPE.unpack(shape)
        return (
            tuple(category) in self.categories
            and (not lookup.payer_bank or _hash_bank(lookup.payer_bank) == payer_bank)
            and (not lookup.payee_bank or _hash_bank(lookup.payee_bank) == payee_bank)
        )


# -- queries --------------------------------------------------------------------


def categories_where(condition: Callable[[Category], bool]) -> frozenset[Category]:
    """Return the categories that meet a condition."""
    return frozenset(filter(condition, _CATEGORIES))


def user_query(user: str, clause: Clause, condition: Callable[[Category], bool]) -> Query:
    """Return a query of the history of ``user``. The clause must name that user."""
    return Query((clause,), categories_where(lambda it: it.kind not in HIDDEN and condition(it)), user)


def by_bank(bank: str) -> Clause:
    """Select the decisions in which ``bank`` is the payer's or the payee's bank. An empty name selects all."""
    return _at_either_bank(_EVERY_DECISION, bank)


def by_amount(amount_minor: int, bank: str) -> Clause:
    """Like `by_bank`, but select only the decisions for the amount ``amount_minor``."""
    return _at_either_bank(amount_minor, bank)


def by_user(user: str, bank: str = "") -> Clause:
    """Select the history of a user and the OPENs of the user's accounts, optionally at one bank."""
    return Lookup((_PAYER, user), payer_bank=bank), Lookup((_PAYEE, user), payee_bank=bank)


def by_payers(users: Iterable[str]) -> Clause:
    """Select the decisions in which one of the users is the payer, from the history of that user."""
    return tuple(Lookup((_PAYER, user)) for user in users)


def by_payee(user: str) -> Clause:
    """Like `by_user`, but without the decisions in which the user is only the payer."""
    return (Lookup((_PAYEE, user)),)


def by_payers_to(user: str, payers: Iterable[str]) -> Clause:
    """Select the committed transactions from one of the ``payers`` to ``user``."""
    return tuple(Lookup((_PARTIES, payer, user)) for payer in payers)


def by_counterparty(user: str, other: str, other_bank: str) -> Clause:
    """Select a user's transactions with the user ``other``, optionally only at that user's ``other_bank``."""
    return tuple(
        lookup
        for only_viewer in ((), (user,))
        for lookup in (
            Lookup((_PARTIES, user, other, *only_viewer), payee_bank=other_bank),
            Lookup((_PARTIES, other, user, *only_viewer), payer_bank=other_bank),
        )
    )


def by_end_to_end_id(end_to_end_id: str, user: str = "", bank: str = "") -> Clause:
    """Like `by_bank`, but select the decisions that have or inherit an end-to-end ID.

    If ``user`` is given, only the decisions in that user's history are selected.
    """
    return _at_either_bank((_END_TO_END_ID, end_to_end_id, user), bank)


def by_request(request_id: bytes, user: str) -> Clause:
    """Select the approvals of any merchant's request with this ID, and their follow-ons, from a user's history."""
    return (Lookup((_REQUEST, request_id, user)),)


def by_mandate(mandate: IdempotencyKey, user: str) -> Clause:
    """Select from a user's history the grant of a mandate, the uses of the mandate, and their follow-ons."""
    return (Lookup((_MANDATE, *mandate, user)),)


def by_receipt(reference: str, bank: str = "") -> Clause:
    """Like `by_bank`, but select only the candidates for a receipt's reference, such as ``042-917``."""
    return _at_either_bank(_RECEIPT_TERMS[int(reference.replace("-", "")) % len(_RECEIPT_TERMS)], bank)


def _at_either_bank(term: Term, bank: str) -> Clause:
    return (Lookup(term, payer_bank=bank), Lookup(term, payee_bank=bank)) if bank else (Lookup(term),)


# -- decisions ------------------------------------------------------------------


def category_of(decision: Decision) -> Category:
    """Return the category of a decision."""
    transaction = decision.transaction
    has_reference, has_mandate_terms = transaction.reference is not None, transaction.mandate_terms is not None
    return Category(transaction.kind, decision.is_committed, has_reference, has_mandate_terms)


def list_postings(
    decisions: Iterable[Decision], origins: Mapping[IdempotencyKey, Transaction], first_sequence: int = 0
) -> Postings:
    """Return the terms of the decisions, with each decision's position counted from ``first_sequence``.

    ``origins`` is the result of `nodes.storage.origins.load_origins`. This function processes every payment, so it
    is written for speed.
    """
    by_shape = defaultdict[tuple[int, bool, bool, bool, str, str], dict[Term, list[int]]](
        lambda: defaultdict(list)
    )
    committed, receipt_count = Outcome.COMMITTED, len(_RECEIPT_TERMS)
    for decision in decisions:
        transaction, position = decision.transaction, decision.sequence - first_sequence
        payer, payee, is_committed = transaction.payer, transaction.payee, decision.outcome is committed
        has_reference = transaction.reference is not None
        terms = by_shape[
            transaction.kind,
            is_committed,
            has_reference,
            transaction.mandate_terms is not None,
            transaction.payer_bank,
            transaction.payee_bank,
        ]
        terms[_EVERY_DECISION].append(position)
        terms[transaction.amount_minor].append(position)
        if transaction.kind in LISTED:
            number = reference_number(format_transaction_id(*transaction.key))
            terms[_RECEIPT_TERMS[number % receipt_count]].append(position)
        if is_committed and not transaction.other_initiator:
            terms[_PAYER, payer].append(position)
            terms[_PAYEE, payee].append(position)
            terms[_PARTIES, payer, payee].append(position)
        else:
            for term in _list_party_terms(decision):
                terms[term].append(position)
        if has_reference or transaction.end_to_end_id or transaction.mandate:
            for term in _list_order_terms(decision, origins.get(transaction.key, transaction)):
                terms[term].append(position)
    postings: Postings = {}
    for (kind, *flags, payer_bank, payee_bank), terms in by_shape.items():
        # An audit also reads damaged records, whose kind can be any number.
        known = postings.setdefault(
            _SHAPE.pack(kind % 256, *flags, *map(_hash_bank, (payer_bank, payee_bank))), terms
        )
        if known is not terms:  # The names of two banks have the same hash.
            for term, positions in terms.items():
                known[term] = sorted(known[term] + positions)
    return postings


def _list_party_terms(decision: Decision) -> list[Term]:
    transaction = decision.transaction
    payer, payee, initiator = transaction.payer, transaction.payee, transaction.initiator
    terms: list[Term] = [
        (_PARTIES, payer, payee) if decision.is_committed else (_PARTIES, payer, payee, initiator)
    ]
    if decision.is_visible_to(payer):
        terms.append((_PAYER, payer))
    if decision.is_visible_to(payee) or transaction.kind is Kind.OPEN:
        terms.append((_PAYEE, payee))
    if initiator not in (payer, payee):
        terms.append((_PAYEE, initiator))
    return terms


def _list_order_terms(decision: Decision, origin: Transaction) -> list[Term]:
    transaction = decision.transaction
    parties = dict.fromkeys((transaction.payer, transaction.payee, transaction.initiator))
    viewers = [user for user in parties if user and decision.is_visible_to(user)]
    terms: list[Term] = []
    if origin.end_to_end_id:
        terms += [(_END_TO_END_ID, origin.end_to_end_id, user) for user in ("", *viewers)]
    if origin.request_key:
        terms += [(_REQUEST, origin.original_id, user) for user in viewers]
    if mandate := mandate_of(origin):
        terms += [(_MANDATE, *mandate, user) for user in viewers]
    return terms


def _hash_bank(bank: str) -> int:
    return crc32(bank.encode()) & 0xFFFF
