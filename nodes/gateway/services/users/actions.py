"""The operator's actions on a user (`nodes.gateway.services.proposals.action`)."""

from collections.abc import Iterator
from functools import partial
from operator import attrgetter

from google.protobuf.unknown_fields import UnknownFieldSet
from msgspec.structs import replace

from interbank.money import format_money
from interbank.names import fold_user
from interbank.v1 import access_pb2, proposal_pb2
from interbank.v1 import admin_pb2 as pb
from nodes.core.mandates import format_mandate_id
from nodes.core.roles import Role
from nodes.core.users.changes import loses_mailed_login, set_disabled
from nodes.core.users.mail import address_in, is_ordinary_member
from nodes.core.users.registry import NO_LIMITS, Merchant, RegistryError, Task, User
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import check_field, parse_name, parse_reason
from nodes.gateway.registry.idempotency import KeyedRequest, check_key
from nodes.gateway.registry.live import check_names
from nodes.gateway.registry.people import find_user, load_people
from nodes.gateway.services.cash.drawers import list_drawers
from nodes.gateway.services.checkout.mandates import find_grant
from nodes.gateway.services.credentials.activation import load_contact
from nodes.gateway.services.credentials.revocations import lock_user
from nodes.gateway.services.payments.request_codec import parse_mandate_id
from nodes.gateway.services.proposals.action import (
    DONE,
    Action,
    Description,
    Detail,
    Outcome,
    PersonalDetail,
    Scope,
    reauthenticate,
    warn,
)
from nodes.gateway.services.users import claims, codec, leavers, openings, premises
from nodes.gateway.services.users.offboarding import parse_destination
from nodes.gateway.services.users.premises import Granting
from nodes.gateway.services.users.task_progress import (
    check_balances,
    list_task_steps,
    load_subject,
    require_own_login,
)
from nodes.presentation import cautions
from nodes.rpc.context import peer_host
from nodes.rpc.errors import FailedPrecondition, NotFound

_Inviting = Granting | pb.SecureUserRequest
_Leaving = pb.OffboardUserRequest | pb.OffboardUsersRequest

_PAID_MINOR_NUMBER = 160
"""A reserved field of `ChangeUserRequest`. If it were ignored, a leaver who has been paid would be paid again."""
_PROTECTIVE_FIELDS = frozenset({"name", "actor", "reason", "idempotency_key", "end_sessions"})
"""A `ChangeUserRequest` that has only these, or also disables the user, gives nobody any access."""
_FIELDS_WITHOUT_CREDENTIALS = frozenset(
    {
        "operator_password",
        "role",
        "limits",
        "remove_per_payment_limit",
        "remove_per_day_limit",
        "accounts",
        "remove_merchant",
    }
)
"""The other fields of a `ChangeUserRequest` that may concern an operator. A new field is refused by default."""
_ERASURE = (
    "The user's password and passkeys are erased, the user's API keys, webhook endpoints and granted mandates"
    " are revoked, and the user's open payment requests are cancelled. This cannot be undone."
)
_MAIL_OFF = "Turned off until a proposal restores them, because a thief may hold the mailbox too."
_LOGIN_BY_MAIL = (
    "This user has used a mailed link, and a mailbox must not open a stall or a cash desk. The user's password and"
    " passkeys are therefore removed, so the user needs a new activation link."
)
_LEFT_OUT = "A member is left out if her account is blocked, or if her balance, IBAN, name or role has changed."
_LEFT_OUT_SHOWN = 20
_ROLES = {
    Role.CUSTOMER: "customer, who pays from their own accounts",
    Role.OPERATOR: "operator, who can change users and accounts",
    Role.AUDITOR: "auditor, who can read every user, account and payment",
}


# -- checks ---------------------------------------------------------------------


def _explain_paid_minor(request: pb.ChangeUserRequest) -> str:
    unknown = UnknownFieldSet(request)
    if any(unknown[index].field_number == _PAID_MINOR_NUMBER for index in range(len(unknown))):
        return (
            "`paid_minor` has been removed from ChangeUser: mark the user's owed payouts as paid by hand in the"
            " console, or with PayoutService.ResolvePayouts"
        )
    return ""


