"""Runs a request with the fault that a test has ordered, either in the header ``Test-Fault`` or in advance.

The nodes inject the faults themselves (`nodes.common.payment_triggers`). This module arms a trigger only while it
holds the sandbox's lock. A payment from a gRPC client or the approval page does not pass through the proxy, so the
gateway pauses that payment until the proxy has taken the lock for it.

The server never cancels a request whose client has left, so a fault that has begun always runs to its end.
"""

import asyncio
import re
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from uuid import UUID, uuid4

import msgspec
from fastapi import APIRouter, Request, Response
from starlette.types import Receive, Scope, Send

from interbank.errors import ClientError
from interbank.group_ids import first_leg_id
from interbank.names import USER_NAME_RULE, fold_user, is_user_name, payment_id_from_key
from nodes.common.payment_triggers import ANYONE, NEXT_PAYMENT, Mark, PaymentFault, PaymentTrigger, PaymentTriggers
from nodes.core.models import IdempotencyKey
from nodes.core.process_names import GATEWAY
from nodes.http_api.openapi import KEY_HEADER
from nodes.http_api.payments import idempotency_key
from nodes.http_api.schemas import JsonRoute, StrictModel
from nodes.http_server.problems import Problem, invalid_request, to_problem
from nodes.http_server.request_log import read_claim
from orchestrator.lab.sandbox.state import CurrentSandbox, Sandbox

router = APIRouter(prefix="/v1/test", route_class=JsonRoute)

_HEADER, _STATUS_HEADER = "Test-Fault", "Test-Fault-Status"
_NAMES = f"the faults are {', '.join(PaymentFault)}"
_MOVES_MONEY = re.compile(
    r"/v1/(payments|payment_groups|refunds|authorizations|(authorizations|payment_requests)/.+/(capture|void)"
    r"|checkout/approve|test/payment_requests/.+/(approve|decline))"
)
_GATEWAY_CRASHES = PaymentFault.GATEWAY_CRASHES_BEFORE_DECISION, PaymentFault.GATEWAY_CRASHES_AFTER_DECISION
_CRASHES = PaymentFault.BANK_CRASHES_BEFORE_VOTE, PaymentFault.BANK_CRASHES_AFTER_VOTE, *_GATEWAY_CRASHES
_WHY_NOT = {
    PaymentFault.BANK_CRASHES_BEFORE_VOTE: "the gateway declined the payment without asking a bank",
    PaymentFault.BANK_TIMES_OUT: "the gateway declined the payment without asking a bank",
    PaymentFault.BANK_CRASHES_AFTER_VOTE: "the payment was declined",
    PaymentFault.WEBHOOK_DUPLICATED: "no enabled webhook endpoint subscribes to an event of this payment",
    PaymentFault.WEBHOOK_DELAYED: "no enabled webhook endpoint subscribes to an event of this payment",
}
"""Why a fault does not fire although the payment was decided."""
_NO_PAYMENT = "no new payment was made, because the request was rejected or its idempotency key was already used"
_POLL_INTERVAL_S = 0.05
_SENDER_TIMEOUT_S = 60.0
"""The webhook sender takes this long to read an event only if its endpoint has been disabled in the meantime."""


@dataclass
class _Order:
    """One fault for one payment. Take ``lock`` before the sandbox's lock.

    An order in advance has either `NEXT_PAYMENT` as its ``payment_id``, or `ANYONE` as its ``initiator``.
    """

    trigger: PaymentTrigger
    payment_id: bytes
    initiator: str
    is_waiting: bool = True
    """False once the fault has fired, or once the user's next payment has been decided without it."""
    has_fired: bool = False
    why_not: str = "no matching payment has arrived"
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    watcher: asyncio.Task[None] | None = None
    """Waits for the payment at the gateway, for as long as the fault is ordered in advance."""

    def reset(self) -> None:
        """Disarm the trigger. If the order is still waiting for its payment, make the gateway pause that."""
        self.trigger.disarm()
        if self.watcher and self.is_waiting:
            self.trigger.arm()
            self.trigger.mark(Mark.PAUSED)

    def not_fired(self, response: Response | None = None) -> Problem:
        detail, real = f"{self.trigger.fault} did not fire: {self.why_not}", None
        if response:
            detail += f"; the real response, with the status {response.status_code}, is in the field 'response'"
            real = {"status": response.status_code, "body": msgspec.json.decode(response.body)}
        return Problem(422, "fault_not_fired", detail, response=real)


