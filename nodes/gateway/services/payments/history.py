"""Paginated lists that are read from a user's history, and the filters for the list of payments.

A list is read from the search index (`nodes.storage.search`). The index can filter by kind, outcome, time and one
other condition. The service then applies all conditions to the decisions that the index returns. Only a list with
two or more other conditions can therefore examine many decisions that do not match. A page of such a list ends
after `_EXAMINED_MAX` decisions have been examined, even if it is not full. `sale_search` has its own limit.
"""

from base64 import urlsafe_b64encode
from binascii import crc32
from collections.abc import Awaitable, Callable, MutableSequence, Sequence
from functools import partial
from typing import Protocol

from google.protobuf.message import DecodeError, Message
from google.protobuf.timestamp_pb2 import Timestamp
from msgspec.structs import replace

from interbank.names import format_transaction_id, normalize_account, normalize_user, parse_transaction_id
from interbank.sanitize import validate_memo
from interbank.v1 import payment_pb2 as pb
from nodes.common.base64url import decode_base64url
from nodes.core.kinds import FILTERABLE, LISTED, TRAITS
from nodes.core.mandates import mandate_of
from nodes.core.models import Decision, IdempotencyKey, Kind, Transaction
from nodes.gateway.batch import ReadState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.services.payments.lookup import not_found, parse_id
from nodes.gateway.services.payments.request_codec import parse_mandate_id
from nodes.gateway.services.payments.sale_search import choose_sales, limit_sales, restrict_to_sales
from nodes.gateway.services.payments.views import describe_payments, find_merchant_names, find_person_names
from nodes.rpc.errors import RpcError, invalid_fields
from nodes.storage.interface import GatewayStore
from nodes.storage.origins import load_origins
from nodes.storage.search import terms
from nodes.storage.search.reader import Found, search

_STEP_ROWS = 500
_EXAMINED_MAX = 2500
_PAGE_SIZE_DEFAULT, _PAGE_SIZE_MAX = 20, 500
_SEQUENCE_MAX = 2**63 - 1
_FILTER_MARK = "~"
"""Separates the position in a page token from the conditions of its list."""

_Condition = Callable[[Decision], bool]
_Search = Callable[[GatewayStore, range, int], Awaitable[Found]]
"""Takes the sequences to search and a limit, like `nodes.storage.search.reader.search`."""
_Choose = Callable[[GatewayStore, Sequence[Decision]], Awaitable[list[Decision]]]


class _PageRequest(Protocol):
    page_size: int
    page_token: str


async def list_payments(
    engine: PaymentEngine, request: pb.ListPaymentsRequest, user: str
) -> pb.ListPaymentsResponse:
    """Return one page of ``user``'s transactions, as described in payment.proto. Raises `RpcError`."""
    where, page = resume_filter(request.page_token, request.filter), pb.ListPaymentsResponse()
    matches, query = _parse_filter(where, user)
    is_of_order, clause = await _parse_order_filter(engine, where, user)
    if clause:
        query = replace(query, clauses=(clause,))
    if request.sale_search:
        query = await restrict_to_sales(engine, query, request.sale_search)

    async def choose(store: GatewayStore, read: Sequence[Decision]) -> list[Decision]:
        found = [decision for decision in read if matches(decision)]
        if request.sale_search:
            found = await choose_sales(store, found, user, request.sale_search)
        if not clause:
            return found
        origins = await load_origins(store, [decision.transaction for decision in found])
        return [it for it in found if is_of_order(origins.get(it.transaction.key, it.transaction))]

    async def add(store: GatewayStore, found: Sequence[Decision]) -> None:
        page.payments.extend(await describe_payments(store, found, user))
        if request.include_merchant_names:
            page.merchant_names.update(await find_merchant_names(store, found, user))
        if request.include_person_names:
            page.person_names.update(await find_person_names(store, found, user))

    conditions = where.counterparty, where.end_to_end_id, where.request_id, where.mandate_id
    is_combined = sum(map(bool, conditions)) > 1
    should_stop = limit_sales(query) if request.sale_search else None
    token = await read_page(
        engine, request, user, searching(query), choose, add, is_combined=is_combined, should_stop=should_stop
    )
    if token and request.sale_search:
        oldest = await engine.read(lambda state: _load_position(state.store, token, user))
        page.searched_back_to.FromMicroseconds(oldest.decided_at_us)
    page.next_page_token = remember_filter(token, where)
    return page


def searching(query: terms.Query) -> _Search:
    """Return a ``find`` function for `read_page` that runs ``query`` on the search index."""
    return lambda store, sequences, limit: search(store, query, sequences, limit)