def _unprotective_fields(request: pb.ChangeUserRequest) -> set[str]:
    fields = {field.name for field, _ in request.ListFields()} - _PROTECTIVE_FIELDS
    return fields - {"is_disabled"} if request.is_disabled else fields


def refuse_operator_change(request: Granting, user: User | None) -> None:
    """Raise `FailedPrecondition` if a request creates, promotes or enables an operator, or sets their credentials.

    ``user`` is the current record of the user that the request refers to. A second approval would not make such a
    request safe, because the proposer would know the new password and could then accept their own proposals.
    """
    is_refused = request.role == access_pb2.ROLE_OPERATOR
    if isinstance(request, pb.ChangeUserRequest) and user and user.role == Role.OPERATOR:
        is_refused |= not _unprotective_fields(request) <= _FIELDS_WITHOUT_CREDENTIALS
    if is_refused:
        raise FailedPrecondition(
            "this cluster requires a second approver, so the console cannot create, promote or enable an operator,"
            " or change an operator's credentials: use `cluster user` with the operator's certificate"
        )


async def _is_repeat(request: KeyedRequest, scope: Scope) -> bool:
    return bool((await scope.engine.query(partial(check_key, request))).earlier)


async def _have_all_left(request: pb.OffboardUsersRequest, scope: Scope) -> bool:
    for own in leavers.split(request):
        if not await _is_repeat(own, scope):
            return False
    return True


async def _check_grant(request: Granting, scope: Scope) -> User | None:
    """Check a request that may give somebody access, and return its user, if that user exists."""
    codec.check_password_source(request, is_console=True)
    # Now and not at the acceptance, so that the proposal need not keep the proposer's password.
    caller, host = scope.call.authenticated_caller, peer_host(scope.call.context)
    await scope.access.step_up.authenticate_afresh(caller, request, request.operator_password, host)
    request.ClearField("operator_password")
    user = await find_user(name := parse_name(request.name), scope.engine)
    refuse_operator_change(request, user)
    merchant = codec.merchant_from_proto(request, is_sandbox=scope.access.registry.is_sandbox)
    try:  # The merchant name is checked again when the request runs.
        await scope.engine.query(partial(check_names, merchants={name: merchant}))
    except RegistryError as error:
        raise FailedPrecondition(str(error)) from None
    return user


async def _admit_leaving(request: _Leaving, scope: Scope) -> None:
    listed = request.leavers if isinstance(request, pb.OffboardUsersRequest) else [request]
    await reauthenticate(request, scope, is_needed=any(leaver.iban for leaver in listed))


# -- descriptions ---------------------------------------------------------------


def _describe_name(text: str) -> Detail:
    return PersonalDetail(("Display name", text))


def _describe_contact(text: str) -> Detail:
    return PersonalDetail(("Email or member number", text))


def _describe_language(text: str) -> Detail:
    return "Language of mails", codec.parse_language(text) or "The default"


def _invitation(request: _Inviting, role: int) -> proposal_pb2.Proposal | None:
    name, invited_role = parse_name(request.name), access_pb2.Role.ValueType(role)
    return proposal_pb2.Proposal(invited_user=name, invited_role=invited_role) if request.invite else None


async def describe_names(name: str, state: GatewayState) -> list[Detail]:
    """Describe a user by display name and merchant name."""
    registry = state.store.registry
    names, users = await registry.load_display_names([name]), await registry.load_users([name])
    details = [_describe_name(text) for text in names.values()]
    merchants = [user.merchant for user in users.values() if user.merchant]
    return details + [
        ("Cashier" if merchant.is_cashier else "Merchant name", merchant.name) for merchant in merchants
    ]


