"""Hands out the file of a payout run, and records each download.

No recovery can undo a file that has reached the real bank. If the cluster ships its commit log off site, the first
download therefore waits until a shipment contains the sealed run. `cluster ship` reports how far it has shipped
every minute. The report is kept only in memory, because storing it would leave another commit to ship, so a new
leader refuses until the next report.
"""

import asyncio

from interbank.v1 import payout_pb2 as pb
from nodes.common.clock import clock
from nodes.core.closed_loop.payouts import Download, Payout, PayoutRun, downloads_of, with_download
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import parse_actor
from nodes.gateway.logs.audit_log import PaymentAuditLog
from nodes.gateway.services.payments.submitter import actor_of
from nodes.gateway.services.payout_evidence.stops import require_no_open_corrections, require_no_open_entries
from nodes.gateway.services.payouts.codec import downloads_to_proto
from nodes.gateway.services.payouts.pain import digest_file, write_file
from nodes.rpc.context import current_caller
from nodes.rpc.errors import DataLoss, FailedPrecondition, NotFound, Unavailable
from nodes.storage.commit_log import NO_SERIAL
from nodes.storage.gateway_tables import TableReader, save_payouts

_RETRY_AFTER_S = 5.0


class Downloads:
    """Serves the downloads for one term of leadership. ``needs_shipment`` says that the cluster ships off site."""

    def __init__(self, engine: PaymentEngine, audit: PaymentAuditLog, *, needs_shipment: bool) -> None:
        self._engine = engine
        self._audit = audit
        self._needs_shipment = needs_shipment
        self._shipped = 0, NO_SERIAL
        """The timeline and the serial number up to which the commit log has been shipped."""

    async def record_shipment(self, request: pb.RecordShipmentRequest) -> None:
        """Remember the end of the shipped log. Raises `FailedPrecondition` unless it is in the current history."""
        position = await self._engine.query(lambda state: state.store.tables.position())
        if request.timeline != position.timeline or request.serial > position.serial:
            raise FailedPrecondition("the shipped commit log does not belong to the gateway's current history")
        self._shipped = request.timeline, request.serial

    async def download(self, request: pb.DownloadPayoutFileRequest) -> pb.DownloadPayoutFileResponse:
        """Commit a download, and then return the file. Raises `RpcError`, as payout.proto describes."""
        caller = current_caller()
        actor = parse_actor(actor_of(caller, request.actor))
        run, payouts = await self._engine.read(lambda state: self._load(state.store.tables, request.run_id))
        content = await asyncio.to_thread(write_file, run, payouts) if run.pain_version else b""
        if content and digest_file(content) != run.file_digest:
            raise DataLoss(
                f"the records of the payout run {run.id} no longer give the file that was sealed",
                advice="find out who has changed the database, and make none of its transfers until then",
            )

        async def record(state: GatewayState) -> PayoutRun:
            current, _ = await self._load(state.store.tables, run.id)  # Staff may have resolved a payout since.
            await require_no_open_entries(run.bank, state)
            if not current.downloads:
                await require_no_open_corrections(run.bank, state)
            if request.HasField("known_downloads") and request.known_downloads != len(downloads_of(current)):
                raise FailedPrecondition(
                    f"the payout run {run.id} has already been downloaded",
                    advice="confirm that the bank has not received its transfers, and download it again",
                    reason="ALREADY_DOWNLOADED",
                )
            self._audit.record(caller, "download_payout_file", run=run.id, actor=actor)
            await state.store.commit(save_payouts(runs=[with_download(current, Download(clock.now_us(), actor))]))
            return current

        earlier = downloads_to_proto(await self._engine.query(record))
        return pb.DownloadPayoutFileResponse(
            content=content, file_name=f"payouts-{run.id}.xml" if content else "", earlier_downloads=earlier
        )

    async def _load(self, tables: TableReader, run_id: str) -> tuple[PayoutRun, list[Payout]]:
        """Return a run and its transfers. Raises `RpcError` unless they may be sent to the bank now."""
        if not (run_id.isascii() and run_id.isprintable() and (run := await tables.payouts.load_run(run_id))):
            raise NotFound("there is no payout run with this ID")
        if not run.sealed_at_us:
            raise FailedPrecondition(
                f"the payout run {run.id} has no file yet", advice="finish it, or abandon the rest"
            )
        if await tables.payouts.is_executed(run):
            raise FailedPrecondition(
                f"a statement shows that the bank has executed the run {run.id}, so its file would pay twice",
                advice="resolve any payout that the bank has not sent",
                reason="FILE_EXECUTED",
            )
        # A log that was begun by a later recovery has a serial number only once it contains every table.
        if self._needs_shipment and not run.downloads and self._shipped < (run.sealed_timeline, run.sealed_serial):
            raise Unavailable(
                "the payout run has not been shipped off site yet, so a recovery could forget its file",
                retry_after_s=_RETRY_AFTER_S,
                advice="try again in a minute, and ask the administrator to run `cluster ship` if this lasts",
                reason="NOT_SHIPPED",
            )
        if not (payouts := [payout for payout in await tables.payouts.of_run(run.id) if not payout.left_out]):
            raise FailedPrecondition(f"the payout run {run.id} has no file, because every payout was left out")
        if any(it.resolution or it.pending_resolution or it.is_in_doubt or it.is_erased for it in payouts):
            raise FailedPrecondition(
                "the file could now pay somebody twice, because a payout in it is resolved, in doubt or erased",
                advice="resolve the payouts that the bank has not sent, and pay them in a new run",
                reason="FILE_OBSOLETE",
            )
        return run, payouts
