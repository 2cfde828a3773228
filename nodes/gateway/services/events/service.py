"""The service for event feeds and statements, which are both derived from a user's history in the decision log.

Events are neither stored nor buffered. A stream reads a page of events, sends it, and then reads the next page. It
reads through the engine, so it sees only decisions that are durable, and only while this replica is the leader. At
the end of the feed, the stream sleeps until a new decision involves its user.
"""

import asyncio
from collections.abc import AsyncIterator, Collection, Iterable, Iterator, Set
from contextlib import contextmanager, suppress
from datetime import tzinfo
from functools import partial

from cachetools import LRUCache

from interbank.enums import EVENT_TYPE_RULE, EVENT_TYPES
from interbank.v1 import feed_pb2 as pb
from interbank.v1 import feed_pb2_grpc
from nodes.common.scheduling.read_scheduler import current_reader
from nodes.common.tasks import cancel_all
from nodes.core.models import Decision, IdempotencyKey
from nodes.gateway.auth.authenticator import Authenticator
from nodes.gateway.auth.subject import require_console, resolve_subject
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.logs.audit_log import PaymentAuditLog
from nodes.gateway.registry.live import LiveRegistry
from nodes.gateway.services.account_statements.statements import Statements, parse_period
from nodes.gateway.services.events.feed import read_events
from nodes.gateway.services.payments.balances import read_accounts
from nodes.gateway.services.payments.history import remember_filter, resume_filter, without_filter
from nodes.gateway.services.tills.takings import DailySales
from nodes.gateway.services.tills.view import read_till
from nodes.rpc.context import Context, current_caller, current_principal
from nodes.rpc.errors import RETRY_AFTER_S, NotFound, Unavailable, invalid_fields
from nodes.rpc.interceptors.limits import ConcurrencyLimit

_WITHOUT_BALANCES = "must be true, because the bank has its own ledger and its statements contain no balances"
_PAGE_SIZE_DEFAULT = 100
_PAGE_SIZE_MAX = 500
_DRAIN_S = 0.2
_BANK_CHECK_INTERVAL_S = 1.0
_STREAMS_PER_TILL = 8
"""Every sale wakes each stream, and all tills of a stall read in their owner's queue."""
_DECLINED_REQUESTS_MAX = 10_000
_STATEMENTS_PER_CALLER = 8
"""The limit on open statement streams. A stalled stream holds buffers in every process along its path."""


