"""What operators call: one payment across all nodes, the totals of all books, transactions in doubt."""

from collections.abc import Mapping

import grpc

from interbank.v1 import audit_pb2, bank_pb2, operator_pb2_grpc, payment_pb2
from interbank.v1 import operator_pb2 as pb
from nodes.audit.service import SnapshotState
from nodes.gateway.asking import ask_all
from nodes.gateway.codec import read_payment_id, write_decision, write_open_payment
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.in_doubt import judge_in_doubt, resolve_in_doubt
from nodes.gateway.snapshots import SnapshotUnavailable
from nodes.rpc.context import Context, current_caller
from nodes.rpc.errors import RpcError
from nodes.storage.sqlite.gateway import GatewayStore
from nodes.telemetry.audit_log import AuditLog
from nodes.telemetry.logs import describe
from nodes.wire.codec import head_to_proto, rows_to_proto


class OperatorService(operator_pb2_grpc.OperatorServiceServicer):
    """The gateway's interface for the operator's certificate."""

    def __init__(self, loop: PaymentEngine, store: GatewayStore, audit: AuditLog) -> None:
        self._audit = audit
        self._loop = loop
        self._store = store

    async def TracePayment(self, request: pb.TracePaymentRequest, context: Context) -> pb.TracePaymentResponse:
        """Return what the gateway and the banks know about a payment id, for each user who used it."""
        payment_id = read_payment_id(request.payment_id)
        if not self._find(payment_id):
            raise RpcError(grpc.StatusCode.NOT_FOUND, f"no user has a payment {request.payment_id}")
        seen, away = await ask_all(self._loop.sorted_connections(), lambda link: link.transactions(payment_id))
        # Read again: it may have ended while the banks were asked.
        known = self._find(payment_id)
        settled = {each.transaction: f"{each.who}: {each.why}" for _, each in self._store.resolutions()}
        return pb.TracePaymentResponse(
            traces=[
                pb.PaymentTrace(
                    payment=payment,
                    epoch=epoch,
                    banks=_trace(seen, away, payer),
                    resolution=settled.get((payment_id, payer, epoch), ""),
                )
                for payer, payment, epoch in known
            ]
        )

    async def CreateSnapshot(
        self, request: pb.CreateSnapshotRequest, context: Context
    ) -> pb.CreateSnapshotResponse:
        """Find a moment at which the books of all banks must balance."""
        try:
            cut = await self._loop.snapshots.take(
                retain_state=request.retain_state, pause_checkpoints=request.pause_checkpoints
            )
        except SnapshotUnavailable as error:
            raise RpcError(
                grpc.StatusCode.UNAVAILABLE,
                f"the books of all banks cannot be read now: {error}",
                retry_after_s=1.0,
            ) from error
        epoch = self._loop.coordinator.epoch
        return pb.CreateSnapshotResponse(
            snapshot_number=cut.number, epoch=epoch, head=head_to_proto(cut.head), banks=cut.banks
        )

    async def GetInDoubtStatus(
        self, request: pb.GetInDoubtStatusRequest, context: Context
    ) -> pb.GetInDoubtStatusResponse:
        """Return what the gateway answers for each transaction, and on what grounds."""
        return pb.GetInDoubtStatusResponse(
            statuses=judge_in_doubt(self._loop.coordinator, self._store, request.transactions)
        )

    async def ResolveInDoubt(
        self, request: pb.ResolveInDoubtRequest, context: Context
    ) -> pb.ResolveInDoubtResponse:
        """Settle a transaction that no record settles."""
        await resolve_in_doubt(self._loop, request)
        known = describe(request.transaction)
        said = {"bank": request.bank, "commit": request.commit, "who": request.actor, "why": request.reason}
        self._audit.note(current_caller(), "resolve", **known | said)
        return pb.ResolveInDoubtResponse()

    def read_records(self, after: int, until: int) -> audit_pb2.ReadRecordsResponse:
        """Return a page of decisions for an auditor."""
        rows = self._store.read_rows(after, until)
        return audit_pb2.ReadRecordsResponse(decisions=rows_to_proto(audit_pb2.DecisionRecords, rows))

    def standing(self, cut: int) -> SnapshotState:
        """Return the mutable part of the gateway's records for an auditor; it is the same for every cut."""
        store = self._store
        store.drop_page_cache()
        return SnapshotState(
            contradictions=store.contradictions(), resolutions=store.resolutions(), recoveries=store.recoveries()
        )

    async def CollectTotals(self, request: pb.CollectTotalsRequest, context: Context) -> pb.CollectTotalsResponse:
        """Collect every bank's totals."""
        answers, away = await ask_all(self._loop.sorted_connections(), lambda link: link.totals())
        return pb.CollectTotalsResponse(banks=answers.values(), unavailable_banks=away)

    def _find(self, payment_id: bytes) -> list[tuple[str, payment_pb2.Payment, int]]:
        """Return (payer, payment, epoch) for each user who used this id."""
        known = [
            (decision.payment.payer, write_decision(decision, decision.payment.payer), decision.epoch)
            for decision in self._store.decisions_of(payment_id)
        ]
        for (open_id, payer), opened in self._loop.coordinator.in_flight.items():
            if open_id == payment_id:
                shown = write_open_payment(opened.payment, payer, opened.created_at_us)
                known.append((payer, shown, self._loop.coordinator.epoch))
        return known


def _trace(
    seen: Mapping[str, bank_pb2.GetTransactionsResponse], away: Mapping[str, str], payer: str
) -> list[pb.BankTrace]:
    """Return the banks' records of one payer's use of the id, and the banks without an answer, by name."""
    traces = [pb.BankTrace(bank=bank, error=why) for bank, why in away.items()]
    for bank, answer in seen.items():
        own = [known for known in answer.transactions if known.key.payer == payer]
        if own:
            traces.append(pb.BankTrace(bank=bank, transactions=own))
    return sorted(traces, key=lambda trace: trace.bank)
