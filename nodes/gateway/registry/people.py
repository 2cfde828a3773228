"""How staff recognize and find users. There is no index and no cache, in which an erased name could survive."""

import time
from collections.abc import Callable, Collection
from functools import partial
from typing import NamedTuple

from interbank.deadlines import deadlines
from nodes.core.users.display_names import DisplayName
from nodes.core.users.name_search import NameSearch
from nodes.core.users.registry import User
from nodes.gateway.batch import GatewayState, ReadState
from nodes.gateway.engine import PaymentEngine
from nodes.rpc.errors import NotFound
from nodes.storage.copy import pages
from nodes.storage.registry_tables import RegistryReader

_STEP_ROWS = 500


class Person(NamedTuple):
    """What tells staff who a user is. Any field but ``user`` may be empty.

    ``display_name`` and ``contact`` are erasable, so do not log or store them. Only staff may see ``contact``.
    """

    user: str
    display_name: str
    merchant_name: str
    contact: str


async def load_people(registry: RegistryReader, names: Collection[str]) -> dict[str, Person]:
    """Return the `Person` of each named user, by user name. Users who do not exist are omitted."""
    return await _describe(registry, (await registry.load_users(names)).values())


async def read_owner_names(engine: PaymentEngine, accounts: Collection[str]) -> dict[str, str]:
    """Return the merchant name or else the display name of each account's owner, which may be empty."""

    async def read(page: list[str], state: ReadState) -> dict[str, Person]:
        return await load_people(state.store.registry, page)

    owners, names = {account: account.partition("@")[0] for account in accounts}, dict[str, str]()
    for page in pages({*owners.values()}, _STEP_ROWS):
        people = await engine.read(partial(read, page))
        names |= {user: person.merchant_name or person.display_name for user, person in people.items()}
    return {account: names.get(owner, "") for account, owner in owners.items()}


async def _describe(registry: RegistryReader, users: Collection[User]) -> dict[str, Person]:
    rows, people = await registry.load_display_rows([user.name for user in users]), {}
    for user in users:
        row = rows.get(user.name, DisplayName(user.name, "", 0))
        people[user.name] = Person(user.name, row.text, user.merchant.name if user.merchant else "", row.contact)
    return people


async def find_users(
    engine: PaymentEngine,
    text: str,
    after: str,
    until: str,
    size: int,
    *,
    only: Callable[[User], bool] | None = None,
) -> tuple[list[User], str]:
    """Return up to ``size`` users in (after, until] who match ``text``, and the next page's ``after`` or "".

    An empty text matches everybody. A search that runs out of time returns a short page. A user must
    also pass the test ``only``, if there is one.
    """
    search = NameSearch(text)

    def matches(user: User, person: Person) -> bool:
        return (not only or only(user)) and (not text or search.matches(*person))

    condition = matches if text or only else None
    return await scan_users(engine, condition, size, deadlines.call_s / 2, (after, until))


async def scan_users(
    engine: PaymentEngine,
    matches: Callable[[User, Person], bool] | None,
    size: int,
    for_s: float,
    between: tuple[str, str] = ("", "~"),
) -> tuple[list[User], str]:
    """Like `find_users`, but for any condition, and with a time limit of ``for_s`` seconds."""
    (after, until), found = between, list[User]()
    stop_s, limit = time.monotonic() + for_s, _STEP_ROWS if matches else size + 1
    while True:
        more, after = await engine.read(partial(_step, matches, after, until, limit))
        found += more
        if len(found) > size:
            return found[:size], found[size - 1].name
        if not after or time.monotonic() >= stop_s:
            return found, after


async def _step(
    matches: Callable[[User, Person], bool] | None, after: str, until: str, limit: int, state: ReadState
) -> tuple[list[User], str]:
    users = await state.store.registry.read_users(after, limit, until)
    after = users[-1].name if len(users) == limit else ""
    if matches:
        people = await _describe(state.store.registry, users)
        users = [user for user in users if matches(user, people[user.name])]
    return users, after


async def require_user(name: str, state: GatewayState) -> User:
    """Return the current record of a user. Raises `NotFound`, with advice for an operator."""
    if (user := (await state.store.registry.load_users([name])).get(name)) is None:
        raise NotFound(f"there is no user {name}: run `cluster user ls` to list the users")
    return user


async def find_user(name: str, engine: PaymentEngine) -> User | None:
    """Return the current record of a user, if there is one."""
    return (await engine.query(lambda state: state.store.registry.load_users([name]))).get(name)
