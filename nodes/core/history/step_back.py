"""The rule for going back in time.

Nothing that was granted later survives, and everything that was withdrawn later stays withdrawn.

Each function takes a record as it was at the chosen time (``then``) and at the end of the discarded history
(``now``), and returns a record that allows only what both of them allow. Either record may be a thief's work, so
neither is preferred. A password that was changed in between is therefore lost in both versions.
"""

import math
from collections.abc import Callable, Iterator, Mapping
from enum import StrEnum, auto
from typing import Any

from msgspec.structs import replace

from nodes.core.limits import UserLimits
from nodes.core.roles import Role, Scope
from nodes.core.users.activation import Activation
from nodes.core.users.api_keys import ApiKey, KeyStatus
from nodes.core.users.changes import lock
from nodes.core.users.passkeys import Passkey
from nodes.core.users.registry import NO_LIMITS, ROLE_RANKS, Declaration, Merchant, User, UserAccount
from nodes.core.users.registry_log import RegistryChange


class Repair(StrEnum):
    """Something that a user had at one of the two times, lacks after going back, and may need again."""

    LOGIN = auto()
    LOGIN_REMOVED = auto()
    PASSKEY = auto()
    API_KEY = auto()
    TILL = auto()
    ROLE = auto()
    LIMITS = auto()
    MERCHANT = auto()
    ENROLMENT = auto()
    IBAN = auto()
    DISPLAY_NAME = auto()
    CONTACT = auto()
    MANDATE = auto()
    WEBHOOK_DELETED = auto()
    WEBHOOK_SUSPENDED = auto()
    ACCOUNT_REMOVED = auto()
    ACCOUNT_FROZEN = auto()
    ACCOUNT_CLOSED = auto()
    LEAVER_PAID = auto()
    PAYOUT_DESTINATION = auto()


# -- users ----------------------------------------------------------------------


def _lower(*limits: int | None) -> int | None:
    return min((limit for limit in limits if limit is not None), default=None)


def _limits(then: User, now: User, defaults: UserLimits) -> UserLimits | None:
    # A user's own limit is a grant if it exceeds the default, so compare the limits that were in force.
    def choose_lower(name: str) -> int | None:
        def in_force(own: UserLimits) -> float:
            limit_minor = getattr(defaults.overridden_by(own), name)
            return math.inf if limit_minor is None else limit_minor

        lower_minor: int | None = getattr(min(first, last, key=in_force), name)
        return lower_minor

    first, last = then.limits or NO_LIMITS, now.limits or NO_LIMITS
    lower = UserLimits(*map(choose_lower, first.__struct_fields__))
    if lower == NO_LIMITS != first:
        return None
    return then.limits if lower == first else lower


def _accounts(then: User, now: User) -> tuple[UserAccount, ...]:
    return tuple(
        replace(
            account,
            opening_minor=min(account.opening_minor, later.opening_minor),
            iban=account.iban if account.iban == later.iban else "",
        )
        for account in then.accounts
        if (later := now.account_at(account.bank))
    )


def _merchant(then: User, now: User) -> Merchant | None:
    # Payers trust a merchant's name, so the name is a grant like an origin.
    if not (then.merchant and now.merchant and then.merchant.name == now.merchant.name):
        return None
    origins = tuple(origin for origin in then.merchant.origins if origin in now.merchant.origins)
    return replace(then.merchant, origins=origins)


def _mail_links_off(then: User, now: User) -> bool:
    # A stall that loses its registration keeps its takings, which its mailbox could not reach at either time.
    return then.mail_links_off or now.mail_links_off or bool(then.merchant and not _merchant(then, now))


def _api_keys(then: User, now: User) -> tuple[ApiKey, ...]:
    # Only its revocation ever changes a key.
    later = {key.digest: key for key in now.api_keys}
    return tuple(later[key.digest] for key in then.api_keys if key.digest in later)


def _passkeys(then: User, now: User) -> tuple[Passkey, ...]:
    # A passkey that only confirmed a provider's login must not become a login when that provider is unlinked.
    later = {passkey.id for passkey in now.passkeys} if then.identity == now.identity else ()
    return tuple(passkey for passkey in then.passkeys if passkey.id in later)


def _locked_at_us(then: User, now: User) -> int:
    # A user who was disabled for good at either time is not merely locked.
    return min((user.locked_at_us for user in (then, now) if user.is_disabled), default=0)


def _declared(then: User, now: User) -> Declaration | None:
    # A later declaration may be forged so that the next `cluster apply` takes the real file for an edit.
    return replace(then.declared, is_removed=then.is_removed or now.is_removed) if then.declared else None


def _if_unchanged(name: str) -> Callable[[User, User], Any]:
    return lambda then, now: getattr(then, name) if getattr(then, name) == getattr(now, name) else ""


def _as_then(name: str) -> Callable[[User, User], Any]:
    return lambda then, _: getattr(then, name)


