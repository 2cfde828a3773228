"""Queues a mail when somebody asks for a link, without revealing who is a member.

A request is answered before anything is read, so neither the answer nor its timing depends on the member. Four
leaky buckets limit the requests, and none of them is shared with logins:

- A member's bucket is applied silently. It leaks faster than a link expires, so while a stranger keeps it full,
  she always has a link that works.
- A source's bucket only bounds the gateway's work. It is generous, because a whole campus may share one address.
- A text that a source keeps repeating is refused, and costs the source's other requests nothing.
- While the bucket of all sources is full, only a source that has not asked lately is served.
"""

import asyncio
import math
import time
from collections.abc import Callable
from functools import partial

from interbank.names import fold_user, is_user_name
from nodes.common.clock import clock
from nodes.common.scheduling.rate_limits import LeakyBuckets
from nodes.core.users.mail import MailKind, MailState, address_in, new_mail, restore_dots
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.registry.live import LiveRegistry
from nodes.gateway.registry.people import index_names
from nodes.rpc.errors import FailedPrecondition, ResourceExhausted
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.registry_tables import RegistryWrites

PER_MEMBER = 3, 45 * 60.0
"""A limit is the size of a burst, and the seconds after which one more request is allowed."""
PER_TEXT = 10, 15.0
PER_SOURCE = 200, 0.05
OVERALL = 500, 0.02
_BUCKETS_MAX = 100_000
_WAITING_MAX = 1000
_MEMBERS_PER_ADDRESS_MAX = 5


class _Limit:
    def __init__(self, limit: tuple[int, float], monotonic: Callable[[], float]) -> None:
        self._burst, self._interval_s = limit
        self.buckets = LeakyBuckets(monotonic, leak_rate=1 / self._interval_s, max_keys=_BUCKETS_MAX)

    def wait_s(self, key: str) -> float:
        return max(0.0, (self.buckets.add(key, 0) + 1 - self._burst) * self._interval_s)


class LinkRequests:
    """The requests of one term. Keep `run` running. ``monotonic`` returns seconds."""

    def __init__(
        self, engine: PaymentEngine, registry: LiveRegistry, monotonic: Callable[[], float] = time.monotonic
    ) -> None:
        self._engine = engine
        self._registry = registry
        self._members, self._texts, self._sources, self._all = (
            _Limit(it, monotonic) for it in (PER_MEMBER, PER_TEXT, PER_SOURCE, OVERALL)
        )
        self.waiting = asyncio.Queue[tuple[str, str]](_WAITING_MAX)
        """The requests that have been answered, but not carried out."""

    def accept(self, address_or_name: str, language: str, source: str) -> None:
        """Take a request for later. Raises an `RpcError` that does not depend on who is a member."""
        if not self._registry.has_mail:
            raise FailedPrecondition("this cluster sends no mail: ask the staff for an activation link")
        self._registry.require_open()
        text = restore_dots(address_or_name).strip()
        repeat = str(hash((source, text.lower())))  # A long text must not take more memory.
        own_s = self._sources.buckets.add(source, 0) * PER_SOURCE[1]
        wait_s = self._sources.wait_s(source) or (own_s if self._all.wait_s("") else 0) or int(self.waiting.full())
        if wait_s := max(wait_s, self._texts.wait_s(repeat)):
            message = f"too many links have been requested: try again in {math.ceil(wait_s)} s"
            raise ResourceExhausted(message, retry_after_s=wait_s)
        self._texts.buckets.add(repeat)
        self._sources.buckets.add(source)
        if not self._all.wait_s(""):  # Otherwise the bucket would stay full long after a flood.
            self._all.buckets.add("")
        self.waiting.put_nowait((text, language))

    async def run(self) -> None:
        """Index the names and addresses that an earlier release has stored, and then carry out the requests."""
        await index_names(self._engine)
        while True:
            await self._engine.query(partial(self._queue, *await self.waiting.get()))
            self.waiting.task_done()

    async def _queue(self, text: str, language: str, state: GatewayState) -> None:
        reader, mails = state.store.registry, []
        if address := address_in(text):
            names = await reader.find_address(address, _MEMBERS_PER_ADDRESS_MAX)
        else:
            names = [name] if is_user_name(name := fold_user(text)) else []
        users, rows = await reader.load_users(names), await reader.load_display_rows(names)
        queued = {it.id for it in await state.store.tables.mail.of_users(names) if it.state is MailState.QUEUED}
        for name in sorted(users.keys() & rows.keys()):
            mail, user, row = new_mail(name, MailKind.LINK, clock.now_us(), language), users[name], rows[name]
            # A change to the user may void the links that she has, so it gives her a new allowance.
            key = f"{name} {user.changed_at_us}"
            if self._registry.mail_address(user, row.contact) and not (
                mail.id in queued or self._members.wait_s(key)
            ):
                self._members.buckets.add(key)
                mails.append(mail)
        if mails:
            await state.store.commit(GatewayChanges(registry=RegistryWrites(mails=mails)))
            self._registry.mail_queued.set()
