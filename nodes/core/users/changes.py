"""The ways in which a user's record changes. Each returns a new record, which `stamp` prepares for storing."""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from hashlib import sha256

from msgspec.structs import replace

from nodes.core.limits import UserLimits
from nodes.core.roles import Role
from nodes.core.users.api_keys import describe_keys
from nodes.core.users.passkeys import Passkey, describe_passkeys
from nodes.core.users.registry import (
    ACCESS_FIELDS,
    NO_LIMITS,
    ROLE_RANKS,
    Declaration,
    Merchant,
    RegistryError,
    User,
    UserAccount,
    digest_password,
    is_relinked,
)


@dataclass(frozen=True, slots=True)
class DeclaredUser:
    """An entry of users.json."""

    name: str
    role: Role
    password_hash: str = field(repr=False)
    """The hash, or an empty string if the entry declares no password."""
    accounts: Mapping[str, int] = field(default_factory=dict)
    """The opening balance at each bank, in minor units."""
    is_disabled: bool = False
    limits: UserLimits | None = None
    ibans: Mapping[str, str] = field(default_factory=dict)
    """The IBAN of each account, by bank."""
    merchant: Merchant | None = None
    omitted: tuple[str, ...] = ()
    """Which of `OPTIONAL_FIELDS` the entry does not declare."""
    display_name: str = field(default="", repr=False)
    """The name to give a user who has never had a display name."""


def new_user(declared: DeclaredUser, password_hash: str, actor: str) -> User:
    """Return the first record of a new user whose password has the hash ``password_hash``.

    Raises `RegistryError` if the declared fields are incompatible.
    """
    credentials = f"{declared.role:d} {password_hash}"
    user = User(
        declared.name,
        declared.role,
        password_hash and digest_password(password_hash),
        sha256(credentials.encode()).hexdigest()[:16],
        is_disabled=declared.is_disabled,
        limits=declared.limits,
        merchant=declared.merchant,
    )
    accounts = (
        UserAccount(bank, minor, declared.ibans.get(bank, ""), actor) for bank, minor in declared.accounts.items()
    )
    return check_user(replace(user, accounts=tuple(accounts)))


def import_user(declared: DeclaredUser, actor: str) -> User:
    """Return the first record of a user from users.json."""
    return replace(new_user(declared, declared.password_hash, actor), declared=declaration_of(declared))


def declaration_of(declared: DeclaredUser) -> Declaration:
    """Return the part of a users.json entry that the registry stores for comparison with the next file."""
    return Declaration(
        declared.role,
        declared.password_hash and digest_password(declared.password_hash),
        declared.is_disabled,
        limits=declared.limits,
        merchant=declared.merchant,
        omitted=declared.omitted,
    )


def remove(user: User) -> User:
    """Return the record of a user after applying a users.json that does not list them.

    A user who came from the file is marked as removed. Any other user is unchanged.
    """
    if user.declared is None:
        return user
    accounts = tuple(replace(account, iban="") for account in user.accounts)
    return replace(user, declared=replace(user.declared, is_removed=True), accounts=accounts)


def _is_promotion(old: Role, new: Role) -> bool:
    return ROLE_RANKS.index(new) > ROLE_RANKS.index(old)


def set_role(user: User, role: Role) -> User:
    """Return the user with ``role``. A promotion removes the password, the passkeys and any staff subject.

    Those credentials were handed out with the care that the lesser role needed, so an operator may hold them.
    """
    if _is_promotion(user.role, role):
        user = replace(user, password_digest="", passkeys=(), identity=user.identity if user.enrolled_by else None)
    return replace(user, role=role)


def loses_mailed_login(user: User) -> bool:
    """Return whether a member's login would end if she became a stall or a cashier."""
    has_login = bool(user.password_digest or user.passkeys)
    return has_login and not user.merchant and user.mail_reset_at_us > user.secured_at_us


def set_merchant(user: User, merchant: Merchant | None) -> User:
    """Return the user with a merchant registration, or without one.

    A member who has used a mailed link loses her password and her passkeys, as in a promotion. They may belong to
    whoever could read her mailbox, which must not open a stall or a cash desk.
    """
    if merchant and loses_mailed_login(user):
        user = replace(user, password_digest="", passkeys=())
    return replace(user, merchant=merchant)


