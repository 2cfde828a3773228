"""What the gateway and the banks report about one payment, for the tests that explain it."""

from google.protobuf.timestamp_pb2 import Timestamp

from interbank.v1 import bank_pb2, operator_pb2, payment_pb2
from nodes.core.models import Kind, Outcome, Reason

ID = "01890a5d-ac96-774b-bcce-b302099a8057"
HELD, POSTED, ABORTED = (
    bank_pb2.TRANSACTION_STATE_PREPARED,
    bank_pb2.TRANSACTION_STATE_COMMITTED,
    bank_pb2.TRANSACTION_STATE_ABORTED,
)


def trace(outcome, reason=Reason.NONE, resolution=""):
    payment = payment_pb2.Payment(
        payment_id=ID,
        payer_account="alice@ICICI",
        payee_account="bob@HDFC",
        amount_minor=100_000,
        currency="INR",
        kind=Kind.PAYMENT,
        outcome=outcome,
        reason=reason,
        created_at=Timestamp(seconds=10),
    )
    if outcome != Outcome.PENDING:
        payment.decided_at.CopyFrom(Timestamp(seconds=12))
    return operator_pb2.PaymentTrace(payment=payment, epoch=3, resolution=resolution)


def bank(name, state, reason=Reason.NONE, at_us=11_000_000, epoch=3):
    key = bank_pb2.TransactionKey(epoch=epoch)
    known = bank_pb2.BankTransaction(key=key, state=state, reason=reason, at_us=at_us)
    return operator_pb2.BankTrace(bank=name, transactions=[known])
