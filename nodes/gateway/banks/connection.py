"""The gateway's link to one bank: a long-lived stream of batches, reopened whenever it breaks.

Everything that the loop's turns produce while the bank is busy goes out together in the next
message. Each attempt uses a new channel, so a bank that came back at another address, or with
another certificate, is reached.

When the gateway's own certificate or authorities change, a new channel and stream are opened
before the old ones are closed, and take over between two turns. For the rules this is a
connection like any other: the bank lists what it holds in doubt, and is sent again what it had
not answered. What arrives on both streams arrives twice, which changes nothing.
"""

import asyncio
import math
import random
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from traceback import clear_frames
from typing import Protocol, TypeVar

import grpc

from interbank.v1 import bank_pb2 as pb
from interbank.v1 import bank_pb2_grpc
from nodes.common.failpoints import failpoint
from nodes.common.retrying import double_wait
from nodes.common.tasks import cancel_all
from nodes.core.validation import ProtocolError
from nodes.gateway.banks.handshake import DivergenceCheck
from nodes.gateway.banks.stream import CALL_TIMEOUT_S, OPENING_TIMEOUT_S, BankStream, Batch
from nodes.telemetry.logs import EventLog
from nodes.wire.validation import validate_balances, validate_totals, validate_transactions

T = TypeVar("T")

_AWAY = (grpc.aio.AioRpcError, TimeoutError, ConnectionError, ProtocolError)
_RETRY_MAX_S = 10.0
"""Matters only for a bank that cannot register: one that can is dialled as soon as it is back."""
_RENEWAL_RETRY_S = 1.0
_HELD_S = 5.0
_DIALS_APART_S = 0.05
"""The least time between two dials, even if the bank keeps registering."""
_APART_MAX_S = 2.0
"""How far that interval grows if the bank keeps hanging up within a second: its opening message is costly."""
_SHORT_S = 1.0
_REVOKED = "its certificate was revoked, and it still uses it"
_LEFT_ALONE_S = 2.0
"""How long no balances are requested from a bank that did not answer."""


class Gateway(Protocol):
    """Is told what happens on the link; implemented by `nodes.gateway.engine`."""

    divergence: DivergenceCheck

    def bank_connected(self, bank: str, opening: pb.TransactResponse) -> None:
        """Handle the bank's opening message on a stream."""

    def bank_responded(self, bank: str, response: pb.TransactResponse) -> None:
        """Handle each later message."""

    def bank_disconnected(self, bank: str) -> None:
        """Note that there is no stream any more."""


class StaleDatabaseError(ConnectionError):
    """The books of the bank, or of the gateway, do not match what the other has heard."""


