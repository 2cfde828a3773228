"""Parses and encodes the messages of admin.proto.

Every function that parses a request raises `nodes.rpc.errors.InvalidArgument` if the request is invalid.
"""

import ssl
from collections.abc import Callable, Collection, Iterable, Sequence

from interbank.money import AMOUNT_MAX
from interbank.names import (
    BANK_NAME_RULE,
    USER_NAME_RULE,
    fold_user,
    is_address_list,
    is_bank_name,
    is_user_name,
    normalize_bic,
    normalize_iban,
)
from interbank.sanitize import validate_memo
from interbank.v1 import access_pb2, passkey_pb2
from interbank.v1 import admin_pb2 as pb
from nodes.core.closed_loop import top_up
from nodes.core.limits import UserLimits
from nodes.core.roles import Role
from nodes.core.users import display_names
from nodes.core.users.merchants import parse_merchant
from nodes.core.users.passkeys import Passkey
from nodes.core.users.providers import (
    DEFAULT_CLAIM,
    DISCOVERY_RULE,
    IDENTIFIER_RULE,
    ISSUER_RULE,
    SCOPE_RULE,
    SCOPES_MAX,
    SECRET_LENGTH_MAX,
    STAFF,
    FreshLogin,
    Provider,
    is_endpoint,
    is_identifier,
    is_issuer,
    is_scope,
    is_secret,
)
from nodes.core.users.registry import NO_LIMITS, OPTIONAL_FIELDS, Bank, DeclaredUser, Merchant, User, UserAccount
from nodes.rpc.errors import invalid_fields
from nodes.security.passwords import validate_password_hash

USERS_PAGE = 500
_LABEL_MAX = 64
KEY_RULE = "must be up to 64 printable ASCII characters"


def check_field(field: str, is_valid: bool, rule: str) -> None:
    """Raise `InvalidArgument` for ``field``, with ``rule`` as the description, unless ``is_valid`` is true."""
    if not is_valid:
        raise invalid_fields((field, rule))


def _parse(field: str, text: str, parse: Callable[[str], object]) -> str:
    try:
        return str(parse(text) or text)
    except ValueError as error:
        raise invalid_fields((field, str(error))) from None


def is_key(text: str) -> bool:
    """Return whether ``text`` satisfies `KEY_RULE`."""
    return len(text) <= 64 and text.isascii() and text.isprintable()


def parse_name(text: str) -> str:
    """Validate a user name, and return its normalized form."""
    check_field("name", is_user_name(fold_user(text)), f"must be {USER_NAME_RULE}")
    return fold_user(text)


def parse_actor(text: str) -> str:
    """Validate and return the name of the person who makes the request."""
    check_field("actor", is_user_name(text), f"must be {USER_NAME_RULE}")
    return text


def parse_reason(text: str) -> str:
    """Validate and return the reason that is given for a change. It must not be blank."""
    check_field("reason", bool(text.strip()), "must not be blank: say why you are making this change")
    return _parse("reason", text, validate_memo)


def parse_label(text: str, rule: str) -> str:
    """Validate and return the name that a user gives to an API key or a passkey.

    ``rule`` is the start of the error message, and explains what the name is for.
    """
    check_field("name", bool(text.strip()) and len(text) <= _LABEL_MAX, f"{rule}, in 1 to {_LABEL_MAX} characters")
    return _parse("name", text, validate_memo)


def parse_display_name(text: str) -> str:
    """Validate a display name, which may be empty, and return its normalized form."""
    return text and _parse("display_name", text, display_names.parse_display_name)


def parse_contact(text: str) -> str:
    """Validate an email address or member number, which may be empty, and return its normalized form."""
    return _parse("contact", text, display_names.parse_contact)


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
    return _parse("password_hash", text, validate_password_hash)


def check_password_source(request: pb.AddUserRequest | pb.ChangeUserRequest, *, is_console: bool) -> None:
    """Refuse a password that an operator chose at the console, or that accompanies an activation link."""
    if request.password_hash:
        check_field("password_hash", not is_console, "cannot be set at the console: create an activation link")
        check_field("invite", not request.invite, "cannot be combined with a password")


def _parse_amount(field: str, amount_minor: int) -> int:
    check_field(field, 0 <= amount_minor <= AMOUNT_MAX, f"must be between 0 and {AMOUNT_MAX} minor units")
    return amount_minor


def limits_from_proto(message: pb.UserLimits) -> UserLimits | None:
    """Decode a user's payment limits. Return None if the message sets no limit."""
    limits = UserLimits(**{field.name: _parse_amount("limits", minor) for field, minor in message.ListFields()})
    return None if limits == NO_LIMITS else limits


def changed_limits(request: pb.ChangeUserRequest) -> dict[str, int | None]:
    """Return the `UserLimits` fields that a request changes. None means that the limit is removed."""
    removed = (f"{name}_minor" for name in ("per_payment", "per_day") if getattr(request, f"remove_{name}_limit"))
    changed = {field.name: _parse_amount("limits", minor) for field, minor in request.limits.ListFields()}
    return dict.fromkeys(removed) | changed


def merchant_from_proto(
    message: pb.DeclaredUser | pb.AddUserRequest | pb.ChangeUserRequest, *, is_sandbox: bool
) -> Merchant | None:
    """Decode the merchant registration in a message. Return None if the message contains none."""
    if not message.HasField("merchant"):
        return None
    given = message.merchant
    try:
        return parse_merchant(given.name, given.origins, is_cashier=given.is_cashier, is_sandbox=is_sandbox)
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
        iban = each.iban and _parse("accounts", each.iban[:64], normalize_iban)
        accounts[each.bank] = UserAccount(each.bank, _parse_amount("accounts", each.opening_minor), iban)
    return list(accounts.values())


