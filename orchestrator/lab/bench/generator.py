"""The load generator for benchmarks: a process with many concurrent callers on real connections.

The load is normally a closed loop, in which each caller sends its next payment after the previous payment has
received a response. In an open loop, payments arrive at random times, regardless of any outstanding responses.

The process records a sample for every response, timed with the system's monotonic clock, so that its parent can
select any time window afterwards. The process exits when its parent exits.
"""

import asyncio
import multiprocessing
import random
import signal
import time
from array import array
from bisect import bisect_left
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from enum import StrEnum
from functools import partial
from itertools import cycle, islice, permutations
from multiprocessing.connection import Connection
from typing import Self

import grpc

from interbank import AsyncClient, ClientError, PaymentOrder
from interbank.api_key_format import as_api_key
from interbank.arguments import new_payment_id
from interbank.names import Identity, PeerKind
from interbank.tls import TlsFiles, dial, load_tls
from interbank.v1 import payment_pb2 as pb
from interbank.v1 import payment_pb2_grpc
from nodes.common.errors import CommandError
from nodes.common.waiting import CHECK_INTERVAL_S, Deadline, poll
from nodes.core.models import Reason
from orchestrator.lab.harness.workload import COMMITTED

SLOTS_PER_S = 10
_FAILED = "failed: "
_CALL_TIMEOUT_S = 10.0
_PAUSE_AFTER_ERROR_S = 0.05

_Metadata = list[tuple[str, str]]


class CallStyle(StrEnum):
    """How a caller pays."""

    UNARY = "unary"
    """`Pay`: one payment in each call."""
    CLIENT = "client"
    """`interbank.AsyncClient`, which batches the concurrent payments of the callers who share it."""
    STREAM = "stream"
    """`PayMany`: many payments in each message, one message at a time."""


@dataclass(frozen=True, slots=True)
class GeneratorConfig:
    """The settings of the load generator. The ``callers`` are distributed evenly over the ``payers``."""

    address: str
    tls_files: TlsFiles
    password: str = field(repr=False)
    currency: str
    banks: Sequence[str]
    payers: Sequence[str]
    payees: int
    """The number of users ``payee-<n>`` to choose from; with 0, each payer pays between their own accounts."""
    style: CallStyle
    callers: int
    batch: int = 1
    arrivals_per_s: float = 0
    """The total rate of an open loop of single payments, per second. 0 selects a closed loop."""

    def account_pairs(self, payer: str) -> Iterator[tuple[str, str]]:
        """Yield (payer's account, payee's account) at two different banks, endlessly."""
        if not self.payees:
            # In a circle, each account receives what it pays, so none runs out of money.
            accounts = [f"{payer}@{bank}" for bank in self.banks]
            yield from cycle(zip(accounts, [*accounts[1:], accounts[0]], strict=True))
        fraction, bank_pairs = random.Random(payer).random, list(permutations(self.banks, 2))
        while True:
            payer_bank, payee_bank = bank_pairs[int(fraction() * len(bank_pairs))]
            yield f"{payer}@{payer_bank}", f"payee-{int(fraction() * self.payees)}@{payee_bank}"


@dataclass(frozen=True, slots=True)
class Window:
    """The payments that committed within one span of time."""

    duration_s: float
    latencies_ms: list[float]
    """The latency of each payment in milliseconds, in ascending order."""
    timeline: list[int]
    """The number of payments in each complete slot; a second has `SLOTS_PER_S` slots."""

    @property
    def payments(self) -> int:
        """The number of payments."""
        return len(self.latencies_ms)

    @property
    def payments_per_s(self) -> float:
        """The throughput, in payments per second."""
        return self.payments / self.duration_s


class Samples:
    """The responses to all payments. ``outcomes`` counts ``committed``, ``declined: ...`` and ``failed: ...``."""

    def __init__(self) -> None:
        self.outcomes: Counter[str] = Counter()
        self._ended_s, self._latency_s, self._payments = array("d"), array("d"), array("I")

    def record(self, outcome: str, sent_s: float, payments: int = 1) -> None:
        """Record payments that were sent at ``sent_s`` and have their response now."""
        self.outcomes[outcome] += payments
        if outcome == COMMITTED:
            now_s = time.monotonic()
            self._ended_s.append(now_s)
            self._latency_s.append(now_s - sent_s)
            self._payments.append(payments)

    def window(self, from_s: float, to_s: float) -> Window:
        """Return the payments that committed from ``from_s`` up to ``to_s``."""
        latencies_ms: list[float] = []
        slots: Counter[int] = Counter()
        for index in range(bisect_left(self._ended_s, from_s), bisect_left(self._ended_s, to_s)):
            latencies_ms += [self._latency_s[index] * 1000] * self._payments[index]
            slots[int((self._ended_s[index] - from_s) * SLOTS_PER_S)] += self._payments[index]
        timeline = [slots[slot] for slot in range(int((to_s - from_s) * SLOTS_PER_S))]
        return Window(to_s - from_s, sorted(latencies_ms), timeline)


