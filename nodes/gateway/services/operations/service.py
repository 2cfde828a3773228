"""The service with which operators trace and search payments, take snapshots and resolve in-doubt attempts."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from itertools import count

from msgspec import json

from interbank.deadlines import deadlines
from interbank.names import is_user_name
from interbank.v1 import bank_pb2, operator_pb2_grpc
from interbank.v1 import operator_pb2 as pb
from nodes.common.clock import clock
from nodes.common.failpoints import failpoint
from nodes.common.scheduling.read_scheduler import QueueFull
from nodes.core.heuristic import InDoubtStatus, Resolution, ResolutionError
from nodes.core.history.records import Recovery
from nodes.core.models import AttemptKey
from nodes.core.validation import IN_DOUBT_MAX, ProtocolError
from nodes.gateway.banks.connection import BankConnection, fan_out
from nodes.gateway.banks.readmission import (
    BankBusy,
    LedgerDiffers,
    LedgerSummary,
    find_orders,
    readmit,
    sum_openings,
)
from nodes.gateway.banks.snapshots import SnapshotUnavailable
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.logs.audit_log import PaymentAuditLog
from nodes.gateway.services.operations import actions
from nodes.gateway.services.operations.figures import Figures
from nodes.gateway.services.operations.in_doubt import (
    OPERATOR_RETRY_AFTER_S,
    prepare_rulings,
    validate_justification,
)
from nodes.gateway.services.operations.traces import trace_payment
from nodes.gateway.services.payments.codec import keys_from_request
from nodes.gateway.services.payments.lookup import parse_id
from nodes.gateway.services.payments.search import search_payments
from nodes.gateway.services.payments.submitter import actor_of
from nodes.gateway.services.proposals.action import runs
from nodes.rpc.context import Context, current_caller
from nodes.rpc.errors import FailedPrecondition, NotFound, PermissionDenied, Unavailable, invalid_fields
from nodes.rpc.interceptors.base import current_call
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.log_retention import HORIZON_NOTE, Horizon
from nodes.storage.registry_tables import RegistryWrites
from nodes.telemetry.audit_log import Actor, NodeItself
from nodes.telemetry.logs import describe
from nodes.wire.codec import (
    clearing_from_proto,
    head_from_proto,
    head_to_proto,
    key_from_proto,
    keys_from_proto,
)
from nodes.wire.validation import validate_bank_snapshot

_IN_DOUBT_LISTED = 200
_CONNECT_POLL_S = 0.02
_REBUILD_POLL_S = 1.0


class OperatorService(operator_pb2_grpc.OperatorServiceServicer):
    """Implements the OperatorService of operator.proto."""

    def __init__(self, engine: PaymentEngine, audit: PaymentAuditLog) -> None:
        self._engine = engine
        self._audit = audit
        self._figures = Figures(engine)
        self._readmitting = asyncio.Lock()

    async def TracePayment(self, request: pb.TracePaymentRequest, context: Context) -> pb.TracePaymentResponse:
        """Return the gateway's and the banks' records of each transaction that matches the requested ID."""
        return pb.TracePaymentResponse(traces=await trace_payment(self._engine, request.payment_id))

    async def SearchPayments(
        self, request: pb.SearchPaymentsRequest, context: Context
    ) -> pb.SearchPaymentsResponse:
        """Return one page of the matching decisions, newest first."""
        return await search_payments(self._engine, request)

    async def GetFigures(self, request: pb.GetFiguresRequest, context: Context) -> pb.GetFiguresResponse:
        """Return the figures with which the staff's overview begins."""
        return await self._figures.read()

    async def SearchAuditLog(
        self, request: pb.SearchAuditLogRequest, context: Context
    ) -> pb.SearchAuditLogResponse:
        """Return a page of this replica's audit log.

        If a follower forwarded the call, the leader only authorizes it, and the follower then searches its own
        log.
        """
        await self._engine.confirm_lease()  # A successor may have ended the session.
        if current_call.get().proxy:
            return pb.SearchAuditLogResponse()
        return await self._audit.search(request)

    async def CreateSnapshot(
        self, request: pb.CreateSnapshotRequest, context: Context
    ) -> pb.CreateSnapshotResponse:
        """Take a consistent snapshot of the ledgers."""
        if request.retain_state and current_caller().principal:  # It would displace that of a running backup.
            raise PermissionDenied("retain_state requires the operator's certificate")
        try:
            snapshot = await self._engine.snapshots.take(retain_state=request.retain_state)
        except SnapshotUnavailable as error:
            raise Unavailable(f"cannot take a snapshot: {error}", retry_after_s=OPERATOR_RETRY_AFTER_S) from error
        if snapshot.absent and not request.allow_absent:
            causes = ", ".join(f"{bank} is unavailable" for bank in snapshot.absent)
            raise Unavailable(f"cannot take a snapshot: {causes}", retry_after_s=OPERATOR_RETRY_AFTER_S)
        position = await self._engine.query(lambda state: state.store.tables.position())
        return pb.CreateSnapshotResponse(
            snapshot_number=snapshot.number,
            epoch=self._engine.coordinator.epoch,
            head=head_to_proto(snapshot.head),
            banks=snapshot.banks,
            absent_banks=snapshot.absent,
            timeline=position.timeline,
        )

    async def CollectTotals(self, request: pb.CollectTotalsRequest, context: Context) -> pb.CollectTotalsResponse:
        """Return every bank's totals."""
        responses, errors = await fan_out(self._engine.banks.sorted_connections(), lambda each: each.get_totals())
        return pb.CollectTotalsResponse(banks=responses.values(), unavailable_banks=errors.keys())

    # -- what the console does by itself, once the interceptors have checked access and recorded it

    async def RecordBackup(self, request: pb.RecordBackupRequest, context: Context) -> pb.RecordBackupResponse:
        """Record that a backup has been completed, and tell all replicas how much of their commit logs to keep."""
        self._audit.record_backup(current_caller())
        horizon = Horizon(request.timeline, request.oldest_entry, request.oldest_timeline)
        if horizon.timeline and not await self._engine.query(lambda state: _store_horizon(state, horizon)):
            raise FailedPrecondition("the backups do not belong to the gateway's current history")
        return pb.RecordBackupResponse()

    async def AuthorizeOverview(
        self, request: pb.AuthorizeOverviewRequest, context: Context
    ) -> pb.AuthorizeOverviewResponse:
        """Confirm that this replica is still the leader, because a new leader may have revoked the session."""
        await self._engine.confirm_lease()
        return pb.AuthorizeOverviewResponse()

    async def AuthorizeChaos(
        self, request: pb.AuthorizeChaosRequest, context: Context
    ) -> pb.AuthorizeChaosResponse:
        """Confirm that this replica is still the leader, like `AuthorizeOverview` but with another access rule."""
        await self._engine.confirm_lease()
        return pb.AuthorizeChaosResponse()

    # -- readmission ------------------------------------------------------------

    async def ReadmitBank(self, request: pb.ReadmitBankRequest, context: Context) -> pb.ReadmitBankResponse:
        """Accept a refused bank's rebuilt ledger if it matches the gateway's totals, and connect to the bank."""
        bank, coordinator = request.bank, self._engine.coordinator
        if not is_user_name(request.actor):
            raise invalid_fields(("actor", "must be a user name"))
        validate_justification(request.reason)
        if not self._engine.banks.is_allowed(bank):
            raise NotFound(f"there is no bank {bank[:40]!r}")
        if (connection := self._engine.banks.connections.get(bank)) is None:
            raise Unavailable(f"{bank} has not registered yet", retry_after_s=OPERATOR_RETRY_AFTER_S)
        try:
            async with self._readmitting:
                lacking, report = await connection.inspect(address := connection.address, describe_ledger=True)
                if lacking:
                    await self._readmit(
                        request, connection, address, _ledger_from_proto(bank, report), current_caller()
                    )
            async with asyncio.timeout(deadlines.handshake_s):
                while not coordinator.connected.get(bank):  # noqa: ASYNC110 - no event signals it
                    await asyncio.sleep(_CONNECT_POLL_S)
        except (ConnectionError, BankBusy, TimeoutError) as error:
            message = str(error) or f"the gateway cannot connect to {bank}: {connection.last_error}"
            raise Unavailable(message, retry_after_s=OPERATOR_RETRY_AFTER_S) from error
        except (LedgerDiffers, ProtocolError) as error:
            raise FailedPrecondition(
                f"the ledger of {bank} at {address} was not readmitted: {error}. Stop the bank, rebuild its"
                " ledger with `start --recover` on its host, start it, and try again"
            ) from error
        return pb.ReadmitBankResponse(
            was_refused=bool(lacking), address=connection.address, has_own_ledger=report.ledger.has_own_ledger
        )

    async def readmit_rebuilt_banks(self) -> None:
        """Carry out the orders of `order_rebuild`, and then return. Only a stopped gateway receives new orders."""
        orders = await self._engine.query(lambda state: find_orders(state.store))
        while orders:
            await asyncio.sleep(_REBUILD_POLL_S)
            async with self._readmitting:
                orders = await self._engine.query(lambda state: find_orders(state.store))
                for bank, order in orders.items():
                    if (connection := self._engine.banks.connections.get(bank)) and connection.divergence:
                        await self._try_order(order, connection)

    async def _try_order(self, order: Recovery, connection: BankConnection) -> None:
        """Failures are expected until the bank has been rebuilt. `ReadmitBank` shows them to an operator."""
        with suppress(ConnectionError, BankBusy, LedgerDiffers, ProtocolError, QueueFull, Unavailable):
            _, report = await connection.inspect(address := connection.address, describe_ledger=True)
            if report.peer_checkpoint.number >= order.entry:
                await self._readmit(
                    order, connection, address, _ledger_from_proto(order.node, report), NodeItself()
                )

    async def _readmit(
        self,
        request: pb.ReadmitBankRequest | Recovery,
        connection: BankConnection,
        address: str,
        ledger: LedgerSummary,
        caller: Actor,
    ) -> None:
        bank, actor, reason = connection.name, request.actor, request.reason
        opened_minor = await self._possible_openings(bank, ledger)

        async def record(state: GatewayState) -> None:
            if state.may_lack_records:  # The bank's former chain may be the only evidence of the missing records.
                raise BankBusy("the other banks have not confirmed that the gateway's records are complete")
            failpoint("gateway.readmit.before-commit")
            await readmit(state, bank, ledger, actor, reason, clock.now_us(), opened_minor=opened_minor)
            failpoint("gateway.readmit.after-commit")
            connection.redial(address)
            self._audit.record(caller, "readmit", bank=bank, actor=actor, reason=reason)

        await self._engine.query_at_once(record)

    async def _possible_openings(self, bank: str, ledger: LedgerSummary) -> range:
        """Read the registry only if the ledger claims money that no decision explains."""
        paid_in_minor = sum(clearing.paid_in for clearing in ledger.clearing.values())
        least_minor, most_minor, after = 0, 0, ""
        has_more = paid_in_minor != self._engine.coordinator.totals.paid_in.get(bank, 0)
        while has_more:
            least, most, after = await self._engine.read(partial(sum_openings, bank, after))
            least_minor, most_minor, has_more = least_minor + least, most_minor + most, bool(after)
        return range(least_minor, most_minor + 1)

    # -- in-doubt attempts ------------------------------------------------------

    async def GetInDoubtStatus(
        self, request: pb.GetInDoubtStatusRequest, context: Context
    ) -> pb.GetInDoubtStatusResponse:
        """Explain how the gateway would respond to an inquiry about each attempt."""
        statuses = await self._statuses(keys_from_request(request.transactions))
        texts = [
            f"{status.explanation}; {status.hint}" if status.hint else status.explanation for status in statuses
        ]
        return pb.GetInDoubtStatusResponse(statuses=texts)

    async def CollectInDoubt(
        self, request: pb.CollectInDoubtRequest, context: Context
    ) -> pb.CollectInDoubtResponse:
        """Return the oldest in-doubt attempts of the banks that respond."""
        wanted = parse_id("payment_id", request.payment_id) if request.payment_id else None
        responses, errors = await fan_out(
            self._engine.banks.sorted_connections(), lambda each: each.list_in_doubt()
        )
        holds = [
            (bank, hold)
            for bank, response in responses.items()
            for hold in response.holds
            if wanted is None or wanted.matches((hold.key.payment_id, hold.key.payer))
        ]
        # A bank chooses its times, so each gets a share of the list, and none can displace the others.
        ranks = {bank: count() for bank in responses}
        holds.sort(key=lambda each: each[1].at_us)
        listed = sorted(holds, key=lambda each: next(ranks[each[0]]))[:_IN_DOUBT_LISTED]
        oldest = sorted(listed, key=lambda each: each[1].at_us)
        result = pb.CollectInDoubtResponse(total=len(holds), unavailable_banks=errors.keys())
        statuses = await self._statuses([key_from_proto(hold.key) for _, hold in oldest])
        for (bank, hold), status in zip(oldest, statuses, strict=True):
            is_stuck = status.commit is None and not status.is_in_flight
            result.transactions.add(bank=bank, hold=hold, status=status.explanation, needs_resolution=is_stuck)
        return result

    async def _statuses(self, keys: Sequence[AttemptKey]) -> list[InDoubtStatus]:
        async def load(state: GatewayState) -> list[InDoubtStatus]:
            decisions = await state.store.load_decisions([each.key for each in keys])
            return [state.coordinator.in_doubt_status(each, decisions.get(each.key)) for each in keys]

        return await self._engine.query(load)

    async def RetryInDoubt(self, request: pb.RetryInDoubtRequest, context: Context) -> pb.RetryInDoubtResponse:
        """Make a bank ask the gateway immediately for the decisions on its in-doubt attempts."""
        parse_id("payment_id", request.payment_id)
        validate_justification(request.reason)
        if request.bank not in self._engine.banks.connections:
            raise NotFound(f"there is no bank {request.bank[:40]!r}")
        about = {"bank": request.bank, "payment_id": request.payment_id, "reason": request.reason}
        self._audit.record(current_caller(), "retry", **about)
        try:
            response = await self._engine.banks.connections[request.bank].send_inquiry()
        except ConnectionError as error:
            raise Unavailable(str(error), retry_after_s=OPERATOR_RETRY_AFTER_S) from error
        return pb.RetryInDoubtResponse(requested=response.requested, decided=response.decided)

    @runs(actions.RESOLVE_IN_DOUBT)
    async def ResolveInDoubt(
        self, request: pb.ResolveInDoubtRequest, context: Context
    ) -> pb.ResolveInDoubtResponse:
        """Record an operator's decision on an in-doubt attempt, unless it contradicts any node's records."""
        [key] = keys_from_request([request.transaction])
        request.actor = actor_of(current_caller(), request.actor)
        if not is_user_name(request.actor):
            raise invalid_fields(("actor", "must be a user name"))
        validate_justification(request.reason)
        try:
            await self._resolve(request, key)
        except NotFound, FailedPrecondition, Unavailable:
            # Only afterwards, so that the later of two concurrent requests also succeeds.
            recorded = await self._engine.query(lambda state: state.store.resolutions())
            requested = key, request.commit, request.actor, request.reason
            if all((each.attempt, each.commit, each.actor, each.reason) != requested for each in recorded):
                raise
        return pb.ResolveInDoubtResponse()

    async def _resolve(self, request: pb.ResolveInDoubtRequest, key: AttemptKey) -> None:
        resolution = Resolution(*key.key, key.epoch, request.commit, request.actor, request.reason, clock.now_us())
        try:
            await self._engine.resolve(await prepare_rulings(self._engine, request.bank, resolution))
        except ResolutionError as error:
            raise FailedPrecondition(str(error)) from error
        details = {
            "bank": request.bank,
            "commit": request.commit,
            "actor": request.actor,
            "reason": request.reason,
        }
        self._audit.record(current_caller(), "resolve", **describe(request.transaction) | details)


def _ledger_from_proto(bank: str, report: bank_pb2.CompareHeadsResponse) -> LedgerSummary:
    """Decode a bank's description of its ledger. Raises `ProtocolError`."""
    if not report.HasField("ledger"):
        raise ProtocolError("the bank does not report its totals")
    validate_bank_snapshot(bank, report.ledger)
    return LedgerSummary(
        head_from_proto(report.ledger.head),
        head_from_proto(report.peer_checkpoint) if report.HasField("peer_checkpoint") else None,
        clearing_from_proto(report.ledger),
        keys_from_proto(report.in_doubt[:IN_DOUBT_MAX]),
    )


async def _store_horizon(state: GatewayState, horizon: Horizon) -> bool:
    """Store a horizon if it lies within the current history, and return whether it does."""
    position = await state.store.tables.position()
    is_current = horizon.oldest_timeline <= horizon.timeline == position.timeline
    if not is_current or horizon.oldest_entry > position.head.number:
        return False
    notes = {HORIZON_NOTE: json.encode(horizon).decode()}
    await state.store.commit(GatewayChanges(registry=RegistryWrites(notes=notes)))
    return True
