"""Checks and describes a list of members who leave together."""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Sequence
from functools import partial
from hashlib import sha256

from interbank.names import fold_iban, fold_user, is_user_name
from interbank.v1 import admin_pb2 as pb
from interbank.v1.payment_pb2 import ACCOUNT_STATUS_CLOSED
from interbank.v1.proposal_pb2 import STEP_STATE_DECLINED, STEP_STATE_DONE, STEP_STATE_LEFT, ProposalStep
from nodes.common.clock import clock
from nodes.core.closed_loop.payout_destinations import had_iban, held_until_us, is_void
from nodes.core.closed_loop.payout_plans import has_failed
from nodes.core.closed_loop.payouts import Note, Payout
from nodes.core.funding.batches import shorten
from nodes.core.list_limits import LEAVERS_MAX
from nodes.core.users.registry import Task, User
from nodes.gateway.access import Access
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import KEY_RULE, check_field, is_key, parse_name
from nodes.gateway.registry.idempotency import check_key
from nodes.gateway.services.proposals.premises import Premises, shown_premises
from nodes.gateway.services.users import codec
from nodes.gateway.services.users.offboarding import PAGE, explain_exclusion, parse_destination, refuse_non_member
from nodes.gateway.services.users.premises import load_departures
from nodes.gateway.services.users.task_progress import find_obstacle, is_leaving, read_final_balances
from nodes.presentation.payouts import NOTE_TEXTS, describe_hold
from nodes.rpc.errors import FailedPrecondition, InvalidArgument, Unavailable
from nodes.storage.copy import pages

_Row = pb.PreviewOffboardingResponse.Row


def _check_list(leavers: Sequence[pb.Leaver]) -> None:
    check_field("leavers", 0 < len(leavers) <= LEAVERS_MAX, f"must list between 1 and {LEAVERS_MAX:,} members")
    [(name, count)] = Counter(fold_user(leaver.name) for leaver in leavers).most_common(1)
    if count > 1:
        raise InvalidArgument(f"{parse_name(name)} is listed more than once: keep one of the rows")


def _request_of(leaver: pb.Leaver) -> pb.OffboardUserRequest:
    return pb.OffboardUserRequest(
        name=fold_user(leaver.name), balances=leaver.balances, iban=leaver.iban, holder=leaver.holder
    )


def split(request: pb.OffboardUsersRequest) -> list[pb.OffboardUserRequest]:
    """Return the request of each member. Raises `InvalidArgument`."""
    _check_list(request.leavers)
    check_field("idempotency_key", is_key(request.idempotency_key) and bool(request.idempotency_key), KEY_RULE)
    requests = [*map(_request_of, request.leavers)]
    for own in requests:
        own.actor, own.reason = request.actor, request.reason
        own.idempotency_key = sha256(f"{request.idempotency_key} {parse_name(own.name)}".encode()).hexdigest()
    return requests


def _names_of(requests: Sequence[pb.OffboardUserRequest]) -> list[str]:
    return [name for request in requests if is_user_name(name := fold_user(request.name))]


async def _load_users(requests: Sequence[pb.OffboardUserRequest], state: GatewayState) -> dict[str, User]:
    return await state.store.registry.load_users(_names_of(requests))


async def check_members(requests: Sequence[pb.OffboardUserRequest], engine: PaymentEngine, access: Access) -> None:
    """Raise `RpcError` unless all requests are well formed, and concern ordinary members."""
    for page in pages(requests, PAGE):
        users = await engine.query(partial(_load_users, page))
        for request in page:
            try:
                codec.balances_from_proto(request.balances)
                parse_destination(request, access)
            except InvalidArgument as error:
                raise InvalidArgument(f"{request.name}: {error.message}") from None
            if refusal := refuse_non_member(request.name, users.get(request.name)):
                raise FailedPrecondition(f"{refusal}: remove that name from the list")


async def read_premises(request: pb.OffboardUsersRequest, engine: PaymentEngine, _: Access) -> Premises:
    """Return the premises of every member's departure."""
    premises: dict[str, object] = {}
    for page in pages(split(request), PAGE):
        premises |= await engine.query(partial(load_departures, page))
    return premises


