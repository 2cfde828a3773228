"""Payments of many threads, batched on one stream."""

import asyncio
import os
import threading
from collections.abc import Coroutine
from concurrent.futures import CancelledError
from typing import Any, Self, TypeVar

from interbank.async_client import AsyncClient
from interbank.client import PAY_TIMEOUT_S
from interbank.errors import ClientClosed, OutcomeUnknown
from interbank.fork_guard import require_unforked
from interbank.models import Balances, Page, PaymentRequest, PaymentResult, PaymentView, SessionInfo
from interbank.tls import Tls
from nodes.common.tasks import cancel_all

Answer = TypeVar("Answer")


class ThreadedClient:
    """An `AsyncClient` on an event loop of its own, for any number of threads; it raises the same errors.

    After it was used, no client works in processes forked from this one: see `interbank`.
    """

    def __init__(self, address: str, tls: Tls) -> None:
        self._client = AsyncClient(address, tls)
        self._pid = os.getpid()
        self._closing = threading.Lock()
        self._is_closed = False
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="payments", daemon=True)
        self._thread.start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the client; unanswered payments are unknown. Does nothing in a process that was forked off."""
        if os.getpid() != self._pid:
            return  # the lock may be held for ever, by a thread that does not exist here
        with self._closing:
            if self._is_closed:
                return
            self._is_closed = True
        asyncio.run_coroutine_threadsafe(self._end(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    async def _end(self) -> None:
        """Close the client, and cancel every task that would wait for ever."""
        await self._client.close()
        await cancel_all(*asyncio.all_tasks() - {asyncio.current_task()})

    def log_in(self, user: str, password: str) -> SessionInfo:
        """Log in, like `AsyncClient.log_in`."""
        return self._run(self._client.log_in(user, password))

    def log_out(self) -> None:
        """End the login, here and at the gateway."""
        self._run(self._client.log_out())

    def pay(
        self, request: PaymentRequest, timeout_s: float = PAY_TIMEOUT_S, *, as_user: str = ""
    ) -> PaymentResult:
        """Pay, like `AsyncClient.pay`, and wait for the outcome."""
        return self._run(self._client.pay(request, timeout_s, as_user=as_user))

    def payment(self, payment_id: str, user: str = "", payer: str = "") -> PaymentView:
        """Return one payment, like `Client.payment`."""
        return self._run(self._client.payment(payment_id, user, payer))

    def payments(self, page_size: int = 20, page_token: str = "", user: str = "") -> Page:
        """Return a page of payments, like `Client.payments`."""
        return self._run(self._client.payments(page_size, page_token, user))

    def balances(self, bank: str = "", user: str = "") -> Balances:
        """Return the accounts, like `Client.balances`."""
        return self._run(self._client.balances(bank, user))

    def _run(self, work: Coroutine[Any, Any, Answer]) -> Answer:
        if os.getpid() != self._pid:
            work.close()
            require_unforked()
            raise ClientClosed("this client belongs to another process: make another in this one")
        with self._closing:
            if self._is_closed:
                work.close()
                raise ClientClosed("this client was closed: make another")
            asked = asyncio.run_coroutine_threadsafe(work, self._loop)
        try:
            return asked.result()
        except CancelledError:
            raise OutcomeUnknown("the client was closed") from None
        finally:
            del asked  # its error refers to this frame: the cycle would keep the connection open
