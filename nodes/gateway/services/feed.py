"""The service for event feeds and statements, both of which are views of a user's history in the decision log.

Events are not stored or buffered. A watcher reads a page through the engine, so that it sees only what is durable
and fenced, sends it, and reads again. At the end of the feed it sleeps until a decision concerns its user.

A cursor names the last event by its payment id and a digest of user, initiator and time. A sequence would reveal
how many payments others make, and after a restore it would silently point to another event.
"""

import asyncio
import hashlib
import re
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import AsyncIterator, Collection, Iterable, Iterator, Set
from contextlib import contextmanager, suppress
from datetime import tzinfo
from functools import partial

from interbank.models import EVENT_TYPE_RULE, EVENT_TYPES
from interbank.v1 import feed_pb2 as pb
from interbank.v1 import feed_pb2_grpc
from nodes.common.tasks import cancel_all
from nodes.core.models import PAYMENT_ID_BYTES, Decision
from nodes.core.registry import Bank
from nodes.gateway.audit_log import PaymentAuditLog
from nodes.gateway.auth.sessions import SessionManager
from nodes.gateway.batch import GatewayState
from nodes.gateway.codec import payment_to_proto
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.registry import Registry
from nodes.gateway.services.balances import read_accounts
from nodes.gateway.services.history import FILTER_STEP, select
from nodes.gateway.services.statements import Statements, parse_period
from nodes.gateway.services.subject import resolve_subject
from nodes.rpc.context import Context, current_caller, current_principal
from nodes.rpc.errors import RETRY_AFTER_S, NotFound, Unavailable, invalid_fields

_BEGINNING = "start"
"""The cursor of a feed that has no events yet."""
_CURSOR = re.compile(r"[A-Za-z0-9_-]{32}")
_PAGE_SIZE_DEFAULT = 100
_PAGE_SIZE_MAX = 500
_DRAIN_S = 0.2


class FeedService(feed_pb2_grpc.FeedServiceServicer):
    """Implements feed.proto, whose comments are the reference for clients."""

    def __init__(
        self,
        sessions: SessionManager,
        engine: PaymentEngine,
        audit: PaymentAuditLog,
        time_zone: tzinfo,
        registry: Registry,
    ) -> None:
        self._sessions = sessions
        self._engine = engine
        self._audit = audit
        self._time_zone = time_zone
        self._registry = registry
        self._statements = Statements(engine)
        self._wakeups: dict[str, set[asyncio.Event]] = {}
        """Those of the open streams, each under the watched user and under its session's token id."""
        self._streams: set[asyncio.Task[object]] = set()
        self._is_stopping = False
        engine.on_decided, sessions.on_ended = self._wake_parties, self._wake

    async def ListEvents(self, request: pb.ListEventsRequest, context: Context) -> pb.ListEventsResponse:
        """Return a page of the user's events, oldest first."""
        user = resolve_subject(self._audit, request.user)
        size = min(request.page_size, _PAGE_SIZE_MAX) if request.page_size > 0 else _PAGE_SIZE_DEFAULT
        if not (types := frozenset(request.types)) <= EVENT_TYPES:
            raise invalid_fields(("types", EVENT_TYPE_RULE))
        return await self._engine.query(partial(_read_page, user, request.after, size, types=types))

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
        await self._require_enabled(request.user)
        with self._open_stream({request.user}) as wakeup:
            async for page in self._watch(request.user, request.after, wakeup, None):
                await self._require_enabled(request.user)
                yield pb.WatchUserEventsResponse(events=page.events, cursor=page.cursor)

    async def GetStatements(
        self, request: pb.GetStatementsRequest, context: Context
    ) -> AsyncIterator[pb.GetStatementsResponse]:
        """Send the statements of the user's accounts in parts."""
        user, period = resolve_subject(self._audit, request.user), parse_period(request, self._time_zone)
        with self._open_stream():
            accounts, unavailable = await read_accounts(self._engine.banks, user, request.bank)
            if unavailable:
                message = f"{unavailable[0]} is unavailable; retry later, or name one of the other banks"
                raise Unavailable(message, retry_after_s=RETRY_AFTER_S)
            owner = (await self._engine.query(lambda state: state.store.registry.load_users([user]))).get(user)
            ibans = {each.bank: each.iban for each in owner.accounts} if owner else {}
            async for part in self._statements.read(user, accounts, period):
                self._require_open()
                bank = part.account.partition("@")[2]
                part.iban, part.bic = ibans.get(bank, ""), self._registry.banks.get(bank, Bank(bank)).bic
                yield part

    async def drain_streams(self) -> None:
        """End all streams. One whose client does not read cannot be sent a status, and is cancelled."""
        self._is_stopping = True
        self._wake(self._wakeups)
        if self._streams:
            await asyncio.wait(self._streams, timeout=_DRAIN_S)
            await cancel_all(*self._streams)

    async def _watch(
        self, user: str, cursor: str, wakeup: asyncio.Event, token_id: str | None
    ) -> AsyncIterator[pb.ListEventsResponse]:
        """Yield the first page, and then each one that has events. ``token_id`` is the caller's session."""
        is_first = True
        while True:
            wakeup.clear()  # before the read, so that a decision during it is not missed
            page = await self._engine.query(partial(_read_page, user, cursor, _PAGE_SIZE_DEFAULT))
            self._require_open()
            if page.events or is_first:
                yield page
            cursor, is_first = page.cursor, False
            if not page.has_more:
                with suppress(TimeoutError):
                    async with asyncio.timeout(self._sessions.remaining_s(token_id) if token_id else None):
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
            self._sessions.authenticate(caller.token, caller.binding)

    async def _require_enabled(self, user: str) -> None:
        if not await self._engine.query(partial(self._registry.load_enabled, user)):
            raise NotFound("this user is disabled or does not exist")

    def _wake_parties(self, decisions: Collection[Decision]) -> None:
        if self._wakeups:
            self._wake(
                {each.transaction.payer for each in decisions} | {each.transaction.payee for each in decisions}
            )

    def _wake(self, names: Iterable[str]) -> None:
        for name in names:
            for wakeup in self._wakeups.get(name, ()):
                wakeup.set()