@dataclass
class Orders:
    """The faults that tests have ordered. The application keeps them in ``state.orders``."""

    by_header: dict[PaymentTrigger, _Order] = field(default_factory=dict)
    in_advance: dict[str, _Order] = field(default_factory=dict)

    def find_in_advance(self, payment_id: bytes, initiator: str) -> _Order | None:
        """Return the order that was made in advance with exactly these values, if there is one."""
        wanted = payment_id, initiator
        return next((it for it in self.in_advance.values() if (it.payment_id, it.initiator) == wanted), None)

    def find_waiting(self, user: str) -> _Order | None:
        """Return the order that is waiting for a user's next payment, if there is one."""
        order = self.find_in_advance(NEXT_PAYMENT, user)
        return order if order and order.is_waiting else None


class NewFault(StrictModel):
    """The name of a fault, and either a payment's idempotency key or the user whose next transaction it hits."""

    fault: str
    idempotency_key: str = ""
    user: str = ""


@router.post("/faults", status_code=201)
async def order_fault(request: Request, sandbox: CurrentSandbox, body: NewFault) -> dict[str, str]:
    """Order a fault in advance for an idempotency key or a user's next transaction, and return its `id`."""
    orders: Orders = request.app.state.orders
    if body.fault not in list(PaymentFault):
        raise invalid_request(("fault", f"is unknown; {_NAMES}"))
    if bool(body.idempotency_key) == bool(body.user):
        raise invalid_request(("idempotency_key", "send either this field or user, but not both"))
    if body.user and not is_user_name(fold_user(body.user)):
        raise invalid_request(("user", f"must be a user name, without a bank: {USER_NAME_RULE}"))
    if body.user:
        key = NEXT_PAYMENT, fold_user(body.user)
    else:
        key = _to_payment_id(body.idempotency_key, "idempotency_key"), ANYONE
    if orders.find_in_advance(*key):
        raise _already_ordered()
    order_id = f"flt_{uuid4().hex}"
    order = orders.in_advance[order_id] = _Order(_trigger_for(sandbox, key, PaymentFault(body.fault)), *key)
    order.watcher = asyncio.create_task(_watch_gateway(sandbox, order))
    order.reset()
    return {"id": order_id}


@router.delete("/faults/{order_id}", status_code=204)
async def end_fault(request: Request, order_id: str) -> None:
    """Wait until the fault is over, and end its order. The error is `fault_not_fired` if it has not fired."""
    orders: Orders = request.app.state.orders
    if not (order := orders.in_advance.pop(order_id, None)):
        raise Problem(404, "not_found", "no fault with this ID is ordered; it may already have been ended")
    async with order.lock:
        assert order.watcher
        order.watcher.cancel()
        order.watcher, order.is_waiting = None, False
        order.reset()
    if not order.has_fired:
        raise order.not_fired()


def refuse_bad_header(request: Request) -> Problem | None:
    """Return the error for a ``Test-Fault`` header that is invalid, or that does not apply to this request."""
    if not (names := request.headers.getlist(_HEADER)):
        return None
    if len(names) > 1 or names[0] not in list(PaymentFault):
        return invalid_request((_HEADER, f"must name exactly one fault; {_NAMES}"))
    if names[0] not in _faults_for(request):
        return invalid_request((_HEADER, f"{_explain_no_fault(request)}; {_NAMES}"))
    return None


