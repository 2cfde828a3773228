"""What an operator is shown of a payment is consistent, even if banks take their time to answer."""

from types import SimpleNamespace

from interbank.v1 import bank_pb2, operator_pb2
from nodes.core.models import Decision, Outcome, Payment, Reason
from nodes.core.validation import format_payment_id
from nodes.gateway.api.operator import OperatorService

PAYMENT = Payment(bytes(range(16)), "alice", "HDFC", "bob", "SBI", 5, "INR", "")


async def test_a_payment_that_ends_while_banks_are_asked_is_not_shown_as_pending():
    decided: list[Decision] = []
    in_flight = {PAYMENT.key: SimpleNamespace(payment=PAYMENT, created_at_us=1)}

    async def answer_when_it_is_over(_):
        in_flight.clear()
        decided.append(Decision(1, 3, PAYMENT, Outcome.COMMITTED, Reason.NONE, 1, 2))
        return bank_pb2.GetTransactionsResponse()

    bank = SimpleNamespace(name="HDFC", transactions=answer_when_it_is_over)
    loop = SimpleNamespace(
        coordinator=SimpleNamespace(in_flight=in_flight, epoch=3), sorted_connections=lambda: [bank]
    )
    store = SimpleNamespace(decisions_of=lambda _: decided, resolutions=list)
    request = operator_pb2.TracePaymentRequest(payment_id=format_payment_id(PAYMENT.payment_id))
    shown = await OperatorService(loop, store, None).TracePayment(request, None)
    assert [trace.payment.outcome for trace in shown.traces] == [Outcome.COMMITTED]
