"""The registry's records of the users, with their roles, limits and accounts.

The registry is append-only. Each change (`nodes.core.users.registry_log`) is recorded as an operator action in the
gateway's hash chain, and adds a new `User` record for every user that it changes. Password hashes are stored
separately, so that an audit does not need to read them. A user's record contains only a digest of the hash.

The file users.json is only an input to the registry; see `nodes.core.users.user_plan`.
"""

from collections.abc import Mapping
from enum import StrEnum, auto
from hashlib import sha256

from nodes.core.limits import UserLimits
from nodes.core.models import Record
from nodes.core.roles import Role
from nodes.core.users.activation import Activation
from nodes.core.users.api_keys import ApiKey, KeyStatus
from nodes.core.users.passkeys import Passkey
from nodes.core.users.providers import DEFAULT_CLAIM, STAFF, Provider

NO_LIMITS = UserLimits()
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


class StoredPassword(Record, frozen=True):
    """The hash of a user's password."""

    password_hash: str
    replaced_hash: str = ""
    """Unused. The field remains because the rows of release 2.0 have it."""


def digest_password(password_hash: str) -> str:
    """Return a digest that identifies a password hash.

    The digest does not reveal the hash's salt, so it does not help an attacker to guess the password.
    """
    return sha256(password_hash.encode()).hexdigest()[:32]
