"""Tracks the open streams of a server, so that those of a caller who is cut off can be ended at once."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from nodes.common.tasks import this_task
from nodes.rpc.context import Context
from nodes.rpc.errors import RpcError


@dataclass(eq=False, slots=True)
class _Live:
    context: Context
    task: "asyncio.Task[object]"
    refusal: RpcError | None = None


class LiveStreams:
    """All open streams of one server. For one event loop."""

    def __init__(self) -> None:
        self._live: set[_Live] = set()

    @contextmanager
    def hold(self, context: Context) -> Iterator[None]:
        """Track the stream of this task. Raises `RpcError` in it when `end_refused` ends it."""
        task = this_task()
        live = _Live(context, task)
        self._live.add(live)
        try:
            yield
        except asyncio.CancelledError:
            if live.refusal is None:
                raise
            task.uncancel()
            raise live.refusal from None
        finally:
            self._live.discard(live)

    def end_refused(self, demand: Callable[[Context], object]) -> None:
        """End each stream for whose context ``demand`` raises `RpcError`, with that refusal."""
        for live in self._live:
            try:
                demand(live.context)
            except RpcError as refusal:
                live.refusal = refusal
                live.task.cancel()
