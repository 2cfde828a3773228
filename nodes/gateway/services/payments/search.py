"""The search of the decision log, for the operator's staff and for the banks.

The search index (`nodes.storage.search`) applies the conditions. Most searches need one index term, but an amount
combined with a user or an end-to-end ID needs two. If both terms are common but rarely occur together, the index
cannot skip many decisions. Such a search therefore returns a cursor after `_STEPS_MAX` steps, even if its page is
not full.

The term of a receipt's reference only narrows the search within each leaf of the index. That search therefore goes
on until `limit_scan` ends the page.
"""

import time
from collections.abc import Callable, Collection, Sized
from functools import partial
from itertools import count

from interbank.names import is_bank_name, is_user_name
from interbank.sanitize import validate_memo
from interbank.v1 import operator_pb2 as pb
from nodes.core.kinds import LISTED
from nodes.core.models import BY_OPERATOR, Decision, Kind, Outcome
from nodes.core.short_references import parse_short_reference
from nodes.gateway.batch import ReadState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.services.payments.lookup import find_window, parse_id
from nodes.gateway.services.payments.views import describe_payments, describe_request_states
from nodes.rpc.errors import invalid_fields
from nodes.rpc.scans import start_scan
from nodes.storage.origins import load_origins
from nodes.storage.search import terms
from nodes.storage.search.reader import Found, search

SCAN_S = 0.4
"""How long a call may scan for something that is not indexed, once it has something to show to a person."""
_PAGE_DEFAULT, _PAGE_MAX = 50, 500
_STEPS_MAX = 5
_SEQUENCE_MAX = 2**63 - 1


def limit_scan() -> Callable[[Sized], bool]:
    """Return a function that takes the matches so far, and says whether to end the page. An empty one waits."""
    stop_s, has_time = time.monotonic() + SCAN_S, start_scan()
    return lambda found: (len(found) > 0 and time.monotonic() >= stop_s) or not has_time()


async def search_payments(engine: PaymentEngine, request: pb.SearchPaymentsRequest) -> pb.SearchPaymentsResponse:
    """Return one page of the matching decisions, as described in operator.proto. Raises `RpcError`."""
    found, next_before = await find_page(engine, request, min(request.page_size or _PAGE_DEFAULT, _PAGE_MAX))
    response = pb.SearchPaymentsResponse(next_before=next_before)
    response.payments.extend(await engine.read(partial(_describe, found)))
    if next_before:
        response.searched_back_to_us = await engine.read(partial(_read_time_us, next_before))
    return response


async def find_page(
    engine: PaymentEngine,
    request: pb.SearchPaymentsRequest,
    size: int,
    kinds: Collection[Kind] = frozenset(Kind),
    is_visible: Callable[[Decision], bool] = lambda _: True,
) -> tuple[list[Decision], int]:
    """Return up to ``size`` matches, and the ``before`` of the next page, or 0 at the end. Raises `RpcError`.

    A decision that is not visible, or is of another kind, neither fills the page nor causes another page.
    """
    for field, is_valid in (("user", is_user_name), ("bank", is_bank_name)):
        if (name := getattr(request, field)) and not is_valid(name):
            raise invalid_fields((field, f"must be empty or the name of a {field}"))
    try:
        validate_memo(request.end_to_end_id)
    except ValueError as error:
        raise invalid_fields(("end_to_end_id", "must be a short line of text")) from error
    if request.short_reference:
        request.short_reference = parse_short_reference(request.short_reference)
        if not request.short_reference:
            raise invalid_fields(("short_reference", "must be the six digits on a receipt, such as 664-846"))
    should_stop = limit_scan()
    window = await engine.query(lambda state: find_window(state, request.window)) if request.window else None
    query, found = _to_query(request, kinds), list[Decision]()
    until = request.before - 1 if request.before else _SEQUENCE_MAX
    rest = range(min(until, window.until), window.after, -1) if window else range(until, 0, -1)
    for step in count(1):
        # One more than a page shows whether there is another page.
        limit = min(size - len(found), _PAGE_MAX) + 1
        more, rest = await engine.read(partial(_step, request, query, rest, limit))
        found += [decision for decision in more if decision.transaction.kind in kinds and is_visible(decision)]
        is_spent = should_stop(found) if request.short_reference else step == _STEPS_MAX and len(query.clauses) > 1
        if len(found) > size or not rest or is_spent:
            break
    if len(found) > size:
        return found[:size], found[size - 1].sequence
    return found, rest.start + 1 if rest else 0


