"""Settles the debts of closed windows, for an operator or for the bank that is the creditor.

A debt's settlement is a transaction, whose memo is the debt's reference and whose actor has confirmed it. Only the
decision log therefore determines which debts remain. Calls can overlap or be interrupted safely, and a bank cannot
keep a claim by falsely voting that the debt is already settled.
"""

import asyncio
from functools import partial
from uuid import uuid4

from msgspec.structs import replace

from interbank.money import AMOUNT_MAX, format_money
from interbank.sanitize import MEMO_MAX
from nodes.common.clock import clock
from nodes.core.history.records import RECORDS_PAGE
from nodes.core.models import Decision, Kind
from nodes.core.settlement import Debt, Window, Windows, debt_of
from nodes.gateway.batch import GatewayState, store_window
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.logs.audit_log import PaymentAuditLog
from nodes.gateway.services.payments.codec import memo_of
from nodes.gateway.services.payments.lookup import find_window
from nodes.gateway.services.payments.submitter import Submitter
from nodes.rpc.context import Caller
from nodes.rpc.errors import RETRY_AFTER_S, FailedPrecondition, NotFound, RpcError, Unavailable


def name_debt(debt: Debt) -> str:
    """Return a phrase such as ``the debt of ₹7.00 that ICICI owes HDFC for window 1``."""
    amount = format_money(debt.amount_minor, debt.currency)
    return f"the debt of {amount} that {debt.debtor} owes {debt.creditor} for window {debt.window}"


async def find_closed_window(state: GatewayState, number: int) -> Window:
    """Return a window whose debts are final. Raises `NotFound`, or `FailedPrecondition` if it is still open."""
    window = await find_window(state, number)
    if not window.closed_at_us:
        raise FailedPrecondition(f"window {window.number} is open; an operator must close it first")
    return window


async def find_debt(state: GatewayState, number: int, debtor: str, creditor: str) -> Debt:
    """Return a debt of a closed window, whether or not it is settled. Raises `RpcError`.

    The errors concern only these two banks, so either of them may read them.
    """
    window = await find_closed_window(state, number)
    debt = next((debt for debt in window.debts() if debt.banks == {debtor, creditor}), None)
    if debt is None:
        raise NotFound(f"{debtor} owes {creditor} nothing for window {number}")
    if debt.debtor != debtor:
        raise FailedPrecondition(
            f"{debtor} owes {creditor} nothing for window {number}; only {debt.creditor} or an operator can"
            f" confirm {name_debt(debt)}"
        )
    return debt


def find_obstacle(windows: Windows, debt: Debt) -> str:
    """Return the reason why an open debt cannot be settled yet, or an empty string."""
    if (number := windows.due_window(debt)) != debt.window:
        return f"{name_debt(windows.unpaid[number][debt.banks])} must be settled first"
    if debt.amount_minor > AMOUNT_MAX:
        return "the debt exceeds the maximum amount of a transaction"
    return ""


def list_obstacles(windows: Windows, number: int) -> dict[Debt, str]:
    """Return the open debts of a window, each with the result of `find_obstacle`."""
    return {debt: find_obstacle(windows, debt) for debt in windows.unpaid.get(number, {}).values()}


async def find_due_debt(state: GatewayState, number: int, debtor: str, creditor: str) -> tuple[Debt, bool]:
    """Return a debt, and whether it is still open. Raises `RpcError` if it is open and cannot be settled yet."""
    debt = await find_debt(state, number, debtor, creditor)
    is_open = state.windows.is_open(debt)
    if is_open and (obstacle := find_obstacle(state.windows, debt)):
        raise FailedPrecondition(obstacle)
    return debt, is_open


async def read_settlements(state: GatewayState, debts: list[Debt]) -> dict[Debt, Decision]:
    """Return the settlements of some debts, oldest first.

    A debt of a recovered window may be the sum of several lost debts, and then has no settlement of its own.
    """
    wanted, payment_ids = set(debts), [debt.reference[0] for debt in debts]
    settlements: dict[Debt, Decision] = {}
    after = 0
    while payment_ids:
        page = await state.store.read_related(payment_ids, after, state.last_sequence)
        for decision in page:
            transaction = decision.transaction
            if decision.is_committed and transaction.kind is Kind.SETTLEMENT and debt_of(transaction) in wanted:
                settlements[debt_of(transaction)] = decision
        if len(page) < RECORDS_PAGE:
            break
        after = page[-1].sequence
    return settlements


