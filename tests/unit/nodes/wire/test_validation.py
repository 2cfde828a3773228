"""A bank cannot report for another bank, or with values that are out of range."""

import pytest

from interbank.v1 import bank_pb2 as pb
from interbank.v1 import payment_pb2
from nodes.core.models import Kind
from nodes.core.validation import ProtocolError
from nodes.wire.validation import (
    validate_attempts,
    validate_balance_page,
    validate_balances,
    validate_bank_snapshot,
    validate_holds,
    validate_totals,
)

HEAD = pb.ChainHead(number=1, last_sequence=1, hash=bytes(32))
KEY = pb.TransactionKey(payment_id=bytes(16), payer="alice", epoch=1)
BY_OPERATOR = pb.TransactionKey(payment_id=bytes(16), payer="@operator", epoch=1)
ORIGINAL = pb.PaymentKey(payment_id=bytes(16), payer="alice")
PAID_IN = "@paid-in/INR"


def snapshot(currency="INR", other="SBI", **fields):
    position = pb.SnapshotTotals(currency=currency, paid_in_minor=5, due_to_minor={other: 5})
    return pb.BankSnapshot(**{"number": 1, "bank": "HDFC", "head": HEAD, "totals": [position]} | fields)


def balance(account="alice@HDFC", currency="INR"):
    return payment_pb2.Balance(account=account, posted_minor=5, currency=currency)


def balances(*items):
    return pb.GetBalancesResponse(balances=items)


def totals(bank="HDFC", *currencies):
    return pb.GetTotalsResponse(bank=bank, totals=[pb.CurrencyTotals(currency=each) for each in currencies])


def record(debit="alice", credit="@SBI/INR", state=pb.TRANSACTION_STATE_PREPARED, **fields):
    defaults = {"key": KEY, "amount_minor": 5, "currency": "INR", "kind": Kind.PAYMENT}
    return pb.BankTransaction(state=state, debit_account=debit, credit_account=credit, **defaults | fields)


def transaction(*accounts, **fields):
    return pb.GetTransactionsResponse(transactions=[record(*accounts, **fields)])


def hold(**fields):
    return pb.ListInDoubtResponse(holds=[record(**fields)])


VALID = [
    (validate_attempts, (transaction("alice", PAID_IN, key=BY_OPERATOR, kind=Kind.FREEZE, amount_minor=0),)),
    (validate_attempts, (transaction(PAID_IN, "alice", key=BY_OPERATOR, kind=Kind.DEPOSIT),)),
    (validate_holds, (hold(key=BY_OPERATOR, kind=Kind.VOID, reference=ORIGINAL),)),
    (validate_attempts, (transaction(),)),
    (validate_attempts, (transaction("@HDFC/INR", "bob", pb.TRANSACTION_STATE_COMMITTED),)),
    (validate_attempts, (transaction("alice", "bob"),)),
    (validate_attempts, (transaction("", "", pb.TRANSACTION_STATE_ABORTED, amount_minor=0, currency=""),)),
    (validate_holds, (hold(),)),
    (validate_bank_snapshot, ("HDFC", snapshot())),
    (validate_bank_snapshot, ("HDFC", pb.BankSnapshot(number=1, bank="HDFC", head=HEAD))),
    (validate_balances, ("HDFC", "alice", balances())),
    (validate_balances, ("HDFC", "alice", balances(balance()))),
    (validate_balance_page, ("HDFC", "", balances(balance(), balance("bob@HDFC")))),
    (validate_totals, ("HDFC", totals("HDFC", "INR", "USD"))),
]

