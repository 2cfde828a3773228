"""Keeps the IBANs to which users are paid out. A member enters her own, and staff enter a stall's or a leaver's.

Whoever sets a destination decides where money goes. Everybody must therefore prove more than a session, and an
operator needs a second approver. No error and no line of a log contains an IBAN or a holder.
"""

import secrets
from functools import partial

from msgspec.structs import replace
from stdnum.iban import format as format_iban

from interbank.names import fold_bank, fold_iban, fold_user
from interbank.v1 import payment_pb2
from interbank.v1 import payout_pb2 as pb
from nodes.common.clock import clock
from nodes.core.closed_loop.payees import PayeeError, parse_payee
from nodes.core.closed_loop.payout_destinations import erase, held_until_us, is_void, succeed, voided_request_at_us
from nodes.core.closed_loop.payouts import DestinationSource, PayoutDestination, PayoutState, state_of
from nodes.core.users.registry import User
from nodes.gateway.access import Access
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import check_field, parse_actor, parse_name, parse_reason
from nodes.gateway.registry.people import load_people, require_user
from nodes.gateway.services.payments.balances import read_accounts
from nodes.gateway.services.payments.submitter import actor_of
from nodes.gateway.services.payouts.codec import destination_to_proto, payout_to_proto
from nodes.gateway.services.payouts.runs import may_be_withdrawn
from nodes.gateway.services.proposals.action import (
    Action,
    Description,
    Detail,
    PersonalDetail,
    Scope,
    is_admitted_as_repeat,
    reauthenticate,
    warn,
)
from nodes.gateway.services.proposals.premises import Premises
from nodes.gateway.services.users.premises import load_name_premises
from nodes.rpc.context import Caller, current_caller, current_principal
from nodes.rpc.errors import FailedPrecondition, InvalidArgument, PermissionDenied
from nodes.storage.gateway_tables import save_payouts

_LATEST_PAYOUTS = 12
_HIDDEN_STATES = PayoutState.PLANNED, PayoutState.LEFT_OUT, PayoutState.REPLACED, PayoutState.TAKEN_BACK


