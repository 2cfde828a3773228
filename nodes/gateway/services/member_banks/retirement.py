"""Retires a bank, once no other bank or customer is waiting for it.

The obstacles are found page by page, while payments continue. The retirement is then recorded in one engine query,
but only if nothing has committed at the bank since the search began, and nothing is in flight there. The same
query removes the bank from the coordinator, so no transaction can start afterwards.
"""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from interbank.deadlines import deadlines
from interbank.money import format_money
from interbank.names import format_transaction_id
from interbank.v1 import admin_pb2 as pb
from nodes.common.clock import clock
from nodes.core import mandates
from nodes.core.models import BY_OPERATOR, IdempotencyKey, Kind, Transaction
from nodes.core.payment_recalls import ANSWER_US, WAITING
from nodes.core.payment_requests import cancellation_of
from nodes.core.users.registry_log import retire_bank
from nodes.gateway.access import Access
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine, RunQuery
from nodes.gateway.registry.live import secret_note
from nodes.gateway.services.credentials.revocations import PAGE_SIZE, Revoker
from nodes.gateway.services.recall_cases.cases import load_cases
from nodes.rpc.context import Caller
from nodes.rpc.errors import NotFound
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.recall_tables import RecallFilter
from nodes.storage.registry_change import erase_departed
from nodes.storage.registry_tables import RegistryWrites

Obstacle = pb.RetirementObstacle

_LISTED_MAX = 20
_POLL_INTERVAL_S = 0.05


class Retirement:
    """One attempt to retire ``request.bank``. ``why`` is the pair (actor, reason) to record."""

    def __init__(
        self, engine: PaymentEngine, access: Access, request: pb.RetireBankRequest, why: tuple[str, str]
    ) -> None:
        self._engine, self._access, self._registry = engine, access, access.registry
        self._request, self._bank, self._why = request, request.bank, why
        self._query = engine.query_as("a retirement")
        self._newest_commit = 0

    async def run(self, caller: Caller, revoker: Revoker) -> pb.RetireBankResponse:
        """Retire the bank, or return the obstacles. Raises `RpcError`."""
        await self._engine.confirm_lease()
        if self._bank in self._registry.retired:
            return pb.RetireBankResponse()
        if self._bank not in self._registry.banks:
            raise NotFound(f"there is no bank {self._bank}; known banks: {', '.join(self._registry.banks)}")
        response = pb.RetireBankResponse(obstacles=await self._find_obstacles())
        may_change = not (response.obstacles or self._request.dry_run)
        async for endings in self._read_endings():
            response.mandates += sum(ending.kind is Kind.REVOCATION for ending in endings)
            response.payment_requests += sum(ending.kind is Kind.CANCELLATION for ending in endings)
            if may_change:
                await asyncio.gather(*(revoker.end(ending, self._why) for ending in endings))
        if not may_change:
            return response
        if response.mandates:
            await self._wait_for_terminations()
            response.obstacles.extend(await self._find_obstacles())
            if any([bool(endings) async for endings in self._read_endings()]):
                response.obstacles.append(self._still_active())
        if not response.obstacles:
            response.obstacles.extend(await self._engine.query(partial(self._commit, caller)))
        return response

    async def _find_obstacles(self) -> list[Obstacle]:
        async def begin(state: GatewayState) -> list[Obstacle]:
            self._newest_commit = state.coordinator.totals.newest.get(self._bank, 0)
            return list(self._check_coordinator(state))

        obstacles = await self._engine.query(begin) + await find_obligations(self._query, self._bank)
        return obstacles + await self._query(self._check_recalls) + await self._check_balances()

    async def _check_recalls(self, state: GatewayState) -> list[Obstacle]:
        """Find the waiting recalls by and of the bank, whose money could never return afterwards."""
        now_us, ids, before = clock.now_us(), list[str](), None
        wanted = RecallFilter(self._bank, waiting_since_us=now_us - ANSWER_US)
        while len(ids) <= _LISTED_MAX:
            if not (page := await state.store.tables.recalls.read_page(wanted, before, PAGE_SIZE)):
                break
            cases = await load_cases(state.store, page, now_us)
            ids += [case.recall.id for case in cases if case.recall.state in WAITING]
            before = page[-1].requested_at_us, page[-1].id
        advice = (
            "confirm or reject the accepted ones with `cluster recall`, and wait until the others are answered or"
            " expire"
        )
        return _list_obstacle("recalls", "waiting recalls", ids, advice)

    def _check_coordinator(self, state: GatewayState) -> Iterator[Obstacle]:
        coordinator, bank = state.coordinator, self._bank
        if self._registry.banks.keys() == {bank}:
            yield Obstacle(code="last_bank", text=f"{bank} is the cluster's only bank: add another bank first")
        if coordinator.may_lack_records or coordinator.unresolved - coordinator.resolved.keys():
            text = "the gateway's records may be incomplete: see `cluster status` and `cluster indoubt ls`"
            yield Obstacle(code="records_incomplete", text=text)
        is_in_flight = any(bank in pending.banks for pending in coordinator.in_flight.values())
        if is_in_flight or coordinator.totals.newest.get(bank, 0) != self._newest_commit:
            yield self._still_active()

    def _still_active(self) -> Obstacle:
        text = f"{self._bank} is still taking part in transactions: close or freeze its accounts, and try again"
        return Obstacle(code="still_active", text=text)

    async def _check_balances(self) -> list[Obstacle]:
        """Ask the bank for the accounts that are not empty. The bank first applies all earlier decisions."""
        funded, after, advice = list[str](), "", f"pass --leave-balances to leave the money with {self._bank}"
        try:
            connection = self._engine.banks.connections[self._bank]
            async with asyncio.timeout(deadlines.slow_call_s):
                await connection.flush()
                while not self._request.leave_balances and len(funded) <= _LISTED_MAX:
                    if not (page := (await connection.list_balances(after, PAGE_SIZE)).balances):
                        break
                    funded += [
                        f"{balance.account} ({format_money(balance.posted_minor, self._registry.currency)})"
                        for balance in page
                        if balance.posted_minor
                    ]
                    after = page[-1].account.partition("@")[0]
        except KeyError, ConnectionError, TimeoutError:  # A bank has no connection until it has registered.
            text = f"{self._bank} has not reported its customers' balances: start or recover it, or {advice}"
            return [] if self._request.leave_balances else [Obstacle(code="balances_unknown", text=text)]
        return _list_obstacle("balances", "accounts that are not empty", funded, f"empty them, or {advice}")

    async def _read_endings(self) -> AsyncIterator[list[Transaction]]:
        """Yield pages of the transactions that end the mandates and requests with an account at the bank."""
        async for requests in _read_open(self._query, self._bank, Kind.REQUEST):
            now_us = clock.now_us()
            yield [cancellation_of(request, now_us) for request in requests if request.expires_at_us > now_us]
        after: tuple[str, int] | None = "", 0
        while after:
            grants, after = await self._query(partial(self._read_grants, after))
            yield [mandates.revocation_of(grant, BY_OPERATOR, clock.now_us()) for grant in grants]

    async def _read_grants(
        self, after: tuple[str, int], state: GatewayState
    ) -> tuple[list[Transaction], tuple[str, int] | None]:
        if not (page := await state.store.read_grants(after, PAGE_SIZE)):
            return [], None
        grants = {
            mandates.end_key(grant.key): grant
            for grant in (decision.transaction for decision in page)
            if self._bank in grant.banks
            and grant.mandate_terms
            and not mandates.has_expired(grant.mandate_terms, clock.now_us())
        }
        ended = await state.store.load_follow_ons(grants)
        last = page[-1].transaction.payer, page[-1].sequence
        return [grant for key, grant in grants.items() if key not in ended], last

    async def _wait_for_terminations(self) -> None:
        """Let the available banks learn of the revocations, which is impossible once one of them has left."""

        async def is_due(state: GatewayState) -> bool:
            banks = list(filter(state.coordinator.is_available, state.coordinator.connected))
            due = await state.store.due_decisions(clock.now_us(), banks, PAGE_SIZE)
            return any(_has_account_at(self._bank, decision.transaction) for decision in due)

        with suppress(TimeoutError):
            async with asyncio.timeout(deadlines.attempt_s):
                while await self._query(is_due):  # noqa: ASYNC110 - the condition is in the database
                    await asyncio.sleep(_POLL_INTERVAL_S)

    async def _commit(self, caller: Caller, state: GatewayState) -> list[Obstacle]:
        settings, (actor, reason) = await state.store.registry.newest_banks(), self._why
        assert settings is not None
        if self._bank in settings.retired:
            return []
        if obstacles := [*self._check_coordinator(state), *await self._check_recalls(state)]:
            return obstacles
        change = replace(retire_bank(settings, self._bank), actor=actor, reason=reason)
        await erase_departed(state.store, change.retired, clock.now_us())
        await self._registry.commit_banks(state, caller, change, {self._bank: f"retired: {reason}"})
        if provider := self._registry.providers.get(self._bank):
            await state.store.commit(GatewayChanges(registry=RegistryWrites(notes={secret_note(provider): ""})))
        await self._access.put_into_force(state)
        return []