def check_float(request: pb.AddUserRequest) -> None:
    """Validate the float of a new cashier, if the request contains one."""
    if _parse_amount("float_minor", request.float_minor):
        is_complete = request.merchant.is_cashier and request.invite and len(request.accounts) == 1
        check_field("float_minor", is_complete, "requires a cashier with one account, and `invite`")


def balances_from_proto(messages: Sequence[pb.OffboardUserRequest.Balance]) -> dict[str, int]:
    """Decode the balances of a user who leaves. Return them in minor units, by bank."""
    amounts = {balance.bank: _parse_amount("balances", balance.amount_minor) for balance in messages}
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


def banks_from_proto(messages: Iterable[pb.DeclaredBank]) -> dict[str, Bank]:
    """Decode the declared banks, and return them by name."""
    banks: dict[str, Bank] = {}
    for each in messages:
        check_field(
            "banks",
            is_bank_name(each.name) and each.name not in banks,
            f"must each have a unique name of {BANK_NAME_RULE}",
        )
        check_field("banks", not each.addresses or is_address_list(each.addresses), "must have valid addresses")
        cap_minor = (
            _parse_amount("banks", each.net_debit_cap_minor) if each.HasField("net_debit_cap_minor") else None
        )
        bic = each.bic and _parse("banks", each.bic[:64], normalize_bic)
        check_field(
            "banks", not bic or all(bank.bic != bic for bank in banks.values()), "must each have a different BIC"
        )
        iban = each.iban and _parse("banks", each.iban[:64], normalize_iban)
        is_unique = all(bank.iban != iban for bank in banks.values())
        check_field("banks", not iban or is_unique, "must each have a different IBAN")
        try:
            holder = top_up.normalize_line(each.account_holder, top_up.HOLDER_MAX)
            text = top_up.normalize_line(each.top_up_text, top_up.TEXT_MAX)
        except ValueError as error:
            raise invalid_fields(("banks", f"have an account holder or a top-up text that {error}")) from None
        check_field("banks", bool(iban) == bool(holder), "must have both an IBAN and its holder, or neither")
        banks[each.name] = Bank(each.name, each.addresses, cap_minor, bic, iban, holder, text)
    return banks


def providers_from_proto(messages: Iterable[pb.DeclaredProvider], banks: Collection[str]) -> dict[str, Provider]:
    """Decode the OIDC providers, and return them by name. Each belongs to one of the ``banks`` or to `STAFF`."""
    providers: dict[str, Provider] = {}
    for each in messages:
        is_named = each.name in (*banks, STAFF) and each.name not in providers
        check_field(
            "providers",
            is_named,
            f"must each be named after a declared bank or {STAFF}, and no name may be repeated",
        )
        providers[each.name] = provider_from_proto(each)
    return dict(sorted(providers.items()))


def provider_from_proto(message: pb.DeclaredProvider) -> Provider:
    """Decode an OIDC provider. The client secret is validated, but is not included in the result."""
    claim, fresh_login = message.subject_claim or DEFAULT_CLAIM, message.fresh_login or FreshLogin.VERIFIED
    url, scopes = message.discovery_url, tuple(message.scopes)
    checks = (
        ("issuer", is_issuer(message.issuer), ISSUER_RULE),
        ("client_id", is_identifier(message.client_id), f"must be {IDENTIFIER_RULE}"),
        (
            "client_secret",
            is_secret(message.client_secret),
            f"must be at most {SECRET_LENGTH_MAX} printable ASCII characters",
        ),
        (
            "ca",
            not message.ca or _is_bundle(message.ca),
            "must be certificates in PEM format, without a private key",
        ),
        ("discovery_url", not url or is_endpoint(url, message.issuer), DISCOVERY_RULE),
        ("scopes", len(scopes) <= SCOPES_MAX, f"must contain at most {SCOPES_MAX} scopes"),
        ("scopes", all(map(is_scope, scopes)), f"each {SCOPE_RULE}"),
        ("subject_claim", is_identifier(claim), f"must be {IDENTIFIER_RULE}"),
        ("fresh_login", fresh_login in list(FreshLogin), f"must be one of {', '.join(FreshLogin)}"),
    )
    for field, holds, rule in checks:
        check_field(f"providers.{message.name}.{field}", holds, rule)
    return Provider(
        message.name,
        message.issuer,
        message.client_id,
        message.ca,
        has_secret=bool(message.client_secret),
        discovery_url=url,
        scopes=scopes,
        subject_claim=claim,
        assume_verified=message.assume_verified,
        fresh_login=FreshLogin(fresh_login),
        bypass_proxy=message.bypass_proxy,
    )


def _is_bundle(text: str) -> bool:
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=text)
    except (ssl.SSLError, TypeError, ValueError):
        return False
    return "PRIVATE KEY" not in text  # it would be in the hash chain for good


def merchant_to_proto(merchant: Merchant | None) -> pb.Merchant | None:
    """Encode a merchant's registration. Return None for a user who is not a merchant."""
    if merchant is None:
        return None
    return pb.Merchant(name=merchant.name, origins=merchant.origins, is_cashier=merchant.is_cashier)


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
        message.is_contact_erased = names.is_contact_erased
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


def passkey_to_proto(passkey: Passkey) -> passkey_pb2.Passkey:
    """Encode a passkey, without its credential."""
    message = passkey_pb2.Passkey(id=passkey.id, name=passkey.name, host=passkey.host)
    message.created_at.FromMicroseconds(passkey.created_at_us)
    return message
