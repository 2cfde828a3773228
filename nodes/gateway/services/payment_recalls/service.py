"""The service with which operators list the payment recalls, and confirm or reject their acceptances."""

from interbank.v1 import payment_recall_pb2 as pb
from interbank.v1 import payment_recall_pb2_grpc
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import parse_actor, parse_reason
from nodes.gateway.logs.audit_log import PaymentAuditLog
from nodes.gateway.services.payment_recalls import actions
from nodes.gateway.services.payment_recalls.answers import Answers
from nodes.gateway.services.payments.submitter import Submitter, actor_of
from nodes.gateway.services.proposals.action import runs
from nodes.gateway.services.recall_cases.cases import ALL_BANKS, list_recalls, recall_to_proto
from nodes.rpc.context import Context, current_caller


class PaymentRecallService(payment_recall_pb2_grpc.PaymentRecallServiceServicer):
    """Implements payment_recall.proto."""

    def __init__(self, engine: PaymentEngine, audit: PaymentAuditLog, submitter: Submitter) -> None:
        self._engine = engine
        self._answers = Answers(engine, audit, submitter)

    async def ListPaymentRecalls(
        self, request: pb.ListPaymentRecallsRequest, context: Context
    ) -> pb.ListPaymentRecallsResponse:
        """Return a page of the recalls of all banks."""
        return await list_recalls(self._engine, ALL_BANKS, request)

    @runs(actions.CONFIRM_RECALL)
    async def ConfirmPaymentRecall(
        self, request: pb.ConfirmPaymentRecallRequest, context: Context
    ) -> pb.ConfirmPaymentRecallResponse:
        """Run the reversal of an accepted recall."""
        actor, reason = parse_actor(actor_of(current_caller(), request.actor)), parse_reason(request.reason)
        case = await self._answers.confirm(request.recall_id, request.amount_minor, actor, reason)
        return pb.ConfirmPaymentRecallResponse(recall=recall_to_proto(case, ALL_BANKS))

    async def RejectPaymentRecall(
        self, request: pb.RejectPaymentRecallRequest, context: Context
    ) -> pb.RejectPaymentRecallResponse:
        """End an accepted recall without returning any money."""
        actor, reason = parse_actor(actor_of(current_caller(), request.actor)), parse_reason(request.reason)
        case = await self._answers.reject(request.recall_id, actor, reason)
        return pb.RejectPaymentRecallResponse(recall=recall_to_proto(case, ALL_BANKS))