async def _read_page(
    user: str, after: str, size: int, state: GatewayState, *, types: Set[str] = frozenset()
) -> pb.ListEventsResponse:
    if after == "now":
        newest = await state.store.history(user, state.coordinator.last_sequence + 1, 1)
        return pb.ListEventsResponse(cursor=_cursor_of(newest[0], user) if newest else _BEGINNING)
    limit = FILTER_STEP if types else size
    read = await state.store.history_after(user, await _resolve_cursor(state, after, user), limit + 1)
    found, used = select(read, limit, size, (lambda each: _type_of(each) in types) if types else None)
    return pb.ListEventsResponse(
        events=[_event_of(decision, user) for decision in found],
        cursor=_cursor_of(read[used - 1], user) if used else after or _BEGINNING,
        has_more=used < len(read),
    )


async def _resolve_cursor(state: GatewayState, cursor: str, user: str) -> int:
    """Return the sequence of the event that a cursor names. Raises `InvalidArgument`."""
    if cursor in ("", _BEGINNING):
        return 0
    if _CURSOR.fullmatch(cursor):
        for decision in await state.store.decisions_of(urlsafe_b64decode(cursor)[:PAYMENT_ID_BYTES]):
            if decision.is_visible_to(user) and _cursor_of(decision, user) == cursor:
                return decision.sequence
    problem = (
        f"is not a cursor of {user}'s feed; if it was one, the gateway has since been restored or recovered:"
        " read the feed from the beginning, and skip the event ids that you have processed"
    )
    raise invalid_fields(("after", problem))


def _type_of(decision: Decision) -> str:
    return f"{decision.transaction.kind.name}.{decision.outcome.name}".lower()


def _event_of(decision: Decision, user: str) -> pb.Event:
    transaction = decision.transaction
    return pb.Event(
        # Without the time, which a recovery changes. With the outcome, because a lost decline may commit later.
        event_id="evt_" + _digest(user, *transaction.key, int(decision.outcome))[:16].hex(),
        type=_type_of(decision),
        payment=payment_to_proto(decision, user),
        cursor=_cursor_of(decision, user),
    )


def _cursor_of(decision: Decision, user: str) -> str:
    payment_id, initiator = decision.transaction.key
    return urlsafe_b64encode(
        payment_id + _digest(user, payment_id, initiator, decision.decided_at_us)[:8]
    ).decode()


def _digest(user: str, payment_id: bytes, initiator: str, number: int) -> bytes:
    return hashlib.sha256(f"{user} {payment_id.hex()} {initiator} {number}".encode()).digest()
