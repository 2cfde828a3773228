"""Serves payout.proto. The other modules of this package do the work."""

from collections.abc import Callable
from functools import partial

from interbank.v1 import payout_pb2 as pb
from interbank.v1 import payout_pb2_grpc
from nodes.common.clock import clock
from nodes.gateway.access import Access
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import check_field, parse_actor, parse_reason
from nodes.gateway.logs.audit_log import PaymentAuditLog
from nodes.gateway.services.bank_statements.service import BankStatementService
from nodes.gateway.services.bulk_funding.funder import Funder
from nodes.gateway.services.payments.submitter import Submitter, actor_of
from nodes.gateway.services.payout_evidence.coverage import confirm_account
from nodes.gateway.services.payouts import plans, records
from nodes.gateway.services.payouts.correction_action import CONFIRM_CORRECTION, confirm_correction
from nodes.gateway.services.payouts.debit_action import RESOLVE_DEBITS
from nodes.gateway.services.payouts.debits import list_evidence, resolve_debits
from nodes.gateway.services.payouts.destinations import SET_PAYOUT_DESTINATION, Destinations
from nodes.gateway.services.payouts.downloads import Downloads
from nodes.gateway.services.payouts.resolution_action import RESOLVE_PAYOUTS
from nodes.gateway.services.payouts.resolutions import Resolver
from nodes.gateway.services.payouts.run_action import ABANDON_PAYOUT_RUN, START_PAYOUT_RUN
from nodes.gateway.services.payouts.runs import abandon_run, start_run
from nodes.gateway.services.payouts.witness import Witness
from nodes.gateway.services.proposals.action import runs
from nodes.rpc.context import Context, current_caller, peer_host


