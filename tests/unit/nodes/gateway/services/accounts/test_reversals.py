"""An operator's refund. tests/e2e/test_pages.py adds real banks, the second approver and a race."""

from functools import partial
from uuid import uuid4

import pytest
from msgspec.structs import replace

from nodes.core.follow_ons import refund_of
from nodes.core.heuristic import as_inferred, infer_transaction
from nodes.core.models import BY_OPERATOR, Kind, Reason, Transaction
from nodes.http_api.schemas import Payment
from nodes.wire.validation import validate_ledger_records
from tests.support.gateway.calling import payment, refusal
from tests.support.gateway.engine import OPERATOR
from tests.support.in_process_cluster import InProcessCluster

WHY = {"actor": "eve", "memo": "wrong stall"}
PAID = Transaction(uuid4().bytes, "alice", "ICICI", "bob", "HDFC", 50, "INR", "")
REVERSAL = replace(refund_of(PAID, uuid4().bytes, 50), other_initiator=BY_OPERATOR, **WHY)


async def test_a_reversal_returns_what_the_payee_has_not_and_both_parties_see_who_and_why(services):
    paid = (await services.order("alice", "Pay", **payment())).transaction_id
    assert not (await services.order("bob", "Refund", original_id=paid, amount_minor=2)).reversed_by
    reverse = partial(services.order, "dave", "ReversePayment", original_id=paid, **WHY)
    assert (await reverse()).amount_minor == 3
    assert (await reverse()).reason == Reason.EXCEEDS_REFUNDABLE
    for user in ("alice", "bob"):
        shown = Payment.from_proto((await services.call(user, "ListPayments")).payments[0])
        assert (shown.outcome, shown.reversed_by, shown.memo) == ("committed", "dave", "wrong stall")
        assert shown.idempotency_key is None


async def test_only_a_payment_is_reversed_and_only_with_a_reason(services):
    reverse = partial(services.order, OPERATOR, "ReversePayment", **WHY)
    paid = (await services.order("alice", "Pay", **payment())).transaction_id
    for field, value in (("memo", " "), ("actor", ""), ("amount_minor", 0), ("amount_minor", -1)):
        assert await refusal(reverse(original_id=paid, **{field: value})) == f"INVALID_ARGUMENT {field}"
    deposit = {"kind": Kind.DEPOSIT, "account": "bob@HDFC", "amount_minor": 5, "currency": "INR"}
    for other in (
        await reverse(original_id=paid),
        await services.order("alice", "Authorize", **payment()),
        await services.order(OPERATOR, "ChangeAccount", **deposit, **WHY),
    ):
        assert await refusal(reverse(original_id=other.transaction_id)) == "INVALID_ARGUMENT original_id"


def test_a_reversal_can_be_recovered_from_the_records_of_its_banks(tmp_path):
    cluster = InProcessCluster(tmp_path)
    cluster.submit(PAID)
    cluster.submit(REVERSAL, missed_by="HDFC ICICI")
    holds = {bank: cluster.banks[bank].participant.ledger.holds[REVERSAL.key] for bank in REVERSAL.banks}
    cluster.stop()
    validate_ledger_records([*holds.values()])
    assert infer_transaction(REVERSAL.key, holds) == as_inferred(REVERSAL)


@pytest.mark.parametrize(("initiator", "findings"), [(BY_OPERATOR, 0), ("alice", 1)])
def test_the_audit_accepts_a_refund_by_an_operator_but_not_by_its_recipient(tmp_path, initiator, findings):
    cluster = InProcessCluster(tmp_path)
    cluster.submit(PAID)
    cluster.submit(replace(REVERSAL, other_initiator=initiator))
    cluster.stop()
    assert len(cluster.audit().findings) == findings
