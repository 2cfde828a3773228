"""The operator's search of the decision log.

An index for each condition would slow every payment. A search instead reads backwards through a user's history, or
else through the log, in steps of a few milliseconds between two batches, and returns a cursor after `_STEPS_MAX`.
"""

from functools import partial

from interbank.names import is_bank_name, is_user_name
from interbank.sanitize import validate_memo
from interbank.v1 import operator_pb2 as pb
from nodes.core.models import BY_OPERATOR, Decision
from nodes.core.settlement import Window
from nodes.gateway.batch import ReadState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.services.lookup import parse_id
from nodes.gateway.services.settlement import find_window
from nodes.gateway.services.views import describe_payments, describe_request_states, load_origins
from nodes.rpc.errors import invalid_fields
from nodes.storage.interface import DecisionFilter

_PAGE_DEFAULT, _PAGE_MAX = 50, 500
_STEPS_MAX = 5
_LOG_STEP, _HISTORY_STEP = 20_000, 500
"""The decisions that one step reads. The database filters the log, but a history is decoded first."""


async def search_payments(engine: PaymentEngine, request: pb.SearchPaymentsRequest) -> pb.SearchPaymentsResponse:
    """Return one page, as operator.proto describes. Raises `RpcError`."""
    for field, is_valid in (("user", is_user_name), ("bank", is_bank_name)):
        if (name := getattr(request, field)) and not is_valid(name):
            raise invalid_fields((field, f"must be empty or the name of a {field}"))
    try:
        validate_memo(request.end_to_end_id)
    except ValueError as error:
        raise invalid_fields(("end_to_end_id", "must be a short line of text")) from error
    size = min(request.page_size or _PAGE_DEFAULT, _PAGE_MAX)
    found: list[Decision] = []
    before = request.before
    window = await engine.query(lambda state: find_window(state, request.window)) if request.window else None
    for _ in range(_STEPS_MAX):
        # One more than a page shows whether there is another page.
        more, before = await engine.read(partial(_step, request, window, before, size + 1 - len(found)))
        found += more
        if len(found) > size or not before:
            break
    response = pb.SearchPaymentsResponse(next_before=found[size - 1].sequence if len(found) > size else before)
    response.payments.extend(await engine.read(partial(_describe, found[:size])))
    return response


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


async def _step(
    request: pb.SearchPaymentsRequest, window: Window | None, before: int, limit: int, state: ReadState
) -> tuple[list[Decision], int]:
    """Return some matches below ``before``, and the cursor below which nothing was read, or 0 at the end."""
    after, until = (window.after, window.until) if window else (0, state.last_sequence)
    until = min(until, before - 1) if before else until
    if request.payment_id:
        selector = parse_id("payment_id", request.payment_id)
        read = await state.store.decisions_of(selector.payment_id)
        read = [decision for decision in read if selector.matches(decision.transaction.key)]
        read, lowest = sorted(read, key=lambda each: -each.sequence), 0
    elif request.user:
        read = await state.store.history(request.user, until + 1, _HISTORY_STEP)
        lowest = read[-1].sequence if len(read) == _HISTORY_STEP else 0
        read += [each for each in await state.store.opens_of(request.user) if each.sequence >= lowest]
        read.sort(key=lambda each: -each.sequence)
    else:
        lowest = max(after, until - _LOG_STEP) + 1
        period = request.decided_from_us, request.decided_before_us
        where = DecisionFilter(
            request.outcome, request.kind, request.bank, *period, request.amount_minor, request.end_to_end_id
        )
        # With an end-to-end id, the store also returns every follow-up, most of which do not match.
        limit = max(limit, _HISTORY_STEP) if request.end_to_end_id else limit
        read = await state.store.search_decisions(lowest - 1, until, where, limit)
        lowest = read[-1].sequence if len(read) == limit else lowest
    matches = [each for each in read if after < each.sequence <= until and _matches(request, each)]
    if request.end_to_end_id:
        origins = await load_origins(state.store, [decision.transaction for decision in matches])
        matches = [
            decision
            for decision in matches
            if origins.get(decision.transaction.key, decision.transaction).end_to_end_id == request.end_to_end_id
        ]
    return matches, lowest if lowest > after + 1 else 0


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