async def warn_of_list(requests: Sequence[pb.OffboardUserRequest], engine: PaymentEngine) -> list[str]:
    """Return the approver's warnings about a list whose members have been checked. Some may be empty."""
    replaced, failed = list[str](), list[str]()
    for page in pages(requests, PAGE):
        replaced += await engine.query(partial(find_replaced, page))
        failed += await engine.query(partial(find_failed, page))
    ibans, warnings = Counter(fold_iban(own.iban) for own in requests if own.iban), []
    if ibans:
        warnings.append(
            f"{requests[0].actor} has entered {ibans.total():,} of the IBANs. Check where they come from."
        )
    warnings.append(describe_replaced(replaced))
    if shared := sum(count for count in ibans.values() if count > 1):
        warnings.append(f"{shared:,} members have the same IBAN as another member.")
    return [*warnings, describe_failed(failed)]


async def find_failed(requests: Sequence[pb.OffboardUserRequest], state: GatewayState) -> list[str]:
    """Return the members whose money would go to an IBAN to which their last transfer has failed."""
    reader, names, payouts = state.store.tables.payouts, _names_of(requests), defaultdict[str, list[Payout]](list)
    stored, failed = await reader.load_destinations(names), []
    for payout in await reader.of_users(names):
        payouts[payout.user].append(payout)
    for request in requests:
        own = stored.get(name := fold_user(request.name))
        if has_failed(fold_iban(request.iban) or (own.iban if own else ""), own, payouts[name]):
            failed.append(name)
    return failed


def describe_failed(names: Sequence[str]) -> str:
    """Return the approver's warning for the result of `find_failed`, or an empty string."""
    return f"{NOTE_TEXTS[Note.FAILED_BEFORE]}: {shorten(names)}" if names else ""


async def find_replaced(requests: Sequence[pb.OffboardUserRequest], state: GatewayState) -> list[str]:
    """Return the members whose requests replace a stored IBAN."""
    ibans = {fold_user(request.name): fold_iban(request.iban) for request in requests if request.iban}
    stored = await state.store.tables.payouts.load_destinations(ibans)
    return [name for name, own in stored.items() if not had_iban(own, ibans[name])]


def describe_replaced(names: Sequence[str]) -> str:
    """Return the approver's warning for the result of `find_replaced`, or an empty string."""
    if not names:
        return ""
    return f"This replaces the IBAN of {shorten(sorted(names))}. Confirm that with them, not with the proposer."


async def describe_destinations(requests: Sequence[pb.OffboardUserRequest], state: GatewayState) -> list[str]:
    """Say for each request where the money would be paid. The text is personal data."""
    stored = await state.store.tables.payouts.load_destinations(_names_of(requests))
    users = await state.store.registry.load_users(stored)

    def describe(request: pb.OffboardUserRequest) -> str:
        own = stored.get(fold_user(request.name))
        if request.iban:
            iban = fold_iban(request.iban)
            other = f". It replaces {own.iban or 'an erased IBAN'}" if own and not had_iban(own, iban) else ""
            return f"{iban}, {' '.join(request.holder.split())} (entered by staff){other}"
        if own and not is_void(own, users[own.user]):
            until_us = held_until_us(own, users[own.user], clock.now_us())
            held = f". {describe_hold(until_us, state.coordinator.time_zone)}" if until_us else ""
            return f"{own.iban}, {own.holder} (entered by {own.set_by}){held}"
        return "No IBAN yet" if any(balance.amount_minor for balance in request.balances) else "Nothing to pay"

    failed, note = await find_failed(requests, state), f". {NOTE_TEXTS[Note.FAILED_BEFORE]}"
    return [describe(request) + (note if fold_user(request.name) in failed else "") for request in requests]


async def _load_names(requests: Sequence[pb.OffboardUserRequest], state: GatewayState) -> dict[str, str]:
    return await state.store.registry.load_display_names(_names_of(requests))