_USER_RULES: Mapping[str, Callable[[User, User], Any]] = {
    "role": lambda then, now: min(then.role, now.role, key=ROLE_RANKS.index),
    "password_digest": _if_unchanged("password_digest"),
    # `stamp` replaces an empty digest with a new one, which invalidates the API keys and the webhook grants.
    "credential_digest": _if_unchanged("credential_digest"),
    "passkeys": _passkeys,
    "api_keys": _api_keys,
    # A link is void after every recovery (`nodes.recovery.access`), but still shows whom to invite again.
    "activation": _as_then("activation"),
    # An enrolled user always has an identity, and is shut out instead until the bank enrols the user again.
    "identity": lambda then, now: then.identity if then.enrolled_by or then.identity == now.identity else None,
    "is_unenrolled": lambda then, now: (
        then.is_unenrolled or now.is_unenrolled or bool(then.enrolled_by and then.identity != now.identity)
    ),
    "is_disabled": lambda then, now: then.is_disabled or now.is_disabled or (now.is_removed and not then.declared),
    "locked_at_us": _locked_at_us,
    "secured_at_us": lambda then, now: max(then.secured_at_us, now.secured_at_us),
    "mail_links_off": _mail_links_off,
    "mail_reset_at_us": lambda then, now: max(then.mail_reset_at_us, now.mail_reset_at_us),
    "declared": _declared,
    "accounts": _accounts,
    "merchant": _merchant,
    "unpaid_withdrawals": _as_then("unpaid_withdrawals"),  # A thief may have recorded them as paid.
    # These fields allow nothing.
    **{
        name: _as_then(name)
        for name in ("name", "credential_version", "changed_at_us", "changed_by", "set_at_us", "fingerprint")
    },
}
"""How each field of `User` except ``limits`` goes back. A field that is missing makes every step back fail."""


def take_user_back(then: User, now: User, now_us: int, default_limits: UserLimits) -> User:
    """Return the record of a user after going back. If it differs from ``then``, pass it to `stamp`."""
    fields = {name: _USER_RULES[name](then, now) for name in User.__struct_fields__ if name != "limits"}
    user = User(**fields, limits=_limits(then, now, default_limits))
    if then.role != now.role and user.is_enabled:  # Each role can do something that the other roles cannot.
        user = lock(user, now_us)
    if not _has_login(user) and (_has_login(now) or now.activation) and then != now:
        user = replace(user, activation=Activation("", now_us))  # `cluster user import --renew` replaces it.
    return user


def reserve_name(now: User, declared: Declaration | None, now_us: int, default_limits: UserLimits) -> User:
    """Return a record without any access for a user who was added later, and whom users.json would add again.

    Without such a record, the next start would give the user the file's role and password.
    """
    blank = User(now.name, Role.CUSTOMER, "", "", declared=declared)
    return take_user_back(blank, now, now_us, default_limits)


def _has_login(user: User) -> bool:
    return bool(user.password_digest or user.passkeys or user.identity)


def list_repairs(then: User, now: User, kept: User, now_us: int) -> Iterator[Repair]:
    """Yield what ``kept``, which is the stamped result of going back, lacks.

    A passkey or a key that was given up later needs no repair. Any other change may have been a thief's.
    """
    if not _has_login(kept) and (_has_login(then) or _has_login(now)):
        yield Repair.LOGIN if kept.activation else Repair.LOGIN_REMOVED
    elif {passkey.id for passkey in now.passkeys} != {passkey.id for passkey in kept.passkeys}:
        yield Repair.PASSKEY
    for key in now.api_keys:
        is_kept = key in kept.api_keys and kept.status_of(key, now_us) is KeyStatus.ACTIVE
        if now.status_of(key, now_us) is KeyStatus.ACTIVE and not is_kept:
            yield Repair.TILL if {Scope.TILL, Scope.PAIRING} & {*key.scopes} else Repair.API_KEY
    differences = {
        Repair.ROLE: then.role != now.role,
        Repair.LIMITS: (then.limits or NO_LIMITS) != (now.limits or NO_LIMITS),
        Repair.LEAVER_PAID: not set(then.unpaid_withdrawals) <= set(now.unpaid_withdrawals),
        Repair.MERCHANT: then.merchant != now.merchant,
        Repair.ENROLMENT: kept.is_unenrolled and not (then.is_unenrolled and now.is_unenrolled),
        Repair.IBAN: len({frozenset(account.iban for account in user.accounts) - {""} for user in (then, now)})
        > 1,
    }
    yield from (repair for repair, differs in differences.items() if differs)


# -- the settings from cluster.yaml ---------------------------------------------


def take_settings_back(then: RegistryChange, now: RegistryChange) -> RegistryChange:
    """Return the banks, the login providers and the safeguards after going back. A retired bank stays retired."""
    current = {bank.name: bank for bank in now.banks or ()}
    return replace(
        then,
        banks=tuple(
            replace(
                bank,
                net_debit_cap_minor=_lower(bank.net_debit_cap_minor, current[bank.name].net_debit_cap_minor),
                reads_memos=bank.reads_memos and current[bank.name].reads_memos,
            )
            for bank in then.banks or ()
            if bank.name in current
        ),
        providers=tuple(provider for provider in then.providers if provider in now.providers),
        second_approver=then.second_approver or now.second_approver,
        retired=now.retired,
        trusts_addresses=then.trusts_addresses and now.trusts_addresses,
    )
