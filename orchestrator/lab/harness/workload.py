"""The workload: clients that pay and read concurrently, and the history of every response that they receive.

Each worker runs in its own thread, and retries a payment with the same idempotency key until it knows the outcome.

    ====================  =======================================================================
    TransferWorker        sends the payments of a generator function, as in Jepsen's bank test
    DuplicateWorker       sends the same payments as other workers, sometimes with another body
    ReadYourWritesWorker  pays from an account that nobody else uses, and reads it back
    ====================  =======================================================================

Times are seconds since the history was created, on the monotonic clock.
"""

import json
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from itertools import takewhile
from operator import not_
from pathlib import Path
from random import Random

from interbank import (
    Client,
    ClientError,
    GroupOrder,
    NotFound,
    PaymentOrder,
    Rejected,
    Unauthenticated,
    new_payment_id,
)
from interbank.v1.settlement_pb2 import Window
from nodes.common.errors import CommandError
from nodes.common.waiting import Deadline, poll, while_shrinking

CURRENCY = "INR"
COMMITTED, DECLINED = "committed", "declined"
OUTCOMES = (COMMITTED, DECLINED)
UNKNOWN = "unknown"
"""The outcome of an attempt that received no response, or a response without an outcome."""
REJECTED = "rejected"
"""The outcome of a payment that the gateway will never make, for example because its key is already in use."""

_MAX_PENDING = 100
_RETRY_INTERVAL_S = 0.02
_CONFLICT_PROBABILITY = 0.01

Order = PaymentOrder | GroupOrder
Connect = Callable[[str], Client]
"""Returns a client that is logged in as the given user."""


@dataclass(frozen=True, slots=True)
class Attempt:
    """One attempt to send a payment or a leg, and its response. ``detail`` is the decline reason or the error."""

    client: str
    request: PaymentOrder
    sent_s: float
    ended_s: float
    outcome: str
    detail: str = ""
    is_replayed: bool = False
    """Whether the gateway responded from its record of an earlier attempt."""
    is_conflict: bool = False
    """Whether the request deliberately reuses an idempotency key with another body."""

    @property
    def payer(self) -> str:
        """The user who pays."""
        return self.request.payer_account.partition("@")[0]

    @property
    def banks(self) -> tuple[str, str]:
        """The payer's bank and the payee's."""
        return self.request.payer_account.partition("@")[2], self.request.payee_account.partition("@")[2]


@dataclass(frozen=True, slots=True)
class ReadOp:
    """A value that a client read, and the range that the client's earlier responses allow for that value."""

    client: str
    subject: str
    at_s: float
    value: int
    minimum: int
    maximum: int

    @property
    def is_consistent(self) -> bool:
        """Whether the value is in the range."""
        return self.minimum <= self.value <= self.maximum


@dataclass(frozen=True, slots=True)
class Transaction:
    """A transaction ordered by `orchestrator.lab.harness.kinds`, and its outcome.

    An amount of 0 requests the entire remaining amount.
    """

    kind: str
    payment_id: str
    initiator: str
    payer_account: str
    payee_account: str
    amount_minor: int
    original_id: str = ""
    expires: bool = False
    """Whether an authorization is so short that it expires within the run."""
    outcome: str = UNKNOWN
    reason: str = ""

    def follow_on(self, kind: str, initiator: str, amount_minor: int) -> Transaction:
        """Return a new request that refers to this one."""
        payer, payee = (self.payer_account, self.payee_account)[:: -1 if kind == "refund" else 1]
        return Transaction(kind, new_payment_id(), initiator, payer, payee, amount_minor, self.payment_id)


