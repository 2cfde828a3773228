"""Stops a gateway that has gone back in time (`nodes.core.history.witness`), and holds back the payout files.

`cluster ship` reports what the off-site repository contains, at the start and then every minute. A file leaves
only after such a report, because until then the database may be a restored one. No recovery can undo a file that
has reached the real bank, so the first download also waits until a shipment contains the sealed run.

The stop is stored. The reports are kept only in memory, because a snapshot of the server would restore a stored
one too. A new leader therefore holds the files back until the next report.
"""

from collections.abc import Iterator

from msgspec import json

from interbank.v1 import payout_pb2 as pb
from nodes.core.closed_loop.payouts import PayoutRun
from nodes.core.history.records import LogPosition, last_gateway_recovery
from nodes.core.history.witness import GONE_BACK, REMEDY, STOP_NOTE, Mark, Stop, digest_commit, is_lacking
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import check_field, parse_actor
from nodes.gateway.logs.audit_log import PaymentAuditLog
from nodes.gateway.services.payout_evidence.stops import refuse_gone_back
from nodes.rpc.context import current_caller
from nodes.rpc.errors import FailedPrecondition, Unavailable, invalid_fields
from nodes.storage.commit_log import NO_SERIAL
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.interface import GatewayStore
from nodes.storage.registry_tables import RegistryWrites
from nodes.telemetry.warning_codes import NodeWarning, WarningCode

_RETRY_AFTER_S = 5.0


class Witness:
    """What one term of leadership knows of the repository. ``needs_shipment`` says that the cluster has one."""

    def __init__(self, engine: PaymentEngine, audit: PaymentAuditLog, *, needs_shipment: bool) -> None:
        self._engine = engine
        self._audit = audit
        self._needs_shipment = needs_shipment
        self._is_confirmed = False
        """Whether the repository belongs to this cluster, and has no record that the database lacks."""
        self._shipped = 0, NO_SERIAL
        """The timeline and the serial number up to which the commit log has been shipped."""

    async def compare(self, request: pb.CompareHistoryRequest) -> pb.CompareHistoryResponse:
        """Compare the repository's marks with the database. Raises `FailedPrecondition` if it lacks a record."""
        marks = [Mark(it.timeline, it.serial, it.entry, it.entry_hash, it.commit_digest) for it in request.marks]
        numbers = [request.serial, *(number for it in marks for number in (it.timeline, it.serial, it.entry))]
        check_field("marks", len(marks) <= 2 and max(numbers) < 2**63, "must be at most two marks of snapshots")
        try:
            agreed_at_us = request.agreed_at.ToMicroseconds()
        except ValueError:
            raise invalid_fields(("agreed_at", "must be a valid timestamp")) from None
        caller = current_caller()

        async def compare(state: GatewayState) -> bytes:
            store, position = state.store, await state.store.tables.position()
            self.require_not_stopped()
            self._is_confirmed = False
            for mark, sent in zip(marks, request.marks, strict=True):
                if not await _lacks(store, position, mark):
                    continue
                if not sent.is_from_copy:
                    self._audit.record(caller, "stop_gone_back", timeline=mark.timeline, entry=mark.entry)
                    note = json.encode(Stop(mark.timeline, agreed_at_us)).decode()
                    await store.commit(GatewayChanges(registry=RegistryWrites(notes={STOP_NOTE: note})))
                    state.coordinator.has_gone_back = True
                raise refuse_gone_back()
            self._is_confirmed = request.is_owner
            return await _read_digest(store, position.timeline, request.serial)

        return pb.CompareHistoryResponse(commit_digest=await self._engine.query(compare))

    async def record_shipment(self, request: pb.RecordShipmentRequest) -> None:
        """Remember the end of the shipped log. Raises `FailedPrecondition` unless it is in the current history."""
        position = await self._engine.query(lambda state: state.store.tables.position())
        if request.timeline != position.timeline or request.serial > position.serial:
            raise FailedPrecondition("the shipped commit log does not belong to the gateway's current history")
        self._shipped = request.timeline, request.serial

    async def release(self, request: pb.ReleasePayoutFilesRequest) -> None:
        """Take an administrator's word in place of a report, for the runs that are sealed now."""
        actor = parse_actor(request.actor)
        position = await self._engine.query(lambda state: state.store.tables.position())
        self.require_not_stopped()
        self._audit.record(current_caller(), "release_payout_files", actor=actor)
        self._is_confirmed, self._shipped = True, (position.timeline, position.serial)

    def require_not_stopped(self) -> None:
        """Raise `FailedPrecondition` if the gateway has gone back in time."""
        if self._engine.coordinator.has_gone_back:
            raise refuse_gone_back()

    def require_released(self, run: PayoutRun) -> None:
        """Raise `RpcError` unless the file or the spreadsheet of a sealed run may leave the gateway."""
        self.require_not_stopped()
        # A log that was begun by a later recovery has a serial number only once it contains every table.
        is_shipped = run.downloads or self._shipped >= (run.sealed_timeline, run.sealed_serial)
        if self._needs_shipment and not (self._is_confirmed and is_shipped):
            raise Unavailable(
                "the off-site repository has not confirmed the payout run yet, so its file could be paid twice",
                retry_after_s=_RETRY_AFTER_S,
                advice="try again in a minute. If this lasts, ask the administrator to run `cluster ship` or, if"
                " the repository cannot be reached, `cluster ship --release-payouts`",
                reason="NOT_SHIPPED",
            )

    def warnings(self) -> Iterator[NodeWarning]:
        """Yield the warning about the stop, if there is one."""
        if self._engine.coordinator.has_gone_back:
            text = f"it takes no payment and releases no payout file, because {GONE_BACK}: {REMEDY}"
            yield NodeWarning(WarningCode.GONE_BACK_IN_TIME, text)


async def _lacks(store: GatewayStore, position: LogPosition, mark: Mark) -> bool:
    entry, digest = await store.chain_entry(mark.entry), await _read_digest(store, mark.timeline, mark.serial)
    own = Mark(position.timeline, position.serial, mark.entry, entry.hash if entry else b"", digest)
    return is_lacking(mark, own, was_recovered=last_gateway_recovery(await store.recoveries()) is not None)


async def _read_digest(store: GatewayStore, timeline: int, serial: int) -> bytes:
    changes = await store.tables.read_commit(timeline, serial)
    return digest_commit(changes) if changes else b""
