"""A bank's state as the gateway sees it."""

from interbank.v1 import member_bank_pb2 as pb
from nodes.gateway.access import Access
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine


async def read_status(engine: PaymentEngine, access: Access, bank: str) -> pb.GetBankStatusResponse:
    """Return the status of ``bank``."""

    async def read(state: GatewayState) -> pb.GetBankStatusResponse:
        is_connected = state.coordinator.connected.get(bank, False)
        return pb.GetBankStatusResponse(bank=bank, currency=access.currency, is_connected=is_connected)

    return await engine.query(read)
