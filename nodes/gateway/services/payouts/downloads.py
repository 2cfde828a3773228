"""Hands out the file of a payout run, and records each download."""

import asyncio

from interbank.v1 import payout_pb2 as pb
from nodes.common.clock import clock
from nodes.core.closed_loop.payouts import Download, Payout, PayoutRun, downloads_of, with_download
from nodes.gateway.batch import GatewayState, ReadState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import parse_actor
from nodes.gateway.logs.audit_log import PaymentAuditLog
from nodes.gateway.services.payments.submitter import actor_of
from nodes.gateway.services.payout_evidence.stops import require_no_open_corrections, require_no_open_entries
from nodes.gateway.services.payouts.codec import downloads_to_proto
from nodes.gateway.services.payouts.pain import digest_file, write_file
from nodes.gateway.services.payouts.witness import Witness
from nodes.rpc.context import current_caller
from nodes.rpc.errors import DataLoss, FailedPrecondition, NotFound
from nodes.storage.gateway_tables import TableReader, save_payouts


class Downloads:
    """Serves the downloads for one term of leadership."""

    def __init__(self, engine: PaymentEngine, audit: PaymentAuditLog, witness: Witness) -> None:
        self._engine = engine
        self._audit = audit
        self._witness = witness

    async def require_exportable(self, run_id: str, state: ReadState) -> None:
        """Raise `RpcError` if transfers could be made from a run's spreadsheet, although its file is held back."""
        run = await _load_run(state.store.tables, run_id)
        if not await state.store.tables.payouts.is_executed(run):
            self._witness.require_released(run)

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
        run = await _load_run(tables, run_id)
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
        self._witness.require_released(run)
        if not (payouts := [payout for payout in await tables.payouts.of_run(run.id) if not payout.left_out]):
            raise FailedPrecondition(f"the payout run {run.id} has no file, because every payout was left out")
        if any(it.resolution or it.pending_resolution or it.is_in_doubt or it.is_erased for it in payouts):
            raise FailedPrecondition(
                "the file could now pay somebody twice, because a payout in it is resolved, in doubt or erased",
                advice="resolve the payouts that the bank has not sent, and pay them in a new run",
                reason="FILE_OBSOLETE",
            )
        return run, payouts


async def _load_run(tables: TableReader, run_id: str) -> PayoutRun:
    if not (run_id.isascii() and run_id.isprintable() and (run := await tables.payouts.load_run(run_id))):
        raise NotFound("there is no payout run with this ID")
    return run
