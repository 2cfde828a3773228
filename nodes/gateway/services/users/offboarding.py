"""Lets members leave, which is a task (`nodes.gateway.services.users.tasks`) of four steps.

    1. store the claims (`nodes.gateway.services.users.claims`) and any IBAN, and lock the user
    2. withdraw the balances, and record the withdrawals in the claims
    3. close the accounts
    4. disable the user, and erase the name unless a payout needs it

Each member has a request and an idempotency key of her own. Up to `PAGE` members take each step together, so that
they share its commits.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import nullcontext, suppress
from functools import partial

from msgspec.structs import replace

from interbank.money import format_money
from interbank.v1 import admin_pb2 as pb
from nodes.common.clock import clock
from nodes.core.closed_loop.payees import PayeeError, parse_payee
from nodes.core.closed_loop.payout_destinations import succeed
from nodes.core.closed_loop.payout_retention import need_their_owner
from nodes.core.closed_loop.payouts import DestinationSource, Payout, PayoutDestination
from nodes.core.funding.batches import PASSING_REASONS, Row
from nodes.core.models import BY_OPERATOR, THE_BANK, Decision, Kind, Transaction
from nodes.core.roles import Role
from nodes.core.users import changes as rules
from nodes.core.users.registry import User
from nodes.gateway.access import Access
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import check_field
from nodes.gateway.registry.idempotency import KeyUse
from nodes.gateway.services.bulk_funding.funder import Funder
from nodes.gateway.services.payments.submitter import Submitter
from nodes.gateway.services.proposals.action import after_first_commit
from nodes.gateway.services.proposals.premises import Digests, explain_change, shown_premises
from nodes.gateway.services.users import claims, codec
from nodes.gateway.services.users import task_progress as tasks
from nodes.gateway.services.users.premises import load_departure
from nodes.presentation.declines import explain_decline
from nodes.rpc.context import Caller, current_caller
from nodes.rpc.errors import RETRY_AFTER_S, FailedPrecondition, RpcError, Unavailable, invalid_fields
from nodes.storage.copy import pages
from nodes.storage.gateway_tables import delete_payouts, save_payouts
from nodes.storage.registry_change import erase_display_names

PAGE = 100


def parse_destination(request: pb.OffboardUserRequest, access: Access) -> tuple[str, str] | None:
    """Return the IBAN and the holder of a request, if it has any. Raises `InvalidArgument`."""
    if not (request.iban or request.holder):
        return None
    check_field("iban", bool(request.balances), "is not needed, because the user has no open account")
    try:
        banks, currency = access.registry.banks, access.currency
        return [parse_payee(request.iban, request.holder, it.bank, banks, currency) for it in request.balances][0]  # noqa: RUF015
    except PayeeError as error:
        raise invalid_fields((error.field, str(error))) from None


def refuse_non_member(name: str, user: User | None) -> str:
    """Return why a user does not belong in a list of members, or an empty string."""
    if user is None:
        return f"there is no user {name}"
    if user.role != Role.CUSTOMER:
        return f"{name} is an {user.role.name.lower()}, and the list is only for members"
    return f"{name} is a stall or a cashier, who can leave only on their own page" if user.merchant else ""


async def explain_exclusion(
    request: pb.OffboardUserRequest, shown: Digests | None, state: GatewayState, *, is_listed: bool
) -> str:
    """Return why a departure is no longer the one that was ordered or approved, or an empty string."""
    if is_listed:
        user = (await state.store.registry.load_users([request.name])).get(request.name)
        if refusal := refuse_non_member(request.name, user):
            return refusal
        if shown and user and tasks.has_left(user):  # Another list had her too.
            return f"{user.name} has already left"
    return explain_change(shown, await load_departure(request, state)) if shown else ""


async def erase_people(state: GatewayState, names: Collection[str]) -> None:
    """Erase the display names, the contacts and the destinations of some users."""
    await erase_display_names(state.store, names, clock.now_us())
    if stored := await state.store.tables.payouts.load_destinations(names):
        await state.store.commit(delete_payouts(destinations=[*stored]))


class _Departure:
    """The progress of one member's request."""

    user: User
    use: KeyUse

    def __init__(self, request: pb.OffboardUserRequest, *, is_listed: bool) -> None:
        self.request = request
        self.is_listed = is_listed
        self.shown = shown_premises.get()
        self.amounts = codec.balances_from_proto(request.balances)
        self.is_begun = False
        self.error: RpcError | None = None
        self.claims: list[Payout] = []
        """The claims whose money has not been withdrawn yet."""

    def list_rows(self) -> list[Row]:
        """Return the withdrawals."""
        assert self.use.fingerprint is not None
        accounts = {f"{self.user.name}@{bank}": minor for bank, minor in self.amounts.items() if minor}
        row_id = partial(claims.withdrawal_row_id, self.use.fingerprint)
        return [Row(account, minor, "", row_id(account)) for account, minor in accounts.items()]

    async def load(self, state: GatewayState) -> None:
        """Read the user again, and check that the task can go on."""
        self.user, self.use = await tasks.load_subject(self.request, state)
        self.is_begun = bool(self.use.begun)

    async def check(self, state: GatewayState) -> None:
        """Raise `FailedPrecondition` if the member is no longer as she was shown."""
        if exclusion := await explain_exclusion(self.request, self.shown, state, is_listed=self.is_listed):
            raise FailedPrecondition(exclusion)

    async def attempt(self, step: Callable[[_Departure], Awaitable[None]]) -> bool:
        """Take a step, and return whether the departure goes on. An `RpcError` ends it, and is kept."""
        try:
            with after_first_commit() if self.is_begun else nullcontext():
                await step(self)
        except RpcError as error:
            self.error = error
        return not (self.error or self.use.earlier)


