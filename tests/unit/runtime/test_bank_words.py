"""What a bad bank says about others, or with impossible values, is refused before it is used."""

import pytest

from interbank.v1 import bank_pb2 as pb
from interbank.v1 import payment_pb2
from nodes.core.validation import ProtocolError
from nodes.wire.validation import (
    validate_balances,
    validate_bank_snapshot,
    validate_holds,
    validate_totals,
    validate_transactions,
)

HEAD = pb.ChainHead(number=1, last_sequence=1, hash=bytes(32))
KEY = pb.TransactionKey(payment_id=bytes(16), payer="alice", epoch=1)


def cut(currency="INR", other="SBI", **fields):
    totals = pb.SnapshotTotals(currency=currency, paid_in_minor=5, due_to_minor={other: 5})
    return pb.BankSnapshot(**{"number": 1, "bank": "HDFC", "head": HEAD, "totals": [totals]} | fields)


def balance(account="alice@HDFC", currency="INR"):
    return payment_pb2.Balance(account=account, posted_minor=5, currency=currency)


def balances(*found):
    return pb.GetBalancesResponse(balances=found)


def sums(bank="HDFC", *currencies):
    return pb.GetTotalsResponse(bank=bank, totals=[pb.CurrencyTotals(currency=each) for each in currencies])


def known(debit="alice", credit="@SBI/INR", state=pb.TRANSACTION_STATE_PREPARED, **fields):
    moved = {"key": KEY, "debit_account": debit, "credit_account": credit, "amount_minor": 5, "currency": "INR"}
    return pb.GetTransactionsResponse(transactions=[pb.BankTransaction(state=state, **moved | fields)])


def held(**fields):
    moved = {"key": KEY, "debit_account": "alice", "credit_account": "bob", "amount_minor": 5, "currency": "INR"}
    return pb.ListInDoubtResponse(holds=[pb.HoldRecord(**moved | fields)])


GOOD = [
    (validate_transactions, (known(),)),
    (validate_transactions, (known("@HDFC/INR", "bob", pb.TRANSACTION_STATE_COMMITTED),)),
    (validate_transactions, (known("alice", "bob"),)),
    (validate_transactions, (known("", "", pb.TRANSACTION_STATE_ABORTED, amount_minor=0, currency=""),)),
    (validate_holds, (held(),)),
    (validate_bank_snapshot, ("HDFC", cut())),
    (validate_bank_snapshot, ("HDFC", pb.BankSnapshot(number=1, bank="HDFC", head=HEAD))),
    (validate_balances, ("HDFC", "alice", balances())),
    (validate_balances, ("HDFC", "alice", balances(balance()))),
    (validate_totals, ("HDFC", sums("HDFC", "INR", "USD"))),
]

BAD = [
    (validate_transactions, (known("", ""),)),
    (validate_transactions, (known("@HDFC/INR", "@SBI/INR"),)),
    (validate_transactions, (known(credit="bob\nbob"),)),
    (validate_transactions, (known(credit="@\x1b[2J/INR"),)),
    (validate_transactions, (known(credit="@SBI/INR\n"),)),
    (validate_transactions, (known(state=pb.TRANSACTION_STATE_UNSPECIFIED),)),
    (validate_transactions, (known(amount_minor=0),)),
    (validate_transactions, (known(at_us=-1),)),
    (validate_transactions, (known(at_us=2**62),)),
    (validate_transactions, (known(state=pb.TRANSACTION_STATE_ABORTED, at_us=2**62),)),
    (validate_transactions, (known(state=pb.TRANSACTION_STATE_ABORTED, reason=999),)),
    (validate_transactions, (known(currency="ZZZ"),)),
    (validate_transactions, (known(key=pb.TransactionKey(payment_id=bytes(16), payer="\x1b[2J", epoch=1)),)),
    (validate_holds, (held(key=pb.TransactionKey(payment_id=b"short", payer="alice", epoch=1)),)),
    (validate_holds, (held(currency="ZZZ"),)),
    (validate_holds, (held(at_us=2**62),)),
    (validate_bank_snapshot, ("HDFC", cut(bank="SBI"))),
    (validate_bank_snapshot, ("HDFC", cut(bank=""))),
    (validate_bank_snapshot, ("HDFC", cut(currency="ZZZ"))),
    (validate_bank_snapshot, ("HDFC", cut(currency=""))),
    (validate_bank_snapshot, ("HDFC", cut(other="\x1b[2J"))),
    (validate_bank_snapshot, ("HDFC", cut(totals=[pb.SnapshotTotals(currency="INR")] * 2))),
    (validate_bank_snapshot, ("HDFC", cut(head=pb.ChainHead(hash=b"short")))),
    (validate_balances, ("HDFC", "alice", balances(balance("alice@SBI")))),
    (validate_balances, ("HDFC", "alice", balances(balance("bob@HDFC")))),
    (validate_balances, ("HDFC", "alice", balances(balance(), balance(currency="USD")))),
    (validate_balances, ("HDFC", "alice", balances(balance(currency="ZZZ")))),
    (validate_totals, ("HDFC", sums("SBI", "INR"))),
    (validate_totals, ("HDFC", sums("HDFC", "ZZZ"))),
    (validate_totals, ("HDFC", sums("HDFC", "INR", "INR"))),
]


@pytest.mark.parametrize(("demand", "said"), GOOD)
def test_what_a_bank_says_about_itself_is_believed(demand, said):
    demand(*said)


@pytest.mark.parametrize(("demand", "said"), BAD)
def test_what_it_says_about_others_or_with_impossible_values_is_refused(demand, said):
    with pytest.raises(ProtocolError):
        demand(*said)
