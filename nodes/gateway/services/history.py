"""The lists that are read from a user's history, and the filters of the list of payments.

No condition has an index, which would slow every payment. A filtered call reads backwards through the user's
history, in steps between two batches, and returns a page token after `_STEPS_MAX` even if its page is not full.
"""

from base64 import urlsafe_b64decode, urlsafe_b64encode
from binascii import crc32
from collections.abc import Awaitable, Callable, MutableSequence, Sequence
from functools import partial
from typing import Protocol, TypeVar

from google.protobuf.message import DecodeError, Message
from google.protobuf.timestamp_pb2 import Timestamp

from interbank.names import (
    format_transaction_id,
    is_payment_id,
    normalize_account,
    normalize_user,
    parse_transaction_id,
)
from interbank.sanitize import validate_memo
from interbank.v1 import payment_pb2 as pb
from nodes.core.kinds import FILTERABLE, LISTED
from nodes.core.models import Decision, IdempotencyKey, Kind, Transaction
from nodes.core.validation import parse_payment_id
from nodes.gateway.batch import ReadState
from nodes.gateway.checkout_codec import parse_mandate_id
from nodes.gateway.codec import mandate_of, public_kind
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.services.lookup import not_found, parse_id
from nodes.gateway.services.views import describe_payments, load_origins
from nodes.rpc.errors import RpcError, invalid_fields
from nodes.storage.interface import GatewayStore

FILTER_STEP = 500
"""The decisions that one step of a filtered read examines."""
_STEPS_MAX = 5
_PAGE_SIZE_DEFAULT, _PAGE_SIZE_MAX = 20, 500
_SEQUENCE_MAX = 2**63 - 1
_FILTER_MARK = "~"
"""Separates the position in a page token from the conditions of its list."""

_Condition = Callable[[Decision], bool]
_Item = TypeVar("_Item")
_Filter = TypeVar("_Filter", bound=Message)


class _PageRequest(Protocol):
    page_size: int
    page_token: str


async def list_payments(
    engine: PaymentEngine, request: pb.ListPaymentsRequest, user: str
) -> pb.ListPaymentsResponse:
    """Return one page of ``user``'s history, as payment.proto describes. Raises `RpcError`."""
    where, page = resume_filter(request.page_token, request.filter), pb.ListPaymentsResponse()
    matches, is_of_order = _parse_filter(where, user), await _parse_order_filter(engine, where, user)

    async def choose(store: GatewayStore, read: Sequence[Decision]) -> list[Decision]:
        found = [decision for decision in read if decision.transaction.kind in LISTED and matches(decision)]
        if is_of_order is None:
            return found
        origins = await load_origins(store, [decision.transaction for decision in found])
        return [it for it in found if is_of_order(origins.get(it.transaction.key, it.transaction))]

    async def add(store: GatewayStore, found: Sequence[Decision]) -> None:
        page.payments.extend(await describe_payments(store, found, user))

    page.next_page_token = remember_filter(await scan_history(engine, request, user, choose, add), where)
    return page


async def scan_history(
    engine: PaymentEngine,
    request: _PageRequest,
    user: str,
    choose: Callable[[GatewayStore, Sequence[Decision]], Awaitable[list[Decision]]],
    add: Callable[[GatewayStore, Sequence[Decision]], Awaitable[None]],
) -> str:
    """Pass up to a page of the decisions that ``choose`` selects to ``add``, and return the next page token."""
    missing, token = page_size(request), request.page_token

    async def extend(limit: int, state: ReadState) -> None:
        nonlocal missing, token
        before = await parse_page_token(state.store, token, user)
        read = await state.store.history(user, before, limit + 1)  # one more shows whether the history goes on
        chosen = {each.sequence for each in await choose(state.store, read[:limit])}
        found, used = select(read, limit, missing, lambda each: each.sequence in chosen)
        await add(state.store, found)
        missing, token = missing - len(found), format_page_token(read[used - 1]) if used < len(read) else ""

    # Without a filter, the first short read usually fills the page.
    for limit in (missing, *[FILTER_STEP] * (_STEPS_MAX - 1), FILTER_STEP - missing):
        if limit > 0:
            await engine.read(partial(extend, limit))
        if not (missing and token):
            break
    return token


def page_size(request: _PageRequest) -> int:
    """Return how many items a page should have."""
    return min(request.page_size, _PAGE_SIZE_MAX) if request.page_size > 0 else _PAGE_SIZE_DEFAULT


def select(read: list[_Item], limit: int, size: int, matches: Callable[[_Item], bool]) -> tuple[list[_Item], int]:
    """Return up to ``size`` matches among the first ``limit`` items, and how many of them that has used up."""
    positions = [index for index, each in enumerate(read[:limit]) if matches(each)]
    used = positions[size] if len(positions) > size else min(limit, len(read))
    return [read[index] for index in positions[:size]], used


def format_page_token(decision: Decision) -> str:
    """Return the token of the page that follows a decision."""
    # Not the sequence number, which would reveal how many payments other users make.
    return format_transaction_id(*decision.transaction.key)


async def parse_page_token(store: GatewayStore, page_token: str, user: str) -> int:
    """Return the sequence number below which the page starts. Raises `RpcError`."""
    if not page_token:
        return _SEQUENCE_MAX
    key = parse_transaction_id(page_token.partition(_FILTER_MARK)[0])
    initiator, _, payment_id = page_token.partition("/")  # the format of releases 1.0 and 1.1
    if is_payment_id(payment_id):
        key = parse_payment_id(payment_id), initiator
    if key and (decision := (await store.load_decisions([key])).get(key)) and decision.is_visible_to(user):
        return decision.sequence
    raise _invalid_token("page_token")


