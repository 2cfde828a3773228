"""Looks up who is behind the accounts on a page, and what the page of a user says about their money."""

from collections.abc import Iterable
from itertools import batched
from typing import Any

from interbank import OutcomeUnknown, Unavailable
from interbank.models import Balance
from interbank.names import is_user_name
from interbank.v1 import account_pb2, admin_pb2, cash_pb2, operator_pb2
from nodes.web.base.sessions import Session
from nodes.web.base.state import Console
from nodes.web.customers.wallet.payment import NAMES

_LATEST_PAYMENTS = 5
_NAMES_MAX = 500
"""The limit of `ListUsersRequest.names`."""


async def load_owners(console: Console, session: Session, accounts: Iterable[str]) -> dict[str, admin_pb2.User]:
    """Return the owner of each account that has one, by account. Raises `ClientError`."""
    owners = {account: account.partition("@")[0] for account in accounts}
    names, users = sorted(filter(is_user_name, set(owners.values()))), dict[str, admin_pb2.User]()
    for page in batched(names, _NAMES_MAX):
        query = admin_pb2.ListUsersRequest(names=page)
        listed = await session.call(console, query)
        users |= {user.name: user for user in listed.users}
    return {account: users[name] for account, name in owners.items() if name in users}


async def load_parties(
    console: Console, session: Session, rows: Iterable[operator_pb2.FoundPayment]
) -> dict[str, admin_pb2.User]:
    """Like `load_owners`, for the payers and payees of ``rows``."""
    accounts = [account for row in rows for account in (row.payment.payer_account, row.payment.payee_account)]
    return await load_owners(console, session, accounts)


async def load_drawers(console: Console, session: Session, user: str) -> dict[str, cash_pb2.Drawer]:
    """Return the drawers of a cashier by account, as far as their banks answer. Other users have none."""
    try:
        query = cash_pb2.ListDrawersRequest(user=user)
        listed = await session.call(console, query)
    except Unavailable, OutcomeUnknown:
        return {}
    return {drawer.account: drawer for drawer in listed.drawers}


async def load_money(console: Console, session: Session, user: admin_pb2.User) -> dict[str, Any]:
    """Return the context of users_money.html.j2. An account whose bank does not answer has no balance in it."""
    if not user.accounts:
        return {}
    query = account_pb2.ListAccountsRequest(user=user.name)
    try:
        listed = await session.call(console, query)
    except Unavailable, OutcomeUnknown:  # A bank that hangs must not keep staff from securing the account.
        listed = account_pb2.ListAccountsResponse()
    search = operator_pb2.SearchPaymentsRequest(user=user.name, page_size=_LATEST_PAYMENTS)
    found = await session.call(console, search)
    return {
        "balances": {balance.account: Balance.from_proto(balance) for balance in listed.accounts},
        "drawers": await load_drawers(console, session, user.name) if listed.accounts else {},
        "latest": found.payments,
        "owners": await load_parties(console, session, found.payments),
        **NAMES,
    }
