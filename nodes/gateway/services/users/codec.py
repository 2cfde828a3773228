"""Parses and encodes the messages of admin.proto.

Every function that parses a request raises `nodes.rpc.errors.InvalidArgument` if the request is invalid.
"""

from collections.abc import Collection, Iterable, Sequence

from interbank.names import USER_NAME_RULE, is_bank_name, is_user_name, normalize_iban
from interbank.v1 import access_pb2
from interbank.v1 import admin_pb2 as pb
from nodes.common.clock import clock
from nodes.core.limits import UserLimits
from nodes.core.roles import Role
from nodes.core.users import display_names, mail
from nodes.core.users.changes import DeclaredUser
from nodes.core.users.merchants import parse_merchant
from nodes.core.users.providers import IDENTIFIER_RULE, is_identifier
from nodes.core.users.registry import NO_LIMITS, OPTIONAL_FIELDS, Merchant, User, UserAccount
from nodes.gateway.fields import check_field, parse_actor, parse_amount, parse_field, parse_reason
from nodes.gateway.registry.idempotency import KeyedRequest
from nodes.gateway.registry.live import LiveRegistry
from nodes.gateway.services.credentials.codec import merchant_to_proto, passkey_to_proto
from nodes.gateway.services.payments.submitter import actor_of
from nodes.rpc.context import current_caller
from nodes.rpc.errors import invalid_fields
from nodes.security.passwords import validate_password_hash

USERS_PAGE = 500
LAST_NAME = "~"
"""A string that sorts after every valid user name."""


def parse_display_name(text: str) -> str:
    """Validate a display name, which may be empty, and return its normalized form."""
    return text and parse_field("display_name", text, display_names.parse_display_name)


def parse_contact(text: str) -> str:
    """Validate an email address or member number, which may be empty, and return its normalized form."""
    return parse_field("contact", text, display_names.parse_contact)


def contact_after(request: pb.ChangeUserRequest, stored: str) -> str:
    """Return the contact that a user has after a change. Erasing the display name also erases the contact."""
    if request.HasField("contact"):
        return parse_contact(request.contact)
    return "" if request.HasField("display_name") and not request.display_name else stored


def parse_language(text: str) -> str:
    """Validate and return a language tag, which may be empty."""
    return parse_field("language", text, mail.parse_language)


def parse_subject(text: str) -> str:
    """Validate and return a user's subject, which is the user's ID at an OIDC provider."""
    check_field("subject", is_identifier(text), f"must be {IDENTIFIER_RULE}")
    return text


def parse_role(number: int) -> Role:
    """Validate and return a user's role."""
    check_field("role", number in set(Role), "must be customer, operator or auditor")
    return Role(number)


def parse_password_hash(text: str) -> str:
    """Return a password hash after checking its format and that its cost is within the allowed range."""
    return parse_field("password_hash", text, validate_password_hash)


def check_password_source(request: pb.AddUserRequest | pb.ChangeUserRequest, *, is_console: bool) -> None:
    """Refuse a password that an operator chose at the console, or that accompanies an activation link."""
    if request.password_hash:
        check_field("password_hash", not is_console, "cannot be set at the console: create an activation link")
        check_field("invite", not request.invite, "cannot be combined with a password")


def limits_from_proto(message: pb.UserLimits) -> UserLimits | None:
    """Decode a user's payment limits. Return None if the message sets no limit."""
    limits = UserLimits(**{field.name: parse_amount("limits", minor) for field, minor in message.ListFields()})
    return None if limits == NO_LIMITS else limits


def changed_limits(request: pb.ChangeUserRequest) -> dict[str, int | None]:
    """Return the `UserLimits` fields that a request changes. None means that the limit is removed."""
    removed = (f"{name}_minor" for name in ("per_payment", "per_day") if getattr(request, f"remove_{name}_limit"))
    changed = {field.name: parse_amount("limits", minor) for field, minor in request.limits.ListFields()}
    return dict.fromkeys(removed) | changed


def merchant_from_proto(
    message: pb.DeclaredUser | pb.AddUserRequest | pb.ChangeUserRequest, *, is_sandbox: bool
) -> Merchant | None:
    """Decode the merchant registration in a message. Return None if the message contains none."""
    if not message.HasField("merchant"):
        return None
    given, float_minor = message.merchant, parse_amount("merchant", message.merchant.float_minor)
    try:
        return parse_merchant(
            given.name, given.origins, is_cashier=given.is_cashier, float_minor=float_minor, is_sandbox=is_sandbox
        )
    except ValueError as error:
        raise invalid_fields(("merchant", str(error))) from None


def accounts_from_proto(messages: Iterable[pb.UserAccount]) -> list[UserAccount]:
    """Decode a user's accounts, each of which must be at a different bank."""
    accounts: dict[str, UserAccount] = {}
    for each in messages:
        check_field(
            "accounts",
            is_bank_name(each.bank) and each.bank not in accounts,
            "must each have a valid bank name, with at most one account at each bank",
        )
        iban = each.iban and parse_field("accounts", each.iban[:64], normalize_iban)
        accounts[each.bank] = UserAccount(each.bank, parse_amount("accounts", each.opening_minor), iban)
    return list(accounts.values())