async def read_page(  # noqa: PLR0913
    engine: PaymentEngine,
    request: _PageRequest,
    user: str,
    find: _Search,
    choose: _Choose,
    add: Callable[[GatewayStore, Sequence[Decision]], Awaitable[None]],
    *,
    is_combined: bool = False,
    should_stop: Callable[[Sequence[Decision]], bool] | None = None,
) -> str:
    """Read one page of a list, and return the token of the next page, or an empty string after the last page.

    ``find`` searches for candidate decisions, ``choose`` keeps those that match, and ``add`` receives the page.
    Set ``is_combined`` if the list has conditions that ``find`` cannot apply. The page may then end before it is
    full. It also ends if ``should_stop``, which receives the matches after each step, returns True.
    """
    size, examined, token = page_size(request), 0, ""
    chosen: list[Decision] = []
    rest: range | None = None

    async def step(state: ReadState) -> bool:
        nonlocal examined, rest, token
        store = state.store
        if rest is None:
            before = await parse_page_token(store, request.page_token, user)
            rest = range(min(before - 1, state.last_sequence), 0, -1)
        # One more than a page shows whether there is another page.
        limit = size + 1 - len(chosen) if examined == len(chosen) else _STEP_ROWS
        read, rest = await find(store, rest, min(limit, _EXAMINED_MAX - examined) if is_combined else limit)
        examined += len(read)
        chosen.extend(await choose(store, read))
        if len(chosen) > size:
            token = format_page_token(chosen[size - 1])
        elif rest and is_combined and examined == _EXAMINED_MAX:
            token = format_page_token(read[-1])
        elif rest and should_stop and should_stop(chosen):
            [oldest_examined] = await store.history_after(user, rest.start, 1)
            token = format_page_token(oldest_examined)
        elif rest:
            return False
        await add(store, chosen[:size])
        return True

    while not await engine.read(step):
        pass
    return token


def page_size(request: _PageRequest) -> int:
    """Return the request's page size, after applying the default of 20 and the maximum of 500."""
    return min(request.page_size, _PAGE_SIZE_MAX) if request.page_size > 0 else _PAGE_SIZE_DEFAULT


def format_page_token(decision: Decision) -> str:
    """Return the token of the page that follows a decision."""
    # Not the sequence number, which would reveal how many payments other users make.
    return format_transaction_id(*decision.transaction.key)


async def parse_page_token(store: GatewayStore, page_token: str, user: str) -> int:
    """Return the sequence number below which the page starts. Raises `RpcError`."""
    return (await _load_position(store, page_token, user)).sequence if page_token else _SEQUENCE_MAX


async def _load_position(store: GatewayStore, page_token: str, user: str) -> Decision:
    key = parse_transaction_id(page_token.partition(_FILTER_MARK)[0])
    if key and (decision := (await store.load_decisions([key])).get(key)) and decision.is_visible_to(user):
        return decision
    raise _invalid_token("page_token")


def remember_filter(token: str, where: Message) -> str:
    """Return a page token that contains the conditions of its list. The empty token of a last page stays empty."""
    encoded = urlsafe_b64encode(_tag(where) + where.SerializeToString()).decode().rstrip("=")
    return token and f"{token}{_FILTER_MARK}{encoded}"


def resume_filter[Filter: Message](token: str, given: Filter, field: str = "page_token") -> Filter:
    """Return the conditions stored in a page token, or ``given`` if the token stores none.

    Raises `InvalidArgument` if the token is malformed, or if its conditions conflict with ``given``.
    """
    _, mark, encoded = token.partition(_FILTER_MARK)
    if not mark:
        return given
    try:
        decoded = decode_base64url(encoded)
        remembered = type(given).FromString(decoded.removeprefix(_tag(given)))
    except ValueError, DecodeError:
        raise _invalid_token(field) from None
    if not decoded.startswith(_tag(given)):
        raise _invalid_token(field)
    for condition, value in given.ListFields():
        known = getattr(remembered, condition.name)
        if set(value) != set(known) if isinstance(value, MutableSequence) else value != known:
            advice = "omit the filters, or start again from the first page"
            raise invalid_fields(
                (field, f"was issued for a list with a different value of {condition.name}: {advice}")
            )
    return remembered


def without_filter(token: str) -> str:
    """Return the position in a page token, without the conditions that the token stores."""
    return token.partition(_FILTER_MARK)[0]


