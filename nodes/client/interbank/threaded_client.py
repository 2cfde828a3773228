"""The thread-safe client, which batches the payments of concurrent threads on one stream."""

import asyncio
import os
import threading
from collections.abc import Coroutine
from concurrent.futures import CancelledError
from typing import Any, Self

from interbank.async_client import AsyncClient, cancel_tasks
from interbank.connection import PAY_TIMEOUT_S, Response, require_unforked
from interbank.errors import ClientClosed, OutcomeUnknown
from interbank.models import Balances, Page, PaymentRequest, PaymentResult, PaymentView, SessionInfo
from interbank.tls import Tls


class ThreadedClient:
    """An `AsyncClient` on a background thread, with blocking methods that any number of threads may call.

    Once it has been used, no client works in a process forked from this one.
    """

    def __init__(self, address: str, tls: Tls) -> None:
        self._client = AsyncClient(address, tls)
        self._pid = os.getpid()
        self._close_lock = threading.Lock()
        self._is_closed = False
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="payments", daemon=True)
        self._thread.start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the client. Unanswered payments fail with `OutcomeUnknown`. Does nothing after a fork."""
        if os.getpid() != self._pid:
            return  # the lock may be held by a thread that does not exist here
        with self._close_lock:
            if self._is_closed:
                return
            self._is_closed = True
        asyncio.run_coroutine_threadsafe(self._shut_down(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    async def _shut_down(self) -> None:
        """Close the client, and cancel the calls that other threads still wait for."""
        await self._client.close()
        await cancel_tasks(*asyncio.all_tasks() - {asyncio.current_task()})

    def log_in(self, user: str, password: str) -> SessionInfo:
        """Start a session, like `AsyncClient.log_in`."""
        return self._run(self._client.log_in(user, password))

    def log_out(self) -> None:
        """End the session."""
        self._run(self._client.log_out())

    def pay(
        self, request: PaymentRequest, timeout_s: float = PAY_TIMEOUT_S, *, as_user: str = ""
    ) -> PaymentResult:
        """Make a payment and wait for its outcome, like `Client.pay`."""
        return self._run(self._client.pay(request, timeout_s, as_user=as_user))

    def payment(self, payment_id: str, user: str = "", payer: str = "") -> PaymentView:
        """Return one payment, like `Client.payment`."""
        return self._run(self._client.payment(payment_id, user, payer))

    def payments(self, page_size: int = 20, page_token: str = "", user: str = "") -> Page:
        """Return a page of payments, like `Client.payments`."""
        return self._run(self._client.payments(page_size, page_token, user))

    def balances(self, bank: str = "", user: str = "") -> Balances:
        """Return balances, like `Client.balances`."""
        return self._run(self._client.balances(bank, user))

    def _run(self, call: Coroutine[Any, Any, Response]) -> Response:
        if os.getpid() != self._pid:
            call.close()
            require_unforked()
            raise ClientClosed("this client belongs to another process: create a new one in this one")
        with self._close_lock:
            if self._is_closed:
                call.close()
                raise ClientClosed("this client was closed: create a new one")
            future = asyncio.run_coroutine_threadsafe(call, self._loop)
        try:
            return future.result()
        except CancelledError:
            raise OutcomeUnknown("the client was closed") from None
        finally:
            del future  # its error refers to this frame: the cycle would keep the connection open