def activate(user: User, credential: Passkey | str) -> User:
    """Return the user after using an activation link, with one passkey or password hash as the only credential."""
    # An empty digest makes `stamp` revoke the sessions and API keys, even if one passkey replaces another.
    user = replace(user, activation=None, credential_digest="", password_digest="", passkeys=())
    if isinstance(credential, str):
        return replace(user, password_digest=digest_password(credential))
    # A passkey never predates the user's earlier records, even if the clock was set back.
    created_at_us = max(credential.created_at_us, user.changed_at_us)
    return replace(user, passkeys=(replace(credential, created_at_us=created_at_us),))


def set_disabled(user: User, is_disabled: bool) -> User:
    """Return the user, disabled or enabled.

    If a user who was removed from users.json is enabled again, the file no longer manages that user.
    """
    declared = None if user.is_removed and not is_disabled else user.declared
    return replace(user, is_disabled=is_disabled, locked_at_us=0, declared=declared)


def lock(user: User, now_us: int) -> User:
    """Return the user disabled reversibly: the user's API keys work again once the user is enabled.

    Keys that an earlier change has invalidated stay invalid. Locking a user again changes the record, so that a
    waiting proposal to enable the user lapses.
    """
    return replace(user, is_disabled=True, locked_at_us=max(now_us, user.locked_at_us + 1))


def secure(user: User, now_us: int) -> User:
    """Return the user with every means of logging in removed, for example after the account was compromised.

    The user cannot log in until an operator sets a password or enables the user. The cluster cannot change
    credentials at an OpenID Connect provider, so a user who logs in there is disabled instead.
    """
    return replace(
        user,
        password_digest="",
        passkeys=(),
        is_disabled=user.is_disabled or user.identity is not None,
        locked_at_us=0,
        secured_at_us=max(now_us, user.secured_at_us + 1),
    )


def bypasses_staff_provider(old: User | None, new: User) -> bool:
    """Return whether a change gives or restores access to an operator or auditor who has no OIDC subject."""
    if new.role == Role.CUSTOMER or new.identity:
        return False
    return (
        old is None
        or (old.role, old.password_digest, old.identity) != (new.role, new.password_digest, None)
        or (new.is_enabled and not old.is_enabled)
        or new.activation not in (None, old.activation)
    )


def set_limits(user: User, changed: Mapping[str, int | None]) -> User:
    """Return the user with the `UserLimits` fields in ``changed`` set to their new values."""
    limits = replace(user.limits or NO_LIMITS, **changed)
    return replace(user, limits=None if limits == NO_LIMITS else limits)


def check_user(user: User) -> User:
    """Return ``user`` if its fields are compatible with each other, and otherwise raise `RegistryError`."""
    if bank := user.enrolled_by:
        if (
            user.role != Role.CUSTOMER
            or user.password_digest
            or any(account.bank != bank for account in user.accounts)
        ):
            raise RegistryError(
                f"{user.name} was enrolled by {bank}, which can log in as this user, so the user cannot have a"
                " password, another role or an account at another bank: add a separate user instead"
            )
    elif user.identity and (user.role == Role.CUSTOMER or user.password_digest):
        other = "a password" if user.password_digest else "the role customer"
        raise RegistryError(
            f"{user.name} would have both a subject and {other}, but only an operator or an auditor"
            " without a password can have an OIDC subject: remove one of the two"
        )
    if user.passkeys and user.password_digest:
        raise RegistryError(
            f"{user.name} logs in with a passkey, and therefore cannot have a password: if the user has lost all"
            " passkeys, invite the user again, or remove the passkeys when you set the password",
            reason="HAS_PASSKEY",
        )
    if user.merchant and user.role != Role.CUSTOMER:
        raise RegistryError(
            f"{user.name} would be both a merchant and an {user.role.name.lower()}, but only a customer can be a"
            " merchant: remove the user's merchant settings first, or use another user"
        )
    return user


def check_subjects(users: Iterable[User], holders: Iterable[User]) -> None:
    """Raise `RegistryError` if one of ``users`` would get a subject that belongs to a different user.

    ``holders`` lists the existing users of the same provider.
    """
    names = {other.identity.subject: other.name for other in holders if other.identity}
    for user in users:
        if user.identity and (holder := names.get(user.identity.subject, user.name)) != user.name:
            raise RegistryError(
                f"the OIDC subject given for {user.name} already belongs to {holder}: use that user instead"
            )


