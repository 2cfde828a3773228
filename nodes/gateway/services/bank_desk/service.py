"""Serves member_bank.proto.

Every method begins by asking which bank calls, and passes that name on. No request can choose another bank.
"""

from functools import partial

from interbank.v1 import member_bank_pb2 as pb
from interbank.v1 import member_bank_pb2_grpc
from interbank.v1.payment_recall_pb2 import ListPaymentRecallsRequest
from nodes.gateway.access import Access
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.logs.audit_log import PaymentAuditLog
from nodes.gateway.services.bank_desk.claims import confirm_claim
from nodes.gateway.services.bank_desk.payments import list_payments
from nodes.gateway.services.bank_desk.report import read_report
from nodes.gateway.services.bank_desk.status import read_status
from nodes.gateway.services.member_banks.registration import calling_bank
from nodes.gateway.services.payment_recalls.answers import Answers
from nodes.gateway.services.payment_recalls.requests import request_recall
from nodes.gateway.services.payments.submitter import Submitter
from nodes.gateway.services.recall_cases.cases import list_recalls, recall_to_proto
from nodes.gateway.services.settlement.debts import Settler
from nodes.rpc.context import Context, current_caller


class MemberBankService(member_bank_pb2_grpc.MemberBankServiceServicer):
    """Implements the service that member_bank.proto documents."""

    def __init__(
        self, engine: PaymentEngine, audit: PaymentAuditLog, access: Access, submitter: Submitter
    ) -> None:
        self._engine = engine
        self._audit = audit
        self._access = access
        self._submitter = submitter
        self._answers = Answers(engine, audit, submitter)
        self._calling_bank = partial(calling_bank, access.registry, engine.banks)

    async def GetBankStatus(self, request: pb.GetBankStatusRequest, context: Context) -> pb.GetBankStatusResponse:
        """Return the state of the calling bank."""
        return await read_status(self._engine, self._access, self._calling_bank())

    async def GetBankReport(self, request: pb.GetBankReportRequest, context: Context) -> pb.GetBankReportResponse:
        """Return the calling bank's part of a settlement window."""
        return await self._engine.query(partial(read_report, self._calling_bank(), request.window))

    async def ConfirmClaim(self, request: pb.ConfirmClaimRequest, context: Context) -> pb.ConfirmClaimResponse:
        """Settle a debt that another bank has paid to the calling bank."""
        bank = self._calling_bank()
        settler = Settler(
            self._engine, self._audit, self._submitter, current_caller(), actor=bank, reference=request.reference
        )
        return await confirm_claim(self._engine, settler, bank, request)

    async def ListBankPayments(
        self, request: pb.ListBankPaymentsRequest, context: Context
    ) -> pb.ListBankPaymentsResponse:
        """Return one page of the calling bank's transactions."""
        name = self._calling_bank()
        return await list_payments(self._engine, self._access.registry.banks[name], request)

    async def RecallPayment(self, request: pb.RecallPaymentRequest, context: Context) -> pb.RecallPaymentResponse:
        """Ask the payee's bank to return a payment."""
        bank = self._calling_bank()
        case = await request_recall(self._engine, self._audit, bank, request)
        return pb.RecallPaymentResponse(recall=recall_to_proto(case, bank))

    async def ListBankRecalls(
        self, request: pb.ListBankRecallsRequest, context: Context
    ) -> pb.ListBankRecallsResponse:
        """Return one page of the calling bank's recalls."""
        bank = self._calling_bank()
        query = ListPaymentRecallsRequest(
            waiting_only=request.waiting_only, transaction_id=request.transaction_id, page_token=request.page_token
        )
        page = await list_recalls(self._engine, bank, query)
        return pb.ListBankRecallsResponse(recalls=page.recalls, next_page_token=page.next_page_token)

    async def AcceptRecall(self, request: pb.AcceptRecallRequest, context: Context) -> pb.AcceptRecallResponse:
        """Accept a recall, wholly or in part."""
        bank = self._calling_bank()
        amount_minor = request.amount_minor if request.HasField("amount_minor") else None
        case = await self._answers.accept(bank, request.recall_id, amount_minor)
        return pb.AcceptRecallResponse(recall=recall_to_proto(case, bank))

    async def RefuseRecall(self, request: pb.RefuseRecallRequest, context: Context) -> pb.RefuseRecallResponse:
        """Refuse a recall."""
        bank = self._calling_bank()
        case = await self._answers.refuse(bank, request.recall_id, request.reason)
        return pb.RefuseRecallResponse(recall=recall_to_proto(case, bank))
