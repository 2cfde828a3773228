"""Lists the parts of a proposed request, and tells from the gateway's records which of them are done.

Nothing about progress is stored, so the answer is also right after a crash.
"""

from functools import partial

from google.protobuf.message import Message

from interbank.v1.bank_statement_pb2 import ImportStatementRequest, ResolveTransferRequest
from interbank.v1.funding_pb2 import RunBatchRequest
from interbank.v1.proposal_pb2 import ProposalStep
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.registry.idempotency import KeyedRequest
from nodes.gateway.services.bank_statements.proposal import list_import_steps, list_resolution_steps
from nodes.gateway.services.funding.preview import list_batch_steps
from nodes.gateway.services.users.task_progress import list_task_steps


async def list_steps(request: Message, engine: PaymentEngine, proposed_after: int = 0) -> list[ProposalStep]:
    """Return the steps of a request. A request that has only one effect has none.

    A row that was declined up to the sequence number ``proposed_after`` is left, because it is tried again.
    """
    match request:
        case RunBatchRequest():
            return await list_batch_steps(request, engine, proposed_after)
        case ImportStatementRequest():
            return await list_import_steps(request, engine, proposed_after)
        case ResolveTransferRequest():
            return await list_resolution_steps(request, engine)
    if isinstance(request, KeyedRequest):
        return await engine.query(partial(list_task_steps, request))
    return []