def _explain_no_fault(request: Request) -> str:
    if request.scope["path"] == "/v1/payment_files":
        return (
            "selects one transaction by the request's idempotency key, but each payment in a file has its own key:"
            " order the fault in advance with POST /v1/test/faults and the payer as `user`"
        )
    return (
        "applies only to a POST that makes a payment, payment group, refund, authorization, capture or void, or"
        f" that approves or declines a payment request, and as {PaymentFault.RESPONSE_LOST} to a new payment"
        " request"
    )


async def run_with_fault(sandbox: Sandbox, request: Request, send: Callable[[], Awaitable[Response]]) -> Response:
    """Call ``send`` under the sandbox's lock, with any fault that is ordered for ``request``. Raises `Problem`.

    ``send`` must make only one attempt. A route that pays on behalf of somebody else first sets
    ``request.state.idempotency_key`` and ``request.state.initiator``.
    """
    if order := _find_order(sandbox, request):
        async with order.lock:
            if order.is_waiting:
                response = await _send_with_fault(sandbox, order, _first_payment_id_of(request), send)
                return _report(order, response, must_fire=_HEADER in request.headers)
    elif _may_be_paused(request):
        return await _respond(send)
    async with sandbox.lock.shared():
        response = await _respond(send)
    if order and order.has_fired and order.payment_id != NEXT_PAYMENT:
        response.headers[_STATUS_HEADER] = "already-fired"
    return response


def _may_be_paused(request: Request) -> bool:
    """Return whether a request, such as a payment file, must leave the lock to `_watch_gateway`."""
    orders: Orders = request.app.state.orders
    return (
        request.method == "POST" and not _faults_for(request) and bool(orders.find_waiting(_initiator_of(request)))
    )


def _faults_for(request: Request) -> list[PaymentFault]:
    path = request.scope["path"] if request.method == "POST" else ""
    if path == "/v1/payment_requests":
        return [PaymentFault.RESPONSE_LOST]
    return list(PaymentFault) if _MOVES_MONEY.fullmatch(path) else []


def _find_order(sandbox: Sandbox, request: Request) -> _Order | None:
    orders: Orders = request.app.state.orders
    name = request.headers.get(_HEADER)
    try:
        key = payment_id, initiator = _payment_id_of(request), _initiator_of(request)
    except Problem:
        if name:
            raise
        return None
    ordered = orders.find_in_advance(payment_id, ANYONE), orders.find_waiting(initiator)
    found = [order for order in ordered if order and order.trigger.fault in _faults_for(request)]
    if len(found) + bool(name) > 1:
        raise _already_ordered()
    if not name:
        return found[0] if found else None
    trigger = _trigger_for(sandbox, key, PaymentFault(name))
    return orders.by_header.setdefault(trigger, _Order(trigger, *key))


def _payment_id_of(request: Request) -> bytes:
    return _to_payment_id(getattr(request.state, "idempotency_key", None) or idempotency_key(request), KEY_HEADER)


def _first_payment_id_of(request: Request) -> bytes:
    """Return the ID by which the nodes know the request's payment, or the first leg of its group."""
    payment_id = _payment_id_of(request)
    return first_leg_id(payment_id) if request.scope["path"] == "/v1/payment_groups" else payment_id


def _initiator_of(request: Request) -> str:
    """Return the user for whom a request claims to act, or else no valid name. The gateway verifies the claim."""
    claimed, _ = read_claim(request.headers.get("authorization", ""))
    return getattr(request.state, "initiator", "") or claimed or "?"


def _trigger_for(sandbox: Sandbox, key: IdempotencyKey, fault: PaymentFault) -> PaymentTrigger:
    return PaymentTriggers(sandbox.folder.failpoint_file(GATEWAY)).at(key, fault)


def _to_payment_id(key: str, name: str) -> bytes:
    try:
        return UUID(payment_id_from_key(key)).bytes
    except ValueError as error:
        raise invalid_request((name, str(error))) from None