async def with_settlement(state: GatewayState, window: Window) -> Window:
    """Return a window as settled if all its debts are, even if the gateway failed before it could store that."""
    if window.settled_at_us or state.windows.unpaid.get(window.number):
        return window
    settlements = list((await read_settlements(state, state.windows.settled_debts(window))).values())
    if not settlements:
        return window
    references = dict.fromkeys(filter(None, (memo_of(decision.transaction) for decision in settlements)))
    reference = "; ".join(references)
    if len(reference) > MEMO_MAX:
        reference = reference[: MEMO_MAX - 1] + "…"
    last = settlements[-1]
    return replace(
        window, settled_at_us=last.decided_at_us, settled_by=last.transaction.actor, reference=reference
    )


class Settler:
    """Settles debts with one ``reference``. The ``actor`` is an operator's name, or the creditor's."""

    def __init__(
        self,
        engine: PaymentEngine,
        audit: PaymentAuditLog,
        submitter: Submitter,
        caller: Caller,
        *,
        actor: str,
        reference: str,
    ) -> None:
        self._engine = engine
        self._audit = audit
        self._submitter = submitter
        self._caller = caller
        self._actor = actor
        self._reference = reference

    async def settle_debt(self, number: int, debtor: str, creditor: str) -> tuple[Debt, bool]:
        """Settle one debt. Return it, and whether it was settled already. Raises `RpcError` if it stays open."""
        debt, is_open = await self._engine.query(
            partial(find_due_debt, number=number, debtor=debtor, creditor=creditor)
        )
        if not is_open:
            return debt, True
        error = await self._submit(debt)
        if debt in await self._engine.query(partial(self._finish, number)):
            raise Unavailable(
                f"{name_debt(debt)} is not recorded as paid yet: {error}", retry_after_s=RETRY_AFTER_S
            )
        return debt, bool(error)  # After an error, another call has settled it.

    async def settle_window(self, number: int) -> tuple[dict[Debt, str], bool]:
        """Settle the open debts of a window. Raises `RpcError` unless the window is closed.

        Return the debts that remain, each with the reason, and whether the window was settled already.
        """

        async def find_obstacles(state: GatewayState) -> dict[Debt, str] | None:
            if (await with_settlement(state, await find_closed_window(state, number))).settled_at_us:
                return None
            return list_obstacles(state.windows, number)

        if (reasons := await self._engine.query(find_obstacles)) is None:
            return {}, True
        due = [debt for debt, obstacle in reasons.items() if not obstacle]
        reasons.update(zip(due, await asyncio.gather(*map(self._submit, due)), strict=True))

        async def finish(state: GatewayState) -> tuple[list[Debt], bool]:
            is_finished_by_another_call = bool(state.windows.closed[number].settled_at_us)
            return await self._finish(number, state), is_finished_by_another_call

        remaining, is_replayed = await self._engine.query(finish)
        return {debt: reasons[debt] for debt in remaining}, is_replayed

    async def _submit(self, debt: Debt) -> str:
        """Submit the settlement of one debt, and return the reason if it failed.

        Each submission uses a new payment ID, because a decline is final for its ID.
        """
        try:
            decided = await self._submitter.submit(debt.settlement(uuid4().bytes, self._actor, self._reference))
        except RpcError as error:
            return error.brief_message
        reason = decided.decision.reason
        return reason.name.lower().replace("_", " ") if reason else ""

    async def _finish(self, number: int, state: GatewayState) -> list[Debt]:
        """Return the open debts of a window, and store it as settled if there are none."""
        if remaining := state.windows.unpaid.get(number):
            return list(remaining.values())
        window = state.windows.closed[number]
        if not window.settled_at_us:
            # Other calls may have seen the window as `with_settlement` shows it, so exactly that is stored.
            window, now_us = await with_settlement(state, window), clock.now_us()
            if not window.settled_at_us:
                window = replace(window, settled_at_us=now_us, settled_by=self._actor, reference=self._reference)
            self._audit.record(
                self._caller, "settle_window", window=number, actor=window.settled_by, reference=window.reference
            )
            await store_window(state, window, now_us)
        return []