@dataclass(frozen=True, slots=True)
class CheckoutCall:
    """A call of `orchestrator.lab.harness.checkout` about a request or its mandate, and the response."""

    action: str
    """One of create, read, cancel, approve, charge and revoke."""
    user: str
    request_id: str
    payee_account: str
    amount_minor: int
    limits_minor: tuple[int, int] = (0, 0)
    """The limits per charge and per period, in minor units, if the request asks for a mandate."""
    link: str = ""
    payer_account: str = ""
    payment_id: str = ""
    mandate_id: str = ""
    sent_s: float = 0.0
    """The time at which the call was first sent."""
    ended_s: float = 0.0
    outcome: str = UNKNOWN
    """The outcome of an approval or a charge. For other actions, the status of the request or the mandate."""
    reason: str = ""
    is_manual: bool = False
    """Whether an approval only authorizes the amount."""


class History:
    """An append-only record of the responses that all workers received, in order of arrival."""

    def __init__(self) -> None:
        self.attempts: list[Attempt] = []
        self.reads: list[ReadOp] = []
        self.transactions: list[Transaction] = []
        self.windows: list[Window] = []
        self.checkout: list[CheckoutCall] = []
        self._origin_s = time.monotonic()

    def now_s(self) -> float:
        """Return the current time of the history."""
        return time.monotonic() - self._origin_s

    def save(self, path: Path) -> None:
        """Write all attempts, then all reads, then all other transactions and calls as JSON lines."""
        operations: list[Attempt | ReadOp | Transaction | CheckoutCall]
        operations = [*self.attempts, *self.reads, *self.transactions, *self.checkout]
        with path.open("w") as file:
            file.writelines(json.dumps(asdict(each)) + "\n" for each in operations)

    def wait_for_commits(self, banks: Iterable[str], since_s: float, deadline: Deadline | None = None) -> float:
        """Wait until every bank has taken part in a new payment that was sent after ``since_s`` and committed.

        Returns the time at which the last bank did so. Raises `CommandError` if the deadline expires.
        """
        first_commits: dict[str, float] = {}

        def missing_banks() -> list[str]:
            for each in takewhile(lambda each: each.ended_s >= since_s, reversed(self.attempts)):
                if each.outcome == COMMITTED and each.sent_s >= since_s and not each.is_replayed:
                    first_commits.update(dict.fromkeys(each.banks, each.ended_s))
            return [bank for bank in banks if bank not in first_commits]

        if missing := poll(missing_banks, not_, deadline=deadline):
            raise CommandError(
                f"no payment with {', '.join(missing)} has committed for {self.now_s() - since_s:.0f} s"
            )
        return max(first_commits.values())


def new_request(payer_account: str, payee_account: str, amount_minor: int, memo: str = "") -> PaymentOrder:
    """Return a payment order with a new idempotency key."""
    return PaymentOrder(new_payment_id(), payer_account, payee_account, amount_minor, CURRENCY, memo)


