"""A bank's list of its own transactions, from the same search as the staff's.

No filter may test a field that the bank cannot see, such as a memo, or another bank's account. The number of
results, or the duration of the search, would reveal it.
"""

import re
from bisect import bisect_left
from functools import partial
from operator import attrgetter

from interbank.names import fold_user, format_transaction_id, is_user_name, split_account
from interbank.v1 import member_bank_pb2 as pb
from interbank.v1 import payment_pb2
from interbank.v1.operator_pb2 import SearchPaymentsRequest
from nodes.bank_history.queries import reason_for_bank, took_part
from nodes.core.kinds import CUSTOMER_TRANSFERS, INHERITING, LISTED
from nodes.core.models import BY_OPERATOR, Decision, Kind
from nodes.core.settlement import Window, accounts_as_paid
from nodes.core.users.banks import Bank
from nodes.core.validation import format_payment_id
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import PAGE_TOKEN_RULE, check_field
from nodes.gateway.services.payments.codec import memo_of
from nodes.gateway.services.payments.lookup import parse_id
from nodes.gateway.services.payments.search import find_page

_PAGE_MAX = 1000
_PAGE_TOKEN = re.compile("[0-9]{0,18}")


async def list_payments(
    engine: PaymentEngine, bank: Bank, request: pb.ListBankPaymentsRequest
) -> pb.ListBankPaymentsResponse:
    """Return one page of the bank's transactions, as described in member_bank.proto. Raises `RpcError`."""
    decisions, next_before = await find_page(
        engine,
        _to_search(bank.name, request),
        min(request.page_size or _PAGE_MAX, _PAGE_MAX),
        LISTED if request.include_all else CUSTOMER_TRANSFERS,
        partial(took_part, bank.name),
    )
    # The windows are read after the decisions, so that none is attributed to a window that has closed before it.
    closed = await engine.query(_read_closed_windows)
    response = pb.ListBankPaymentsResponse(next_page_token=str(next_before or ""))
    for decision in decisions:
        _add_payment(response, decision, _window_number(closed, decision.sequence), bank.reads_memos)
    return response


async def _read_closed_windows(state: GatewayState) -> list[Window]:
    return list(state.windows.closed.values())


def _window_number(closed: list[Window], sequence: int) -> int:
    earlier = bisect_left(closed, sequence, key=attrgetter("until"))
    if earlier < len(closed):
        return closed[earlier].number
    return closed[-1].number + 1 if closed else 1


def _to_search(bank: str, request: pb.ListBankPaymentsRequest) -> SearchPaymentsRequest:
    check_field("page_token", bool(_PAGE_TOKEN.fullmatch(request.page_token)), PAGE_TOKEN_RULE)
    user, users_bank = split_account(request.account) or (fold_user(request.account), bank)
    is_own_account = users_bank == bank and is_user_name(user)
    check_field("account", is_own_account or not request.account, f"must be an account at {bank}")
    if request.transaction_id:
        parse_id("transaction_id", request.transaction_id)
    return SearchPaymentsRequest(
        bank=bank,
        user=user,
        window=request.window,
        short_reference=request.short_reference,
        payment_id=request.transaction_id,
        decided_from_us=request.decided_from_us,
        decided_before_us=request.decided_before_us,
        outcome=payment_pb2.OUTCOME_UNSPECIFIED if request.include_all else payment_pb2.OUTCOME_COMMITTED,
        before=int(request.page_token or 0),
    )


def _add_payment(response: pb.ListBankPaymentsResponse, decision: Decision, window: int, with_memo: bool) -> None:
    """Append what two-phase commit has told the bank anyway, and the memo if the operator allows it."""
    transaction = decision.transaction
    payment_id, initiator = transaction.key
    payer, payee = accounts_as_paid(transaction)
    payment = response.payments.add(
        transaction_id=format_transaction_id(payment_id, initiator),
        ledger_reference=f"{format_payment_id(payment_id)} {initiator}",
        window=window,
        decided_at_us=decision.decided_at_us,
        kind=payment_pb2.TransactionKind.ValueType(transaction.kind),
        outcome=payment_pb2.Outcome.ValueType(decision.outcome),
        payer_account=payer,
        payee_account=payee,
        amount_minor=transaction.amount_minor,
    )
    if reason := reason_for_bank(decision):
        payment.reason = payment_pb2.DeclineReason.ValueType(reason)
    if transaction.reference and transaction.kind in INHERITING:
        payment.original_transaction_id = format_transaction_id(*transaction.reference)
    if initiator == BY_OPERATOR:  # Its memo is a note of the operator's staff.
        payment.is_reversal = transaction.kind is Kind.REFUND
    elif with_memo:
        payment.memo = memo_of(transaction)
