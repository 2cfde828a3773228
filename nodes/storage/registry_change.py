"""Records a change of the registry in the gateway's hash chain, for the running gateway and for a recovery."""

from collections.abc import Mapping, Sequence
from types import MappingProxyType

from msgspec.structs import replace

from nodes.core.hash_chain import HashChain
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
) -> None:
    """Record a registry change in the next chain entry. The value of ``change.entry`` is ignored."""
    rows = user_rows(users, chain.head.number + 1)
    change = replace(change, entry=chain.head.number + 1, users_digest=digest_users(rows))
    chain.append([], change.at_us, [change.action])
    writes = RegistryWrites([change], rows, users, passwords=passwords)
    await store.commit(GatewayChanges(chain=chain.take_changes(), registry=writes))
