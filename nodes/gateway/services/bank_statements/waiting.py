"""Finds the proposals that must be decided before a statement is imported, or before a recall is dismissed.

The balance rule knows only what is recorded. While an earlier statement waits, it would report a gap and offer a
correction, or would let the later statement start the account, after which the earlier one could credit nobody.
"""

from collections.abc import Mapping

from google.protobuf.message import Message

from interbank.names import split_account
from interbank.v1 import bank_statement_pb2 as pb
from interbank.v1.account_pb2 import ChangeAccountRequest
from interbank.v1.funding_pb2 import RunBatchRequest
from interbank.v1.payment_pb2 import TRANSACTION_KIND_WITHDRAWAL
from nodes.bank_statements.transfers import closing_part
from nodes.core.closed_loop.real_account import RealAccount
from nodes.core.closed_loop.statement_refusals import RefusalCode
from nodes.core.closed_loop.statements import Plan

_GAPS = RefusalCode.DOES_NOT_CONTINUE, RefusalCode.SKIPS_DAYS


def find_waiting(
    statement: pb.BankStatement, account: RealAccount | None, plan: Plan, proposed: Mapping[str, Message]
) -> pb.StatementRefusal | None:
    """Return the refusal of ``statement`` if one of the ``proposed`` requests, by ID, must be decided first.

    ``account`` is what is recorded now, and ``plan`` is the statement's.
    """
    if account and not any(fault.code in _GAPS for fault in plan.faults):
        return None
    for proposal_id, request in proposed.items():
        if isinstance(request, pb.ImportStatementRequest) and _comes_between(
            request.statement, statement, account
        ):
            message = (
                f"The statement through {_last_day(request.statement)} is still waiting for a second operator,"
                " and comes before this one. Have that proposal accepted or withdraw it, and then upload this file"
                " again."
            )
            return pb.StatementRefusal(
                code=pb.STATEMENT_REFUSAL_CODE_AWAITS_APPROVAL, message=message, proposal_id=proposal_id
            )
    return None


def list_withdrawn_accounts(request: Message) -> set[str]:
    """Return the canonical accounts from which a proposed request withdraws, by hand or from a list."""
    accounts = []
    if isinstance(request, ChangeAccountRequest) and request.kind == TRANSACTION_KIND_WITHDRAWAL:
        accounts = [request.account]
    elif isinstance(request, RunBatchRequest) and request.batch.kind == TRANSACTION_KIND_WITHDRAWAL:
        accounts = [row.account for row in request.batch.rows]
    return {"@".join(parts) for account in accounts if (parts := split_account(account))}


def _comes_between(earlier: pb.BankStatement, statement: pb.BankStatement, account: RealAccount | None) -> bool:
    """Return whether ``earlier`` leads beyond the recorded account, and begins before ``statement``."""
    if _iban_of(earlier) != _iban_of(statement) or not (last := closing_part(earlier)):
        return False
    last_day = _last_day(earlier)
    if account:
        is_recorded = (last_day, last.closing_balance_minor) == (
            account.imported_through,
            account.balance_minor,
        )
        if is_recorded or last_day < account.imported_through:
            return False
    day, own_day = _first_day(earlier), _first_day(statement)
    if day != own_day:
        return day < own_day
    # Only the balances order two reports of one day.
    own_opening_minor = statement.parts[0].opening_balance_minor
    return last.closing_balance_minor == own_opening_minor != earlier.parts[0].opening_balance_minor


def _iban_of(statement: pb.BankStatement) -> str:
    return "".join(statement.iban.split()).upper()


def _last_day(statement: pb.BankStatement) -> str:
    days = (entry.booking_date for entry in statement.entries if entry.is_booked)
    return max([*days, *(part.closing_date for part in statement.parts)])


def _first_day(statement: pb.BankStatement) -> str:
    first = statement.parts[0]
    days = (entry.booking_date for entry in statement.entries[: first.entry_count] if entry.is_booked)
    return min(days, default=first.closing_date or first.opening_date)