async def _read_open_accounts(request: pb.OffboardUserRequest, user: User, engine: PaymentEngine) -> str:
    """Add the balances of a member's open accounts to her request, and return what blocks one of them, if any."""
    for bank in (account.bank for account in user.accounts if engine.banks.is_allowed(account.bank)):
        response = await read_final_balances(engine, user, bank)
        posted_minor = sum(balance.posted_minor for balance in response.balances)
        if obstacle := find_obstacle(response, f"{user.name}@{bank}", posted_minor):
            return obstacle
        if response.balances[0].status != ACCOUNT_STATUS_CLOSED:
            request.balances.add(bank=bank, amount_minor=posted_minor)
    return ""


def _has_left(user: User) -> bool:
    """Return whether a member without an open account has nothing left to do in order to leave."""
    if user.fingerprint and user.fingerprint.task is Task.OFFBOARD:
        return not user.fingerprint.is_partial
    # A later change, such as her payment by hand, has replaced the record of her departure.
    return bool(user.accounts) and user.is_disabled and not user.locked_at_us


async def preview(leavers: Sequence[pb.Leaver], engine: PaymentEngine, access: Access) -> list[_Row]:
    """Return what would happen to each member if she left with her current balances."""

    async def examine(request: pb.OffboardUserRequest, user: User | None) -> _Row:
        del request.balances[:]
        if not is_user_name(request.name):
            return _Row(obstacle="this is not a user name")
        if (refusal := refuse_non_member(request.name, user)) or user is None:
            return _Row(obstacle=refusal)
        try:
            if obstacle := await _read_open_accounts(request, user, engine):
                return _Row(obstacle=obstacle)
            if not request.balances and _has_left(user):
                return _Row(obstacle=f"{user.name} has already left", has_left=True)
            if not request.balances and is_leaving(user):  # The interrupted departure has stored her IBAN.
                request.iban = request.holder = ""
            parse_destination(request, access)
        except (InvalidArgument, Unavailable) as error:
            return _Row(obstacle=error.brief_message)
        return _Row()

    _check_list(leavers)
    rows = []
    for page in pages([*map(_request_of, leavers)], PAGE):
        users, names = (
            await engine.query(partial(_load_users, page)),
            await engine.query(partial(_load_names, page)),
        )
        examined = await asyncio.gather(*(examine(request, users.get(request.name)) for request in page))
        destinations = await engine.query(partial(describe_destinations, page))
        for own, row, destination in zip(page, examined, destinations, strict=True):
            row.leaver.CopyFrom(pb.Leaver(name=own.name, balances=own.balances, iban=own.iban, holder=own.holder))
            row.display_name, row.destination = names.get(own.name, ""), destination
            rows.append(row)
    return rows


async def list_steps(request: pb.OffboardUsersRequest, engine: PaymentEngine, _: int) -> list[ProposalStep]:
    """Return one step for each member, with her name, her balance and her IBAN."""
    shown = shown_premises.get()

    async def read(page: Sequence[pb.OffboardUserRequest], state: GatewayState) -> list[ProposalStep]:
        names, steps = await _load_names(page, state), []
        for own, destination in zip(page, await describe_destinations(page, state), strict=True):
            try:
                has_left = bool((await check_key(own, state)).earlier)
            except FailedPrecondition:  # Another request has taken the key, so this one can never run.
                has_left = False
            step_state, note = STEP_STATE_DONE if has_left else STEP_STATE_LEFT, destination
            if not has_left and (exclusion := await explain_exclusion(own, shown, state, is_listed=True)):
                step_state, note = STEP_STATE_DECLINED, f"Left out, because {exclusion}"
            steps.append(
                ProposalStep(
                    action="Let leave",
                    account=f"{own.name}@{own.balances[0].bank}" if own.balances else "",
                    name=names.get(own.name) or own.name,
                    amount_minor=sum(balance.amount_minor for balance in own.balances),
                    note=note,
                    state=step_state,
                )
            )
        return steps

    return [step for page in pages(split(request), PAGE) for step in await engine.query(partial(read, page))]
