"""The registry, which contains the users (with their roles, limits and accounts) and the admitted banks.

The registry is append-only. Each `RegistryChange` is recorded as an operator action in the gateway's hash chain,
and adds a new `User` record for every user that it changes. Password hashes are stored separately, so that an
audit does not need to read them. A user's record contains only a digest of the password hash.

The file users.json is only an input to the registry; see `nodes.core.users.user_plan`.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import StrEnum, auto
from hashlib import sha256

from msgspec import DecodeError, json
from msgspec.structs import replace

from nodes.core.limits import UserLimits
from nodes.core.models import Record
from nodes.core.roles import Role
from nodes.core.users.activation import Activation
from nodes.core.users.api_keys import ApiKey, KeyStatus, describe_keys
from nodes.core.users.passkeys import Passkey, describe_passkeys
from nodes.core.users.providers import DEFAULT_CLAIM, STAFF, Provider

NO_LIMITS = UserLimits()
APPLY_REASON = "cluster apply"
"""The reason that is recorded for the changes that come from cluster.yaml and users.json."""
ROLE_RANKS = Role.CUSTOMER, Role.AUDITOR, Role.OPERATOR
"""The roles, from the least to the most trusted."""
OPTIONAL_FIELDS = "is_disabled", "limits", "merchant"
ACCESS_FIELDS = (
    "role",
    "password_digest",
    "is_disabled",
    "locked_at_us",
    "limits",
    "merchant",
    "api_keys",
    "identity",
    "is_unenrolled",
    "secured_at_us",
    "passkeys",
)


class RegistryError(Exception):
    """A change conflicts with the current contents of the registry. The message gives the cause and the remedy."""

    def __init__(self, message: str, *, reason: str = "") -> None:
        super().__init__(message)
        self.reason = reason
        """A code from docs/reference/status-codes.md, by which a command can add its own advice."""


# -- records --------------------------------------------------------------------


class UserAccount(Record, frozen=True):
    """A user's account at one bank. The gateway has already asked the bank to open it, or will do so."""

    bank: str
    opening_minor: int = 0
    iban: str = ""
    opened_by: str = ""


class Merchant(Record, frozen=True):
    """The settings that allow a user to request payments as a merchant.

    Payers see ``name``, and can be redirected back only to one of the ``origins``. An origin is written as a
    browser serializes it, such as ``https://shop.example``, without a trailing slash.
    """

    name: str
    origins: tuple[str, ...] = ()
    is_cashier: bool = False
    """Whether the merchant's balance is a float for top-ups, which is not paid out with the stalls' takings."""
    float_minor: int = 0
    """The size of a cashier's float, or 0 if none is stored. Read it with `nodes.gateway.services.cash.floats`."""


class ProviderIdentity(Record, frozen=True):
    """A user's identity at the OpenID Connect `Provider` with the name ``provider``.

    The provider's name is included because two providers may share an issuer.
    """

    provider: str
    issuer: str
    subject: str
    claim: str = DEFAULT_CLAIM
    """The claim that contains ``subject``. The same value in a different claim may identify a different person."""


def identity_at(provider: Provider, subject: str) -> ProviderIdentity:
    """Return the identity of ``subject`` under the provider's current settings."""
    return ProviderIdentity(provider.name, provider.issuer, subject, provider.subject_claim)


def is_relinked(old: ProviderIdentity, new: ProviderIdentity) -> bool:
    """Return whether two identities of the same user differ in their claim or subject. The issuer is ignored."""
    return (old.claim, old.subject) != (new.claim, new.subject)


def is_same_login(old: ProviderIdentity | None, new: ProviderIdentity | None) -> bool:
    """Return whether a user's passkeys remain valid when the user's identity changes from ``old`` to ``new``."""
    return not is_relinked(old, new) if old and new else old == new


class Declaration(Record, frozen=True):
    """A user's declaration in users.json, as it was last applied."""

    role: Role
    password_digest: str
    is_disabled: bool = False
    disabled_at: str = ""
    """Unused. The field remains because the hash chain covers the records that contain it."""
    limits: UserLimits | None = None
    is_removed: bool = False
    merchant: Merchant | None = None
    omitted: tuple[str, ...] = ()


class Task(StrEnum):
    """A kind of request about a user that takes several steps, and can therefore be interrupted."""

    REPLACE_LOGIN = auto()
    ADD_CASHIER = auto()
    OFFBOARD = auto()


class Fingerprint(Record, frozen=True):
    """Identifies a request by a hash of its idempotency key, and an HMAC of its content under that key.

    The key itself is not stored, so the HMAC does not help anyone to guess a display name that was erased.
    """

    key: str
    request: str
    is_partial: bool = False
    """Whether steps of the request are left, because it waits for a second approver or is an unfinished task."""
    task: Task | None = None