async def _describe_new_user(request: pb.AddUserRequest, scope: Scope) -> Description:
    known, currency = await _check_grant(request, scope), scope.access.currency
    name, role = parse_name(request.name), codec.parse_role(request.role)
    codec.check_float(request)
    if known and (await scope.engine.query(partial(check_key, request))).begun:
        await scope.engine.query(partial(load_subject, request))
    elif known:
        raise FailedPrecondition(
            f"there is already a user {name}, and user names cannot be reused: choose another name"
        )
    check_field("invite", request.invite or bool(request.subject), "is required for a user without a subject")
    login = [_describe_subject(request.subject)] if request.subject else []
    blank = User(name, role, "", "", merchant=Merchant("") if request.HasField("merchant") else None)
    address = scope.access.registry.mail_address(blank, codec.parse_contact(request.contact))
    if request.invite:
        login.append(_describe_link(request, address))
    login += _describe_credential(address)
    if request.language:
        login.append(_describe_language(request.language))
    common = list(_describe_common_fields(request, None, currency))
    linked = await _describe_linked_accounts(name, request, scope.engine)
    linked += await _warn_of_ceilings(name, request, scope)
    details = [("User", name), ("Role", _ROLES[role]), *login, *linked, *common]
    kind = "cashier" if request.merchant.is_cashier else "merchant" if request.merchant.name else role.name.lower()
    title = f"Add the {kind} {name}"
    if request.float_minor:
        amount = format_money(request.float_minor, currency)
        details.append(("Float", f"{amount} is deposited. The cashier can spend the money immediately."))
        title += f", and deposit a float of {amount}"
    details.append(("Reason", parse_reason(request.reason)))
    return Description(title, details, known, _invitation(request, role))


async def _describe_linked_accounts(name: str, request: Granting, engine: PaymentEngine) -> list[Detail]:
    """Describe the requested accounts that banks with their own ledgers have already linked to ``name``."""
    answers, errors = await premises.read_linked_accounts(request, engine)
    details = [
        (
            "Existing account",
            f"Anyone who logs in as {name} can spend the {format_money(balance.available_minor, balance.currency)}"
            f" that {bank} already holds for this name in its own ledger.",
        )
        for bank, balances in answers.items()
        for balance in balances
    ]
    unknown = "{bank} is not responding. If it has its own ledger, it may already hold money for this name."
    return details + [("Existing account", unknown.format(bank=bank)) for bank in errors]


async def _warn_of_ceilings(name: str, request: Granting, scope: Scope) -> list[Detail]:
    accounts = [(name, it.bank, it.opening_minor) for it in codec.accounts_from_proto(request.accounts)]
    refusals = await openings.predict_refusals(accounts, scope.engine, scope.access.currency)
    return warn(*(f"{account} will not be opened, because {why}." for account, why in refusals.items()))


async def _describe_user_change(request: pb.ChangeUserRequest, scope: Scope) -> Description:
    user, currency = await _check_grant(request, scope), scope.access.currency
    if user is None:
        raise NotFound(f"there is no user {parse_name(request.name)}: run `cluster user ls` to list the users")
    details = [("User", user.name), *await _describe_linked_accounts(user.name, request, scope.engine)]
    if request.HasField("role"):
        details.append(("New role", _ROLES[codec.parse_role(request.role)]))
    if request.HasField("is_disabled"):
        status = "Disabled: the user cannot log in." if request.is_disabled else "Enabled: the user can log in."
        if user.locked_at_us and not request.is_disabled:
            status += " The user's credentials, API keys and mandates work again, including any that a thief has."
        details.append(("Status", status))
    check_field("remove_passkeys", not request.remove_passkeys, "requires a new password in the same request")
    check_field("keep_mandates", request.invite or not request.keep_mandates, "requires `invite`")
    address, mail_details = await _describe_mail(request, user, scope)
    if request.invite:
        details.append(_describe_link(request, address))
        replaced = f"Using the link replaces any password and all passkeys (currently {len(user.passkeys)})."
        replaced += (
            " The user's mandates stay active, including any that a thief has granted."
            if request.keep_mandates
            else " It also revokes the mandates that the user has granted."
        )
        details.append(("Credentials", replaced))
        if user.secured_at_us and not (user.password_digest or user.passkeys or user.identity):
            details.append(
                ("Secured account", "An operator has secured this account. The link lets the user log in again.")
            )
    if request.HasField("subject"):
        details.append(_describe_subject(request.subject))
    if request.end_sessions:
        details.append(("Sessions", "The user is logged out everywhere."))
    if request.remove_merchant:
        details.append(("Merchant", "Removed: the user can no longer ask others for money."))
    details += await _describe_debt(request, user, scope.engine, currency)
    details += await _describe_new_contact(request, user, scope.engine)
    details += [*mail_details, *_describe_common_fields(request, user, currency)]
    subjects = ", ".join(dict.fromkeys(label.lower() for label, _ in details[1:])) or "nothing"
    if request.is_disabled or request.HasField("role") or request.HasField("subject"):
        effect = "The user's sessions and API keys are revoked, and the user's webhook endpoints are suspended."
        details.append(("Side effects", effect))
    details += warn(_warn_of_merchant_change(request, user))
    if request.HasField("is_disabled") and not request.is_disabled:
        details += await _warn_of_departure(user, scope.engine)
    details += await _warn_of_ceilings(user.name, request, scope)
    if user.role == Role.CUSTOMER and request.HasField("role") and Role(request.role) != user.role:
        details.append(("Promotion", "The user's password and passkeys are removed."))
    title = f"Change the {user.role.name.lower()} {user.name}: {subjects}"
    details.append(("Reason", parse_reason(request.reason)))
    return Description(title, details, user, _invitation(request, request.role or user.role))