class Worker:
    """One client of a workload. A subclass implements `step`."""

    def __init__(self, name: str, user: str, connect: Connect, history: History) -> None:
        self.name = name
        self.user = user
        self.history = history
        self._connect = connect
        self._client: Client | None = None
        self._closed = threading.Event()

    def step(self) -> None:
        """Perform the next operation."""
        raise NotImplementedError

    @property
    def backlog(self) -> int:
        """The number of operations that `drain` has yet to begin."""
        return 0

    def drain(self) -> None:
        """Complete the operations that `step` has left pending."""

    def close(self) -> None:
        """Give up retrying, and close the connection."""
        self._closed.set()
        self.disconnect()

    def disconnect(self) -> None:
        """Close the connection; the next call opens a new one and logs in."""
        client, self._client = self._client, None
        if client is not None:
            client.close()

    def call[T](self, request: Callable[[Client], T]) -> T:
        """Make a request in this worker's session, and log in first if there is none or it has ended."""
        if self._client is not None:
            with suppress(Unauthenticated):
                return request(self._client)
            self.disconnect()
        self._client = client = self._connect(self.user)
        return request(client)

    def retry[T](self, request: Callable[[], T]) -> T:
        """Repeat an idempotent request until it has a response. Raises `Rejected`, and any error after `close`."""
        while True:
            try:
                return request()
            except ClientError as error:
                if isinstance(error, Rejected) or self._closed.wait(_RETRY_INTERVAL_S):
                    raise

    def attempt(self, request: Order, *, is_conflict: bool = False) -> str:
        """Send a payment or a group once, record the response for each payment, and return the outcome."""
        payments, sent_s = request.legs if isinstance(request, GroupOrder) else [request], self.history.now_s()
        try:
            responses = self.call(lambda client: _send(client, request))
        except Rejected as error:
            responses = [(REJECTED, str(error), False)] * len(payments)
        except ClientError as error:
            responses = [(UNKNOWN, f"{type(error).__name__}: {error}", False)] * len(payments)
        ended_s = self.history.now_s()
        attempts = [
            Attempt(self.name, payment, sent_s, ended_s, *response, is_conflict)
            for payment, response in zip(payments, responses, strict=True)
        ]
        self.history.attempts.extend(attempts)
        return attempts[0].outcome

    def settle(self, request: Order, *, is_conflict: bool = False) -> str:
        """Send a payment until its outcome is known, and return it. Returns `UNKNOWN` only after `close`."""
        while not self._closed.is_set():
            if (outcome := self.attempt(request, is_conflict=is_conflict)) != UNKNOWN:
                return outcome
            self._closed.wait(_RETRY_INTERVAL_S)
        return UNKNOWN


def _send(client: Client, request: Order) -> list[tuple[str, str, bool]]:
    """Return the outcome, the reason and whether it was replayed, for each payment."""
    if isinstance(request, GroupOrder):
        group = client.send_group(request)
        return [(leg.outcome, leg.reason, group.replayed) for leg in group.legs]
    result = client.send(request)
    return [(result.outcome if result.outcome in OUTCOMES else UNKNOWN, result.reason, result.replayed)]


class TransferWorker(Worker):
    """Sends the payments and the payment groups that ``generate`` returns.

    A payment without an outcome is retried between new ones, so an unavailable bank does not block the worker.
    """

    def __init__(
        self, name: str, user: str, connect: Connect, history: History, generate: Callable[[], Order]
    ) -> None:
        super().__init__(name, user, connect, history)
        self._generate = generate
        self._pending: deque[Order] = deque()
        self._retry_at_s = 0.0

    def step(self) -> None:
        """Retry the oldest pending payment if a retry is due, otherwise send a new one."""
        now_s = time.monotonic()
        if len(self._pending) >= _MAX_PENDING or (self._pending and now_s >= self._retry_at_s):
            request, self._retry_at_s = self._pending.popleft(), now_s + _RETRY_INTERVAL_S
        else:
            request = self._generate()
        if self.attempt(request) == UNKNOWN:
            self._pending.append(request)
            self._closed.wait(_RETRY_INTERVAL_S / 2)

    @property
    def backlog(self) -> int:
        """The number of pending payments."""
        return len(self._pending)

    def drain(self) -> None:
        """Learn the outcome of every pending payment."""
        while self._pending:
            self.settle(self._pending.popleft())


class SharedRequests:
    """An endless sequence of payments from ``generate`` that several `DuplicateWorker` read, each at its pace."""

    def __init__(self, generate: Callable[[], PaymentOrder]) -> None:
        self._generate = generate
        self._requests: list[PaymentOrder] = []
        self._lock = threading.Lock()

    def __getitem__(self, index: int) -> PaymentOrder:
        with self._lock:
            while len(self._requests) <= index:
                self._requests.append(self._generate())
            return self._requests[index]