def add_accounts(user: User, accounts: Iterable[UserAccount], refused: Collection[str] = ()) -> User:
    """Return the user with ``accounts`` added. At the banks in ``refused``, they replace the unopened account.

    Raises `RegistryError` if the user already has an account at another of the banks, with a different opening
    balance.
    """
    for account in accounts:
        if (known := user.account_at(account.bank)) is None:
            user = replace(user, accounts=(*user.accounts, account))
        elif account.bank in refused:
            again = replace(account, iban=known.iban)
            user = replace(user, accounts=tuple(again if other is known else other for other in user.accounts))
        elif known.opening_minor != account.opening_minor:
            raise RegistryError(
                f"{user.name} already has an account at {account.bank}: to add money, make a deposit instead"
            )
    return user


def stamp(old: User | None, new: User, actor: str, now_us: int) -> User:
    """Return the record to store for a change from ``old`` to ``new``, stamped with the actor and the time.

    If the user's credentials changed, the record gets a new ``credential_digest``, which invalidates everything
    that was issued under the old digest. Any change of credentials, role or status voids an earlier activation
    link.
    """
    if old is None:
        return replace(new, changed_at_us=now_us, changed_by=actor)
    at_us = max(now_us, old.changed_at_us + 1)
    changed = {name: at_us for name in ACCESS_FIELDS if getattr(old, name) != getattr(new, name)}
    if _credentials(old) != _credentials(new) or not new.credential_digest:
        digest = sha256(f"{old.credential_digest} {at_us}".encode()).hexdigest()[:16]
        new, changed = replace(new, credential_digest=digest), changed | {"credential_digest": at_us}
    if new.activation == old.activation and changed.keys() & {"credential_digest", "passkeys", "is_disabled"}:
        new = replace(new, activation=None)
    return replace(new, changed_at_us=at_us, changed_by=actor, set_at_us={**new.set_at_us, **changed})


def _credentials(user: User) -> tuple[object, ...]:
    login = user.password_digest, user.identity, bool(user.passkeys)
    return user.role, login, user.is_enabled_or_locked, user.secured_at_us


def describe_change(old: User | None, new: User) -> str:
    """Return a human-readable description of a change to a user.

    The result is empty if only the stored declaration changed.
    """
    if old is None:
        return "enrolled" if new.enrolled_by else "created"
    if old.secured_at_us != new.secured_at_us:
        return "secured"
    if old.is_unenrolled != new.is_unenrolled:
        return "removed by the bank" if new.is_unenrolled else "enrolled again"
    if new.enrolled_by and old.identity and new.identity and is_relinked(old.identity, new.identity):
        return f"relinked by the bank, from {old.identity.claim} {old.identity.subject!r}"
    fields = {"password": "password_digest", "subject": "identity"} | {
        name: name for name in ("role", "limits", "accounts", "merchant")
    }
    changed = [name for name, attribute in fields.items() if getattr(old, attribute) != getattr(new, attribute)]
    if new.is_removed and not old.is_removed:
        return "disabled, because the user was removed from the file"
    is_same_status = (old.is_enabled, old.locked_at_us) == (new.is_enabled, new.locked_at_us)
    status = [] if is_same_status else ["enabled" if new.is_enabled else "disabled"]
    keys = *describe_passkeys(old.passkeys, new.passkeys), *describe_keys(old.api_keys, new.api_keys)
    notes = [] if new.activation in (None, old.activation) else ["activation link created"]
    if notes and new.activation and new.activation.is_mailed:
        notes = ["invitation queued for mailing"]
    if _is_promotion(old.role, new.role) and not (notes or new.password_digest or new.identity):
        notes = [f"credentials removed by the promotion (run `cluster user invite {new.name}`)"]
    if new.merchant and loses_mailed_login(old) and not (notes or new.password_digest):
        notes = [f"login from a mailed link removed (run `cluster user invite {new.name}`)"]
    if old.mail_links_off != new.mail_links_off:
        notes.append(f"mailed links turned {'off' if new.mail_links_off else 'on'}")
    return ", ".join([*status, *(f"{name} changed" for name in changed), *keys, *notes])