def _warn_of_merchant_change(request: pb.ChangeUserRequest, user: User) -> str:
    if request.remove_merchant and claims.is_cashier(user):
        return "This user is a cashier. Withdraw the float first, or it becomes money that the user is owed."
    return _LOGIN_BY_MAIL if request.HasField("merchant") and loses_mailed_login(user) else ""


async def _warn_of_departure(user: User, engine: PaymentEngine) -> list[Detail]:
    """Warn that enabling a former member reopens no account. Any later change replaces the user's own task."""
    for record in await engine.query(lambda state: state.store.registry.history(user.name)):
        task = record.fingerprint
        if task and task.task is Task.OFFBOARD and not task.is_partial and record.accounts == user.accounts:
            return warn("This member has left. Enabling the login does not reopen the closed accounts.")
    return []


async def _describe_debt(
    request: pb.ChangeUserRequest, user: User, engine: PaymentEngine, currency: str
) -> list[Detail]:
    """Warn of a change to the name of an unpaid leaver."""
    payouts = await engine.query(lambda state: claims.load_payouts(state.store, [user]))
    if request.HasField("display_name") and (owed_minor := claims.sum_owed(payouts[user.name])):
        return [("Still owed", f"The user has not been paid {format_money(owed_minor, currency)} yet.")]
    return []


async def _describe_new_contact(request: pb.ChangeUserRequest, user: User, engine: PaymentEngine) -> list[Detail]:
    """Show the old contact beside the new one, because staff send activation links to that address."""
    if not request.HasField("contact") and (request.display_name or not request.HasField("display_name")):
        return []
    people = await engine.query(lambda state: load_people(state.store.registry, [user.name]))
    old, new = people[user.name].contact, codec.parse_contact(request.contact)
    if new == old:
        return [_describe_contact(f"{new} (unchanged)")] if new else []
    return [_describe_contact(f"{new or 'Erased'} (before: {old or 'none'})")]


async def _describe_mail(request: pb.ChangeUserRequest, user: User, scope: Scope) -> tuple[str, list[Detail]]:
    """Return the address that gets the user's links after a change, if any, and what the change does to mail."""
    registry, contact = scope.access.registry, await scope.engine.query(partial(load_contact, user.name))
    merchant = Merchant("") if request.HasField("merchant") else None if request.remove_merchant else user.merchant
    new = replace(
        set_disabled(user, request.is_disabled) if request.HasField("is_disabled") else user,
        role=Role(request.role or user.role),
        merchant=merchant,
        identity=None if request.HasField("subject") else user.identity,
        mail_links_off=user.mail_links_off and not request.restore_mail_links,
    )
    new_contact, details = codec.contact_after(request, contact), []
    address = registry.mail_address(new, new_contact)
    if request.restore_mail_links:
        details.append(
            ("Mailed links", "Turned on again. Check that no thief or lost phone can still read the mailbox.")
        )
    # An address that gets no links yet may do so after a change that needs no description of it.
    is_new = registry.has_mail and new.role is Role.CUSTOMER and address_in(new_contact) != address_in(contact)
    if is_new or address != registry.mail_address(user, contact):
        details += _describe_credential(address_in(new_contact) if is_new else address)
    if request.HasField("language"):
        details.append(_describe_language(request.language))
    return address, details