async def arrive_randomly(
    per_s: float, pay: Callable[[], Coroutine[None, None, object]], is_over: Callable[[], bool]
) -> None:
    """Start ``pay`` at the times of a Poisson process until ``is_over``, then wait for the payments in flight."""
    due_s = time.monotonic()
    async with asyncio.TaskGroup() as payments:
        while not is_over():
            due_s += random.expovariate(per_s)
            await asyncio.sleep(due_s - time.monotonic())
            payments.create_task(pay())


class LoadGenerator:
    """A context manager that runs the generator process.

    On entry, all payers are logged in and the callers start to pay. The methods raise `CommandError` if the
    process fails.
    """

    def __init__(self, config: GeneratorConfig) -> None:
        self._pipe, child_end = multiprocessing.Pipe()
        # gRPC does not survive a fork.
        self._process = multiprocessing.get_context("spawn").Process(target=_main, args=(config, child_end))
        with child_end:
            self._process.start()
        assert self._process.pid is not None
        self.pid = self._process.pid

    def __enter__(self) -> Self:
        try:
            self._receive()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.join()
        self._pipe.close()

    def run_for(self, duration_s: float) -> tuple[float, float]:
        """Let the callers pay for this long; return the start and the end, for `Samples.window`."""
        from_s = time.monotonic()
        if self._pipe.poll(duration_s):
            self._receive()
        return from_s, time.monotonic()

    def stop(self) -> Samples:
        """Wait for the payments in flight, and return the samples since the callers last started."""
        return self._request("stop")

    def resume(self) -> None:
        """Start the callers again after `stop`, in the same sessions."""
        self._request("resume")

    def _request(self, command: str) -> Samples:
        with suppress(ConnectionError):  # `_receive` reports why the process has exited
            self._pipe.send(command)
        return self._receive()

    def _receive(self) -> Samples:
        if not poll(lambda: self._pipe.poll(CHECK_INTERVAL_S), deadline=Deadline(pid=self.pid)):
            raise CommandError(f"the load generator (process {self.pid}) does not respond")
        try:
            message: Samples | str = self._pipe.recv()
        except EOFError, ConnectionError:
            message = "it exited unexpectedly"
        if isinstance(message, str):
            raise CommandError(f"the load generator failed: {message}")
        return message


