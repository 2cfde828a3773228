"""The record of the user alice, before and after she adds her passkeys."""

from msgspec.structs import replace

from nodes.core.roles import Role
from nodes.core.users.changes import DeclaredUser, check_user, declaration_of, new_user, stamp
from nodes.core.users.passkeys import Passkey


def declared(password_hash="hash", role=Role.CUSTOMER):
    return DeclaredUser("alice", role, password_hash)


def created(at_us):
    return stamp(
        None, replace(new_user(declared(), "hash", "priya"), declared=declaration_of(declared())), "", at_us
    )


def changed(user, at_us, **fields):
    return stamp(user, check_user(replace(user, **fields)), "priya", at_us)


def added(user, name, at_us):
    passkey = Passkey(name.encode(), "pay.example", name, at_us)
    return changed(user, at_us, passkeys=(*user.passkeys, passkey), password_digest="")


WITH_PASSWORD = created(10)
WITH_PHONE = added(WITH_PASSWORD, "phone", 20)
WITH_BOTH = added(WITH_PHONE, "key", 30)