def _describe_credential(address: str) -> list[Detail]:
    text = (
        f"The address {address} is a credential: whoever can read that mailbox can take over this user's wallet."
    )
    return [PersonalDetail(("Login by mail", text))] if address else []


def _describe_link(request: _Inviting, address: str = "") -> Detail:
    if address:
        return PersonalDetail(("Activation link", f"The link will be mailed to {address}. No operator sees it."))
    return (
        "Activation link",
        f"{request.actor} receives a link, and the approver receives a code. Anyone who has both can log in as"
        " this user, so each operator must give their part only to the user.",
    )


def _describe_subject(subject: str) -> Detail:
    if not subject:
        return (
            "Login",
            "The user no longer logs in through the staff login provider, and needs an activation link.",
        )
    person = f"The person with the subject {codec.parse_subject(subject)} at the staff login provider"
    return "Login", f"{person} can log in as this user."


def _describe_common_fields(request: Granting, user: User | None, currency: str) -> Iterator[Detail]:
    """Describe the accounts, the limits and the merchant."""

    def format_limit(minor: int | None) -> str:
        return "the default, if any" if minor is None else format_money(minor, currency)

    for account in codec.accounts_from_proto(request.accounts):
        check_field(
            "accounts", not account.iban, "cannot include an IBAN, because IBANs can be set only in users.json"
        )
        balance = format_money(account.opening_minor, currency)
        yield "New account", f"At {account.bank}, with an opening balance of {balance}"
    requested, present = codec.limits_from_proto(request.limits) or NO_LIMITS, (user and user.limits) or NO_LIMITS
    for period in ("payment", "day"):
        field = f"per_{period}_minor"
        if getattr(requested, field) is not None or getattr(request, f"remove_per_{period}_limit", False):
            before = f" (before: {format_limit(getattr(present, field))})" if user else ""
            yield f"Limit per {period}", format_limit(getattr(requested, field)) + before
    if request.display_name or (isinstance(request, pb.ChangeUserRequest) and request.HasField("display_name")):
        yield _describe_name(codec.parse_display_name(request.display_name) or "Erased: payers see no name.")
    if isinstance(request, pb.AddUserRequest) and request.contact:
        yield _describe_contact(codec.parse_contact(request.contact))
    if request.HasField("merchant"):  # `_check_grant` has validated it.
        yield "Merchant name", request.merchant.name
        if request.merchant.is_cashier:
            yield "Cashier", "The user gets a cash desk. The balance is a float, and is left out of payouts."
        elif user and user.merchant and user.merchant.is_cashier:
            yield "Cashier", "No longer a cashier: the balance is paid out like a stall's takings."
        if request.merchant.float_minor:
            size = format_money(request.merchant.float_minor, currency)
            yield "Size of the float", f"{size}. No money moves, and the drawer shows this size minus the balance."
        yield "Merchant sites", f"Payers can be sent back to {', '.join(request.merchant.origins) or 'no site'}"


async def _describe_member(name: str, state: GatewayState) -> list[Detail]:
    """Describe a member so that the approver can tell her from her namesakes."""
    contact = (await load_people(state.store.registry, [name]))[name].contact
    return [*await describe_names(name, state), *([_describe_contact(contact)] if contact else [])]


async def _lock_and_describe(request: pb.SecureUserRequest, scope: Scope) -> Description:
    """Lock the user out without waiting for the approval, because a lock can be undone."""
    engine, access, caller = scope.engine, scope.access, scope.call.authenticated_caller
    before = await find_user(name := parse_name(request.name), engine)
    locked = await engine.query(partial(lock_user, access.registry, access.authenticator, caller, request))
    effect, reason = ("Effect", _ERASURE), ("Reason", parse_reason(request.reason))
    mail_off = [("Mailed links", _MAIL_OFF)] if access.registry.has_mail and is_ordinary_member(locked) else []
    if not request.invite:
        status = "The user is already disabled, and stays disabled whether you accept or reject this proposal."
        details = [("User", name), ("Status", status), effect, *mail_off, reason]
        return Description(f"Erase the credentials of {name}, who is now locked out", details, locked)
    user, _ = await engine.query(partial(load_subject, request))
    require_own_login(user)
    details = [
        ("User", name),
        *await engine.query(partial(_describe_member, name)),
        ("Status", "The user is locked out now. If you accept, the user is enabled again."),
        effect,
        _describe_link(request),
        *mail_off,
        (cautions.ADVICE_LABEL, cautions.CHECK_WHO_ASKS),
        reason,
    ]
    if before and before.is_disabled:
        details += warn("This user was already disabled, and would be enabled again.")
    return Description(f"Replace the login of {name}", details, locked, _invitation(request, locked.role))


