"""Checks the accounts that an operator gives to a user, against the registry and against the banks."""

import asyncio
from collections.abc import Iterable
from contextlib import suppress

from msgspec.structs import replace

from interbank.deadlines import deadlines
from interbank.v1 import admin_pb2 as pb
from nodes.core.users.enrolment import NAMES_MAX
from nodes.core.users.registry import User, UserAccount
from nodes.gateway.access import Access
from nodes.gateway.banks.connection import BankConnection, fan_out
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import check_field
from nodes.gateway.services.users import codec
from nodes.rpc.errors import FailedPrecondition

_ACCOUNTS_PAGE = 1000


class NewAccounts:
    """Remembers the names that each bank has listed, so that the next check continues from there."""

    def __init__(self, engine: PaymentEngine, access: Access) -> None:
        self._engine = engine
        self._access = access
        self._registry = access.registry
        self._account_names: dict[str, list[str]] = {}

    def parse(self, messages: Iterable[pb.UserAccount], actor: str) -> tuple[UserAccount, ...]:
        """Return the accounts of a request. Raises `InvalidArgument` for an unknown bank, or for an IBAN."""
        banks, accounts = self._registry.banks, codec.accounts_from_proto(messages)
        check_field(
            "accounts",
            all(each.bank in banks for each in accounts),
            f"must be at one of the cluster's banks: {', '.join(banks)}",
        )
        check_field(
            "accounts",
            not any(each.iban for each in accounts),
            "cannot include an IBAN, because IBANs can be set only in users.json",
        )
        return tuple(replace(each, opened_by=actor) for each in accounts)

    async def require_openable(self, name: str, accounts: Iterable[UserAccount]) -> None:
        """Reject an opening balance at a bank that keeps its own ledger.

        If the bank is unavailable now, it declines the opening balance later, when the account is opened.
        """
        for bank in (each.bank for each in accounts if each.opening_minor):
            with suppress(KeyError, ConnectionError):  # a bank has no connection until it has registered
                if (await self._engine.banks.connections[bank].get_balances(name)).has_own_ledger:
                    raise FailedPrecondition(
                        f"{bank} has its own ledger, so the account cannot have an opening balance:"
                        " omit the balance, and fund the account at the bank"
                    )

    async def find_taken(self, user: User) -> str:
        """Return a connected bank that already has an account under a new user's name, or an empty string.

        The new user would own such an account, which only its bank may know. However, a dishonest bank could claim
        to have an account for any name that it is asked about. A bank at which the new user will not have an
        account must therefore list its accounts first, without being told the name.

        An account in a bank's own ledger is ignored, because the bank has linked it in advance for the new user.
        """

        async def has_account(connection: BankConnection) -> bool:
            if not user.account_at(connection.name) and user.name not in await self._list_names(connection):
                return False
            response = await connection.get_balances(user.name)
            return bool(response.balances) and not response.has_own_ledger

        answers, _ = await fan_out(self._engine.banks.sorted_connections(), has_account)
        return next((bank for bank, is_taken in answers.items() if is_taken), "")

    async def _list_names(self, connection: BankConnection) -> list[str]:
        """Return the names of a bank's accounts. If it is slow, the next call continues where this one stopped."""
        names = self._account_names.setdefault(connection.name, [])
        with suppress(TimeoutError):
            async with asyncio.timeout(deadlines.peer_call_s):
                while len(names) < NAMES_MAX:
                    page = await connection.list_balances(names[-1] if names else "", _ACCOUNTS_PAGE)
                    names += [balance.account.partition("@")[0] for balance in page.balances]
                    if len(page.balances) < _ACCOUNTS_PAGE:
                        break
        return names

    async def wait(self, accounts: Iterable[UserAccount]) -> None:
        """Wait briefly, so that the response can say whether a bank has refused an opening balance."""
        if any(account.opening_minor for account in accounts):
            await self._access.opener.wait()