class DuplicateWorker(Worker):
    """Sends each of the shared payments, which other workers send too."""

    def __init__(self, name: str, user: str, connect: Connect, history: History, requests: SharedRequests) -> None:
        super().__init__(name, user, connect, history)
        self._requests = requests
        self._random = Random(name)
        self._sent = 0

    def step(self) -> None:
        """Settle the next payment; sometimes reuse its key with another amount, which must be rejected."""
        request = self._requests[self._sent]
        self._sent += 1
        # Always for the first payment, so that even the shortest run tests it.
        is_conflict_due = self._sent == 1 or self._random.random() < _CONFLICT_PROBABILITY
        if self.settle(request) in OUTCOMES and is_conflict_due:
            self.settle(replace(request, amount_minor=request.amount_minor + 1), is_conflict=True)


class ReadYourWritesWorker(Worker):
    """Pays from an account that no other worker uses, so that its own history determines the expected balance."""

    def __init__(
        self,
        user: str,
        connect: Connect,
        history: History,
        generate: Callable[[], PaymentOrder],
        opening_minor: int,
    ) -> None:
        super().__init__(user, user, connect, history)
        self._generate = generate
        self._minimum = self._maximum = opening_minor

    def step(self) -> None:
        """Pay, then read the payment and the account."""
        request = self._generate()
        outcome = self.settle(request)
        # The amount of a declined payment may still be held; that of a committed one is unavailable at once.
        self._minimum -= request.amount_minor
        self._maximum -= request.amount_minor if outcome == COMMITTED else 0
        if outcome in OUTCOMES:
            with suppress(ClientError):
                self._read_payment(request.payment_id, outcome)
            with suppress(ClientError):
                self._read_balance(request.payer_account)

    def _read_payment(self, payment_id: str, outcome: str) -> None:
        try:
            is_unchanged = self.call(lambda client: client.payment(payment_id)).outcome == outcome
        except NotFound:
            is_unchanged = False
        self._record(f"payment {payment_id} is still {outcome}", int(is_unchanged), 1, 1)

    def _read_balance(self, account: str) -> None:
        response = self.call(lambda client: client.balances(account.partition("@")[2]))
        if not response.unavailable_banks:
            available = sum(balance.available_minor for balance in response.balances)
            self._record(f"available in {account}", available, self._minimum, self._maximum)

    def _record(self, subject: str, value: int, minimum: int, maximum: int) -> None:
        self.history.reads.append(ReadOp(self.name, subject, self.history.now_s(), value, minimum, maximum))


class Workload:
    """Runs workers from `start` until `stop`, pausing for ``interval_s`` between steps. It can be restarted."""

    def __init__(self, workers: Sequence[Worker], interval_s: float = 0.0) -> None:
        self.workers = workers
        self._interval_s = interval_s
        self._stopping = threading.Event()
        self._threads: dict[str, threading.Thread] = {}
        self._errors: list[str] = []

    def start(self) -> None:
        """Start every worker that is not running."""
        self._stopping.clear()
        for worker in self.workers:
            if worker.name not in self._threads or not self._threads[worker.name].is_alive():
                self._threads[worker.name] = threading.Thread(target=self._run, args=(worker,), daemon=True)
                self._threads[worker.name].start()

    def stop(self) -> list[str]:
        """Stop starting payments, and wait for the pending ones. Return a line for each worker that failed."""
        self._stopping.set()
        running = poll(
            lambda: [name for name, thread in self._threads.items() if thread.is_alive()],
            not_,
            deadline=while_shrinking(lambda: sum(worker.backlog for worker in self.workers)),
        )
        self._errors += (f"{name} still waits for an outcome" for name in running)
        errors, self._errors = self._errors, []
        return errors

    def close(self) -> None:
        """Abandon the pending payments and close all connections."""
        self._stopping.set()
        for worker in self.workers:
            worker.close()

    def _run(self, worker: Worker) -> None:
        try:
            while not self._stopping.wait(self._interval_s):
                worker.step()
            worker.drain()
        except Exception as error:  # The history of a crashed worker is incomplete, so the run must fail.
            self._errors.append(f"{worker.name} failed: {type(error).__name__}: {error}")
