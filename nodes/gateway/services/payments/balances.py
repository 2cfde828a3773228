"""Reads a user's balances. The gateway stores no balances, so it asks the banks that hold the user's accounts."""

import asyncio
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial

from interbank.names import fold_bank, split_account
from interbank.v1 import bank_pb2, payment_pb2
from nodes.core.coordinator import BankUnknown
from nodes.core.funding.top_up import reference_of
from nodes.core.limits import Limiter, UserLimits
from nodes.core.users.banks import Bank
from nodes.gateway.banks.connection import BankConnection, fan_out
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.rejections import rejection_error
from nodes.presentation.cautions import explain_closure
from nodes.rpc.errors import RETRY_AFTER_S, FailedPrecondition, NotFound, RpcError, Unavailable

_SHARE_OF_DEADLINE = 0.8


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
    # No other bank is asked, because it could invent an account and would learn that the user is active.
    listed = await engine.query(partial(list_banks_of, user))
    asked = listed & {bank} if bank else listed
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


async def read_balance(engine: PaymentEngine, account: str) -> payment_pb2.Balance | None:
    """Return the balance of ``user@BANK``, or None if the account is invalid or its bank does not report it."""
    if owner := split_account(account):
        with suppress(RpcError):
            accounts, _ = await read_accounts(engine, *owner)
            return accounts[0].balances[0]
    return None


async def refuse_closed(engine: PaymentEngine, *accounts: str) -> None:
    """Raise `FailedPrecondition` if an account is closed, so that nobody is asked to approve a certain decline."""
    for account in accounts:
        if refusal := explain_closure(await read_balance(engine, account)):
            raise FailedPrecondition(refusal)


async def list_banks_of(user: str, state: GatewayState) -> set[str]:
    """Return the banks at which the registry lists an account of ``user``. Call it in a query."""
    record = (await state.store.registry.load_users([user])).get(user)
    return {account.bank for account in record.accounts} if record else set()


def describe_limits(limiter: Limiter, user: str) -> payment_pb2.SpendingLimits:
    """Return the limits of a user who has a session."""
    limits = limiter.users.get(user, UserLimits())
    return payment_pb2.SpendingLimits(
        per_payment_minor=limits.per_payment_minor,
        per_day_minor=limits.per_day_minor,
        payable_minor=limiter.payable_minor(user),
    )


def explain_top_ups(
    accounts: Iterable[bank_pb2.GetBalancesResponse], banks: Mapping[str, Bank]
) -> Iterator[payment_pb2.TopUpInstructions]:
    """Yield the instructions for each account of `read_accounts` that can be topped up now."""
    for response in accounts:
        for balance in response.balances:
            bank = banks.get(balance.account.partition("@")[2])
            if bank is None or balance.status != payment_pb2.ACCOUNT_STATUS_ACTIVE:
                continue
            instructions = payment_pb2.TopUpInstructions(account=balance.account, text=bank.top_up_text)
            # A bank on another host need not declare its own ledger in cluster.yaml, but it takes no deposits.
            if bank.iban and not response.has_own_ledger:
                instructions.iban, instructions.account_holder = bank.iban, bank.account_holder
                instructions.reference = reference_of(balance.account)
            if instructions.iban or instructions.text:
                yield instructions
