"""Derives a user's events from the user's history of decisions.

Most decisions produce one event, and the approval of a payment request produces up to three.

A cursor identifies the last event that was read by its payment ID and a digest of the user, the initiator and the
time. It does not use the sequence number, which would reveal how many payments other users make, and which could
silently point to a different event after a recovery.

An event ID derives from the transaction's idempotency key, which can be used again if a recovery has lost the
transaction. The ID therefore also depends on the last such recovery before the decision. The decision's epoch
identifies that recovery, because the epoch stays the same if the decision is later rescued from the ledgers.
"""

import hashlib
import re
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Collection, Mapping, Sequence, Set
from typing import NamedTuple

from msgspec.structs import replace

from interbank.v1 import feed_pb2 as pb
from interbank.v1 import payment_pb2
from nodes.core.kinds import APPROVALS, TRAITS
from nodes.core.models import LOST_MEMO, PAYMENT_ID_BYTES, Decision, IdempotencyKey, Kind
from nodes.core.users.webhooks import Truncation
from nodes.gateway.batch import ReadState
from nodes.gateway.services.checkout.codec import mandate_to_proto
from nodes.gateway.services.payments.request_codec import request_to_proto
from nodes.gateway.services.payments.views import encode_payments
from nodes.rpc.errors import invalid_fields
from nodes.storage.interface import GatewayStore
from nodes.storage.search import terms
from nodes.storage.search.reader import search

_BEGINNING = "start"
"""The cursor of a feed that has no events yet."""
_CURSOR = re.compile(r"[A-Za-z0-9_-]{32}")
_GRANTED, _REVOKED, _PAID = "mandate.created", "mandate.revoked", "payment_request.paid"
_TYPES = {
    Kind.REQUEST: "payment_request.created",
    Kind.CANCELLATION: "payment_request.cancelled",
    Kind.REQUEST_EXPIRY: "payment_request.expired",
    Kind.REVOCATION: _REVOKED,
    Kind.TERMINATION: _REVOKED,
}


class _Position(NamedTuple):
    """One event of a decision, where ``number`` is its index among that decision's events.

    If ``type`` is empty, there is no event, and the position exists only so that a cursor can point to it.
    """

    decision: Decision
    number: int
    type: str


async def read_events(
    user: str, after: str, size: int, state: ReadState, *, types: Set[str] = frozenset(), base_url: str = ""
) -> pb.ListEventsResponse:
    """Return a page of the user's events, as described in feed.proto. Raises `RpcError`.

    Payment links in the events begin with ``base_url``. Each call does a limited amount of work, so the page can
    be empty even though more events follow.
    """
    store = state.store
    if after == "now":
        return pb.ListEventsResponse(cursor=await _cursor_before(store, user, state.last_sequence + 1))
    sequence, read = await _resolve_cursor(store, after, user)
    rest = range(sequence + 1, state.last_sequence + 1)
    if types:
        decisions, rest = await search(store, _query_types(user, types), rest, size + 1)
    else:
        decisions = await store.history_after(user, sequence, size + 1)
        rest = range(decisions[-1].sequence + 1, rest.stop) if len(decisions) > size else range(0)
    read += [position for decision in decisions for position in _positions(decision, user)]
    found = [position for position in read if (position.type in types if types else position.type)]
    if has_more := len(found) > size:
        cursor, found = _cursor_of(read[read.index(found[size]) - 1], user), found[:size]
    elif types:
        # The cursor passes the events of other types, so that the next call does not search them again.
        cursor, has_more = (
            await _cursor_before(store, user, rest.start if rest else state.last_sequence + 1),
            bool(rest),
        )
    else:
        cursor, has_more = _cursor_of(read[-1], user) if read else after or _BEGINNING, bool(rest)
    related = await _load_related(store, found)
    # If a recovery has lost a request, nothing shows that its approval gave what it had asked for.
    requests = {key for key, each in related.items() if each.transaction.kind is Kind.REQUEST}
    found = [each for each in found if each.type != _PAID or each.decision.transaction.reference in requests]
    payments = await encode_payments(store, [position.decision for position in found], user)
    truncations = await store.tables.truncations() if found else []
    return pb.ListEventsResponse(
        events=[
            _event_of(position, _event_id(position, user, truncations), payment, user, related, base_url)
            for position, payment in zip(found, payments, strict=True)
        ],
        cursor=cursor,
        has_more=has_more,
    )


class Place(NamedTuple):
    """The event that a cursor points to. Places compare in the order of the feed."""

    sequence: int
    number: int
    decided_at_us: int


async def locate_cursors(store: GatewayStore, user: str, *cursors: str) -> dict[str, Place]:
    """Return a mapping that contains the place of each cursor, unless the user's feed lacks that cursor."""
    return dict.fromkeys(("", _BEGINNING), Place(0, 0, 0)) | {
        cursor: Place(each.decision.sequence, each.number, each.decision.decided_at_us)
        for cursor, each in (await _find_positions(store, user, cursors)).items()
    }


async def cursor_at(state: ReadState, user: str, at_us: int) -> str:
    """Return the last cursor that precedes all of the user's events from the time ``at_us`` on."""
    query = replace(terms.user_query(user, terms.by_user(user), lambda _: True), decided_from_us=at_us)
    rest = range(1, state.last_sequence + 1)
    while rest:
        found, rest = await search(state.store, query, rest, 1)
        if found:
            return await _cursor_before(state.store, user, found[0].sequence)
    return await _cursor_before(state.store, user, state.last_sequence + 1)