class FeedService(feed_pb2_grpc.FeedServiceServicer):
    """Implements the service that feed.proto documents. Payment links begin with ``base_url``."""

    def __init__(
        self,
        authenticator: Authenticator,
        engine: PaymentEngine,
        audit: PaymentAuditLog,
        time_zone: tzinfo,
        registry: LiveRegistry,
        base_url: str = "",
    ) -> None:
        self._read_events = partial(read_events, base_url=base_url)
        self._authenticator = authenticator
        self._engine = engine
        self._audit = audit
        self._time_zone = time_zone
        self._registry = registry
        self._sales = DailySales(engine, time_zone)
        self._declined = LRUCache[IdempotencyKey, Decision](_DECLINED_REQUESTS_MAX)
        """The last declined approval of recent requests. The database indexes a decline only for its payer."""
        self._read_till = partial(read_till, engine, self._sales, self._declined, base_url)
        self._statement_limit = ConcurrencyLimit("statements", per_identity=_STATEMENTS_PER_CALLER)
        self._till_limit = ConcurrencyLimit("streams", per_identity=_STREAMS_PER_TILL)
        self._wakeups: dict[str, set[asyncio.Event]] = {}
        """The events that wake the open streams, each listed under its user and its session's token ID."""
        self._streams: set[asyncio.Task[object]] = set()
        self._is_stopping = False
        engine.on_decided = self._note_decisions
        authenticator.watch_endings(self._wake)

    async def ListEvents(self, request: pb.ListEventsRequest, context: Context) -> pb.ListEventsResponse:
        """Return a page of the user's events, oldest first."""
        user = resolve_subject(self._audit, request.user)
        size = min(request.page_size, _PAGE_SIZE_MAX) if request.page_size > 0 else _PAGE_SIZE_DEFAULT
        if not EVENT_TYPES.issuperset(request.types):  # Before sorting them, because there can be thousands.
            raise invalid_fields(("types", EVENT_TYPE_RULE))
        where = resume_filter(request.after, pb.ListEventsRequest(types=sorted(set(request.types))), "after")
        if not (types := frozenset(where.types)) <= EVENT_TYPES:
            raise invalid_fields(("types", EVENT_TYPE_RULE))
        page = pb.ListEventsResponse(cursor=without_filter(request.after), has_more=True)
        while page.has_more and (missing := size - len(page.events)):
            more = await self._engine.read(partial(self._read_events, user, page.cursor, missing, types=types))
            page.events.extend(more.events)
            page.cursor, page.has_more = more.cursor, more.has_more
        if types:
            page.cursor = remember_filter(page.cursor, where)
        return page

    async def WatchEvents(
        self, request: pb.WatchEventsRequest, context: Context
    ) -> AsyncIterator[pb.WatchEventsResponse]:
        """Send the user's events until the session ends or the gateway stops."""
        user, token_id = resolve_subject(self._audit, request.user), current_principal().token_id
        with self._open_stream({user, token_id}) as wakeup:
            async for page in self._watch(user, request.after, wakeup, token_id):
                yield pb.WatchEventsResponse(events=page.events, cursor=page.cursor)

    async def WatchUserEvents(
        self, request: pb.WatchUserEventsRequest, context: Context
    ) -> AsyncIterator[pb.WatchUserEventsResponse]:
        """Send the events of any user to the HTTP API, for as long as that user is enabled."""
        # One queue for all merchants would be slow, and the user's own queue may be full.
        if reader := current_reader.get():
            reader.owner = f"the webhook sender of {request.user}"
        await self._require_enabled(request.user)
        with self._open_stream({request.user}) as wakeup:
            async for page in self._watch(request.user, request.after, wakeup, None):
                await self._require_enabled(request.user)
                yield pb.WatchUserEventsResponse(events=page.events, cursor=page.cursor)

    async def GetStatements(
        self, request: pb.GetStatementsRequest, context: Context
    ) -> AsyncIterator[pb.GetStatementsResponse]:
        """Send the statements of the user's accounts in parts."""
        if request.include_person_names:
            require_console()
        user, period = resolve_subject(self._audit, request.user), parse_period(request, self._time_zone)
        principal = current_principal()
        slot = self._statement_limit.hold(f"{principal.user}/{principal.api_key_id}", "this user or API key")
        with slot, self._open_stream():
            accounts, unavailable = await read_accounts(self._engine, user, request.bank)
            if unavailable:
                message = f"{unavailable[0]} is unavailable; retry later, or request the statement of another bank"
                raise Unavailable(message, retry_after_s=RETRY_AFTER_S)
            # A client that does not know such statements would take their balances for 0.
            if accounts and not request.include_own_ledgers:
                accounts = [each for each in accounts if not each.has_own_ledger]
                if not accounts:
                    raise invalid_fields(("include_own_ledgers", _WITHOUT_BALANCES))
            if request.own_ledgers_last:
                accounts.sort(key=lambda bank: bank.has_own_ledger)
            statements = Statements(self._engine, self._registry.banks, user, period, request)
            async for part in statements.read(accounts):
                self._require_open()
                yield part

    async def GetDailySales(self, request: pb.GetDailySalesRequest, context: Context) -> pb.GetDailySalesResponse:
        """Return the sums of the sales and refunds in a period."""
        return await self._sales.read(current_principal().user, request)

    async def WatchTill(
        self, request: pb.WatchTillRequest, context: Context
    ) -> AsyncIterator[pb.WatchTillResponse]:
        """Send a till's view whenever it changes, until the till is unpaired or the gateway stops."""
        till, sent = current_principal(), None

        def unavailable(banks: Iterable[str]) -> list[str]:
            return [bank for bank in banks if not self._engine.coordinator.connected.get(bank)]

        slot = self._till_limit.hold(till.api_key_id or till.token_id, "this till")
        with slot, self._open_stream({till.user, till.token_id}) as wakeup:
            while True:
                wakeup.clear()
                view = await self._read_till(till, request)
                view.unavailable_banks.extend(down := unavailable(view.banks))
                self._require_open()
                if view != sent:  # A repeated view would reveal when the owner pays somebody.
                    yield (sent := view)
                while not wakeup.is_set() and down == unavailable(view.banks):
                    with suppress(TimeoutError):
                        await asyncio.wait_for(wakeup.wait(), _BANK_CHECK_INTERVAL_S)

    async def drain_streams(self) -> None:
        """End all streams. If a client has stopped reading, it cannot receive a status, so cancel its stream."""
        self._is_stopping = True
        self._wake(self._wakeups)
        if self._streams:
            await asyncio.wait(self._streams, timeout=_DRAIN_S)
            await cancel_all(*self._streams)

    async def _watch(
        self, user: str, cursor: str, wakeup: asyncio.Event, token_id: str | None
    ) -> AsyncIterator[pb.ListEventsResponse]:
        """Yield the first page, and then each one that has events. ``token_id`` is the caller's session."""
        cursor, is_first = without_filter(cursor), True  # A stream has every type of event.
        while True:
            wakeup.clear()  # before the read, so that a decision during it is not missed
            page = await self._engine.read(partial(self._read_events, user, cursor, _PAGE_SIZE_DEFAULT))
            self._require_open()
            if page.events or is_first:
                yield page
            cursor, is_first = page.cursor, False
            if not page.has_more:
                with suppress(TimeoutError):
                    async with asyncio.timeout(self._authenticator.remaining_s(token_id) if token_id else None):
                        await wakeup.wait()

    @contextmanager
    def _open_stream(self, names: Set[str] = frozenset()) -> Iterator[asyncio.Event]:
        """Register the current call, and provide an event that `_wake` sets for any of ``names``."""
        self._require_open()
        task, wakeup = asyncio.current_task(), asyncio.Event()
        assert task is not None
        self._streams.add(task)
        for name in names:
            self._wakeups.setdefault(name, set()).add(wakeup)
        try:
            yield wakeup
        finally:
            self._streams.remove(task)
            for name in names:
                self._wakeups[name].remove(wakeup)
                if not self._wakeups[name]:
                    del self._wakeups[name]

    def _require_open(self) -> None:
        if self._is_stopping:
            raise Unavailable("the gateway is stopping; retry later", retry_after_s=RETRY_AFTER_S)
        caller = current_caller()
        if caller.principal is not None:
            self._authenticator.authenticate(caller.token, caller.binding)

    async def _require_enabled(self, user: str) -> None:
        if not await self._engine.query(partial(self._registry.load_enabled, user)):
            raise NotFound("this user is disabled or does not exist")

    def _note_decisions(self, decisions: Collection[Decision]) -> None:
        for decision in decisions:
            if not decision.is_committed and (request_key := decision.transaction.request_key):
                self._declined[request_key] = decision
        if self._wakeups:
            self._wake(
                {each.transaction.payer for each in decisions} | {each.transaction.payee for each in decisions}
            )

    def _wake(self, names: Iterable[str]) -> None:
        for name in names:
            for wakeup in self._wakeups.get(name, ()):
                wakeup.set()