class User(Record, frozen=True):
    """A user's record as of one change to the registry.

    A user who is not enabled cannot log in, but keeps their accounts.
    """

    name: str
    role: Role
    password_digest: str
    credential_digest: str
    """A value that changes whenever the user's password, role or status changes, and never repeats.

    When it changes, the user's sessions, API keys and webhook grants become invalid. A `lock` does not change it.
    """
    credential_version: int = 0
    """Unused. The field remains because the hash chain covers the records that contain it."""
    is_disabled: bool = False
    limits: UserLimits | None = None
    accounts: tuple[UserAccount, ...] = ()
    declared: Declaration | None = None
    changed_at_us: int = 0
    """When the user was last changed. It increases with every change, even if the clock is set back."""
    changed_by: str = ""
    set_at_us: Mapping[str, int] = {}
    """When each of `ACCESS_FIELDS` and ``credential_digest`` last changed.

    Fields that never changed are omitted.
    """
    fingerprint: Fingerprint | None = None
    """Identifies the last request with which an operator changed the user, if it had an idempotency key."""
    merchant: Merchant | None = None
    api_keys: tuple[ApiKey, ...] = ()
    identity: ProviderIdentity | None = None
    """The user's identity at an OpenID Connect provider, which replaces a password."""
    is_unenrolled: bool = False
    """Whether the bank that enrolled the user has removed them (`nodes.core.users.enrolment`)."""
    secured_at_us: int = 0
    """When an operator last secured the user (see `secure`), or 0 if that never happened.

    A webhook endpoint that was created before this time cannot be confirmed.
    """
    locked_at_us: int = 0
    """When the user was last disabled by `lock`, or 0 if the user's status has been set in another way since."""
    passkeys: tuple[Passkey, ...] = ()
    """The user's passkeys, oldest first. They replace a password. With an ``identity``, they cannot log in."""
    activation: Activation | None = None
    """The user's unused activation link, which may have expired."""
    unpaid_withdrawals: tuple[str, ...] = ()
    """The row IDs of the withdrawals for which release 3.1 had not paid a leaver. Nothing changes them any more.

    Each one that has committed becomes a payout, which alone says whether it is still owed.
    """
    mail_links_off: bool = False
    """Whether mailed links (`nodes.core.users.mail`) are off, because the user was secured."""
    mail_reset_at_us: int = 0
    """When the user last used a mailed link, or 0. It voids her earlier IBAN, and holds payouts for a while."""

    @property
    def enrolled_by(self) -> str:
        """The bank that enrolled the user, or an empty string if no bank did.

        An enrolled user can have an account only at that bank.
        """
        return self.identity.provider if self.identity and self.identity.provider != STAFF else ""

    @property
    def is_removed(self) -> bool:
        """Whether the user was removed from users.json."""
        return self.declared is not None and self.declared.is_removed

    @property
    def is_enabled(self) -> bool:
        """Whether the user may log in."""
        return not (self.is_disabled or self.is_removed or self.is_unenrolled)

    @property
    def is_enabled_or_locked(self) -> bool:
        """Whether nothing other than a `lock` prevents the user from logging in."""
        return not ((self.is_disabled and not self.locked_at_us) or self.is_removed or self.is_unenrolled)

    def status_of(self, key: ApiKey, now_us: int) -> KeyStatus:
        """Return the status of one of the user's API keys. An active key works only if the user `is_enabled`."""
        return key.status(self.credential_digest if self.is_enabled_or_locked else "", now_us)

    def account_at(self, bank: str) -> UserAccount | None:
        """Return the user's account at ``bank``, or None."""
        return next((account for account in self.accounts if account.bank == bank), None)


class Bank(Record, frozen=True):
    """A bank that the gateway admits to the cluster.

    ``addresses`` is a comma-separated list of the addresses at which the gateway may connect to the bank, as
    defined in admin.proto.
    """

    name: str
    addresses: str = ""
    net_debit_cap_minor: int | None = None
    bic: str = ""
    iban: str = ""
    """The IBAN of the real account that holds the money of this bank's customers, and receives their top-ups."""
    account_holder: str = ""
    """The name in which the real account is held."""
    top_up_text: str = ""
    """The operator's own explanation of how to top up."""
    pain_version: str = "09"
    """The version of pain.001 in which the real bank accepts payout files."""
    payouts_per_run: int = 1000
    """The most transfers that the real bank accepts in one payout file."""
    reads_memos: bool = False
    """Whether the bank may read the memos of its own transactions."""


class RegistryChange(Record, frozen=True):
    """A change to the registry, including who made it and why. ``entry`` is the number of its chain entry."""

    entry: int
    actor: str
    reason: str
    at_us: int
    users_digest: str = ""
    """The result of `digest_users` for the user records that this change adds."""
    banks: tuple[Bank, ...] | None = None
    """The complete new list of admitted banks, or None if the list is unchanged."""
    currency: str = ""
    """The currency of all amounts in the registry. It is set together with ``banks``."""
    providers: tuple[Provider, ...] = ()
    """The complete new list of OpenID Connect providers. It is set together with ``banks``."""
    second_approver: bool = False
    """Whether operators at the console need a second approver from now on. It is set together with ``banks``."""
    retired: tuple[str, ...] = ()
    """The names of all banks that have left the cluster for good. It is set together with ``banks``."""
    trusts_addresses: bool = False
    """Whether the administrator has made the members' addresses credentials. It is set together with ``banks``."""

    @property
    def action(self) -> str:
        """The change as one line of JSON, which the gateway's hash chain records as an operator action."""
        return json.encode(self).decode()


