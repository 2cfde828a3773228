"""A resolution is checked against what every involved bank has recorded of exactly this attempt."""

from types import SimpleNamespace

import grpc
import pytest

from interbank.v1 import bank_pb2 as pb
from interbank.v1 import operator_pb2
from nodes.core.heuristic import TransactionState
from nodes.core.models import LOST_MEMO, UNKNOWN_USER, Payment
from nodes.gateway.in_doubt import resolve_in_doubt
from nodes.rpc.errors import RpcError

KEY = bytes(16), "alice", 2


def key(epoch=2):
    return pb.TransactionKey(payment_id=KEY[0], payer=KEY[1], epoch=epoch)


class Bank:
    """A bank with the records that a test gives it."""

    def __init__(self, accounts, records=((2, TransactionState.PREPARED),)):
        debit, credit = accounts
        moved = {"debit_account": debit, "credit_account": credit, "amount_minor": 5, "currency": "INR"}
        self.records = [
            pb.BankTransaction(key=key(epoch), state=state, **({} if state is TransactionState.ABORTED else moved))
            for epoch, state in records
        ]

    async def transactions(self, _):
        return pb.GetTransactionsResponse(transactions=self.records)


class Away:
    async def transactions(self, _):
        raise ConnectionError("SBI is away")


ACCOUNTS = {"HDFC": ("alice", "@SBI/INR"), "SBI": ("@HDFC/INR", "bob")}


async def resolve(links, bank):
    """Resolve it as commit; return what the rules are given: the payment, and the state at each bank."""
    told = []

    async def judge(_, decision, banks):
        told.append((decision.payment, banks))
        return ""

    request = operator_pb2.ResolveInDoubtRequest(
        bank=bank, transaction=key(), commit=True, actor="eve", reason="lost"
    )
    await resolve_in_doubt(SimpleNamespace(connections=links, resolve=judge), request)
    return told[0]


@pytest.mark.parametrize(
    ("bank", "other"),
    [("HDFC", "SBI"), ("SBI", "HDFC")],
    ids=["held by the payer's bank", "held by the payee's bank"],
)
@pytest.mark.parametrize(
    ("records", "state"),
    [
        ([(2, TransactionState.PREPARED)], TransactionState.PREPARED),
        ([(1, TransactionState.ABORTED), (2, TransactionState.COMMITTED)], TransactionState.COMMITTED),
        ([(1, TransactionState.ABORTED)], None),
        ([(2, TransactionState.ABORTED)], TransactionState.ABORTED),
    ],
)
async def test_the_other_banks_record_of_this_attempt_counts_whichever_side_holds_it(bank, other, records, state):
    links = {bank: Bank(ACCOUNTS[bank]), other: Bank(ACCOUNTS[other], records)}
    payment, banks = await resolve(links, bank)
    assert banks == {bank: TransactionState.PREPARED, other: state}
    is_payee_known = bank == "SBI" or state in (TransactionState.PREPARED, TransactionState.COMMITTED)
    payee = "bob" if is_payee_known else UNKNOWN_USER
    assert payment == Payment(*KEY[:2], "HDFC", payee, "SBI", 5, "INR", LOST_MEMO)


async def test_a_bank_that_claims_more_than_the_payers_bank_holds_does_not_get_it():
    claiming = Bank(ACCOUNTS["SBI"])
    claiming.records[0].amount_minor = 500
    with pytest.raises(RpcError, match="SBI and HDFC name different amounts: it can only be aborted"):
        await resolve({"HDFC": Bank(ACCOUNTS["HDFC"]), "SBI": claiming}, "SBI")


@pytest.mark.parametrize(("links", "said"), [({}, "SBI has never registered"), ({"SBI": Away()}, "SBI is away")])
async def test_nothing_is_resolved_while_an_involved_bank_cannot_be_asked(links, said):
    with pytest.raises(RpcError, match=said) as refused:
        await resolve({"HDFC": Bank(ACCOUNTS["HDFC"]), **links}, "HDFC")
    assert refused.value.code is grpc.StatusCode.UNAVAILABLE


@pytest.mark.parametrize("records", [[], [(2, TransactionState.COMMITTED)], [(3, TransactionState.PREPARED)]])
async def test_a_bank_can_only_resolve_what_it_holds_in_doubt(records):
    with pytest.raises(RpcError, match="HDFC does not hold this transaction in doubt"):
        await resolve({"HDFC": Bank(ACCOUNTS["HDFC"], records)}, "HDFC")