def _require_final(decline: Decision) -> None:
    """Raise `Unavailable` if an outage has caused a decline, so that the request is repeated or finished."""
    if decline.reason in PASSING_REASONS:
        raise Unavailable(explain_decline(decline.reason), retry_after_s=RETRY_AFTER_S)


async def _together(step: Callable[[_Departure], Awaitable[None]], page: list[_Departure]) -> list[_Departure]:
    going_on = await asyncio.gather(*(departure.attempt(step) for departure in page))
    return [departure for departure, goes_on in zip(page, going_on, strict=True) if goes_on]


async def _reload(page: list[_Departure], state: GatewayState) -> list[_Departure]:
    return [departure for departure in page if await departure.attempt(lambda it: it.load(state))]


class Offboarder:
    """Carries out departures. ``why`` is the pair (actor, reason)."""

    def __init__(self, engine: PaymentEngine, access: Access, submitter: Submitter) -> None:
        self._engine = engine
        self._access = access
        self._submitter = submitter
        self._funder = Funder(engine, submitter, access.currency)

    async def offboard(
        self, requests: Sequence[pb.OffboardUserRequest], why: tuple[str, str], *, is_list: bool = False
    ) -> list[RpcError | None]:
        """Let distinct customers leave, and return for each the error that has stopped her, if any.

        A list is only for ordinary members. Raises `InvalidArgument` before anything changes if
        a balance or an IBAN is malformed.
        """
        caller, departures = current_caller(), [_Departure(request, is_listed=is_list) for request in requests]
        for listed in pages(departures, PAGE):
            for departure in listed:
                parse_destination(departure.request, self._access)
            await asyncio.sleep(0)  # Checking thousands of IBANs at once would hold up the payments.
        for listed in pages(departures, PAGE):
            page = await self._engine.query(partial(_reload, [*listed]))
            page = await _together(lambda it: tasks.check_balances(it.request, self._engine), page)
            page = await self._engine.query(partial(self._begin, page, caller, why))
            withdrawn = await self._withdraw(page, why)
            await self._engine.query(partial(claims.record_claims, users=[it.user for it in page]))
            page = await _together(partial(self._close, why), withdrawn)
            await self._engine.query(partial(self._finish, page, caller, why))
        return [departure.error for departure in departures]

    async def _begin(
        self, page: list[_Departure], caller: Caller, why: tuple[str, str], state: GatewayState
    ) -> list[_Departure]:
        """Take step 1. Unlike the later steps, it can be undone by enabling the user."""
        page, now_us = await _reload(page, state), clock.now_us()
        # In the query that locks her, because a member can change her IBAN while a long list is running.
        page = [it for it in page if await it.attempt(lambda departure: departure.check(state))]
        self._access.authenticator.require_current(caller)
        payouts = await claims.record_claims(state, [it.user for it in page])
        stored = await state.store.tables.payouts.load_destinations(payouts)
        new_claims, destinations, locked = [], [], []
        for it in page:
            name, known = it.user.name, {payout.id: payout for payout in payouts[it.user.name]}
            rows = [] if claims.is_cashier(it.user) else it.list_rows()
            outcomes = await claims.load_withdrawals(state.store, [row.row_id for row in rows])
            for row in rows:
                if not (row.row_id in outcomes and outcomes[row.row_id].is_committed):
                    bank = row.account.partition("@")[2]
                    it.claims.append(Payout(claims.claim_id(row.row_id), "", name, bank, row.amount_minor, now_us))
            new_claims += [claim for claim in it.claims if claim.id not in known]
            # A repeat must not replace an IBAN that staff have corrected since.
            if (payee := parse_destination(it.request, self._access)) and not (it.is_begun and name in stored):
                terms = name, *payee, DestinationSource.STAFF, now_us, why[0], it.request.balances[0].bank
                destinations.append(succeed(stored.get(name), PayoutDestination(*terms), it.user, now_us))
            if not it.is_begun:
                new = replace(rules.lock(it.user, now_us), fingerprint=it.use.partial_fingerprint)
                locked.append((it.user, new))
            it.is_begun = True
        if new_claims or destinations:
            await state.store.commit(save_payouts(new_claims, destinations=destinations))
        if locked:
            await self._access.registry.commit_users(state, caller, why, locked, {})
        return page

    async def _withdraw(self, page: list[_Departure], why: tuple[str, str]) -> list[_Departure]:
        """Order the claims together. If that fails, go through the members, to find whose failure it was."""
        due, decided = [claim for departure in page for claim in departure.claims], dict[Payout, Decision]()
        with suppress(RpcError):
            decisions = await self._funder.order_payouts(Kind.WITHDRAWAL, due, why[1], why[0])
            decided.update(zip(due, decisions, strict=True))
        return [it for it in page if await it.attempt(partial(self._require_withdrawn, decided, why))]

    async def _require_withdrawn(
        self, decided: Mapping[Payout, Decision], why: tuple[str, str], departure: _Departure
    ) -> None:
        if claims.is_cashier(departure.user):
            rows = [row._replace(reason=why[1]) for row in departure.list_rows()]
            decisions = await self._funder.order(Kind.WITHDRAWAL, rows, why[0])
        elif all(claim in decided for claim in departure.claims):
            decisions = [decided[claim] for claim in departure.claims]
        else:
            decisions = await self._funder.order_payouts(Kind.WITHDRAWAL, departure.claims, why[1], why[0])
        if declined := next((decision for decision in decisions if not decision.is_committed), None):
            _require_final(declined)
            order = declined.transaction
            raise FailedPrecondition(
                f"the withdrawal of {format_money(order.amount_minor, order.currency)} from"
                f" {order.payer}@{order.payer_bank} was declined ({explain_decline(declined.reason)}): start"
                " again on the user's page"
            )

    async def _close(self, why: tuple[str, str], departure: _Departure) -> None:
        name = departure.user.name
        for bank in departure.amounts:
            series = await self._engine.query(partial(tasks.load_closures, f"{name}@{bank}"))
            if any(map(tasks.shows_closure, series.decisions.values())):
                continue
            terms = name, bank, THE_BANK, bank, 0, self._access.currency, why[1], Kind.CLOSE
            closure = Transaction(series.next_id(), *terms, other_initiator=BY_OPERATOR, actor=why[0])
            if not tasks.shows_closure(decision := (await self._submitter.submit(closure)).decision):
                _require_final(decision)
                raise FailedPrecondition(
                    f"{name}@{bank} could not be closed ({explain_decline(decision.reason)}): open the user's"
                    " page, which shows what has been withdrawn, and start again"
                )

    async def _finish(
        self, page: list[_Departure], caller: Caller, why: tuple[str, str], state: GatewayState
    ) -> None:
        if not (page := await _reload(page, state)):
            return
        self._access.authenticator.require_current(caller)
        payouts = await claims.record_claims(state, [it.user for it in page])
        erased = [name for name, own in payouts.items() if not need_their_owner(own)]
        if stored := await state.store.tables.payouts.load_destinations(erased):
            await state.store.commit(delete_payouts(destinations=[*stored]))
        changed = [
            (it.user, replace(rules.set_disabled(it.user, is_disabled=True), fingerprint=it.use.fingerprint))
            for it in page
        ]
        names = dict.fromkeys(erased, "")
        await self._access.registry.commit_users(state, caller, why, changed, {}, display_names=names)
