"""Gathers the records for `nodes.core.closed_loop.payout_plans`, and stores the planned runs."""

import secrets
from collections import Counter
from collections.abc import Collection, Sequence
from functools import partial

from msgspec.structs import replace

from interbank.money import PAYMENT_MAX
from interbank.names import normalize_account
from interbank.v1 import payout_pb2 as pb
from nodes.common.clock import clock
from nodes.core.closed_loop import payout_plans as rules
from nodes.core.closed_loop.payout_evidence import day_of
from nodes.core.closed_loop.payouts import (
    DestinationSource,
    LeftOut,
    Note,
    Payout,
    PayoutDestination,
    PayoutRun,
    PayoutState,
    message_id_of,
)
from nodes.core.closed_loop.real_account import add_days
from nodes.core.funding.payout_ids import PAYOUT_ID_BYTES, new_payout_id
from nodes.gateway.access import Access
from nodes.gateway.batch import GatewayState, ReadState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import check_field, parse_field
from nodes.gateway.registry.people import read_owner_names
from nodes.gateway.services.bulk_funding.preview import read_bank
from nodes.gateway.services.payout_evidence.stops import require_plannable
from nodes.gateway.services.payouts.codec import run_to_proto
from nodes.gateway.services.payouts.records import (
    PAGE,
    describe_payouts,
    load_payees,
    load_started_runs,
    read_pages,
)
from nodes.gateway.services.payouts.takings import find_owed
from nodes.rpc.errors import FailedPrecondition, invalid_fields
from nodes.storage.copy import pages
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.gateway_tables import save_payouts

_LEFT_OUT_MAX = 2000
_PLANS_MAX = 100
"""One operator alone can make plans, so their number must be limited."""

_Selection = pb.PreviewPayoutRunRequest | pb.PlanPayoutRunRequest


async def preview(
    engine: PaymentEngine, access: Access, request: pb.PreviewPayoutRunRequest, actor: str
) -> pb.PreviewPayoutRunResponse:
    """Return what `plan` would store for ``actor``, and the accounts that it would leave out."""
    run = _draft_run(access, request, actor)
    payouts = await _draft_payouts(engine, access, run, request)
    paid, left_out = [it for it in payouts if not it.left_out], [it for it in payouts if it.left_out]
    groups = {PayoutState.PLANNED: paid, PayoutState.LEFT_OUT: left_out}
    totals = {state: _add_up(group) for state, group in groups.items() if group}
    shown = await describe_payouts(engine, paid + left_out[:_LEFT_OUT_MAX])
    count, sum_minor = _add_up([payout for payout in left_out if payout.left_out is LeftOut.RUN_FULL])
    waiting = pb.PayoutTotal(state=pb.PAYOUT_STATE_LEFT_OUT, count=count, amount_minor=sum_minor)
    return pb.PreviewPayoutRunResponse(run=run_to_proto(run, totals), payouts=shown, waiting=waiting)


async def plan(
    engine: PaymentEngine, access: Access, request: pb.PlanPayoutRunRequest, actor: str
) -> pb.PayoutRun:
    """Store a planned run, and return it. Raises `RpcError`."""
    run_id = secrets.token_hex(PAYOUT_ID_BYTES)
    run = replace(_draft_run(access, request, actor), id=run_id, message_id=message_id_of(run_id))
    if request.execution_date:
        today = day_of(run.planned_at_us, engine.coordinator.time_zone)
        run = replace(run, execution_date=_check_execution_date(request.execution_date, today))
    await engine.query(partial(require_plannable, run.bank, run.planned_at_us))
    payouts = [
        replace(payout, id=new_payout_id(secrets.token_bytes(PAYOUT_ID_BYTES)))
        for payout in await _draft_payouts(engine, access, run, request)
        if not payout.left_out
    ]
    if not payouts:
        raise FailedPrecondition("there is nobody to pay: nothing is due, or every account is left out of the run")
    await engine.query(partial(_begin_plan, run))
    for page in pages(payouts, PAGE):
        await engine.query(partial(_commit, save_payouts(page)))
    run = replace(run, payout_count=len(payouts))
    await engine.query(partial(_commit, save_payouts(runs=[run])))
    return run_to_proto(run, {PayoutState.PLANNED: _add_up(payouts)})


def _check_execution_date(text: str, today: str) -> str:
    allowed = [add_days(today, days) for days in range(rules.EXECUTION_DAYS_MAX + 1)]
    check_field("execution_date", text in allowed, f"must be a day from {today} through {allowed[-1]}")
    return text