async def _cursor_before(store: GatewayStore, user: str, sequence: int) -> str:
    """Return the cursor that follows all events of the decisions below ``sequence``."""
    newest = await store.history(user, sequence, 1)
    return _cursor_of(_positions(newest[0], user)[-1], user) if newest else _BEGINNING


def _query_types(user: str, types: Set[str]) -> terms.Query:
    # A customer's own approvals are not events of this type, however many there are.
    clause = terms.by_payee(user) if types == {_PAID} else terms.by_user(user)
    return terms.user_query(user, clause, lambda category: not types.isdisjoint(_list_types(category)))


def _list_types(category: terms.Category) -> list[str]:
    """Return the types of the events that a decision of this category has for its payee."""
    kind, outcome = category.kind, "committed" if category.is_committed else "declined"
    types = [_TYPES.get(kind, f"{(TRAITS[kind].shown_as or kind).name.lower()}.{outcome}")]
    if kind in APPROVALS and category.has_reference and category.is_committed:
        return [*types * (kind is not Kind.MANDATE), *[_GRANTED] * category.has_mandate_terms, _PAID]
    return types


def _positions(decision: Decision, user: str) -> list[_Position]:
    transaction = decision.transaction
    types = _list_types(terms.category_of(decision))
    if transaction.kind is Kind.TERMINATION and transaction.memo != LOST_MEMO:
        types = [""]  # Only a recovery that found it at the banks may have lost the revocation.
    elif user != transaction.payee and _PAID in types:
        types.remove(_PAID)
    return [_Position(decision, number, event_type) for number, event_type in enumerate(types)]


async def _find_positions(store: GatewayStore, user: str, cursors: Collection[str]) -> dict[str, _Position]:
    payment_ids = {urlsafe_b64decode(each)[:PAYMENT_ID_BYTES] for each in cursors if _CURSOR.fullmatch(each)}
    return {
        _cursor_of(position, user): position
        for decision in await store.decisions_of(*payment_ids)
        if decision.is_visible_to(user)
        for position in _positions(decision, user)
    }


async def _resolve_cursor(store: GatewayStore, cursor: str, user: str) -> tuple[int, list[_Position]]:
    """Return the sequence number of a cursor's decision, and its remaining events. Raises `InvalidArgument`."""
    if cursor in ("", _BEGINNING):
        return 0, []
    if found := (await _find_positions(store, user, [cursor])).get(cursor):
        return found.decision.sequence, _positions(found.decision, user)[found.number + 1 :]
    problem = (
        f"is not a cursor of {user}'s feed; if it used to be valid, the gateway has since been"
        " recovered: read the feed from the beginning, and skip the event IDs that you have already processed"
    )
    raise invalid_fields(("after", problem))


async def _load_related(store: GatewayStore, positions: Sequence[_Position]) -> dict[IdempotencyKey, Decision]:
    """Return the requests and the grants of mandates that these events are about."""
    transactions = [
        each.decision.transaction for each in positions if each.type in (_GRANTED, _PAID, *_TYPES.values())
    ]
    related = await store.load_decisions([each.mandate for each in transactions if each.mandate])
    transactions += [each.transaction for each in related.values()]
    return related | await store.load_decisions([each.reference for each in transactions if each.reference])


def _event_of(
    position: _Position,
    event_id: str,
    payment: payment_pb2.Payment,
    user: str,
    related: Mapping[IdempotencyKey, Decision],
    base_url: str,
) -> pb.Event:
    decision, transaction = position.decision, position.decision.transaction
    event = pb.Event(event_id=event_id, type=position.type, payment=payment, cursor=_cursor_of(position, user))
    if position.type in (_GRANTED, _PAID):
        # The payment's own event has the amount. A program may add up the events of every type.
        event.payment.ClearField("amount_minor")
    if transaction.kind is Kind.REQUEST:
        event.payment.ClearField("metadata")  # The request has it, and a page must fit in a message.
        event.payment_request.CopyFrom(request_to_proto(decision, None, base_url))
    elif position.type.startswith("payment_request.") and transaction.reference:
        created = related[transaction.reference]
        event.payment_request.CopyFrom(request_to_proto(created, decision, base_url))
    elif position.type in (_GRANTED, _REVOKED):
        granted, ending = (related[transaction.mandate], decision) if transaction.mandate else (decision, None)
        request = related.get(granted.transaction.reference) if granted.transaction.reference else None
        event.mandate.CopyFrom(mandate_to_proto(granted, ending, request, user))
    return event


def _event_id(position: _Position, user: str, truncations: Sequence[Truncation]) -> str:
    # Without the time, which a recovery changes. With the outcome, because a lost decline may commit later.
    digest = _digest(position, user, int(position.decision.outcome))
    if earlier := [truncation for truncation in truncations if truncation.epoch < position.decision.epoch]:
        digest = hashlib.sha256(digest + str(earlier[-1].recovered_at_us).encode()).digest()
    return "evt_" + digest[:16].hex()


def _cursor_of(position: _Position, user: str) -> str:
    digest = _digest(position, user, position.decision.decided_at_us)
    return urlsafe_b64encode(position.decision.transaction.payment_id + digest[:8]).decode()


def _digest(position: _Position, user: str, number: int) -> bytes:
    """Hash a position. The encoding must not change, because clients store cursors and event IDs."""
    payment_id, initiator = position.decision.transaction.key
    suffix = f" {position.number}" if position.number else ""
    return hashlib.sha256(f"{user} {payment_id.hex()} {initiator} {number}{suffix}".encode()).digest()