def _tag(where: Message) -> bytes:
    """Return a byte that tells the tokens of different lists apart."""
    return bytes([crc32(where.DESCRIPTOR.name.encode()) % 256])


def _invalid_token(field: str) -> RpcError:
    return invalid_fields((field, "must be empty, or the unchanged value from the previous page of this list"))


async def _parse_order_filter(
    engine: PaymentEngine, where: pb.PaymentFilter, user: str
) -> tuple[Callable[[Transaction], bool], terms.Clause | None]:
    """Parse the conditions that a follow-on inherits from its original: end-to-end ID, request and mandate.

    Return a predicate on the original transaction, and an index clause for the most selective condition, if any.
    """
    try:
        validate_memo(where.end_to_end_id)
    except ValueError as error:
        raise invalid_fields(("end_to_end_id", "must be a short line of text")) from error
    mandate = parse_mandate_id(where.mandate_id) if where.mandate_id else None
    request = await engine.read(partial(_find_request_key, where.request_id, user)) if where.request_id else None

    def is_of_order(origin: Transaction) -> bool:
        return (
            where.end_to_end_id in ("", origin.end_to_end_id)
            and request in (None, origin.request_key)
            and mandate in (None, mandate_of(origin))
        )

    if request:
        request_id, _ = request
        return is_of_order, terms.by_request(request_id, user)
    if where.end_to_end_id:
        return is_of_order, terms.by_end_to_end_id(where.end_to_end_id, user)
    return is_of_order, terms.by_mandate(mandate, user) if mandate else None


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
        raise invalid_fields(
            ("request_id", "must be the ID of a payment request, or of the payment that paid a request")
        )
    if created is None or created.transaction.kind is not Kind.REQUEST:
        advice = "to select another merchant's request, use its transaction ID"
        raise not_found(
            state, "request_id", f"{user} has no payment request with this ID or idempotency key; {advice}"
        )
    return key


def _parse_filter(where: pb.PaymentFilter, user: str) -> tuple[_Condition, terms.Query]:
    """Return a predicate for the counterparty, and an index query for the conditions that are not inherited.

    Raises `RpcError` for an invalid condition, because the caller might take an empty list to mean "not paid".
    """
    kinds, outcome = set[int](where.kinds), where.outcome
    if not kinds <= FILTERABLE:
        raise invalid_fields(("kinds", "must contain only known kinds of transaction that change an account"))
    if outcome not in (pb.OUTCOME_UNSPECIFIED, pb.OUTCOME_COMMITTED, pb.OUTCOME_DECLINED):
        raise invalid_fields(
            ("outcome", "must be committed or declined, because the list does not include payments in flight")
        )
    counterparty = _parse_counterparty(where.counterparty)
    start_ns = _to_ns(where.decided_from)
    end_ns = _to_ns(where.decided_before) if where.HasField("decided_before") else None
    if end_ns is not None and end_ns < start_ns:
        raise invalid_fields(("decided_before", "must not be earlier than decided_from, or than 1970"))

    def matches(decision: Decision) -> bool:
        transaction = decision.transaction
        payer, payee = (transaction.payer, transaction.payer_bank), (transaction.payee, transaction.payee_bank)
        others = (other for own, other in ((payer, payee), (payee, payer)) if own[0] == user)
        return not counterparty or any(counterparty in (name, f"{name}@{bank}") for name, bank in others)

    def is_wanted(category: terms.Category) -> bool:
        return (
            category.kind in LISTED
            and (not kinds or TRAITS[category.kind].shown_as in kinds)
            and (not outcome or category.is_committed == (outcome == pb.OUTCOME_COMMITTED))
        )

    other, _, other_bank = counterparty.partition("@")
    clause = terms.by_counterparty(user, other, other_bank) if other else terms.by_user(user)
    return matches, replace(
        terms.user_query(user, clause, is_wanted),
        decided_from_us=_round_up_to_us(start_ns) if start_ns else terms.TIME_MIN_US,
        decided_before_us=terms.TIME_MAX_US if end_ns is None else _round_up_to_us(end_ns),
    )


def _parse_counterparty(text: str) -> str:
    try:
        return text and (normalize_account(text) if "@" in text else normalize_user(text))
    except ValueError as error:
        raise invalid_fields(("counterparty", "must be a user or an account, such as bob or bob@HDFC")) from error


def _to_ns(time: Timestamp) -> int:
    return time.seconds * 1_000_000_000 + time.nanos  # ToNanoseconds raises for a year beyond 9999


def _round_up_to_us(time_ns: int) -> int:
    return -(-time_ns // 1000)