class BankConnection:
    """One bank, as the gateway reaches it."""

    def __init__(
        self,
        name: str,
        open_channel: Callable[[str, str], grpc.aio.Channel],
        gateway: Gateway,
        log: EventLog,
        *,
        token_keys: Callable[[], Sequence[str]],
    ) -> None:
        self.name = name
        self._token_keys = token_keys
        self.address = ""
        self.difference = ""
        """Why the gateway refuses a reachable bank: its books, or the gateway's own, are out of date."""
        self.is_tried = asyncio.Event()
        """Set once the first attempt to reach the bank has succeeded or failed."""
        self._open_channel = open_channel
        self._gateway = gateway
        self._log = log.bind(bank=name)
        self._dial_now = asyncio.Event()
        self._renew_now = asyncio.Event()
        self._is_newest = True
        self._revocations = 0
        """How many of the bank's certificates were revoked."""
        self._told = ""
        """The reason for the bank's absence that was logged last."""
        self._has_opened = False
        self._stream: BankStream | None = None
        self._retry: asyncio.TimerHandle | None = None
        self._asked_again_s = -math.inf
        """When balances may be requested again after a failure."""

    @property
    def is_connected(self) -> bool:
        """Whether there is a stream."""
        return self._stream is not None

    @property
    def is_renewed(self) -> bool:
        """Whether no messages go out any more on a stream opened before the last renewal."""
        return self._stream is None or self._is_newest

    @property
    def renewal_fault(self) -> str:
        """Why the bank is still reached on a stream from before the last renewal; empty if nothing has failed."""
        return "" if self.is_renewed else self._told

    def dial(self, address: str) -> None:
        """Reach the bank at ``address`` from now on: at once, or when the present stream has ended."""
        if self.is_connected and address == self.address:
            return
        self.address = address
        self._dial_now.set()

    def renew(self, within_s: float | None = None) -> None:
        """Switch to a new channel with the current certificate; payments do not wait for it.

        ``within_s`` is given when the bank's own certificate was revoked: if the switch takes longer,
        the old stream is cut.
        """
        self._renew_now.set()
        self._is_newest = False
        if within_s is not None:
            self._revocations += 1
            asyncio.get_running_loop().call_later(within_s, self._cut)

    def disconnect(self, reason: str) -> None:
        """Break off the stream, if there is one."""
        if self._stream is not None:
            self._stream.disconnect(reason)

    def _cut(self) -> None:
        if not self._is_newest:
            self.disconnect(_REVOKED)

    def send(self, batch: Batch) -> None:
        """Queue a turn's batch for this bank; without a stream it is dropped, since the bank will ask."""
        if self._stream is not None:
            self._stream.send(batch)

    async def run(self) -> None:
        """Keep a stream open, until cancelled."""
        failures, short_lines, now_s = 0, 0, asyncio.get_running_loop().time
        dialled_s = -_DIALS_APART_S
        while True:
            await self._dial_now.wait()
            await asyncio.sleep(dialled_s + double_wait(_DIALS_APART_S, short_lines, _APART_MAX_S) - now_s())
            self._dial_now.clear()
            self._has_opened = False
            dialled_s = now_s()
            if self._retry is not None:
                # Without this, a dial requested early would start a second chain of retries.
                self._retry.cancel()
            try:
                await self._hold_streams()
            except _AWAY as error:
                # After a link that held for a while, back-off restarts: its bank is probably back in a moment.
                held_s = now_s() - dialled_s
                failures = 1 if held_s > _HELD_S else failures + 1
                has_spoken = self._has_opened or isinstance(error, ProtocolError)
                short_lines = short_lines + 1 if has_spoken and held_s < _SHORT_S else 0
                self.is_tried.set()
                self._report(error)
            self._retry_later(failures)

    async def balances(self, user: str) -> pb.GetBalancesResponse:
        """Request a user's accounts, as of all decisions made before; raises ConnectionError.

        After a failure the bank is not asked again for a moment: many callers ask, and each would have to wait.
        """
        now_s = asyncio.get_running_loop().time
        if now_s() < self._asked_again_s:
            raise ConnectionError(f"{self.name} does not answer")
        try:
            async with self._asking() as stub:
                response = await stub.GetBalances(pb.GetBalancesRequest(user=user), timeout=CALL_TIMEOUT_S)
                validate_balances(self.name, user, response)
                return response
        except ConnectionError:
            self._asked_again_s = now_s() + _LEFT_ALONE_S
            raise

    async def transactions(self, payment_id: bytes) -> pb.GetTransactionsResponse:
        """Request what the bank has on record under a payment id; raises ConnectionError."""
        async with self._asking() as stub:
            request = pb.GetTransactionsRequest(payment_id=payment_id)
            response = await stub.GetTransactions(request, timeout=CALL_TIMEOUT_S)
            validate_transactions(response)
            return response

    async def totals(self) -> pb.GetTotalsResponse:
        """Request the totals of the bank's books; raises ConnectionError."""
        async with self._asking() as stub:
            response = await stub.GetTotals(pb.GetTotalsRequest(), timeout=60)
            validate_totals(self.name, response)
            return response

    async def settle(self) -> None:
        """Return once the bank has carried out everything decided before now, or does not answer."""
        with suppress(ConnectionError):
            async with self._asking():
                pass

    @asynccontextmanager
    async def _asking(self) -> "AsyncIterator[bank_pb2_grpc.BankServiceAsyncStub]":
        """Provide a stub for the bank, once it has carried out everything decided before now.

        An answer that is impossible for this bank counts as no answer; the log says why.
        """
        if self._stream is None:
            raise ConnectionError(f"{self.name} is away")
        try:
            async with asyncio.timeout(CALL_TIMEOUT_S):
                stub = await self._stream.settle()
            yield stub
        except TimeoutError as error:
            raise ConnectionError(f"{self.name} does not answer") from error
        except grpc.aio.AioRpcError as error:
            said = f"{self.name} does not answer ({error.code().name}: {error.details()})"
            raise ConnectionError(said) from error
        except ProtocolError as error:
            self._log.critical("answer_refused", details=str(error))
            raise ConnectionError(f"{self.name} sent an invalid answer") from error

    async def _hold_streams(self) -> None:
        """Hold a stream, and after each renewal its replacement, until one breaks."""
        self._renew_now.clear()
        tasks: set[asyncio.Task[None]] = set()
        opened = await self._open_stream()
        try:
            while True:
                carrying = asyncio.create_task(self._take(*opened))
                tasks.add(carrying)
                carrying.add_done_callback(lambda ended: _forget(ended, tasks))
                opened = await _unless_ended(carrying, self._open_next())
                failpoint("gateway.bank-stream.renewed")
                # No turn runs in between: every message from here on goes out on the new stream.
                self._end_stream()
        finally:
            self._stream = None
            self._gateway.bank_disconnected(self.name)
            failpoint("gateway.bank-stream.lost")
            await cancel_all(*tasks)

    def _take(self, stream: BankStream, opening: pb.TransactResponse) -> Coroutine[None, None, None]:
        """Send on ``stream`` from now on; return the coroutine that serves it."""
        failpoint("gateway.bank-stream.opened")
        self._told = ""
        self._has_opened = True
        self._log.info("bank_connected", address=self.address, in_doubt=len(opening.in_doubt))
        self._stream = stream
        self._asked_again_s = -math.inf
        # Unless another renewal came while this stream was being opened: its replacement is on the way.
        self._is_newest = not self._renew_now.is_set()
        self.is_tried.set()
        self._gateway.bank_connected(self.name, opening)
        return stream.carry()

    def _end_stream(self) -> None:
        if self._stream is not None:
            self._stream.end()

    async def _open_next(self) -> tuple[BankStream, pb.TransactResponse]:
        """Wait for a renewal and open the next stream; the old one stays in use until that succeeds."""
        await self._renew_now.wait()
        while True:
            self._renew_now.clear()
            try:
                return await self._open_stream()
            except _AWAY as error:
                self._report(error)
                await asyncio.sleep(_RENEWAL_RETRY_S)

    async def _open_stream(self) -> tuple[BankStream, pb.TransactResponse]:
        channel, revocations = self._open_channel(self.name, self.address), self._revocations
        received = partial(self._gateway.bank_responded, self.name)
        try:
            await self._compare_heads(bank_pb2_grpc.BankServiceStub(channel))
            stream = BankStream(channel, received, self._log, self._token_keys)
            opening = await stream.open()
            if self._gateway.divergence.gateway_error:
                raise StaleDatabaseError(self._gateway.divergence.gateway_error)
            if self._revocations != revocations:
                # The bank showed the revoked certificate, and the stream would stay open with it.
                raise ConnectionError(_REVOKED)
            return stream, opening
        except BaseException:
            await channel.close()
            raise

    async def _compare_heads(self, stub: "bank_pb2_grpc.BankServiceAsyncStub") -> None:
        """Refuse a bank if its books, or ours, do not match what the other side knows."""
        asked = self._gateway.divergence.challenge(self.name)
        response = await stub.CompareHeads(asked.write(), timeout=OPENING_TIMEOUT_S)
        self.difference = self._gateway.divergence.check(self.name, asked, response)
        if self.difference:
            raise StaleDatabaseError(self.difference)

    def _report(self, error: Exception) -> None:
        details = (
            f"{error.code().name}: {error.details()}" if isinstance(error, grpc.aio.AioRpcError) else str(error)
        )
        details = details or type(error).__name__
        if details != self._told:
            write = self._log.critical if isinstance(error, StaleDatabaseError) else self._log.warning
            write("bank_away", address=self.address, details=details)
        self._told = details

    def _retry_later(self, failures: int) -> None:
        longest_s = double_wait(0.05, failures, _RETRY_MAX_S)
        wait_s = random.uniform(longest_s / 2, longest_s)  # noqa: S311 - jitter, not a secret
        self._retry = asyncio.get_running_loop().call_later(wait_s, self._dial_now.set)


async def _unless_ended(carrying: "asyncio.Task[None]", opening: Coroutine[None, None, T]) -> T:
    """Return the result of ``opening``; if ``carrying`` ends first, cancel ``opening`` and raise an error."""
    task = asyncio.ensure_future(opening)
    try:
        await asyncio.wait([carrying, task], return_when=asyncio.FIRST_COMPLETED)
        if task.done():
            return task.result()
        carrying.result()
        raise ConnectionError("the stream has ended")
    finally:
        await cancel_all(task)


def _forget(ended: "asyncio.Task[None]", tasks: "set[asyncio.Task[None]]") -> None:
    """Drop a finished stream; its error matters only to a caller that still waits for it."""
    tasks.discard(ended)
    error = None if ended.cancelled() else ended.exception()
    if error is not None:
        # Frames and error form a reference cycle, which would keep the connection open until garbage collection.
        clear_frames(error.__traceback__)
