"""A user's shell as a simulated process: the real outbox and the real sender, on an in-memory disk.

`OutboxSender` blocks on its client. Here the schedule continues during that call. The call returns when its
answer has arrived, when it has timed out, or when the shell is killed.
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from threading import Event
from typing import Any, cast
from uuid import UUID

import apsw

from interbank import outbox as client_outbox
from interbank.client import Client
from interbank.enums import OutcomeName
from interbank.errors import (
    ClientError,
    IdempotencyConflict,
    Internal,
    NotFound,
    NotStarted,
    OutcomeUnknown,
    ResourceExhausted,
    TlsError,
    Unauthenticated,
    Unavailable,
)
from interbank.models import PaymentOrder, PaymentResult, PaymentView
from interbank.outbox import EXPIRES_AFTER_S, CannotCancel, Outbox, OutboxState
from interbank.outbox_sender import DeliveryError, OutboxSender
from nodes.core.coordinator import (
    Answer,
    BankUnavailable,
    BankUnknown,
    Decided,
    RecordConflict,
    WrongClock,
)
from nodes.core.coordinator import Overloaded as GatewayOverloaded
from nodes.core.idempotency import IdempotencyConflict as GatewayConflict
from nodes.core.models import Transaction
from nodes.core.validation import format_payment_id
from tests.simulation.simulator.disk import Disk, Killed, make_image
from tests.simulation.simulator.gateway import Call
from tests.simulation.simulator.network import GATEWAY, Message
from tests.simulation.simulator.observer import payment_from_request
lazy from tests.simulation.simulator.world import World

OUTBOX = "outbox"
"""The name of the disk that all shells share, as on one machine."""
OUTBOX_IMAGE = make_image(lambda connection: connection.execute(client_outbox._SCHEMA))
_EXISTING_FILE = Path(__file__)


class DiskOutbox(Outbox):
    """The real outbox, on a simulated disk."""

    def __init__(self, disk: Disk, world: World) -> None:
        super().__init__(_EXISTING_FILE, *[lambda: world.now_ms / 1000] * 2)
        self._disk = disk

    @contextmanager
    def _open(self) -> Iterator[apsw.Connection]:
        yield self._disk.connection


class UnlockedSender(OutboxSender):
    """The real sender, without the lock between processes, since each user has only one shell here."""

    @contextmanager
    def _sender_lock(self, until: Event, patience_s: float | None) -> Iterator[bool]:
        yield True


class RetryBudget(Event):
    """Decides how long a shell keeps trying, as the schedule wants it."""

    def __init__(self, world: World) -> None:
        super().__init__()
        self._world = world

    def is_set(self) -> bool:
        """Return whether the user gives up."""
        return self._world.phase.is_over() or self._world.happens("impatient users", 0.1)

    def wait(self, timeout: float | None = None) -> bool:
        """Pause between two attempts, while the schedule continues."""
        self._world.phase.step()
        if self._world.happens("weekends", 0.05):
            self._world.advance_clock(2 * EXPIRES_AFTER_S * 1000)  # over a weekend
        return False


class Shell(Client):
    """One user's shell, and the client that its sender uses."""

    api_key_id = ""

    def __init__(self, user: str, world: World) -> None:
        # No connection to a gateway is opened: only the methods below are called.
        self.user = user
        self.is_killed = False
        self.is_delivering = False
        self.is_call_broken = False
        self._has_saved = False
        self.outbox = DiskOutbox(world.disks[user], world)
        self._world = world
        self._sender = UnlockedSender(self.outbox, self, user, world.observer.reported)
        self._retry_budget = RetryBudget(world)
        self._calls = 0
        self._awaited = 0
        self._answer: Any = None

    # -- what the user does -----------------------------------------------------

    def save(self, request: PaymentOrder) -> None:
        """Save a payment in the outbox, unless its id is already used."""
        self._has_saved = True
        with self._may_crash():
            is_new = self.outbox.find(self.user, request.payment_id) is None
            try:
                self._world.observer.saved(self.outbox.save(self.user, request), is_new=is_new)
            except IdempotencyConflict:
                self._world.observer.cannot_save(request, self.outbox.find(self.user, request.payment_id))
            else:
                self._world.observer.saved_payments.append(payment_from_request(request))

    def cancel(self, payment: Transaction) -> None:
        """Cancel a payment if that is still possible."""
        payment_id = format_payment_id(payment.payment_id)
        self._world.observer.cancelled.add((self.user, payment_id))
        with self._may_crash():
            earlier = self.outbox.find(self.user, payment_id)
            try:
                self._world.observer.shown(self.outbox.cancel(self.user, payment_id), OutboxState.CANCELLED)
            except CannotCancel:
                self._world.observer.cannot_cancel(payment, earlier)

    def deliver(self) -> None:
        """Send the waiting payments in order, until all have ended or the user gives up."""
        if self.is_delivering or not self._has_saved:
            return
        self.is_delivering = True
        with self._may_crash(), suppress(DeliveryError):
            for item in self._sender.deliver_all(until=self._retry_budget):
                self._world.observer.shown(item)
        self.is_delivering = self.is_killed = False

    @contextmanager
    def _may_crash(self) -> Iterator[None]:
        disk = self._world.disks[self.user]
        self._world.maybe_arm_crash(self.user)
        try:
            yield
        except Killed:
            self._world.trace("down", self.user)
            self._world.observer.shell_crashed(self.user)
            disk.roll_back()
        disk.disarm()

    # -- what its sender calls ------------------------------------------------

    def send(self, request: PaymentOrder, timeout: float | None = None, *, as_user: str = "") -> PaymentResult:
        """Request a payment, and wait. The schedule decides when the call times out."""
        assert as_user == self.user, "the sender names the user of the item"
        payment = payment_from_request(request)
        with self._world.observer.sending(self.user, payment):
            answer = self._ask("pay", payment)
            if not isinstance(answer, Decided):
                raise answer if isinstance(answer, ClientError) else _explain(answer)
        decision = answer.decision
        reason = decision.reason.name.lower() if decision.reason else ""
        return PaymentResult(
            request.payment_id, cast(OutcomeName, decision.outcome.name.lower()), reason, answer.replayed
        )

    def payment(self, payment_id: UUID | str, user: str = "", payer: str = "") -> PaymentView:
        """Look up the state of a payment, and wait."""
        item = self.outbox.find(self.user, str(payment_id))
        assert item is not None, "only saved payments are looked up"
        answer = self._ask("look_up", payment_from_request(item.request))
        if isinstance(answer, ClientError):
            raise answer
        assert isinstance(answer, PaymentView)
        return answer

    def answer(self, message: Message) -> None:
        """Receive an answer. Ignore it if its call has ended."""
        call, answer = message.body
        if call.number == self._awaited:
            self._answer = answer

    def _ask(self, kind: str, payment: Transaction) -> Any:
        world = self._world
        world.maybe_crash(self.user, "before sending")
        if world.happens("expired sessions", 0.1):
            raise world.rngs["expired sessions"].choice([Unauthenticated, TlsError])(
                "the session or the certificate has expired"
            )
        if world.gateway is None:
            raise NotStarted("connection refused")
        self._calls += 1
        self._awaited, self._answer = self._calls, None
        self.is_call_broken = False
        world.network.send(self.user, GATEWAY, kind, Call(self.user, self._calls, payment))
        while self._answer is None and not self.is_killed:
            if self.is_call_broken or world.phase.is_over() or world.happens("broken calls", 0.03):
                self._awaited = 0
                raise world.rngs["broken calls"].choice([OutcomeUnknown, Unavailable])(
                    "the call timed out, or the connection broke"
                )
            world.phase.step()
        if self.is_killed:
            raise Killed
        return self._answer


def _explain(answer: Answer) -> ClientError:
    """Return the error that the client library would raise for this answer."""
    match answer:
        case GatewayConflict(field):
            return IdempotencyConflict(f"{field} differs")
        case BankUnknown(bank, _):
            return NotFound(f"there is no bank {bank}")
        case BankUnavailable(bank) | WrongClock(bank):
            return NotStarted(f"{bank} is unavailable")
        case GatewayOverloaded():
            return ResourceExhausted("too many payments are in flight")
        case RecordConflict(bank):
            return Internal(f"{bank} has a conflicting record")
        case _:
            raise AssertionError(answer)