def check_float(request: pb.AddUserRequest) -> None:
    """Validate the float of a new cashier, if the request contains one."""
    if parse_amount("float_minor", request.float_minor):
        is_complete = request.merchant.is_cashier and request.invite and len(request.accounts) == 1
        check_field("float_minor", is_complete, "requires a cashier with one account, and `invite`")


def balances_from_proto(messages: Sequence[pb.OffboardUserRequest.Balance]) -> dict[str, int]:
    """Decode the balances of a user who leaves. Return them in minor units, by bank."""
    amounts = {balance.bank: parse_amount("balances", balance.amount_minor) for balance in messages}
    are_valid = len(amounts) == len(messages) and all(map(is_bank_name, amounts))
    check_field("balances", are_valid, "must each have a valid bank name, with at most one at each bank")
    return amounts


def declared_from_proto(message: pb.DeclaredUser, retired: Collection[str], *, is_sandbox: bool) -> DeclaredUser:
    """Decode a user who is declared in users.json, without the accounts at ``retired`` banks."""
    check_field("users", is_user_name(message.name), f"must each have a name of {USER_NAME_RULE}")
    check_field("omitted", {*message.omitted} <= {*OPTIONAL_FIELDS}, f"must be among {', '.join(OPTIONAL_FIELDS)}")
    accounts = [each for each in accounts_from_proto(message.accounts) if each.bank not in retired]
    return DeclaredUser(
        message.name,
        parse_role(message.role),
        message.password_hash and parse_password_hash(message.password_hash),
        accounts={each.bank: each.opening_minor for each in accounts},
        is_disabled=message.is_disabled,
        omitted=tuple(name for name in OPTIONAL_FIELDS if name in message.omitted),
        display_name=parse_display_name(message.display_name),
        limits=limits_from_proto(message.limits),
        ibans={each.bank: each.iban for each in accounts},
        merchant=merchant_from_proto(message, is_sandbox=is_sandbox),
    )


def _limits_to_proto(limits: UserLimits) -> pb.UserLimits:
    return pb.UserLimits(per_payment_minor=limits.per_payment_minor, per_day_minor=limits.per_day_minor)


def user_to_proto(
    user: User,
    pending: Collection[str],
    sessions: int,
    names: display_names.DisplayName | None,
    default_limits: UserLimits = NO_LIMITS,
) -> pb.User:
    """Encode a user. ``pending`` are the banks that have yet to open the user's account."""
    message = pb.User(
        name=user.name,
        role=access_pb2.Role.ValueType(user.role),
        is_disabled=not user.is_enabled,
        needs_password=not (user.password_digest or user.passkeys or user.identity),
        passkeys=map(passkey_to_proto, user.passkeys),
        limits=_limits_to_proto(user.limits or NO_LIMITS),
        default_limits=_limits_to_proto(default_limits)
        if user.role is Role.CUSTOMER and default_limits != NO_LIMITS
        else None,
        is_declared=user.declared is not None and not user.is_removed,
        sessions=sessions,
        changed_by=user.changed_by,
        merchant=merchant_to_proto(user.merchant),
    )
    if names:
        message.display_name, message.contact = names.text, names.contact
        message.is_contact_erased, message.language = names.is_contact_erased, names.language
    if user.identity:
        message.provider, message.subject = user.identity.provider, user.identity.subject
    if user.activation:
        message.link_expires_at.FromMicroseconds(user.activation.expires_at_us)
    message.changed_at.FromMicroseconds(user.changed_at_us)
    for each in user.accounts:
        message.accounts.add(
            bank=each.bank, opening_minor=each.opening_minor, iban=each.iban, is_pending=each.bank in pending
        )
    return message


def add_mail_state(message: pb.User, user: User, mails: Sequence[mail.Mail], registry: LiveRegistry) -> None:
    """Add to the result of `user_to_proto` what the user's stored ``mails`` and the rule for mail say."""
    now_us = clock.now_us()
    message.mail_address = registry.mail_address(user, message.contact)
    invitation = next((each for each in mails if each.kind is mail.MailKind.INVITATION), None)
    if registry.has_mail and user.mail_links_off and mail.is_ordinary_member(user):
        message.mail_state = pb.MAIL_STATE_TURNED_OFF
    elif not message.mail_address:
        invitation = None
    elif any(each.state is mail.MailState.REJECTED for each in mails):
        message.mail_state = pb.MAIL_STATE_REJECTED
    elif invitation:
        is_sent = invitation.state is mail.MailState.SENT
        message.mail_state = pb.MAIL_STATE_SENT if is_sent else pb.MAIL_STATE_QUEUED
    else:
        message.mail_state = pb.MAIL_STATE_QUALIFIES
    if mail.is_invited_by_mail(user):
        message.link_expires_at.FromMicroseconds(mail.expiry_us(invitation, user, now_us))


def parse_why(request: KeyedRequest | pb.OffboardUsersRequest | pb.ImportUsersRequest) -> tuple[str, str]:
    """Return the actor and the reason."""
    return parse_actor(actor_of(current_caller(), request.actor)), parse_reason(request.reason)