def _already_ordered() -> Problem:
    detail = "a fault is already ordered for this idempotency key or user: end it first, or use another one"
    return Problem(422, "failed_precondition", detail)


@asynccontextmanager
async def _armed(sandbox: Sandbox, order: _Order, payment_id: bytes) -> AsyncIterator[PaymentTrigger]:
    """Arm a trigger for a block in which the payment is made. Then wait for the fault's end, and record it."""
    trigger = _trigger_for(sandbox, (payment_id, order.initiator), order.trigger.fault)
    is_crash = trigger.fault in _CRASHES
    async with sandbox.lock.exclusive() if is_crash else sandbox.lock.shared():
        try:
            trigger.arm()
            order.trigger.clear(Mark.PAUSED)
            yield trigger
            await _wait_for(lambda: not trigger.has(Mark.UNREAD), _SENDER_TIMEOUT_S)
            # A bank may reach its failpoint after the client has the outcome.
            if is_crash or (trigger.fault is PaymentFault.BANK_TIMES_OUT and not trigger.has(Mark.FIRED)):
                await sandbox.wait_until_ready()
        finally:
            order.has_fired, is_decided = trigger.has(Mark.FIRED), trigger.has(Mark.DECIDED)
            order.is_waiting = not (order.has_fired or (is_decided and order.payment_id == NEXT_PAYMENT))
            order.why_not = _WHY_NOT.get(trigger.fault, _NO_PAYMENT) if is_decided else _NO_PAYMENT
            trigger.disarm()
            order.reset()


async def _send_with_fault(
    sandbox: Sandbox, order: _Order, payment_id: bytes, send: Callable[[], Awaitable[Response]]
) -> Response:
    async with _armed(sandbox, order, payment_id) as trigger:
        if trigger.fault in _GATEWAY_CRASHES:
            # The API repeats a payment whose stream broke. That attempt must not find a restarted gateway.
            trigger.mark(Mark.KEEP_DOWN)
        response = await _respond(send)
        trigger.clear(Mark.KEEP_DOWN)
        return response


async def _respond(send: Callable[[], Awaitable[Response]]) -> Response:
    try:
        return await send()
    except (Problem, ClientError) as error:
        return to_problem(error).to_response()


def _report(order: _Order, response: Response, *, must_fire: bool) -> Response:
    if order.has_fired:
        response.headers[_STATUS_HEADER] = "fired"
        return _NoResponse() if order.trigger.fault is PaymentFault.RESPONSE_LOST else response
    if must_fire:
        raise order.not_fired(response)
    return response


async def _watch_gateway(sandbox: Sandbox, order: _Order) -> None:
    """Inject the fault when its payment reaches the gateway without having passed through the proxy."""
    last_mark = (
        Mark.FIRED if order.trigger.fault in (*_GATEWAY_CRASHES, PaymentFault.RESPONSE_LOST) else Mark.DECIDED
    )
    while order.is_waiting:
        await asyncio.sleep(_POLL_INTERVAL_S)
        async with order.lock:
            if arrived := order.trigger.list_suffixes(Mark.ARRIVED):
                with suppress(Problem):  # The next request reports a cluster that has not recovered.
                    async with _armed(sandbox, order, bytes.fromhex(arrived[0])) as trigger:
                        # A payment that the gateway rejects or replays leaves no mark.
                        await _wait_for(
                            partial(trigger.has, last_mark), 2 * sandbox.config.gateway.payment_timeout
                        )


async def _wait_for(condition: Callable[[], bool], timeout_s: float) -> None:
    until_s = time.monotonic() + timeout_s
    while not condition() and time.monotonic() < until_s:  # noqa: ASYNC110 - another process sets the marks
        await asyncio.sleep(_POLL_INTERVAL_S)


class _NoResponse(Response):
    """Closes the connection without sending a byte."""

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:  # noqa: ARG002
        scope["state"]["cut_off"]()