def remember_filter(token: str, where: Message) -> str:
    """Return a page token that contains the conditions of its list. The empty token of a last page stays empty."""
    encoded = urlsafe_b64encode(_tag(where) + where.SerializeToString()).decode().rstrip("=")
    return token and f"{token}{_FILTER_MARK}{encoded}"


def resume_filter(token: str, given: _Filter, field: str = "page_token") -> _Filter:
    """Return the conditions in a token, or else ``given``. Raises `InvalidArgument` if they conflict."""
    _, mark, encoded = token.partition(_FILTER_MARK)
    if not mark:
        return given
    try:
        decoded = urlsafe_b64decode(encoded + "==")
        remembered = type(given).FromString(decoded.removeprefix(_tag(given)))
    except (ValueError, DecodeError):
        raise _invalid_token(field) from None
    if not decoded.startswith(_tag(given)):
        raise _invalid_token(field)
    for condition, value in given.ListFields():
        known = getattr(remembered, condition.name)
        if set(value) != set(known) if isinstance(value, MutableSequence) else value != known:
            advice = "leave the conditions out, or begin again without it"
            raise invalid_fields((field, f"belongs to a list with another value of {condition.name}: {advice}"))
    return remembered


def without_filter(token: str) -> str:
    """Return only the position in a token."""
    return token.partition(_FILTER_MARK)[0]


def _tag(where: Message) -> bytes:
    """Return a byte that tells the tokens of different lists apart."""
    return bytes([crc32(where.DESCRIPTOR.name.encode()) % 256])


def _invalid_token(field: str) -> RpcError:
    return invalid_fields((field, "must be empty, or the unchanged value from the previous page of this list"))


async def _parse_order_filter(
    engine: PaymentEngine, where: pb.PaymentFilter, user: str
) -> Callable[[Transaction], bool] | None:
    """Return the conditions that a follow-up meets through its origin, or None if there are none."""
    if not (where.end_to_end_id or where.request_id or where.mandate_id):
        return None
    try:
        validate_memo(where.end_to_end_id)
    except ValueError as error:
        raise invalid_fields(("end_to_end_id", "must be a short line of text")) from error
    mandate = parse_mandate_id(where.mandate_id) if where.mandate_id else None
    request = await engine.read(partial(_find_request_key, where.request_id, user)) if where.request_id else None
    return lambda origin: (
        where.end_to_end_id in ("", origin.end_to_end_id)
        and request in (None, origin.request_key)
        and mandate in (None, mandate_of(origin))
    )


async def _find_request_key(request_id: str, user: str, state: ReadState) -> IdempotencyKey:
    """Return the key of a payment request. Another merchant may have a request with the same bare id."""
    selector = parse_id("request_id", request_id)
    key = selector.payment_id, selector.initiator or user
    created = (await state.store.load_decisions([key])).get(key)
    if selector.initiator:
        if created is None or created.transaction.kind is Kind.REQUEST or not created.is_visible_to(user):
            return key
        if approved := created.transaction.request_key:  # The payment of a request stands for the same order.
            return approved
        raise invalid_fields(("request_id", "is the id of neither a payment request nor the payment of one"))
    if created is None or created.transaction.kind is not Kind.REQUEST:
        advice = "name the request of another merchant by its transaction id"
        raise not_found(state, "request_id", f"{user} has no payment request with this id or key; {advice}")
    return key


def _parse_filter(where: pb.PaymentFilter, user: str) -> _Condition:
    """Raise `RpcError` for an invalid condition, because an empty list would be taken to mean "not paid"."""
    kinds, outcome = set[int](where.kinds), where.outcome
    if not kinds <= FILTERABLE:
        raise invalid_fields(("kinds", "must have only known kinds of transaction that change an account"))
    if outcome not in (pb.OUTCOME_UNSPECIFIED, pb.OUTCOME_COMMITTED, pb.OUTCOME_DECLINED):
        raise invalid_fields(("outcome", "must be committed or declined: the list has no payments in flight"))
    counterparty = _parse_counterparty(where.counterparty)
    start_ns = _to_ns(where.decided_from)
    end_ns = _to_ns(where.decided_before) if where.HasField("decided_before") else float("inf")
    if end_ns < start_ns:
        raise invalid_fields(("decided_before", "must not be earlier than decided_from, or than 1970"))

    def matches(decision: Decision) -> bool:
        transaction = decision.transaction
        payer, payee = (transaction.payer, transaction.payer_bank), (transaction.payee, transaction.payee_bank)
        others = (other for own, other in ((payer, payee), (payee, payer)) if own[0] == user)
        return (
            (not kinds or public_kind(transaction) in kinds)
            and outcome in (pb.OUTCOME_UNSPECIFIED, decision.outcome)
            and start_ns <= decision.decided_at_us * 1000 < end_ns
            and (not counterparty or any(counterparty in (name, f"{name}@{bank}") for name, bank in others))
        )

    return matches


def _parse_counterparty(text: str) -> str:
    try:
        return text and (normalize_account(text) if "@" in text else normalize_user(text))
    except ValueError as error:
        raise invalid_fields(("counterparty", "must be a user or an account, such as bob or bob@HDFC")) from error


def _to_ns(time: Timestamp) -> int:
    return time.seconds * 1_000_000_000 + time.nanos  # ToNanoseconds raises for a year beyond 9999