class Destinations:
    """Implements the RPCs of payout.proto that read or change a destination. The methods raise `RpcError`."""

    def __init__(self, engine: PaymentEngine, access: Access) -> None:
        self._engine = engine
        self._access = access

    async def read_status(self) -> pb.GetPayoutStatusResponse:
        """Return the caller's destination and latest payouts."""
        name = current_principal().user
        found = await self._engine.query(lambda state: state.store.tables.payouts.of_users([name]))
        shown = [payout for payout in found if state_of(payout) not in _HIDDEN_STATES][:_LATEST_PAYOUTS]
        status = pb.GetPayoutStatusResponse(payouts=map(payout_to_proto, shown))
        # What the approver was warned of would teach a thief, and the names of staff are half of their logins.
        for payout in status.payouts:
            payout.ClearField("notes")
            payout.ClearField("resolved_by")
        user, stored = await self._engine.query(partial(_load_stored, name))
        if stored and not is_void(stored, user):
            status.destination.CopyFrom(destination_to_proto(replace(stored, set_by="")))
        if until_us := held_until_us(stored, user, clock.now_us()):
            status.held_until.FromMicroseconds(until_us)
        if requested_at_us := voided_request_at_us(stored, user):
            status.voided_request_at.FromMicroseconds(requested_at_us)
        return status

    async def read(self, name: str) -> pb.PayoutDestination | None:
        """Return a user's destination, if there is one."""
        found = await self._engine.query(partial(_load, parse_name(name)))
        return destination_to_proto(found) if found else None

    async def request(self, request: pb.RequestPayoutRequest, host: str) -> pb.PayoutDestination:
        """Authenticate the calling member again, from the IP address ``host``, and store her request."""
        caller, name = current_caller(), current_principal().user
        user = await self._engine.query(partial(_require_member, name))
        wanted = _parse(request, user, DestinationSource.MEMBER, name, self._access)
        if await _read_account_status(self._engine, wanted) != payment_pb2.ACCOUNT_STATUS_ACTIVE:
            raise FailedPrecondition("a frozen or closed account cannot be paid out", reason="NO_PAYOUTS")
        if user.identity and not user.passkeys:  # A recent login is no proof, because its cookie may be stolen.
            raise FailedPrecondition("add a passkey first, to confirm the IBAN with it", reason="PASSKEY_NEEDED")
        await self._access.step_up.authenticate_afresh(caller, request, request.password, host)

        async def commit(state: GatewayState) -> PayoutDestination:
            member, old = (
                await _require_member(name, state),
                await state.store.tables.payouts.load_destination(name),
            )
            self._access.authenticator.require_current(caller)
            if old and old.requested_at_us and _is_same(old, wanted) and not is_void(old, member):
                return old  # A new time would take her out of a run that is waiting for its approver.
            new = succeed(old, wanted, member, clock.now_us())
            new = replace(new, requested_at_us=new.set_at_us)
            self._record(caller, "request_payout", new.user, bank=new.bank, is_changed=new.is_changed)
            await state.store.commit(save_payouts(destinations=[new]))
            return new

        return destination_to_proto(await self._engine.query(commit))

    async def cancel(self) -> pb.CancelPayoutRequestResponse:
        """End the caller's open request, unless that is too late. Its IBAN is erased, as it may be a thief's."""
        caller, name = current_caller(), current_principal().user

        async def is_too_late_else_commit(state: GatewayState) -> bool:
            user, old = await _load_stored(name, state)
            if old is None or old.source is not DestinationSource.MEMBER:
                return False
            if not old.requested_at_us:
                return not is_void(old, user)  # Only a payout ends a request and keeps its IBAN.
            if await may_be_withdrawn(self._engine, old, state):
                return True
            self._record(caller, "cancel_payout_request", name)
            erased = erase(old, clock.now_us(), secrets.token_hex())
            await state.store.commit(save_payouts(destinations=[replace(erased, requested_at_us=0)]))
            return False

        return pb.CancelPayoutRequestResponse(is_too_late=await self._engine.query(is_too_late_else_commit))

    async def set(self, request: pb.SetPayoutDestinationRequest) -> pb.PayoutDestination | None:
        """Set or remove a destination on behalf of staff, and return what the user now has."""
        caller, is_repeat = current_caller(), is_admitted_as_repeat.get()
        request.actor = actor_of(caller, request.actor)
        user, wanted = await _check(request, self._engine, self._access)
        why = {"actor": request.actor, "reason": request.reason}

        async def commit(state: GatewayState) -> None:
            owner, stored = await _load_stored(user.name, state)
            old = await _load(user.name, state)
            self._access.authenticator.require_current(caller)
            if _is_in_force(old, wanted):
                return
            if is_repeat:
                raise FailedPrecondition(f"the IBAN of {user.name} has just been changed: look at it again")
            if wanted:
                await _require_stall_or_leaver(owner, state)
                new = succeed(stored, wanted, owner, clock.now_us())
                self._record(caller, "set_payout_iban", new.user, bank=new.bank, is_changed=new.is_changed, **why)
                await state.store.commit(save_payouts(destinations=[new]))
            elif old:
                self._record(caller, "remove_payout_iban", old.user, **why)
                await state.store.commit(
                    save_payouts(destinations=[erase(old, clock.now_us(), secrets.token_hex())])
                )

        await self._engine.query(commit)
        return await self.read(user.name)

    def _record(self, caller: Caller, action: str, user: str, **about: object) -> None:
        """Write to the audit log before the commit, so that no change is in force without its line."""
        self._access.registry.audit.record(caller, action, about_user=user, **about)
        self._access.registry.audit.flush()


async def _load_stored(name: str, state: GatewayState) -> tuple[User, PayoutDestination | None]:
    """Return a user and her destination, even if it is void."""
    return await require_user(name, state), await state.store.tables.payouts.load_destination(name)


async def _load(name: str, state: GatewayState) -> PayoutDestination | None:
    found = await state.store.tables.payouts.load_destination(name)
    return None if found is None or is_void(found, await require_user(name, state)) else found


async def _require_member(name: str, state: GatewayState) -> User:
    if (user := await require_user(name, state)).merchant:
        raise PermissionDenied("a stall or a cashier cannot ask for a payout: contact the operator")
    return user


async def _require_stall_or_leaver(user: User, state: GatewayState) -> None:
    if user.merchant and not user.merchant.is_cashier:
        return
    states = map(state_of, await state.store.tables.payouts.of_users([user.name]))
    if user.is_enabled or not (user.unpaid_withdrawals or PayoutState.OWED in states):
        raise FailedPrecondition(
            f"staff can set an IBAN only for a stall, or for a member who has left and is owed money, and"
            f" {user.name} is neither: members enter their IBANs in their own wallets"
        )