async def _describe_offboarding(request: pb.OffboardUserRequest, scope: Scope) -> Description:
    name, amounts = parse_name(request.name), codec.balances_from_proto(request.balances)
    currency = scope.access.currency
    await check_balances(request, scope.engine)
    user, use = await scope.engine.query(partial(load_subject, request))
    was_begun = bool(user.fingerprint and user.fingerprint.task is Task.OFFBOARD and not use.begun)
    parse_destination(request, scope.access)
    [destination] = await scope.engine.query(partial(leavers.describe_destinations, [request]))
    is_float = claims.is_cashier(user)
    effect = cautions.describe_departure(is_float=is_float, has_money=any(amounts.values()))
    details = [
        ("User", name),
        *await scope.engine.query(partial(_describe_member, name)),
        *(
            ("Withdrawal", f"{format_money(minor, currency)} from {name}@{bank}")
            for bank, minor in amounts.items()
        ),
        *([] if is_float else [PersonalDetail(("Paid to", destination))]),
        ("Effect", f"{effect} If a balance or the IBAN changes before you accept, nothing happens."),
        ("Reason", parse_reason(request.reason)),
        *warn("An earlier departure may already have withdrawn money, which stays owed." if was_begun else ""),
        *warn(leavers.describe_replaced(await scope.engine.query(partial(leavers.find_replaced, [request])))),
    ]
    details += warn(leavers.describe_failed(await scope.engine.query(partial(leavers.find_failed, [request]))))
    for drawer in () if use.begun else (await list_drawers(scope.engine, name)).drawers:
        if drawer.cash_minor:
            cash = format_money(drawer.cash_minor, currency)
            details += warn(f"The drawer of {drawer.account} still shows {cash}. Record the last hand-in first.")
    total = format_money(sum(amounts.values()), currency)
    return Description(f"Let {name} leave, and withdraw {total}", details)


async def _describe_departures(request: pb.OffboardUsersRequest, scope: Scope) -> Description:
    await leavers.check_members(leavers.split(request), scope.engine, scope.access)
    return await _describe_remaining_departures(request, scope)


async def _describe_remaining_departures(request: pb.OffboardUsersRequest, scope: Scope) -> Description:
    pairs = zip(leavers.split(request), await leavers.list_steps(request, scope.engine, 0), strict=True)
    if not (left := [(own, step) for own, step in pairs if step.state == proposal_pb2.STEP_STATE_LEFT]):
        raise FailedPrecondition("every member of the list has changed, or has already left")
    requests, total_minor = [own for own, _ in left], sum(step.amount_minor for _, step in left)
    total = format_money(total_minor, scope.access.currency)
    effect = cautions.describe_departure(is_float=False, has_money=total_minor > 0)
    details = [
        ("Members", "The steps list every member with her balance and her IBAN."),
        ("Effect", f"{effect} {_LEFT_OUT}"),
        ("Reason", parse_reason(request.reason)),
    ]
    details += warn(*await leavers.warn_of_list(requests, scope.engine))
    count = f"{len(requests):,} {'member' if len(requests) == 1 else 'members'}"
    return Description(f"Let {count} leave, and withdraw {total}", details)


def _sum_balances(request: pb.OffboardUsersRequest) -> int:
    return sum(balance.amount_minor for leaver in request.leavers for balance in leaver.balances)


def _judge_departures(response: pb.OffboardUsersResponse) -> Outcome:
    if not response.left_out:
        return DONE
    shown = "; ".join(f"{each.name} ({each.obstacle})" for each in response.left_out[:_LEFT_OUT_SHOWN])
    more = "; and the others whose steps are not done" if len(response.left_out) > _LEFT_OUT_SHOWN else ""
    return DONE[0], f"left out: {shown}{more}"


