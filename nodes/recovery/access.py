"""Repeats the changes of users that an old copy of the gateway's database lacks, so that no credential returns.

The audit logs have each user's record, but no password hash. A user whose password was changed since the copy
therefore has none that works, unless the replaced database or users.json still has the hash.
"""

import time
from collections.abc import Iterable, Mapping
from itertools import chain

from msgspec import Struct
from msgspec.structs import replace

from nodes.core.hash_chain import HashChain
from nodes.core.records import RegistryRecords
from nodes.core.registry import (
    RegistryChange,
    StoredPassword,
    User,
    current_users,
    declare_as,
    digest_password,
    reconcile,
)
from nodes.recovery.logs import GatewayLogs
from nodes.storage.copy import pages
from nodes.storage.interface import GatewayChanges, GatewayStore
from nodes.storage.registry import USERS_NOTE, RegistryWrites
from nodes.storage.registry_change import store_registry_change

_NOTHING = RegistryRecords()


class RestoredAccess(Struct):
    """How many users were ``changed``, and who among them is enabled but has no password that works.

    Each of the ``gaps`` is a period without records, in microseconds since 1970. The last ends with 0.
    """

    changed: int
    without_password: list[str]
    gaps: list[tuple[int, int]]


class _Owners:
    """Merges the records of each name. It has two owners if one got it while the gateway had lost the other."""

    def __init__(self) -> None:
        self.records: dict[str, dict[str, User]] = {}
        """By name, and then by `User.enrolled_by`."""
        self._since_us: dict[tuple[str, str], int] = {}

    def note(self, user: User) -> None:
        key = user.name, user.enrolled_by
        self._since_us[key] = min(self._since_us.get(key, user.changed_at_us), user.changed_at_us)

    def add(self, user: User) -> None:
        owners, bank = self.records.setdefault(user.name, {}), user.enrolled_by
        owners[bank] = reconcile(owners[bank], user) if bank in owners else user
        self.note(user)

    def first_owner(self, name: str, known: User | None) -> User:
        """Return the owner with the oldest record. Its newest record may be younger than all of the other's."""
        owners = dict(self.records[name])
        if known:
            bank = known.enrolled_by
            owners[bank] = reconcile(known, owners[bank]) if bank in owners else known
            self.note(known)
        return owners[min(owners, key=lambda bank: self._since_us[name, bank])]


async def restore_access(
    store: GatewayStore,
    logs: GatewayLogs,
    actor: str,
    copied_at_us: int,
    replaced: RegistryRecords = _NOTHING,
    *,
    has_old_file: bool = False,
) -> RestoredAccess:
    """Bring the users in ``store``, a copy as of ``copied_at_us``, up to date with the logs and ``replaced``.

    ``has_old_file`` means that users.json is as old as the copy.
    """
    later = _Owners()
    for row in replaced.users:
        later.note(row.user)
    for user in chain(current_users(replaced.users), logs.users()):
        later.add(user)
    result = RestoredAccess(0, [], _find_gaps(logs, copied_at_us, replaced))
    hash_chain, change = (
        HashChain(await store.chain_head()),
        RegistryChange(0, actor, "restored", time.time_ns() // 1000),
    )
    for names in pages(sorted(later.records)):
        known, stored = await store.registry.load_users(names), await store.registry.load_passwords(names)
        merged = [later.first_owner(name, known.get(name)) for name in names]
        if has_old_file:
            merged = [
                declare_as(user, known[user.name].declared) if user.name in known else user for user in merged
            ]
        if users := [user for user in merged if user != known.get(user.name)]:
            passwords = _find_passwords(users, stored, replaced.passwords)
            await store_registry_change(store, hash_chain, change, users, passwords)
            await _forget_displaced(store, [(known[each.name], each) for each in users if each.name in known])
            result.changed += len(users)
            result.without_password += [
                user.name
                for user in users
                if user.is_enabled
                and not user.identity
                and user.name not in passwords
                and not (user.declared and user.declared.password_digest == user.password_digest)
            ]
    # Under release 1.0 there are no users, but chosen passwords.
    for page in pages(each for each in replaced.passwords.items() if each[0] not in later.records):
        await store.commit(GatewayChanges(registry=RegistryWrites(passwords=dict(page))))
    await store.commit(GatewayChanges(registry=RegistryWrites(notes={USERS_NOTE: ""})))
    return result


async def _forget_displaced(store: GatewayStore, pairs: Iterable[tuple[User, User]]) -> None:
    """Remove from the indexes what belonged to a user whose name has gone back to its first owner."""
    for old, new in pairs:
        if old.enrolled_by != new.enrolled_by:
            dropped = [(old.name, each.bank) for each in old.accounts if not new.account_at(each.bank)]
            writes = RegistryWrites(opened=dropped, without_identity=[] if new.identity else [new.name])
            await store.commit(GatewayChanges(registry=writes))


def _find_passwords(users: Iterable[User], *sources: Mapping[str, StoredPassword]) -> dict[str, StoredPassword]:
    return {
        user.name: replace(found, replaced_hash="")
        for user in users
        for source in sources
        if (found := source.get(user.name)) and digest_password(found.password_hash) == user.password_digest
    }


def _find_gaps(logs: GatewayLogs, copied_at_us: int, replaced: RegistryRecords) -> list[tuple[int, int]]:
    """Count ``replaced`` only from its first change on: it may have been created after the loss."""
    first_change_us = min((change.at_us for change in replaced.changes), default=0)
    gaps, known_until_us = [], copied_at_us
    for first_us, last_us in sorted([(first_change_us, replaced.changed_at_us), logs.audit_period() or (0, 0)]):
        if first_us > known_until_us:
            gaps.append((known_until_us, first_us))
        known_until_us = max(known_until_us, last_us)
    return [*gaps, (known_until_us, 0)]
