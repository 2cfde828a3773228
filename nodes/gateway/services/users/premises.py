"""What the approver of an action on a user relies on (`nodes.gateway.services.proposals.premises`)."""

from collections.abc import Collection, Sequence
from contextlib import suppress
from functools import partial

from interbank.names import fold_iban, fold_user, is_user_name
from interbank.v1 import admin_pb2 as pb
from interbank.v1.payment_pb2 import Balance
from nodes.core.closed_loop.payout_destinations import is_void
from nodes.core.closed_loop.payouts import DestinationSource, PayoutDestination
from nodes.core.users.registry import User
from nodes.gateway.access import Access
from nodes.gateway.banks.connection import BankConnection, fan_out
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import parse_name
from nodes.gateway.registry.idempotency import KeyedRequest, check_key
from nodes.gateway.registry.people import load_people
from nodes.gateway.services.proposals.premises import Premises
from nodes.gateway.services.users import claims, codec
from nodes.rpc.errors import FailedPrecondition

Granting = pb.AddUserRequest | pb.ChangeUserRequest


def role_premise(user: User) -> Premises:
    """Return whether a user is a member, a stall, a cashier or staff, which decides whose money a balance is."""
    return {f"the role of {user.name}": (user.role, bool(user.merchant), claims.is_cashier(user))}


def iban_premise(user: User, destination: PayoutDestination | None) -> Premises:
    """Return where a user is paid. The time reveals an IBAN that was changed, and then changed back."""
    name = f"the IBAN of {user.name}"
    if destination is None or is_void(destination, user):
        return {name: None}
    return {name: (destination.iban, destination.holder, destination.set_at_us)}


def mail_premise(access: Access) -> Premises:
    """Return whether addresses are credentials, which decides who receives an activation link."""
    return {"the cluster's setting for mailed links": access.registry.has_mail}


async def load_name_premises(names: Collection[str], state: GatewayState) -> Premises:
    """Return the names and the contacts by which an approver tells users from their namesakes."""
    people = await load_people(state.store.registry, names)
    return {f"the name or the contact of {name}": tuple(person) for name, person in people.items()}


async def _has_run(request: KeyedRequest, engine: PaymentEngine) -> bool:
    with suppress(FailedPrecondition):  # Another request has taken the key, which the RPC reports.
        return bool((await engine.query(partial(check_key, request))).earlier)
    return False


async def read_linked_accounts(
    request: Granting, engine: PaymentEngine
) -> tuple[dict[str, list[Balance]], Collection[str]]:
    """Return the requested accounts that own ledgers already hold, by bank, and the banks that do not respond."""
    name, banks = parse_name(request.name), {it.bank for it in codec.accounts_from_proto(request.accounts)}

    async def read_linked(connection: BankConnection) -> list[Balance]:
        # Other banks do not learn the name, which they could use to make the gateway refuse the user.
        if not (await connection.get_balances(request.actor)).has_own_ledger:
            return []
        return list((await connection.get_balances(name)).balances)

    asked = [connection for connection in engine.banks.sorted_connections() if connection.name in banks]
    return await fan_out(asked, read_linked)


async def of_grant(request: Granting, engine: PaymentEngine, access: Access) -> Premises:
    """Return the premises of adding or changing a user. The proposal's basis covers the user's own record."""
    name = parse_name(request.name)
    if await _has_run(request, engine):
        return {}
    premises = {**mail_premise(access)}
    linked, _ = await read_linked_accounts(request, engine)
    for bank, balances in linked.items():
        premises[f"what {bank} holds in the name of {name}"] = bool(balances)
    if isinstance(request, pb.ChangeUserRequest):
        premises |= await engine.query(partial(load_name_premises, [name]))
    return premises


async def of_securing(request: pb.SecureUserRequest, engine: PaymentEngine, _: Access) -> Premises:
    """Return the premises of securing a user. Only a new login depends on who the user is."""
    return await engine.query(partial(load_name_premises, [parse_name(request.name)])) if request.invite else {}


async def load_departure(request: pb.OffboardUserRequest, state: GatewayState) -> Premises:
    """Return the premises of one departure, without those that its own steps have changed."""
    name = fold_user(request.name)
    user = (await state.store.registry.load_users([name])).get(name) if is_user_name(name) else None
    try:
        use = await check_key(request, state)
    except FailedPrecondition:  # Another request has taken the key, which the RPC reports.
        return {}
    if user is None or use.earlier:
        return {}
    premises = {**role_premise(user)}
    if not use.begun:
        premises |= await load_name_premises([name], state)
        destination = await state.store.tables.payouts.load_destination(name)
        if not _is_stored_by(request, destination):
            premises |= iban_premise(user, destination)
    return premises


def _is_stored_by(request: pb.OffboardUserRequest, destination: PayoutDestination | None) -> bool:
    """Return whether staff have entered the request's own IBAN, as a departure does just before it begins."""
    iban = fold_iban(request.iban)
    return bool(iban and destination and (destination.source, destination.iban) == (DestinationSource.STAFF, iban))


async def load_departures(requests: Sequence[pb.OffboardUserRequest], state: GatewayState) -> Premises:
    """Like `load_departure`, for a page of a list."""
    premises: dict[str, object] = {}
    for request in requests:
        premises |= await load_departure(request, state)
    return premises