class PayoutService(payout_pb2_grpc.PayoutServiceServicer):
    """Implements payout.proto for one term of leadership. ``note_change`` is called when the books change.

    ``statements`` must be the gateway's own service, if it has one, because that guards the transfers' records.
    """

    def __init__(  # noqa: PLR0913 - the parts of the gateway
        self,
        engine: PaymentEngine,
        audit: PaymentAuditLog,
        access: Access,
        submitter: Submitter,
        note_change: Callable[[], None] = lambda: None,
        *,
        witness: Witness | None = None,
        statements: BankStatementService | None = None,
    ) -> None:
        self._engine = engine
        self._audit = audit
        self._access = access
        self._destinations = Destinations(engine, access)
        self._submitter = submitter
        self._funder = Funder(engine, submitter, access.currency)
        self._note_change = note_change
        statements = statements or BankStatementService(engine, audit, self._funder)
        self._resolver = Resolver(engine, audit, submitter, access.currency, statements)
        self._witness = witness or Witness(engine, audit, needs_shipment=False)
        self._downloads = Downloads(engine, audit, self._witness)

    async def GetPayoutStatus(
        self, request: pb.GetPayoutStatusRequest, context: Context
    ) -> pb.GetPayoutStatusResponse:
        """Return the caller's destination."""
        return await self._destinations.read_status()

    async def RequestPayout(self, request: pb.RequestPayoutRequest, context: Context) -> pb.RequestPayoutResponse:
        """Ask for the caller's balance to be paid to her IBAN by the next run."""
        return pb.RequestPayoutResponse(destination=await self._destinations.request(request, peer_host(context)))

    async def CancelPayoutRequest(
        self, request: pb.CancelPayoutRequestRequest, context: Context
    ) -> pb.CancelPayoutRequestResponse:
        """Withdraw the caller's open request."""
        return await self._destinations.cancel()

    async def GetPayoutDestination(
        self, request: pb.GetPayoutDestinationRequest, context: Context
    ) -> pb.GetPayoutDestinationResponse:
        """Return the destination of a user."""
        return pb.GetPayoutDestinationResponse(destination=await self._destinations.read(request.user))

    @runs(SET_PAYOUT_DESTINATION)
    async def SetPayoutDestination(
        self, request: pb.SetPayoutDestinationRequest, context: Context
    ) -> pb.SetPayoutDestinationResponse:
        """Set the destination of a stall."""
        return pb.SetPayoutDestinationResponse(destination=await self._destinations.set(request))

    async def PreviewPayoutRun(
        self, request: pb.PreviewPayoutRunRequest, context: Context
    ) -> pb.PreviewPayoutRunResponse:
        """Return whom a run would pay."""
        return await plans.preview(self._engine, self._access, request, actor_of(current_caller(), ""))

    async def PlanPayoutRun(self, request: pb.PlanPayoutRunRequest, context: Context) -> pb.PlanPayoutRunResponse:
        """Store what `PreviewPayoutRun` returns as a planned run."""
        actor = parse_actor(actor_of(current_caller(), request.actor))
        run = await plans.plan(self._engine, self._access, request, actor)
        self._audit.record(current_caller(), "plan_payout_run", run=run.id, bank=run.bank, actor=actor)
        return pb.PlanPayoutRunResponse(run=run)

    @runs(START_PAYOUT_RUN)
    async def StartPayoutRun(
        self, request: pb.StartPayoutRunRequest, context: Context
    ) -> pb.StartPayoutRunResponse:
        """Withdraw what is left of the planned amounts, and seal the run."""
        actor = parse_actor(actor_of(current_caller(), request.actor))
        self._audit.record(current_caller(), "start_payout_run", run=request.run_id, actor=actor)
        await start_run(self._engine, self._funder, request.run_id, actor, request.recovery_confirmation)
        self._note_change()
        return pb.StartPayoutRunResponse(
            run=await self._engine.read(partial(records.describe_run, request.run_id))
        )

    @runs(ABANDON_PAYOUT_RUN)
    async def AbandonPayoutRun(
        self, request: pb.AbandonPayoutRunRequest, context: Context
    ) -> pb.AbandonPayoutRunResponse:
        """Seal a started run with only the payouts that have been withdrawn."""
        actor = parse_actor(actor_of(current_caller(), request.actor))
        self._audit.record(current_caller(), "abandon_payout_run", run=request.run_id, actor=actor)
        await abandon_run(self._engine, request.run_id)
        self._note_change()
        return pb.AbandonPayoutRunResponse(
            run=await self._engine.read(partial(records.describe_run, request.run_id))
        )

    async def ListPayoutRuns(
        self, request: pb.ListPayoutRunsRequest, context: Context
    ) -> pb.ListPayoutRunsResponse:
        """Return a page of the runs."""
        return await records.list_runs(self._engine, request)

    async def GetPayoutRun(self, request: pb.GetPayoutRunRequest, context: Context) -> pb.GetPayoutRunResponse:
        """Return one run."""
        if request.for_spreadsheet:
            await self._engine.read(partial(self._downloads.require_exportable, request.run_id))
        return pb.GetPayoutRunResponse(run=await self._engine.read(partial(records.describe_run, request.run_id)))

    async def ListPayouts(self, request: pb.ListPayoutsRequest, context: Context) -> pb.ListPayoutsResponse:
        """Return a page of the payouts that match every filter."""
        return await records.list_payouts(self._engine, request)

    async def DownloadPayoutFile(
        self, request: pb.DownloadPayoutFileRequest, context: Context
    ) -> pb.DownloadPayoutFileResponse:
        """Record a download, and return the file of a sealed run."""
        return await self._downloads.download(request)

    async def RecordShipment(
        self, request: pb.RecordShipmentRequest, context: Context
    ) -> pb.RecordShipmentResponse:
        """Note how much of the commit log is off site."""
        await self._witness.record_shipment(request)
        return pb.RecordShipmentResponse()

    async def CompareHistory(
        self, request: pb.CompareHistoryRequest, context: Context
    ) -> pb.CompareHistoryResponse:
        """Stop the gateway if the off-site repository has a record that the database lacks."""
        return await self._witness.compare(request)

    async def ReleasePayoutFiles(
        self, request: pb.ReleasePayoutFilesRequest, context: Context
    ) -> pb.ReleasePayoutFilesResponse:
        """Allow the download of the sealed runs without the repository."""
        await self._witness.release(request)
        return pb.ReleasePayoutFilesResponse()

    @runs(RESOLVE_PAYOUTS)
    async def ResolvePayouts(
        self, request: pb.ResolvePayoutsRequest, context: Context
    ) -> pb.ResolvePayoutsResponse:
        """Record what has become of payouts that the bank has rejected or returned."""
        try:
            return await self._resolver.resolve(request)
        finally:
            self._note_change()

    async def GetPayoutEvidence(
        self, request: pb.GetPayoutEvidenceRequest, context: Context
    ) -> pb.GetPayoutEvidenceResponse:
        """Return what stops the runs of a bank."""
        self._check_bank(request.bank)
        run = await self._engine.read(partial(records.require_run, request.run_id)) if request.run_id else None
        return await list_evidence(self._engine, request.bank, run.planned_at_us if run else clock.now_us())

    def _check_bank(self, bank: str) -> None:
        banks = sorted(self._access.registry.banks)
        check_field("bank", bank in banks, f"must be one of the cluster's banks: {', '.join(banks)}")

    async def ConfirmAccount(
        self, request: pb.ConfirmAccountRequest, context: Context
    ) -> pb.ConfirmAccountResponse:
        """Record that an operator has checked a real account through yesterday."""
        self._check_bank(request.bank)
        actor = parse_actor(actor_of(current_caller(), request.actor))
        balance_minor = request.closing_balance_minor if request.HasField("closing_balance_minor") else None
        day = await self._engine.query(partial(confirm_account, request.bank, request.date, balance_minor, actor))
        self._audit.record(current_caller(), "confirm_account", bank=request.bank, date=day, actor=actor)
        return pb.ConfirmAccountResponse(date=day)

    @runs(CONFIRM_CORRECTION)
    async def ConfirmCorrection(
        self, request: pb.ConfirmCorrectionRequest, context: Context
    ) -> pb.ConfirmCorrectionResponse:
        """Record that a correction hides no recall and no payout."""
        actor, reason = parse_actor(actor_of(current_caller(), request.actor)), parse_reason(request.reason)
        await self._engine.query(partial(confirm_correction, request.id, actor))
        self._audit.record(
            current_caller(), "confirm_correction", correction=request.id, actor=actor, reason=reason
        )
        return pb.ConfirmCorrectionResponse()

    @runs(RESOLVE_DEBITS)
    async def ResolveDebits(self, request: pb.ResolveDebitsRequest, context: Context) -> pb.ResolveDebitsResponse:
        """Record whom the debits that match no payout have paid, and close them."""
        try:
            return await resolve_debits(self._resolver, self._audit, request)
        finally:
            self._note_change()
