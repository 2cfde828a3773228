"""Carries out the tasks, which are the requests about a user that need more than one commit.

    task            first commit            in between                      last commit
    REPLACE_LOGIN   erase the credentials   revoke mandates and requests    enable the user, create a link
    ADD_CASHIER     add the user            open the account, deposit       create a link
    OFFBOARD        see `nodes.gateway.services.users.offboarding`

The first commit marks the request's fingerprint as partial, and only the last commit stores it in full. Until
then, a repeat of the request needs an approval like a new request, and skips the steps that are done. The link
comes last, because its secrets exist only in the response.
"""

import asyncio

from msgspec.structs import replace

from interbank.deadlines import deadlines
from interbank.v1 import admin_pb2 as pb
from interbank.v1.activation_pb2 import ActivationLink
from nodes.core.funding.batches import Row
from nodes.core.models import Kind
from nodes.core.users import changes as rules
from nodes.core.users.registry import User
from nodes.gateway.access import Access
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import parse_name
from nodes.gateway.services.bulk_funding.funder import Funder
from nodes.gateway.services.credentials.activation import invite, load_contact
from nodes.gateway.services.payments.attempts import load_outcomes
from nodes.gateway.services.payments.submitter import Submitter
from nodes.gateway.services.users import task_progress as tasks
from nodes.rpc.context import Caller, current_caller
from nodes.rpc.errors import Unavailable

_POLL_INTERVAL_S = 0.02


async def _store_float(cashier: User, state: GatewayState) -> User:
    """Return a new cashier with the size of her float, unless the bank has declined the deposit."""
    row_id = tasks.float_row_id(cashier.name)
    deposit = (await load_outcomes(state.store, [row_id])).get(row_id)
    if not (cashier.merchant and deposit and deposit.is_committed):
        return cashier
    return replace(cashier, merchant=replace(cashier.merchant, float_minor=deposit.transaction.amount_minor))


class UserTasks:
    """The steps of the tasks. ``why`` is the pair (actor, reason), and the methods raise `RpcError`."""

    def __init__(self, engine: PaymentEngine, access: Access, submitter: Submitter) -> None:
        self._engine = engine
        self._access = access
        self._funder = Funder(engine, submitter, access.currency)

    async def finish_with_link(
        self, request: pb.AddUserRequest | pb.SecureUserRequest, why: tuple[str, str]
    ) -> tuple[User, ActivationLink | None]:
        """Enable the user, and return the new record and link. There is no link if another call was faster."""
        caller = current_caller()

        async def commit(state: GatewayState) -> tuple[User, ActivationLink | None]:
            old, use = await tasks.load_subject(request, state)
            if use.earlier:
                return old, None
            tasks.require_own_login(old)
            new = await _store_float(old, state) if isinstance(request, pb.AddUserRequest) else old
            new = rules.set_disabled(new, is_disabled=False)
            new, link = invite(new, caller, self._access.registry, await load_contact(new.name, state))
            return await self._commit(state, caller, why, old, replace(new, fingerprint=use.fingerprint)), link

        return await self._engine.query(commit)

    async def deposit_float(self, request: pb.AddUserRequest, why: tuple[str, str]) -> None:
        """Wait until a new cashier's account is open, and order the deposit. A decline raises nothing."""
        name, bank = parse_name(request.name), request.accounts[0].bank
        try:
            async with asyncio.timeout(deadlines.call_s):
                while await self._engine.query(lambda state: state.store.registry.load_pending([name])):  # noqa: ASYNC110
                    await asyncio.sleep(_POLL_INTERVAL_S)
        except TimeoutError:
            raise Unavailable(f"{bank} has not opened the account yet") from None
        row = Row(f"{name}@{bank}", request.float_minor, why[1], tasks.float_row_id(name))
        await self._funder.order(Kind.DEPOSIT, [row], why[0])

    async def _commit(
        self, state: GatewayState, caller: Caller, why: tuple[str, str], old: User, new: User
    ) -> User:
        self._access.authenticator.require_current(caller)
        return (await self._access.registry.commit_users(state, caller, why, [(old, new)], {}))[0]
