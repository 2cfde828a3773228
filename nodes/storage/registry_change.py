"""Records a change of the registry in the gateway's hash chain, for the running gateway and for a recovery."""

from collections.abc import Collection, Mapping, Sequence

from msgspec.structs import replace

from nodes.core.history.hash_chain import HashChain
from nodes.core.history.records import RECORDS_PAGE
from nodes.core.users.display_names import DisplayName, has_left
from nodes.core.users.registry import StoredPassword, User
from nodes.core.users.registry_log import RegistryChange, digest_users, user_rows
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.interface import GatewayStore
from nodes.storage.registry_tables import RegistryWrites


async def store_registry_change(
    store: GatewayStore,
    chain: HashChain,
    change: RegistryChange,
    users: Sequence[User] = (),
    passwords: Mapping[str, StoredPassword] = frozendict(),
    *,
    unchained: RegistryWrites = RegistryWrites(),  # noqa: B008 - immutable
) -> None:
    """Record a registry change in the next chain entry. The value of ``change.entry`` is ignored.

    ``unchained`` contains the display names and the mails to write in the same commit.
    """
    rows = user_rows(users, chain.head.number + 1)
    change = replace(change, entry=chain.head.number + 1, users_digest=digest_users(rows))
    chain.append([], change.at_us, [change.action])
    writes = replace(unchained, changes=[change], users=rows, accounts_of=users, passwords=passwords)
    await store.commit(GatewayChanges(chain=chain.take_changes(), registry=writes))


async def changed_display_names(
    store: GatewayStore,
    texts: Mapping[str, str],
    now_us: int,
    contacts: Mapping[str, str] = frozendict(),
    languages: Mapping[str, str] = frozendict(),
) -> list[DisplayName]:
    """Return the rows that give users the names in ``texts`` and the other values, omitting unchanged rows.

    An empty value erases. Erasing a name also erases the user's contact, unless ``contacts`` contains the user.
    """
    users = [*{**texts, **contacts, **languages}]
    stored, rows = await store.registry.load_display_rows(users), []
    for user in users:
        new = old = stored.get(user, DisplayName(user, "", 0))
        if (text := texts.get(user, old.text)) != old.text:
            new = replace(new, text=text, set_at_us=max(now_us, old.set_at_us + 1))
        if (contact := contacts.get(user, "" if texts.get(user) == "" else old.contact)) != old.contact:
            new = replace(new, contact=contact, contact_set_at_us=max(now_us, old.contact_set_at_us + 1))
        new = replace(new, language=languages.get(user, "" if texts.get(user) == "" else old.language))
        if new != old:
            rows.append(new)
    return rows


async def erase_display_names(store: GatewayStore, users: Collection[str], now_us: int) -> None:
    """Erase any display names and contacts of ``users``, and their mails."""
    rows = await changed_display_names(store, dict.fromkeys(users, ""), now_us)
    mails = [mail.id for mail in await store.tables.mail.of_users({*users})]
    if rows or mails:
        await store.commit(GatewayChanges(registry=RegistryWrites(display_names=rows, dropped_mails=mails)))


async def erase_departed(store: GatewayStore, retired_banks: Collection[str], now_us: int) -> None:
    """Erase the display name and the contact of every user who `has_left`."""
    offset = 0
    while rows := await store.registry.read_display_rows(offset, RECORDS_PAGE):
        users = await store.registry.load_users([row.user for row in rows if row.text or row.contact])
        await erase_display_names(store, [name for name in users if has_left(users[name], retired_banks)], now_us)
        offset += len(rows)
