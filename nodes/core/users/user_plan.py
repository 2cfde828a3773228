"""What an entry of users.json does to the registry, which is the only home of a user.

`plan_additions` is what `cluster up` does: it adds the users and accounts that the registry has never had.
`plan_overwrite` is what `cluster apply` does: it writes every field that the entry declares, and leaves the
omitted fields alone. `User.declared` supplies no values. It only tells an edit of the file from a change at the
gateway, so that `is_unapplied` can report the first, and a plan can warn before it undoes the second. A password
is written only once for each edit, because the user may have replaced it after a theft.
"""

from collections.abc import Collection
from hashlib import sha256

from msgspec.structs import replace

from interbank.money import format_amount
from nodes.core.limits import UserLimits
from nodes.core.roles import Role
from nodes.core.users.changes import (
    DeclaredUser,
    check_user,
    declaration_of,
    describe_change,
    import_user,
    remove,
    set_merchant,
    set_role,
)
from nodes.core.users.merchants import keep_float
from nodes.core.users.registry import Declaration, Merchant, RegistryError, User, UserAccount

_LABELS = {
    "role": "role",
    "password_digest": "password",
    "is_disabled": "status",
    "limits": "limits",
    "merchant": "merchant",
}
"""The fields that `User` and `Declaration` share, and what an operator calls them."""


def plan_additions(user: User | None, entry: DeclaredUser, actor: str) -> User:
    """Return a new user, or ``user`` with the accounts that she has never had.

    A user who is not from the file may be another person with the same name, and therefore gets no account.
    """
    if user is None:
        return import_user(entry, actor)
    if user.declared is None or user.is_removed:
        return user
    added = (each for each in import_user(entry, actor).accounts if not user.account_at(each.bank))
    return replace(user, accounts=(*user.accounts, *added))


def is_funded(user: User | None, added: User) -> bool:
    """Return whether ``added``, the result of `plan_additions`, has a new account with an opening balance."""
    return any(
        account.opening_minor and not (user and user.account_at(account.bank)) for account in added.accounts
    )


def is_dropped(user: User, entry: DeclaredUser | None, added: User) -> bool:
    """Return whether the file has lost one of its users, or has moved her opening balance to another bank."""
    if entry is None:
        return user.declared is not None and not user.is_removed
    omitted = [account for account in user.accounts if account.bank not in entry.accounts]
    return is_funded(user, added) and any(account.opening_minor for account in omitted)


def plan_overwrite(user: User, entry: DeclaredUser, pending: Collection[str], actor: str, currency: str) -> User:
    """Return ``user`` with every field that ``entry`` declares.

    ``pending`` lists the banks that have not yet opened the user's account. Raises `RegistryError` if the entry
    conflicts with the registry.
    """
    declared, edited = _next_declaration(user, entry), _edited_fields(user, entry)
    if user.declared is None and not (entry.password_hash and declared.password_digest == user.password_digest):
        raise RegistryError(
            f"{user.name} already exists, and is not from this file: remove the entry, or choose another name"
        )
    is_same_person = entry.password_hash and (
        "password_digest" not in edited or declared.password_digest == user.password_digest
    )
    if user.is_removed and not is_same_person:
        raise RegistryError(
            f"{user.name} is the name of a user who was removed from this file, and a new user with that name"
            " would inherit the old accounts: choose another name, or restore the entry with its previous"
            f" password hash. If it had none, delete the entry and run `cluster user enable {user.name}`"
        )
    written = _LABELS.keys() - {"password_digest", *entry.omitted}
    # Deleting a key is an edit, which clears its value. A first entry has deleted nothing.
    written |= edited if user.declared else edited - {*entry.omitted}
    values = {name: getattr(declared, name) for name in written}
    new = set_role(user, values.pop("role", user.role))
    new = set_merchant(new, keep_float(user.merchant, values.pop("merchant", user.merchant)))
    # A passkey has replaced the password, and what `set_role` or `set_merchant` has removed must not return.
    if new.passkeys or declared.password_digest in ("", user.password_digest):
        values.pop("password_digest", None)
    if "is_disabled" in values:
        values["locked_at_us"] = 0
    new = check_user(replace(new, accounts=_write_accounts(user, entry, pending, actor, currency), **values))
    has_new_key = user.declared and not {*user.declared.omitted} <= {*entry.omitted}
    return replace(new, declared=declared) if edited or has_new_key or user.is_removed else new


