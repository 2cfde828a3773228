"""A user's events, as a view of the user's history. Most decisions are one event, and an approval is up to three.

A cursor names the last event by its payment id and a digest of user, initiator and time. A sequence would reveal
how many payments others make, and after a restore it would silently point to another event.
"""

import hashlib
import re
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Mapping, Sequence, Set
from typing import NamedTuple

from interbank.v1 import feed_pb2 as pb
from interbank.v1 import payment_pb2
from nodes.core.models import LOST_MEMO, PAYMENT_ID_BYTES, Decision, IdempotencyKey, Kind
from nodes.gateway.batch import ReadState
from nodes.gateway.checkout_codec import mandate_to_proto, request_to_proto
from nodes.gateway.codec import public_kind
from nodes.gateway.services.history import FILTER_STEP, select
from nodes.gateway.services.views import encode_payments
from nodes.rpc.errors import invalid_fields
from nodes.storage.interface import GatewayStore

_BEGINNING = "start"
"""The cursor of a feed that has no events yet."""
_CURSOR = re.compile(r"[A-Za-z0-9_-]{32}")
_GRANTED, _REVOKED, _PAID = "mandate.created", "mandate.revoked", "payment_request.paid"
_TYPES = {
    Kind.REQUEST: "payment_request.created",
    Kind.CANCELLATION: "payment_request.cancelled",
    Kind.REQUEST_EXPIRY: "payment_request.expired",
    Kind.REVOCATION: _REVOKED,
    Kind.TERMINATION: "",
}


class _Position(NamedTuple):
    """The event of a decision with this index. If its ``type`` is empty, it is only a place for a cursor."""

    decision: Decision
    number: int
    type: str


async def read_events(
    user: str, after: str, size: int, state: ReadState, *, types: Set[str] = frozenset(), base_url: str = ""
) -> pb.ListEventsResponse:
    """Return a page of events, as feed.proto describes. Links begin with ``base_url``. Raises `RpcError`."""
    store = state.store
    if after == "now":
        newest = await store.history(user, state.last_sequence + 1, 1)
        return pb.ListEventsResponse(
            cursor=_cursor_of(_positions(newest[0], user)[-1], user) if newest else _BEGINNING
        )
    limit, (sequence, rest) = FILTER_STEP if types else size, await _resolve_cursor(store, after, user)
    decisions = await store.history_after(user, sequence, limit + 1)
    read = rest + [position for decision in decisions for position in _positions(decision, user)]
    found, used = select(read, limit, size, lambda each: each.type in types if types else bool(each.type))
    related = await _load_related(store, found)
    # If a recovery has lost a request, nothing shows that its approval gave what it had asked for.
    requests = {key for key, each in related.items() if each.transaction.kind is Kind.REQUEST}
    found = [each for each in found if each.type != _PAID or each.decision.transaction.reference in requests]
    payments = await encode_payments(store, [position.decision for position in found], user)
    return pb.ListEventsResponse(
        events=[_event_of(*pair, user, related, base_url) for pair in zip(found, payments, strict=True)],
        cursor=_cursor_of(read[used - 1], user) if used else after or _BEGINNING,
        has_more=used < len(read),
    )


def _positions(decision: Decision, user: str) -> list[_Position]:
    transaction = decision.transaction
    types = [_TYPES.get(transaction.kind, f"{public_kind(transaction).name}.{decision.outcome.name}".lower())]
    if transaction.kind is Kind.TERMINATION and transaction.memo == LOST_MEMO:
        types = [_REVOKED]  # The recovery that found it at the banks may have lost the revocation.
    elif transaction.request_key and decision.is_committed:
        types = [] if transaction.kind is Kind.MANDATE else types
        types += [_GRANTED] * (transaction.mandate_terms is not None) + [_PAID] * (user == transaction.payee)
    return [_Position(decision, number, each) for number, each in enumerate(types)]


async def _resolve_cursor(store: GatewayStore, cursor: str, user: str) -> tuple[int, list[_Position]]:
    """Return the sequence of the decision that a cursor names, and its later events. Raises `InvalidArgument`."""
    if cursor in ("", _BEGINNING):
        return 0, []
    if _CURSOR.fullmatch(cursor):
        for decision in await store.decisions_of(urlsafe_b64decode(cursor)[:PAYMENT_ID_BYTES]):
            positions = _positions(decision, user) if decision.is_visible_to(user) else []
            for position in positions:
                if _cursor_of(position, user) == cursor:
                    return decision.sequence, positions[position.number + 1 :]
    problem = (
        f"is not a cursor of {user}'s feed; if it was one, the gateway has since been restored or recovered:"
        " read the feed from the beginning, and skip the event ids that you have processed"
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
    payment: payment_pb2.Payment,
    user: str,
    related: Mapping[IdempotencyKey, Decision],
    base_url: str,
) -> pb.Event:
    decision, transaction = position.decision, position.decision.transaction
    event = pb.Event(
        # Without the time, which a recovery changes. With the outcome, because a lost decline may commit later.
        event_id="evt_" + _digest(position, user, int(decision.outcome))[:16].hex(),
        type=position.type,
        payment=payment,
        cursor=_cursor_of(position, user),
    )
    if position.type in (_GRANTED, _PAID):
        # The payment's own event has the amount. A program written for 1.0 adds up the events of every type.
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


def _cursor_of(position: _Position, user: str) -> str:
    digest = _digest(position, user, position.decision.decided_at_us)
    return urlsafe_b64encode(position.decision.transaction.payment_id + digest[:8]).decode()


def _digest(position: _Position, user: str, number: int) -> bytes:
    """For the first event of a decision this is as in release 1.0, whose cursors and event ids stay valid."""
    payment_id, initiator = position.decision.transaction.key
    suffix = f" {position.number}" if position.number else ""
    return hashlib.sha256(f"{user} {payment_id.hex()} {initiator} {number}{suffix}".encode()).digest()