INVALID = [
    (validate_attempts, (transaction(PAID_IN, "alice"),)),
    (validate_attempts, (transaction(PAID_IN, "alice", kind=Kind.DEPOSIT),)),
    (validate_attempts, (transaction("@SBI/INR", "alice", key=BY_OPERATOR, kind=Kind.DEPOSIT),)),
    (validate_attempts, (transaction("alice", PAID_IN, key=BY_OPERATOR, kind=Kind.FREEZE),)),
    (validate_holds, (hold(key=BY_OPERATOR),)),
    (validate_holds, (hold(key=BY_OPERATOR, kind=Kind.SETTLEMENT, reference=ORIGINAL),)),
    (validate_holds, (hold(kind=Kind.REFUND),)),
    (validate_holds, (hold(kind=Kind.EXPIRY, reference=ORIGINAL),)),
    (validate_holds, (hold(kind=Kind.AUTHORIZATION),)),
    (validate_holds, (hold(kind=Kind.AUTHORIZATION, expires_at_us=2**62),)),
    (validate_holds, (hold(released_minor=1),)),
    (validate_holds, (hold(kind=Kind.CAPTURE, reference=ORIGINAL, released_minor=-1),)),
    (validate_attempts, (transaction("", ""),)),
    (validate_attempts, (transaction("@HDFC/INR", "@SBI/INR"),)),
    (validate_attempts, (transaction(credit="bob\nbob"),)),
    (validate_attempts, (transaction(credit="@\x1b[2J/INR"),)),
    (validate_attempts, (transaction(credit="@SBI/INR\n"),)),
    (validate_attempts, (transaction(state=pb.TRANSACTION_STATE_UNSPECIFIED),)),
    (validate_attempts, (transaction(amount_minor=0),)),
    (validate_attempts, (transaction(at_us=-1),)),
    (validate_attempts, (transaction(at_us=2**62),)),
    (validate_attempts, (transaction(state=pb.TRANSACTION_STATE_ABORTED, at_us=2**62),)),
    (validate_attempts, (transaction(state=pb.TRANSACTION_STATE_ABORTED, reason=999),)),
    (validate_attempts, (transaction(currency="ZZZ"),)),
    (validate_attempts, (transaction(key=pb.TransactionKey(payment_id=bytes(16), payer="\x1b[2J", epoch=1)),)),
    (validate_holds, (hold(key=pb.TransactionKey(payment_id=b"short", payer="alice", epoch=1)),)),
    (validate_holds, (hold(currency="ZZZ"),)),
    (validate_holds, (hold(at_us=2**62),)),
    (validate_holds, (hold(held_at_us=2**62),)),
    (validate_holds, (hold(kind=99),)),
    (validate_holds, (hold(reference=pb.PaymentKey(payment_id=bytes(16), payer="\x1b[2J")),)),
    (validate_attempts, (transaction(held_at_us=-1),)),
    (validate_attempts, (transaction(kind=99),)),
    (validate_bank_snapshot, ("HDFC", snapshot(bank="SBI"))),
    (validate_bank_snapshot, ("HDFC", snapshot(bank=""))),
    (validate_bank_snapshot, ("HDFC", snapshot(currency="ZZZ"))),
    (validate_bank_snapshot, ("HDFC", snapshot(currency=""))),
    (validate_bank_snapshot, ("HDFC", snapshot(other="\x1b[2J"))),
    (validate_bank_snapshot, ("HDFC", snapshot(totals=[pb.SnapshotTotals(currency="INR")] * 2))),
    (validate_bank_snapshot, ("HDFC", snapshot(head=pb.ChainHead(hash=b"short")))),
    (validate_balances, ("HDFC", "alice", balances(balance("alice@SBI")))),
    (validate_balances, ("HDFC", "alice", balances(balance("bob@HDFC")))),
    (validate_balances, ("HDFC", "alice", balances(balance(), balance(currency="USD")))),
    (validate_balances, ("HDFC", "alice", balances(balance(currency="ZZZ")))),
    (validate_balance_page, ("HDFC", "alice", balances(balance()))),
    (validate_balance_page, ("HDFC", "", balances(balance("bob@HDFC"), balance()))),
    (validate_balance_page, ("HDFC", "", balances(balance("alice@SBI")))),
    (validate_balance_page, ("HDFC", "", balances(balance("\x1b[2J@HDFC")))),
    (validate_totals, ("HDFC", totals("SBI", "INR"))),
    (validate_totals, ("HDFC", totals("HDFC", "ZZZ"))),
    (validate_totals, ("HDFC", totals("HDFC", "INR", "INR"))),
]


@pytest.mark.parametrize(("validate", "arguments"), VALID)
def test_a_banks_report_about_itself_is_accepted(validate, arguments):
    validate(*arguments)


@pytest.mark.parametrize(("validate", "arguments"), INVALID)
def test_a_report_about_others_or_with_invalid_values_is_a_protocol_error(validate, arguments):
    with pytest.raises(ProtocolError):
        validate(*arguments)
