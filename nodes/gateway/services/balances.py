"""A user's balances. The gateway stores none, and asks the banks."""

import asyncio

from interbank.names import fold_bank
from interbank.v1 import bank_pb2
from interbank.v1 import payment_pb2 as pb
from nodes.core.coordinator import (
    BankUnknown,
)
from nodes.gateway.audit_log import PaymentAuditLog
from nodes.gateway.banks.connection import BankConnection, fan_out
from nodes.gateway.codec import (
    rejection_error,
)
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.services.subject import resolve_subject
from nodes.rpc.context import Context
from nodes.rpc.errors import (
    RETRY_AFTER_S,
    NotFound,
    Unavailable,
)

_SHARE_OF_DEADLINE = 0.8


class BalanceMethods:
    """A part of `nodes.gateway.services.payments.PaymentService`, which sets the attributes."""

    _engine: PaymentEngine
    _audit: PaymentAuditLog

    async def GetBalance(self, request: pb.GetBalanceRequest, context: Context) -> pb.GetBalanceResponse:
        """Return the user's balance at one bank, or at all banks."""
        user = resolve_subject(self._audit, request.user)
        accounts, unavailable = await read_accounts(self._engine, user, request.bank, context.time_remaining())
        balances = [balance for each in accounts for balance in each.balances]
        return pb.GetBalanceResponse(balances=balances, unavailable_banks=unavailable)


async def read_accounts(
    engine: PaymentEngine, user: str, bank: str, remaining_s: float | None = None
) -> tuple[list[bank_pb2.GetBalancesResponse], list[str]]:
    """Return the user's accounts at one bank or at all, and the unavailable banks. Raises `RpcError`.

    ``remaining_s`` is the time until the caller's deadline. A silent bank is given up before that, so that the
    caller still gets the other accounts.
    """

    async def get_balances(connection: BankConnection) -> bank_pb2.GetBalancesResponse:
        try:
            async with asyncio.timeout(None if remaining_s is None else remaining_s * _SHARE_OF_DEADLINE):
                return await connection.get_balances(user)
        except TimeoutError as error:
            raise ConnectionError(f"{connection.name} did not respond") from error

    bank, banks, own_bank = fold_bank(bank), engine.banks, engine.coordinator.enrolled.get(user, "")
    # An account of that name at another bank is not that of a customer whom a bank has enrolled.
    if own_bank and bank not in ("", own_bank) and banks.is_allowed(bank):
        raise NotFound(f"{user} has no account at {bank}")
    connections = [each for each in banks.sorted_connections() if (bank or own_bank) in ("", each.name)]
    unregistered = [name for name in banks.unregistered() if (bank or own_bank) in ("", name)]
    if bank and not connections and not unregistered:
        raise rejection_error(BankUnknown(bank, "bank"))
    responses, errors = await fan_out(connections, get_balances)
    accounts = [response for response in responses.values() if response.balances]
    unavailable = sorted([*errors, *unregistered])
    if bank and unavailable:
        raise Unavailable(f"{bank} is unavailable; retry later", retry_after_s=RETRY_AFTER_S)
    if bank and not accounts:
        raise NotFound(f"{user} has no account at {bank}")
    return accounts, unavailable
