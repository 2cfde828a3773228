"""Records a change of the registry in the gateway's hash chain, for the running gateway and for a recovery."""

from collections.abc import Collection, Mapping, Sequence
from types import MappingProxyType

from msgspec.structs import replace

from nodes.core.display_names import DisplayName, has_left
from nodes.core.hash_chain import HashChain
from nodes.core.records import RECORDS_PAGE
from nodes.core.registry import RegistryChange, StoredPassword, User, digest_users, user_rows
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.interface import GatewayStore
from nodes.storage.registry_tables import RegistryWrites


async def store_registry_change(
    store: GatewayStore,
    chain: HashChain,
    change: RegistryChange,
    users: Sequence[User] = (),
    passwords: Mapping[str, StoredPassword] = MappingProxyType({}),
    *,
    display_names: Sequence[DisplayName] = (),
) -> None:
    """Record a registry change in the next chain entry. The value of ``change.entry`` is ignored."""
    rows = user_rows(users, chain.head.number + 1)
    change = replace(change, entry=chain.head.number + 1, users_digest=digest_users(rows))
    chain.append([], change.at_us, [change.action])
    writes = RegistryWrites([change], rows, users, passwords=passwords, display_names=display_names)
    await store.commit(GatewayChanges(chain=chain.take_changes(), registry=writes))


async def changed_display_names(store: GatewayStore, texts: Mapping[str, str], now_us: int) -> list[DisplayName]:
    """Return the rows that give each user the name in ``texts``, omitting the users who already have it."""
    stored = {user: DisplayName(user, "", 0) for user in texts} | await store.registry.load_display_rows(texts)
    return [
        DisplayName(user, text, max(now_us, stored[user].set_at_us + 1))
        for user, text in texts.items()
        if text != stored[user].text
    ]


async def erase_display_names(store: GatewayStore, users: Collection[str], now_us: int) -> None:
    """Erase any display names of ``users``."""
    if rows := await changed_display_names(store, dict.fromkeys(users, ""), now_us):
        await store.commit(GatewayChanges(registry=RegistryWrites(display_names=rows)))


async def erase_departed(store: GatewayStore, retired_banks: Collection[str], now_us: int) -> None:
    """Erase the display name of every user who `has_left`."""
    offset = 0
    while rows := await store.registry.read_display_rows(offset, RECORDS_PAGE):
        users = await store.registry.load_users([row.user for row in rows if row.text])
        await erase_display_names(store, [name for name in users if has_left(users[name], retired_banks)], now_us)
        offset += len(rows)
