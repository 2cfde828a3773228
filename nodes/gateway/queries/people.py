"""The staff's search for users by name. It has no index and no cache, in which an erased name could survive."""

import time
from functools import partial

from interbank.deadlines import deadlines
from nodes.core.name_search import NameSearch
from nodes.core.registry import User
from nodes.gateway.batch import ReadState
from nodes.gateway.engine import PaymentEngine

_STEP_ROWS = 500


async def find_users(
    engine: PaymentEngine, text: str, after: str, until: str, size: int
) -> tuple[list[User], str]:
    """Return up to ``size`` users in (after, until] who match ``text``, and the next page's ``after`` or "".

    An empty text matches everybody. A search that runs out of time returns a short page.
    """
    search, found = NameSearch(text) if text else None, list[User]()
    stop_s, limit = time.monotonic() + deadlines.call_s / 2, _STEP_ROWS if search else size + 1
    while True:
        more, after = await engine.read(partial(_step, search, after, until, limit))
        found += more
        if len(found) > size:
            return found[:size], found[size - 1].name
        if not after or time.monotonic() >= stop_s:
            return found, after


async def _step(
    search: NameSearch | None, after: str, until: str, limit: int, state: ReadState
) -> tuple[list[User], str]:
    users = await state.store.registry.read_users(after, limit, until)
    after = users[-1].name if len(users) == limit else ""
    if search:
        names = await state.store.registry.load_display_names([user.name for user in users])
        users = [
            user
            for user in users
            if search.matches(user.name, names.get(user.name, ""), user.merchant.name if user.merchant else "")
        ]
    return users, after
