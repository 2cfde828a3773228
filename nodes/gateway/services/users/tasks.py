"""Carries out the tasks, which are the requests about a user that need more than one commit.

    task            first commit            in between                      last commit
    REPLACE_LOGIN   erase the credentials   revoke mandates and requests    enable the user, create a link
    ADD_CASHIER     add the user            open the account, deposit       create a link
    OFFBOARD        lock the user           withdraw, close the accounts    disable the user, erase the name

A leaver who is owed money keeps the name, so that staff can pay her. They erase it when they record the payment.

The first commit marks the request's fingerprint as partial, and only the last commit stores it in full. Until
then, a repeat of the request needs an approval like a new request, and skips the steps that are done. The link
comes last, because its secrets exist only in the response.
"""

import asyncio
from functools import partial

from msgspec.structs import replace

from interbank.deadlines import deadlines
from interbank.money import format_money
from interbank.v1 import admin_pb2 as pb
from interbank.v1.activation_pb2 import ActivationLink
from nodes.common.clock import clock
from nodes.core.closed_loop.batches import Row
from nodes.core.models import BY_OPERATOR, THE_BANK, Kind, Transaction
from nodes.core.users import registry as rules
from nodes.core.users.registry import User
from nodes.gateway.access import Access
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import parse_name
from nodes.gateway.registry.idempotency import KeyUse
from nodes.gateway.services.bulk_funding.attempts import load_outcomes
from nodes.gateway.services.bulk_funding.funder import Funder
from nodes.gateway.services.credentials.activation import invite
from nodes.gateway.services.payments.submitter import Submitter
from nodes.gateway.services.proposals.action import after_first_commit
from nodes.gateway.services.users import codec
from nodes.gateway.services.users import task_progress as tasks
from nodes.presentation.declines import explain_decline
from nodes.rpc.context import Caller, current_caller
from nodes.rpc.errors import FailedPrecondition, Unavailable

_POLL_INTERVAL_S = 0.02


def _expect_withdrawals(user: User, request: pb.OffboardUserRequest, use: KeyUse) -> User:
    """Return the user with the withdrawals of a departure listed as unpaid. A cashier is not owed her float."""
    assert use.fingerprint is not None
    if user.merchant and user.merchant.is_cashier:
        return user
    banks = [bank for bank, minor in codec.balances_from_proto(request.balances).items() if minor]
    row_ids = (tasks.withdrawal_row_id(use.fingerprint, f"{user.name}@{bank}") for bank in banks)
    return replace(user, unpaid_withdrawals=tuple(sorted({*user.unpaid_withdrawals, *row_ids})))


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
        self._submitter = submitter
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
            new, link = invite(rules.set_disabled(new, is_disabled=False), caller)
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

    async def offboard(self, request: pb.OffboardUserRequest, why: tuple[str, str]) -> User:
        """Withdraw a customer's balances, close the accounts, and return the disabled user."""
        caller, amounts = current_caller(), codec.balances_from_proto(request.balances)
        user, use = await self._engine.query(partial(tasks.load_subject, request))
        if use.earlier:
            return user
        assert use.fingerprint is not None
        if not use.begun:
            await tasks.check_balances(request, self._engine)
            await self._engine.query(partial(self._lock, caller, request, why))
        accounts = {f"{user.name}@{bank}": minor for bank, minor in amounts.items() if minor}
        rows = [
            Row(account, minor, why[1], tasks.withdrawal_row_id(use.fingerprint, account))
            for account, minor in accounts.items()
        ]
        with after_first_commit():
            if use.begun:
                await tasks.check_balances(request, self._engine)
            for row, decision in zip(rows, await self._funder.order(Kind.WITHDRAWAL, rows, why[0]), strict=True):
                if not decision.is_committed:
                    raise FailedPrecondition(
                        f"the withdrawal of {format_money(row.amount_minor, self._access.currency)} from"
                        f" {row.account} was declined ({explain_decline(decision.reason)}): do not pay out that"
                        " amount, and start again on the user's page"
                    )
            for bank in amounts:
                await self._close(user.name, bank, why)
            return await self._engine.query(partial(self._erase, caller, request, why))

    async def _lock(
        self, caller: Caller, request: pb.OffboardUserRequest, why: tuple[str, str], state: GatewayState
    ) -> None:
        """Stop the user from spending. Unlike the later steps, this one can be undone by enabling the user."""
        old, use = await tasks.load_subject(request, state)
        if not (use.earlier or use.begun):
            new = _expect_withdrawals(rules.lock(old, clock.now_us()), request, use)
            new = replace(new, fingerprint=use.partial_fingerprint)
            await self._commit(state, caller, why, old, new)

    async def _close(self, name: str, bank: str, why: tuple[str, str]) -> None:
        series = await self._engine.query(partial(tasks.load_closures, f"{name}@{bank}"))
        if any(map(tasks.shows_closure, series.decisions.values())):
            return
        terms = name, bank, THE_BANK, bank, 0, self._access.currency, why[1], Kind.CLOSE
        closure = Transaction(series.next_id(), *terms, other_initiator=BY_OPERATOR, actor=why[0])
        if not tasks.shows_closure(decision := (await self._submitter.submit(closure)).decision):
            raise FailedPrecondition(
                f"{name}@{bank} could not be closed ({explain_decline(decision.reason)}): open the user's page,"
                " which shows what has been withdrawn, and start again"
            )

    async def _erase(
        self, caller: Caller, request: pb.OffboardUserRequest, why: tuple[str, str], state: GatewayState
    ) -> User:
        old, use = await tasks.load_subject(request, state)
        if use.earlier:
            return old
        # Release 3.1.0 may have begun the task, without listing its withdrawals.
        new = _expect_withdrawals(rules.set_disabled(old, is_disabled=True), request, use)
        new, names = replace(new, fingerprint=use.fingerprint), dict[str, str]()
        if not await tasks.load_owed_minor(new, state):
            new, names = replace(new, unpaid_withdrawals=()), {new.name: ""}
        self._access.authenticator.require_current(caller)
        registry = self._access.registry
        return (await registry.commit_users(state, caller, why, [(old, new)], {}, display_names=names))[0]

    async def _commit(
        self, state: GatewayState, caller: Caller, why: tuple[str, str], old: User, new: User
    ) -> User:
        self._access.authenticator.require_current(caller)
        return (await self._access.registry.commit_users(state, caller, why, [(old, new)], {}))[0]