async def _begin_plan(run: PayoutRun, state: GatewayState) -> None:
    unsealed = await state.store.tables.payouts.unsealed_runs()
    if sum(other.planned_by == run.planned_by and not other.started_at_us for other in unsealed) >= _PLANS_MAX:
        raise FailedPrecondition(
            f"{run.planned_by} has {_PLANS_MAX} plans that are not started, which is the limit: start one of them,"
            " or ask another operator"
        )
    await state.store.commit(save_payouts(runs=[run]))


async def _commit(changes: GatewayChanges, state: GatewayState) -> None:
    await state.store.commit(changes)


def _add_up(payouts: Sequence[Payout]) -> tuple[int, int]:
    return len(payouts), sum(payout.amount_minor for payout in payouts)


def _draft_run(access: Access, request: _Selection, actor: str) -> PayoutRun:
    banks = access.registry.banks
    if (bank := banks.get(request.bank or (next(iter(banks)) if len(banks) == 1 else ""))) is None:
        raise invalid_fields(("bank", f"must be one of the cluster's banks: {', '.join(sorted(banks))}"))
    return PayoutRun(
        "",
        bank.name,
        request.window,
        access.currency,
        clock.now_us(),
        actor,
        debtor_name=bank.account_holder,
        debtor_iban=bank.iban,
        pain_version=bank.pain_version if bank.iban and access.currency == "EUR" else "",
    )


async def _draft_payouts(
    engine: PaymentEngine, access: Access, run: PayoutRun, request: _Selection
) -> list[Payout]:
    """Return a payout without an ID for each account that has a claim. Those that are left out come last."""
    excluded = {parse_field("excluded_accounts", it, normalize_account) for it in request.excluded_accounts}
    destinations = await read_pages(engine, lambda reader: reader.destinations, lambda row: row.user)
    iban_users = Counter(destination.iban for destination in destinations)
    claims = await _find_claims(engine, run, destinations)
    users = [claim.user for claim in claims if not claim.replaces]
    funds = (await read_bank(engine, run.bank, users))[0] if users else {}
    names = await read_owner_names(engine, {claim.account for claim in claims})

    async def judge(page: list[Payout], state: ReadState) -> list[Payout]:
        payees, started_runs = await load_payees(state.store, page), await load_started_runs(state.store)
        judged = []
        for claim in page:
            payee = payees[claim.user]
            payout = rules.fit_to_funds(rules.address(run, claim, payee), funds.get(claim.account))
            reason = LeftOut.EXCLUDED if claim.account in excluded else payout.left_out
            reason = reason or rules.find_obstacle(run, payout, payee, started_runs)
            notes = rules.find_notes(run, payout, payee, names[claim.account], iban_users)
            if await _has_new_login(state, payee):
                notes |= Note.LOGIN_CHANGED
            judged.append(replace(payout, left_out=reason, notes=int(notes)))
        return judged

    payouts = [it for page in pages(claims, PAGE) for it in await engine.read(partial(judge, page))]
    return rules.finish_plan(payouts, access.registry.banks[run.bank].payouts_per_run)


async def _has_new_login(state: ReadState, payee: rules.Payee) -> bool:
    """Return whether somebody else may have taken over the login with which a destination was confirmed."""
    user, destination, _ = payee
    return bool(
        destination
        and destination.source is DestinationSource.MEMBER
        and rules.has_recent_login_change(user, destination.set_at_us)
        and rules.has_replaced_login(await state.store.registry.history(user.name))
    )


async def _find_claims(
    engine: PaymentEngine, run: PayoutRun, destinations: Collection[PayoutDestination]
) -> list[Payout]:
    """Return a payout for the most that each account can claim, with those that have waited longest first."""

    def claim(user: str, amount_minor: int, replaces: str = "") -> Payout:
        return Payout("", run.id, user, run.bank, amount_minor, run.planned_at_us, replaces=replaces)

    if run.window:
        owed_minor = await find_owed(engine, run.window)
        stalls = [account for account in owed_minor if account.endswith(f"@{run.bank}")]
        return [claim(account.partition("@")[0], owed_minor[account]) for account in stalls]
    owed = await read_pages(engine, lambda reader: partial(reader.in_states, [PayoutState.OWED]), lambda it: it.id)
    requests = [it for it in destinations if it.iban and it.requested_at_us and it.bank == run.bank]
    return [claim(payout.user, payout.amount_minor, payout.id) for payout in owed if payout.bank == run.bank] + [
        claim(request.user, PAYMENT_MAX) for request in sorted(requests, key=lambda it: it.requested_at_us)
    ]