class UserRow(Record, frozen=True):
    """A stored `User` record as JSON, with the number of the chain entry of the change that added it."""

    name: str
    entry: int
    record: str

    @property
    def user(self) -> User:
        """The decoded record. Raises `msgspec.DecodeError` if the JSON is damaged."""
        return _decode_user(self.record)


class StoredPassword(Record, frozen=True):
    """The hash of a user's password."""

    password_hash: str
    replaced_hash: str = ""
    """Unused. The field remains because the rows of release 2.0 have it."""


_decode_user = json.Decoder(User).decode


def user_rows(users: Iterable[User], entry: int) -> list[UserRow]:
    """Encode user records as rows that belong to the change with the chain entry ``entry``."""
    return [UserRow(user.name, entry, json.encode(user).decode()) for user in users]


def digest_users(rows: Iterable[UserRow]) -> str:
    """Return a hash of the rows of one change, regardless of their order. It is empty if there are no rows."""
    pairs = sorted((row.name, row.record) for row in rows)
    return sha256(json.encode(pairs)).hexdigest() if pairs else ""


def digest_password(password_hash: str) -> str:
    """Return a digest that identifies a password hash.

    The digest does not reveal the hash's salt, so it does not help an attacker to guess the password.
    """
    return sha256(password_hash.encode()).hexdigest()[:32]


def current_users(rows: Iterable[UserRow]) -> Iterator[User]:
    """Yield the newest record of each user. Raises `msgspec.DecodeError` if a record is damaged."""
    newest: dict[str, UserRow] = {}
    for row in rows:
        if row.name not in newest or newest[row.name].entry < row.entry:
            newest[row.name] = row
    return (row.user for row in newest.values())


def decode_changes(texts: Iterable[str]) -> tuple[list[RegistryChange], list[str]]:
    """Decode registry changes from the text of their operator actions.

    Return the changes, and an error message for each text that is damaged.
    """
    changes, errors = [], []
    for text in texts:
        try:
            changes.append(json.decode(text, type=RegistryChange))
        except DecodeError as error:
            errors.append(f"a stored change to the registry cannot be read: {error}")
    return changes, errors


def retired_banks(changes: Iterable[RegistryChange]) -> set[str]:
    """Return the names of the banks that any of the changes lists as retired."""
    return {bank for change in changes for bank in change.retired}


def check_users(changes: Iterable[RegistryChange], rows: Iterable[UserRow]) -> Iterator[str]:
    """Yield an error message wherever the stored user records do not match the digests in the hash chain."""
    by_entry: dict[int, list[UserRow]] = {}
    for row in rows:
        by_entry.setdefault(row.entry, []).append(row)
    for change in changes:
        if digest_users(by_entry.pop(change.entry, ())) != change.users_digest:
            yield f"the user records from a change by {change.actor} were altered (chain entry {change.entry})"
    for unchained in by_entry.values():
        yield f"a record of the user {unchained[0].name} is not covered by the hash chain"


# -- changes --------------------------------------------------------------------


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


def retire_bank(settings: RegistryChange, bank: str) -> RegistryChange:
    """Return ``settings`` with ``bank`` retired, and without the bank's login provider."""
    return replace(
        settings,
        banks=tuple(other for other in settings.banks or () if other.name != bank),
        providers=tuple(provider for provider in settings.providers if provider.name != bank),
        retired=(*settings.retired, bank),
    )


def describe_banks(old: Mapping[str, Bank], new: Mapping[str, Bank]) -> dict[str, str]:
    """Return a human-readable description of the change to each bank that was admitted, removed or modified."""
    labels = {"addresses": "address", "net_debit_cap_minor": "net debit cap", "bic": "BIC", "iban": "IBAN"}
    labels |= {"top_up_text": "top-up text", "pain_version": "version of pain.001"}
    labels |= {"reads_memos": "access to memos"}
    descriptions = dict.fromkeys(old.keys() - new.keys(), "removed") | dict.fromkeys(
        new.keys() - old.keys(), "admitted"
    )
    for name in old.keys() & new.keys():
        if changed := [
            labels.get(attribute, attribute.replace("_", " "))
            for attribute in Bank.__struct_fields__
            if getattr(old[name], attribute) != getattr(new[name], attribute)
        ]:
            descriptions[name] = ", ".join(f"{text} changed" for text in changed)
    return dict(sorted(descriptions.items()))


def describe_providers(old: Mapping[str, Provider], new: Mapping[str, Provider]) -> dict[str, str]:
    """Return a human-readable description of the change to each provider that was added, removed or modified."""
    return {
        name: f"login provider {'removed' if name not in new else 'changed' if name in old else 'added'}"
        for name in sorted(old.keys() | new.keys())
        if old.get(name) != new.get(name)
    }
