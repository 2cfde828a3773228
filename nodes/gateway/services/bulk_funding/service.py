"""The service with which operators preview and run a batch of deposits or withdrawals."""

from collections.abc import AsyncIterator, Sequence

from interbank.v1 import funding_pb2 as pb
from interbank.v1 import funding_pb2_grpc
from nodes.core.funding.batches import Progress
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.registry.people import read_owner_names
from nodes.gateway.services.bulk_funding import actions
from nodes.gateway.services.bulk_funding.codec import add_rows, parse_batch, parse_run, results_to_proto
from nodes.gateway.services.bulk_funding.funder import Funder
from nodes.gateway.services.bulk_funding.preview import preview_batch
from nodes.gateway.services.payments.submitter import Submitter, actor_of
from nodes.gateway.services.proposals.action import runs
from nodes.rpc.context import Context, current_caller
from nodes.rpc.errors import invalid_fields

_ITEMS_PER_RESPONSE = 1000


class FundingService(funding_pb2_grpc.FundingServiceServicer):
    """Implements the FundingService of funding.proto."""

    def __init__(self, engine: PaymentEngine, submitter: Submitter, currency: str) -> None:
        self._engine = engine
        self._funder = Funder(engine, submitter, currency)
        self._currency = currency

    async def PreviewBatch(self, request: pb.PreviewBatchRequest, context: Context) -> pb.PreviewBatchResponse:
        """Compare a batch with the records and the balances."""
        batch = parse_batch(request.batch, self._currency)
        await preview_batch(self._engine, batch)
        results = await self._encode(batch.rows, request.batch.rows)
        warnings = batch.list_warnings(is_complete=current_caller().principal is None)
        return pb.PreviewBatchResponse(results=results, warnings=warnings)

    async def PreviewLargeBatch(
        self, requests: AsyncIterator[pb.PreviewLargeBatchRequest], context: Context
    ) -> AsyncIterator[pb.PreviewLargeBatchResponse]:
        """Like `PreviewBatch`, for a batch that arrives in parts."""
        first = (await anext(requests, pb.PreviewLargeBatchRequest())).batch
        batch, rows = parse_batch(first, self._currency), list(first.rows)
        async for request in requests:
            if any(
                getattr(request.batch, name) != getattr(first, name) for name in ("kind", "key", "rows_are_new")
            ):
                raise invalid_fields(("batch", "must have the same kind, key and rows_are_new in every part"))
            add_rows(batch, request.batch.rows)
            rows += request.batch.rows
        await preview_batch(self._engine, batch)
        warnings = batch.list_warnings(is_complete=True)
        for start in range(0, max(len(rows), len(warnings)), _ITEMS_PER_RESPONSE):
            part = slice(start, start + _ITEMS_PER_RESPONSE)
            results = await self._encode(batch.rows[part], rows[part])
            yield pb.PreviewLargeBatchResponse(results=results, warnings=warnings[part])

    @runs(actions.RUN_BATCH)
    async def RunBatch(self, request: pb.RunBatchRequest, context: Context) -> pb.RunBatchResponse:
        """Order the rows that have not been committed yet."""
        batch, actor = parse_run(request, self._currency), actor_of(current_caller(), request.actor)
        await self._funder.run(batch, actor)
        return pb.RunBatchResponse(results=await self._encode(batch.rows, request.batch.rows))

    async def _encode(
        self, progresses: Sequence[Progress], rows: Sequence[pb.FundingRow]
    ) -> list[pb.FundingResult]:
        names = await read_owner_names(
            self._engine, {progress.row.account for progress in progresses if not progress.error}
        )
        return results_to_proto(progresses, rows, names)
