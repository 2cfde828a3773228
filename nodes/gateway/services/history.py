"""The lists that are read from a user's history, and the filters of the list of payments.

No condition has an index, which would slow every payment. A filtered call reads backwards through the user's
history, in steps between two batches, and returns a page token after `_STEPS_MAX` even if its page is not full.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Protocol, TypeVar

from google.protobuf.timestamp_pb2 import Timestamp

from interbank.names import normalize_account, normalize_user
from interbank.sanitize import validate_memo
from interbank.v1 import payment_pb2 as pb
from nodes.core.kinds import FILTERABLE, LISTED
from nodes.core.models import Decision
from nodes.core.validation import ValidationError, format_payment_id, parse_payment_id
from nodes.gateway.batch import GatewayState
from nodes.gateway.codec import public_kind
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.services.transactions import describe_payments
from nodes.rpc.errors import invalid_fields
from nodes.storage.interface import GatewayStore

FILTER_STEP = 500
"""The decisions that one step of a filtered read examines."""
_STEPS_MAX = 5
_PAGE_SIZE_DEFAULT, _PAGE_SIZE_MAX = 20, 500
_SEQUENCE_MAX = 2**63 - 1

_Condition = Callable[[Decision], bool]
_Item = TypeVar("_Item")


class _PageRequest(Protocol):
    page_size: int
    page_token: str


async def list_payments(
    engine: PaymentEngine, request: pb.ListPaymentsRequest, user: str
) -> pb.ListPaymentsResponse:
    """Return one page of ``user``'s history, as payment.proto describes. Raises `RpcError`."""
    matches, page = _parse_filter(request.filter, user), pb.ListPaymentsResponse()

    async def choose(_: GatewayStore, read: Sequence[Decision]) -> list[Decision]:
        return [each for each in read if each.transaction.kind in LISTED and matches(each)]

    async def add(store: GatewayStore, found: Sequence[Decision]) -> None:
        page.payments.extend(await describe_payments(store, found, user))

    page.next_page_token = await scan_history(engine, request, user, choose, add)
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

    async def extend(limit: int, state: GatewayState) -> None:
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
            await engine.query(partial(extend, limit))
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
    payment_id, initiator = decision.transaction.key
    return f"{initiator}/{format_payment_id(payment_id)}"


async def parse_page_token(store: GatewayStore, page_token: str, user: str) -> int:
    """Return the sequence number below which the page starts. Raises `RpcError`."""
    if not page_token:
        return _SEQUENCE_MAX
    initiator, _, payment_id = page_token.partition("/")
    with suppress(ValidationError):
        for decision in await store.decisions_of(parse_payment_id(payment_id)):
            if decision.transaction.initiator == initiator and decision.is_visible_to(user):
                return decision.sequence
    raise invalid_fields(("page_token", "must be empty or an unchanged next_page_token"))


def _parse_filter(where: pb.PaymentFilter, user: str) -> _Condition:
    """Raise `RpcError` for an invalid condition, because an empty list would be taken to mean "not paid"."""
    kinds, outcome, end_to_end_id = set[int](where.kinds), where.outcome, where.end_to_end_id
    if not kinds <= FILTERABLE:
        raise invalid_fields(("kinds", "must have only known kinds of transaction that change an account"))
    if outcome not in (pb.OUTCOME_UNSPECIFIED, pb.OUTCOME_COMMITTED, pb.OUTCOME_DECLINED):
        raise invalid_fields(("outcome", "must be committed or declined: the list has no payments in flight"))
    try:
        validate_memo(end_to_end_id)
    except ValueError as error:
        raise invalid_fields(("end_to_end_id", "must be a short line of text")) from error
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
            and end_to_end_id in ("", transaction.end_to_end_id)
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