async def _describe_mandate_revocation(request: pb.RevokeUserMandateRequest, scope: Scope) -> Description:
    mandate, name = parse_mandate_id(request.mandate_id), parse_name(request.user)
    grant = (await scope.engine.query(partial(find_grant, mandate, name))).transaction
    details = [
        ("Mandate", format_mandate_id(mandate)),
        ("Effect", f"{grant.payee} can make no more charges under this mandate. This cannot be undone."),
        ("Reason", parse_reason(request.reason)),
    ]
    return Description(f"Revoke a mandate from {grant.payer}@{grant.payer_bank} to {grant.payee}", details)


# -- the actions ----------------------------------------------------------------


def _name_user(request: KeyedRequest) -> str:
    return f"the user {fold_user(request.name)}"


def _list_user(request: KeyedRequest) -> list[str]:
    return [fold_user(request.name)]


async def _list_steps(request: KeyedRequest, engine: PaymentEngine, _: int) -> list[proposal_pb2.ProposalStep]:
    return await engine.query(partial(list_task_steps, request))


async def _list_grant_steps(
    request: Granting, engine: PaymentEngine, after: int
) -> list[proposal_pb2.ProposalStep]:
    name, accounts = parse_name(request.name), codec.accounts_from_proto(request.accounts)
    refused = await engine.query(partial(openings.list_refused_steps, name, accounts, after))
    return await _list_steps(request, engine, after) + refused


ADD_USER = Action(
    pb.AddUserRequest,
    subject=_name_user,
    describe=_describe_new_user,
    subject_ids=_list_user,
    premises=premises.of_grant,
    effect=lambda request: (request.role, bool(request.merchant.name), request.float_minor),
    is_repeat=_is_repeat,
    asks_for_passkey=lambda _: True,
    list_steps=_list_grant_steps,
)
CHANGE_USER = Action(
    pb.ChangeUserRequest,
    subject=_name_user,
    describe=_describe_user_change,
    subject_ids=_list_user,
    explain_removed=_explain_paid_minor,
    premises=premises.of_grant,
    effect=lambda request: (
        {field.name for field, _ in (*request.ListFields(), *request.limits.ListFields())} - {"idempotency_key"}
    ),
    is_protective=lambda request: not _unprotective_fields(request),
    is_repeat=_is_repeat,
    asks_for_passkey=lambda request: bool(_unprotective_fields(request)),
    list_steps=_list_grant_steps,
)
SECURE_USER = Action(
    pb.SecureUserRequest,
    subject=_name_user,
    describe=_lock_and_describe,
    subject_ids=_list_user,
    premises=premises.of_securing,
    effect=attrgetter("invite"),
    admit=lambda request, scope: reauthenticate(request, scope, is_needed=request.invite),
    is_repeat=_is_repeat,
    list_steps=_list_steps,
    annotate=lambda request: proposal_pb2.Proposal(locked_user=fold_user(request.name)),
)
OFFBOARD_USER = Action(
    pb.OffboardUserRequest,
    subject=_name_user,
    describe=_describe_offboarding,
    subject_ids=_list_user,
    premises=lambda request, engine, _: engine.query(partial(premises.load_departure, request)),
    effect=lambda request: sum(balance.amount_minor for balance in request.balances),
    admit=_admit_leaving,
    is_repeat=_is_repeat,
    list_steps=_list_steps,
)
OFFBOARD_USERS = Action(
    pb.OffboardUsersRequest,
    subject=lambda _: "a list of leavers",
    describe=_describe_departures,
    restate=_describe_remaining_departures,
    subject_ids=lambda request: (fold_user(leaver.name) for leaver in request.leavers),
    premises=leavers.read_premises,
    leaves_out_changed=True,
    effect=lambda request: (len(request.leavers), _sum_balances(request)),
    outdates_proposals=lambda _: False,
    admit=_admit_leaving,
    is_repeat=_have_all_left,
    judge=_judge_departures,
    list_steps=leavers.list_steps,
)
REVOKE_MANDATE = Action(
    pb.RevokeUserMandateRequest,
    lambda request: f"the mandate {request.mandate_id}",
    _describe_mandate_revocation,
    subject_ids=lambda request: [fold_user(request.user)],
)