def _main(config: GeneratorConfig, pipe: Connection) -> None:
    """Send empty samples whenever the callers start, and all samples when they stop; or an error message."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C is for the parent, which kills this process
    with suppress(EOFError, ConnectionError):  # the parent has exited
        try:
            asyncio.run(_Callers(config).run(pipe))
        except grpc.aio.AioRpcError as error:
            pipe.send(f"{error.code().name}: {error.details()}")
        except ClientError as error:
            pipe.send(str(error))


class _Callers:
    """All callers of the generator process."""

    def __init__(self, config: GeneratorConfig) -> None:
        self._config = config
        self._tls = load_tls(config.tls_files, kind=PeerKind.CLIENT)
        self._samples = Samples()
        self._is_stopping = False

    async def run(self, pipe: Connection) -> None:
        config = self._config
        async with AsyncExitStack() as stack:
            gateway = Identity(self._tls.identity.cluster, PeerKind.GATEWAY)
            self._stub = payment_pb2_grpc.PaymentServiceStub(
                await stack.enter_async_context(dial(config.address, self._tls, gateway))
            )
            payers = [await self._log_in(payer, stack) for payer in config.payers]
            while True:
                pipe.send(self._samples)
                callers = [asyncio.create_task(pay()) for pay in islice(cycle(payers), config.callers)]
                await asyncio.to_thread(pipe.recv)
                self._is_stopping = True
                await asyncio.gather(*callers)
                pipe.send(self._samples)
                await asyncio.to_thread(pipe.recv)
                self._samples, self._is_stopping = Samples(), False

    async def _log_in(self, payer: str, stack: AsyncExitStack) -> Callable[[], Coroutine[None, None, None]]:
        """Log a payer in; return the loop of a caller, which many callers can run at once."""
        config, pairs = self._config, self._config.account_pairs(payer)
        token = as_api_key(payer, config.password)
        if config.style is CallStyle.CLIENT:
            client = await stack.enter_async_context(AsyncClient(config.address, self._tls, api_key=token))
            if token is None:
                await client.login(payer, config.password)
            requests = (PaymentOrder(new_payment_id(), *pair, 1, config.currency) for pair in pairs)
            return lambda: self._pay_singly(partial(self._pay_by_client, client), requests)
        if token is None:
            login = pb.LoginRequest(user=payer, password=config.password)
            token = (await self._stub.Login(login, timeout=_CALL_TIMEOUT_S)).token
        metadata = [("authorization", f"Bearer {token}")]
        messages = (
            pb.PayRequest(
                payment_id=new_payment_id(),
                payer_account=source,
                payee_account=target,
                amount_minor=1,
                currency=config.currency,
            )
            for source, target in pairs
        )
        if config.style is CallStyle.STREAM:
            return lambda: self._pay_on_stream(metadata, messages)
        return lambda: self._pay_singly(partial(self._pay_by_call, metadata), messages)

    async def _pay_singly[Request](
        self, pay: Callable[[Request], Awaitable[str]], requests: Iterator[Request]
    ) -> None:
        async def pay_next() -> str:
            request, sent_s = next(requests), time.monotonic()
            outcome = await pay(request)
            self._samples.record(outcome, sent_s)
            return outcome

        if per_s := self._config.arrivals_per_s / self._config.callers:
            await arrive_randomly(per_s, pay_next, lambda: self._is_stopping)
        while not self._is_stopping:
            if (await pay_next()).startswith(_FAILED):
                await asyncio.sleep(_PAUSE_AFTER_ERROR_S)

    async def _pay_by_call(self, metadata: _Metadata, request: pb.PayRequest) -> str:
        try:
            return _outcome(await self._stub.Pay(request, timeout=_CALL_TIMEOUT_S, metadata=metadata))
        except grpc.aio.AioRpcError as error:
            return f"{_FAILED}{error.code().name}"

    async def _pay_by_client(self, client: AsyncClient, request: PaymentOrder) -> str:
        try:
            result = await client.send(request)
        except ClientError as error:
            return f"{_FAILED}{type(error).__name__}"
        return COMMITTED if result.outcome == COMMITTED else f"declined: {result.reason}"

    async def _pay_on_stream(self, metadata: _Metadata, requests: Iterator[pb.PayRequest]) -> None:
        stream = self._stub.PayMany(metadata=metadata)
        while not self._is_stopping:
            payments = list(islice(requests, self._config.batch))
            sent_s, in_flight = time.monotonic(), len(payments)
            try:
                await stream.write(pb.PayManyRequest(payments=payments))
                while in_flight:
                    response = await stream.read()
                    if not isinstance(response, pb.PayManyResponse):
                        raise EOFError
                    in_flight -= len(response.results)
                    self._record_results(response.results, sent_s)
            except (grpc.aio.AioRpcError, asyncio.InvalidStateError, EOFError) as error:
                cause = error.code().name if isinstance(error, grpc.aio.AioRpcError) else "the stream has ended"
                self._samples.record(f"{_FAILED}{cause}", sent_s, in_flight)
                await asyncio.sleep(_PAUSE_AFTER_ERROR_S)
                stream = self._stub.PayMany(metadata=metadata)
        await stream.done_writing()

    def _record_results(self, results: Sequence[pb.PayResult], sent_s: float) -> None:
        others = [result for result in results if result.outcome != pb.OUTCOME_COMMITTED]
        self._samples.record(COMMITTED, sent_s, len(results) - len(others))
        for result in others:
            outcome = f"{_FAILED}{result.error.message}" if result.HasField("error") else _outcome(result)
            self._samples.record(outcome, sent_s)


def _outcome(response: pb.PayResponse | pb.PayResult) -> str:
    if response.outcome == pb.OUTCOME_COMMITTED:
        return COMMITTED
    return f"declined: {Reason(response.reason).name.lower()}"