def _parse(
    request: pb.RequestPayoutRequest | pb.SetPayoutDestinationRequest,
    user: User,
    source: DestinationSource,
    actor: str,
    access: Access,
) -> PayoutDestination:
    """Return the destination that a request asks for, which `succeed` completes."""
    banks = [account.bank for account in user.accounts if account.bank in access.registry.banks]
    bank = fold_bank(request.bank) or (banks[0] if len(banks) == 1 else "")
    check_field("bank", bank in banks, f"must be a bank of {user.name}: {', '.join(banks) or 'there is none'}")
    try:
        iban, holder = parse_payee(request.iban, request.holder, bank, access.registry.banks, access.currency)
    except PayeeError as error:
        label = "IBAN" if error.field == "iban" else "account holder"
        raise InvalidArgument(f"the {label} {error}", [(error.field, str(error))], reason=error.fault) from None
    return PayoutDestination(user.name, iban, holder, source, 0, actor, bank)


async def _read_account_status(engine: PaymentEngine, wanted: PayoutDestination) -> int:
    """Return the status of the account to pay out. Raises `RpcError` unless the built-in ledger holds it."""
    [found], _ = await read_accounts(engine, wanted.user, wanted.bank)
    if found.has_own_ledger:
        raise FailedPrecondition(
            f"{wanted.bank} has its own ledger, so only that bank can pay out the account", reason="NO_PAYOUTS"
        )
    return found.balances[0].status


def _is_same(old: PayoutDestination, new: PayoutDestination) -> bool:
    return (old.iban, old.holder, old.bank, old.source) == (new.iban, new.holder, new.bank, new.source)


def _is_in_force(old: PayoutDestination | None, wanted: PayoutDestination | None) -> bool:
    return _is_same(old, wanted) if old and wanted else old is wanted


# -- the operator's action ------------------------------------------------------


async def _check(
    request: pb.SetPayoutDestinationRequest, engine: PaymentEngine, access: Access
) -> tuple[User, PayoutDestination | None]:
    """Return the user and the wanted destination, which is None for a removal."""
    name, actor = parse_name(request.user), parse_actor(request.actor)
    parse_reason(request.reason)
    user = await engine.query(partial(require_user, name))
    if not (request.iban or request.holder):
        return user, None
    await engine.query(partial(_require_stall_or_leaver, user))
    wanted = _parse(request, user, DestinationSource.STAFF, actor, access)
    await _read_account_status(engine, wanted)
    return user, wanted


async def _is_set(request: pb.SetPayoutDestinationRequest, scope: Scope) -> bool:
    user, wanted = await _check(request, scope.engine, scope.access)
    return _is_in_force(await scope.engine.query(partial(_load, user.name)), wanted)


async def _read_premises(request: pb.SetPayoutDestinationRequest, engine: PaymentEngine, _: Access) -> Premises:
    """Return the previous IBAN, which a member or a departure can change without an operator's request."""
    old = await engine.query(partial(_load, name := parse_name(request.user)))
    iban = old.iban if old else ""
    if iban == fold_iban(request.iban):  # The request itself may have set it.
        return {}
    names = await engine.query(partial(load_name_premises, [name]))
    return {f"the IBAN of {name}": (iban, old.holder if old else ""), **names}


async def _describe(request: pb.SetPayoutDestinationRequest, scope: Scope) -> Description:
    user, new = await _check(request, scope.engine, scope.access)
    old = await scope.engine.query(partial(_load, user.name))
    person = (await scope.engine.query(lambda state: load_people(state.store.registry, [user.name])))[user.name]
    details: list[Detail] = [
        ("Account", f"{user.name}@{shown.bank}" if (shown := new or old) else user.name),
        PersonalDetail(("Name on record", person.merchant_name or person.display_name or "None")),
    ]
    for label, each in ("Previous", old), ("New", new):
        details.append(PersonalDetail((f"{label} IBAN", format_iban(each.iban) if each else "None")))
        details += [PersonalDetail((f"{label} account holder", each.holder))] if each else []
    details.append(("Reason", request.reason))
    if new is None:
        return Description(f"Remove the IBAN of {user.name}", details, user)
    warnings = warn(
        f"Payouts of {user.name} will go to this IBAN. Confirm it with the recipient, not with the proposer.",
        "It replaces an IBAN that the member entered." if old and old.source is DestinationSource.MEMBER else "",
    )
    return Description(f"{'Change' if old else 'Set'} the IBAN of {user.name}", details + warnings, user)


SET_PAYOUT_DESTINATION = Action(
    pb.SetPayoutDestinationRequest,
    subject=lambda request: f"the IBAN of {fold_user(request.user)}",
    describe=_describe,
    subject_ids=lambda request: [fold_user(request.user)],
    premises=_read_premises,
    admit=lambda request, scope: reauthenticate(request, scope, is_needed=bool(request.iban)),
    is_repeat=_is_set,
)
