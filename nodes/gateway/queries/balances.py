"""Reads a user's balances. The gateway stores no balances, so it asks the banks that hold the user's accounts."""

import asyncio
from functools import partial

from interbank.names import fold_bank
from interbank.v1 import bank_pb2
from nodes.core.coordinator import (
    BankUnknown,
)
from nodes.gateway.banks.connection import BankConnection, fan_out
from nodes.gateway.batch import GatewayState
from nodes.gateway.codecs.payments import (
    rejection_error,
)
from nodes.gateway.engine import PaymentEngine
from nodes.rpc.errors import (
    RETRY_AFTER_S,
    NotFound,
    Unavailable,
)

_SHARE_OF_DEADLINE = 0.8
_HISTORY_MAX = 500
"""The most decisions to search for an unregistered account. Payments are delayed while the search runs."""


async def read_accounts(
    engine: PaymentEngine, user: str, bank: str, remaining_s: float | None = None
) -> tuple[list[bank_pb2.GetBalancesResponse], list[str]]:
    """Return the user's accounts, and the names of the banks that are unavailable. Raises `RpcError`.

    If ``bank`` is empty, all of the user's banks are asked. ``remaining_s`` is the number of seconds until the
    caller's deadline. A bank that does not respond is reported as unavailable shortly before that deadline, so
    that the caller still receives the other accounts.
    """

    async def get_balances(connection: BankConnection) -> bank_pb2.GetBalancesResponse:
        try:
            async with asyncio.timeout(None if remaining_s is None else remaining_s * _SHARE_OF_DEADLINE):
                return await connection.get_balances(user)
        except TimeoutError as error:
            raise ConnectionError(f"{connection.name} did not respond") from error

    bank, banks = fold_bank(bank), engine.banks
    if bank and not banks.is_allowed(bank):
        raise rejection_error(BankUnknown(bank, "bank"))
    asked = await engine.query(partial(_select_banks, user, bank))
    connections = [connection for connection in banks.sorted_connections() if connection.name in asked]
    unregistered = banks.unregistered() & asked
    responses, errors = await fan_out(connections, get_balances)
    accounts = [response for response in responses.values() if response.balances]
    unavailable = sorted([*errors, *unregistered])
    if bank and unavailable:
        raise Unavailable(f"{bank} is unavailable; retry later", retry_after_s=RETRY_AFTER_S)
    if bank and not accounts:
        raise NotFound(f"{user} has no account at {bank}")
    return accounts, unavailable


async def list_banks_of(user: str, state: GatewayState) -> set[str]:
    """Return the banks at which the registry lists an account of ``user``. Call it in a query."""
    record = (await state.store.registry.load_users([user])).get(user)
    return {account.bank for account in record.accounts} if record else set()


async def _select_banks(user: str, bank: str, state: GatewayState) -> set[str]:
    """Return the banks to ask for the user's balance.

    No other bank is asked, because it could invent an account and would learn that the user is active.
    """
    listed = await list_banks_of(user, state)
    if not bank:
        return listed
    if bank in listed:
        return {bank}
    # If a bank enrolled this user, an account with the same name at another bank belongs to someone else.
    if user in state.coordinator.enrolled:
        return set()
    # The registry may lack an account of release 1.0, or one that an institution has linked in its own ledger.
    for decision in await state.store.history(user, state.coordinator.last_sequence + 1, _HISTORY_MAX):
        paid = decision.transaction
        if decision.is_committed and (user, bank) in (
            (paid.payer, paid.payer_bank),
            (paid.payee, paid.payee_bank),
        ):
            return {bank}
    return set()