async def find_obligations(query: RunQuery, bank: str) -> list[Obstacle]:
    """Return the debts and authorizations that only a transaction with ``bank`` can end. No bank is asked."""

    async def list_debts(state: GatewayState) -> list[str]:
        closed = state.windows.open_debts()
        return [
            f"{debt.debtor} owes {debt.creditor} {format_money(debt.amount_minor, debt.currency)}"
            f" in window {debt.window}"
            for debt in (*closed, *state.windows.current(state.coordinator.totals).debts())
            if bank in (debt.debtor, debt.creditor)
        ]

    advice = f"close and settle those windows with `cluster settlement`, while a node of {bank} is serving"
    obstacles, ids = _list_obstacle("debts", "unsettled debts", await query(list_debts), advice), list[str]()
    async for page in _read_open(query, bank, Kind.AUTHORIZATION):
        ids = [*ids, *(format_transaction_id(*authorization.key) for authorization in page)][: _LISTED_MAX + 1]
    advice = "wait until they are captured or expire, or run `cluster payment void`"
    return obstacles + _list_obstacle("authorizations", "open authorizations", ids, advice)


async def _read_open(query: RunQuery, bank: str, kind: Kind) -> AsyncIterator[list[Transaction]]:
    """Yield pages of the open authorizations or payment requests that have an account at ``bank``."""
    after: IdempotencyKey = b"", ""

    async def read(state: GatewayState) -> list[Transaction] | None:
        nonlocal after
        if not (keys := await state.store.due_keys(after, PAGE_SIZE)):
            return None
        after = keys[-1]
        return [decision.transaction for decision in (await state.store.load_decisions(keys)).values()]

    while (page := await query(read)) is not None:
        yield [order for order in page if order.kind is kind and _has_account_at(bank, order)]


def _has_account_at(bank: str, transaction: Transaction) -> bool:
    return bank in (transaction.payer_bank, transaction.payee_bank)


def _list_obstacle(code: str, what: str, items: list[str], advice: str) -> list[Obstacle]:
    listed = ", ".join(items[:_LISTED_MAX]) + (" and more" if items[_LISTED_MAX:] else "")
    return [Obstacle(code=code, text=f"{what}: {listed}; {advice}")] if items else []
