"""Keeps a part of a page current without polling the gateway, for screens that stay open all day."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from typing import Annotated

from fastapi import Depends, Request, Response

from interbank.v1 import feed_pb2
from nodes.web.base.pages import live
from nodes.web.base.sessions import Session
from nodes.web.base.state import Console


class Watch:
    """Streams a page fragment that is rendered again only after the gateway has reported a change."""

    def __init__(self) -> None:
        self._change: asyncio.Task[None] | None = None

    async def stream(self, request: Request, render_fragment: Callable[[], Awaitable[str]]) -> Response:
        """Respond as `live` does. Each call of ``render_fragment`` must call `expect` or `expect_event`."""
        return await live(request, render_fragment, is_due=lambda: not self._change or self._change.done())

    def expect(self, change: Coroutine[None, None, None]) -> None:
        """Render the fragment again when ``change`` returns or fails."""
        self.cancel()
        self._change = asyncio.create_task(change)
        # A failover or the end of the session fails the stream. The next rendering reports an error that persists.
        self._change.add_done_callback(lambda task: task.cancelled() or task.exception())

    async def expect_event(self, console: Console, session: Session) -> None:
        """Render the fragment again after the user's next event. Call this first, so that no event is missed."""
        query = feed_pb2.ListEventsRequest(after="now")
        end = await session.call(console, query)
        self.expect(_wait_for_event(console, session, end.cursor))

    def cancel(self) -> None:
        """Close the stream from the gateway."""
        if self._change:
            self._change.cancel()


async def _wait_for_event(console: Console, session: Session, cursor: str) -> None:
    with console.gateway.stream(feed_pb2.WatchEventsRequest(after=cursor), metadata=session.metadata) as messages:
        async for message in messages:
            if message.events:
                return


async def _open_watch() -> AsyncIterator[Watch]:
    watch = Watch()
    try:
        yield watch
    finally:
        watch.cancel()


CurrentWatch = Annotated[Watch, Depends(_open_watch)]