async def _read_time_us(sequence: int, state: ReadState) -> int:
    [decision] = await state.store.read_decisions(sequence - 1, sequence)
    return decision.decided_at_us


async def _describe(decisions: list[Decision], state: ReadState) -> list[pb.FoundPayment]:
    requests, rows = await describe_request_states(state.store, decisions), []
    payments = await describe_payments(state.store, decisions, BY_OPERATOR)
    for decision, payment in zip(decisions, payments, strict=True):
        payment.ClearField("direction")  # The operator is not a party.
        rows.append(
            pb.FoundPayment(
                payment=payment,
                initiator=decision.transaction.initiator,
                sequence=decision.sequence,
                payment_request=requests.get(decision.transaction.key),
            )
        )
    return rows


def _to_query(request: pb.SearchPaymentsRequest, kinds: Collection[Kind]) -> terms.Query:
    clauses = [terms.by_amount(request.amount_minor, request.bank)] if request.amount_minor else []
    if request.end_to_end_id:
        clauses.append(terms.by_end_to_end_id(request.end_to_end_id, request.user, request.bank))
    elif request.user:
        clauses.append(terms.by_user(request.user, request.bank))
    if request.short_reference:
        clauses.append(terms.by_receipt(request.short_reference, request.bank))

    def is_wanted(category: terms.Category) -> bool:
        if category.kind not in kinds or (request.short_reference and category.kind not in LISTED):
            return False
        outcome = Outcome.COMMITTED if category.is_committed else Outcome.DECLINED
        return request.kind in (0, category.kind) and request.outcome in (0, outcome)

    return terms.Query(
        tuple(clauses or [terms.by_bank(request.bank)]),
        terms.categories_where(is_wanted),
        decided_from_us=request.decided_from_us or terms.TIME_MIN_US,
        decided_before_us=request.decided_before_us or terms.TIME_MAX_US,
        short_reference=request.short_reference,
    )


async def _step(
    request: pb.SearchPaymentsRequest, query: terms.Query, sequences: range, limit: int, state: ReadState
) -> Found:
    """Return the next matches among ``sequences``, newest first."""
    sequences = range(min(sequences.start, state.last_sequence), sequences.stop, -1)
    if request.payment_id:
        selector = parse_id("payment_id", request.payment_id)
        read = await state.store.decisions_of(selector.payment_id)
        read = [decision for decision in read if selector.matches(decision.transaction.key)]
        read, rest = sorted(read, key=lambda decision: -decision.sequence), range(0)
    else:
        read, rest = await search(state.store, query, sequences, limit)
    matches = [decision for decision in read if decision.sequence in sequences and _matches(request, decision)]
    matches = [decision for decision in matches if query.accepts_key(decision.transaction.key)]
    if request.end_to_end_id:
        origins = await load_origins(state.store, [decision.transaction for decision in matches])
        matches = [
            decision
            for decision in matches
            if origins.get(decision.transaction.key, decision.transaction).end_to_end_id == request.end_to_end_id
        ]
    return Found(matches, rest)


def _matches(request: pb.SearchPaymentsRequest, decision: Decision) -> bool:
    transaction = decision.transaction
    accounts = (transaction.payer, transaction.payer_bank), (transaction.payee, transaction.payee_bank)
    return (
        request.outcome in (0, decision.outcome)
        and request.kind in (0, transaction.kind)
        and request.decided_from_us <= decision.decided_at_us
        and (not request.decided_before_us or decision.decided_at_us < request.decided_before_us)
        and request.amount_minor in (0, transaction.amount_minor)
        and any(request.user in ("", user) and request.bank in ("", bank) for user, bank in accounts)
    )