def _write_accounts(
    user: User, entry: DeclaredUser, pending: Collection[str], actor: str, currency: str
) -> tuple[UserAccount, ...]:
    """Keep an account that the entry omits, because only a transaction can close an account."""
    accounts = {account.bank: account for account in user.accounts}
    for bank, opening_minor in entry.accounts.items():
        known = accounts.get(bank)
        if known and known.opening_minor == opening_minor:
            continue
        if known and bank not in pending:
            opened, listed = (format_amount(minor, currency) for minor in (known.opening_minor, opening_minor))
            raise RegistryError(
                f"{user.name}@{bank} was opened with {opened} {currency}, but the file has {listed}: editing the"
                " opening balance in `accounts` does not move money, so change it back and use"
                " `cluster account deposit` or `cluster account withdraw`"
            )
        accounts[bank] = UserAccount(bank, opening_minor, opened_by=actor)
    return tuple(replace(account, iban=entry.ibans.get(bank, "")) for bank, account in accounts.items())


def _next_declaration(user: User, entry: DeclaredUser) -> Declaration:
    """Remember the last hash while the entry has none, so that an older copy of the file is no edit."""
    declared = declaration_of(entry)
    if user.declared and not entry.password_hash:
        return replace(declared, password_digest=user.declared.password_digest)
    return declared


def _edited_fields(user: User, entry: DeclaredUser) -> set[str]:
    """Return the fields in which ``entry`` differs from the entry that was last written to ``user``."""
    if user.declared is None:
        return set(_LABELS)
    return _differences(user.declared, _next_declaration(user, entry))


def _differences(one: object, other: object) -> set[str]:
    return {name for name in _LABELS if getattr(one, name) != getattr(other, name)}


def is_unapplied(user: User, entry: DeclaredUser | None, currency: str) -> bool:
    """Return whether a user's entry was edited or deleted, and the registry does not yet agree with the edit."""
    if entry is None:
        return user.is_enabled_or_locked and remove(user) != user
    try:
        new = plan_overwrite(user, entry, (), "", currency)
    except RegistryError:
        return True
    # A key that was added with an empty value, such as `"disabled": false`, is an edit too.
    edited = _edited_fields(user, entry).union(user.declared.omitted if user.declared else ())
    return (
        user.is_removed
        or bool(_differences(user, new) & edited)
        or any(user.account_at(bank) != new.account_at(bank) for bank in entry.accounts)
    )


def list_reversals(old: User, new: User, earlier_passwords: Collection[str]) -> list[str]:
    """Return a warning for each way in which a change restores access, or undoes a change made at the gateway.

    ``earlier_passwords`` are the digests of all the passwords that the user has had.
    """
    changed, warnings = _differences(old, new) - {"is_disabled"}, []
    if new.is_enabled and not old.is_enabled:
        warnings.append("enables a user who is locked or disabled")
    if "password_digest" in changed and new.password_digest and new.password_digest in earlier_passwords:
        changed.remove("password_digest")
        warnings.append("gives back an old password, which may have been stolen")
    declared = old.declared and replace(old.declared, merchant=keep_float(old.merchant, old.declared.merchant))
    undone = changed & _differences(old, declared) if declared else changed
    return warnings + [f"undoes a change of the {_LABELS[name]} made at the gateway" for name in sorted(undone)]


def list_values(old: User | None, new: User, currency: str) -> list[str]:
    """Return a line with the old and the new value of each changed field, except the password and the status."""

    def amount(minor: int | None) -> str:
        return "the default" if minor is None else format_amount(minor, currency)

    def show(value: object) -> str:
        match value:
            case Role():
                return value.name.lower()
            case UserLimits():
                return f"{amount(value.per_payment_minor)} per payment, {amount(value.per_day_minor)} per day"
            case Merchant():
                size = f" with a float of {amount(value.float_minor)}" if value.float_minor else ""
                return " ".join([value.name, *value.origins]) + (f" (cashier{size})" if value.is_cashier else "")
            case UserAccount():
                return f"opening balance {amount(value.opening_minor)} {value.iban}".rstrip()
        return "none"

    if old is None:
        return [f"role: {show(new.role)}", *(f"account at {each.bank}: {show(each)}" for each in new.accounts)]
    pairs = {name: (getattr(old, name), getattr(new, name)) for name in ("role", "limits", "merchant")}
    pairs |= {f"account at {each.bank}": (old.account_at(each.bank), each) for each in new.accounts}
    return [f"{name}: {show(was)} -> {show(now)}" for name, (was, now) in pairs.items() if was != now]


def identify_change(old: User | None, new: User) -> str:
    """Return an ID for a planned change, which no longer matches once anybody has changed the user."""
    return sha256(f"{new.name} {old and old.changed_at_us} {describe_change(old, new)}".encode()).hexdigest()[:16]
