"""The test clock, which moves the time of all nodes forwards by writing the file that `nodes.common.clock` reads.

The nodes notice by themselves what has fallen due. This module only waits until they have acted on it.
"""

import asyncio
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from zoneinfo import ZoneInfo

from fastapi import APIRouter
from pydantic import Field

from interbank.v1 import checkout_pb2, payment_pb2
from interbank.v1.operator_pb2 import SearchPaymentsRequest
from interbank.v1.settlement_pb2 import GetWindowRequest
from nodes.common.clock import ADVANCE_FILE_NAME, OFFSET_CACHED_US
from nodes.common.files import atomic_write
from nodes.core.follow_ons import AUTHORIZATION_MAX_S
from nodes.core.payment_requests import REQUEST_MAX_S
from nodes.core.process_names import GATEWAY
from nodes.http_api.schemas import JsonRoute, Resource, StrictModel, Time
from nodes.http_server.problems import Problem, invalid_request
from orchestrator.admin.client import AdminClient, connect_gateway
from orchestrator.admin.money.payments import search_payments
from orchestrator.lab.sandbox.state import CurrentSandbox, Sandbox
lazy from nodes.gateway.services.settlement.schedule import DAY_S, Schedule, parse_times

router = APIRouter(prefix="/v1/test", route_class=JsonRoute)

_ADVANCE_MAX = timedelta(days=36_500)
"""The bound of all advances together. Times in nanoseconds overflow 64 bits in the year 2262."""
_LIFETIME_MAX = timedelta(seconds=max(AUTHORIZATION_MAX_S, REQUEST_MAX_S))


class Advance(StrictModel):
    """How far to advance. Exactly one field is required."""

    seconds: int | None = Field(None, le=int(_ADVANCE_MAX.total_seconds()), ge=0)
    days: int | None = Field(None, le=_ADVANCE_MAX.days, ge=0)
    to: Time | None = None


class Reading(Resource):
    """The time of the sandbox."""

    now: datetime


@router.get("/clock")
async def read_clock(sandbox: CurrentSandbox) -> Reading:
    """Return the time of the sandbox."""
    async with sandbox.lock.shared():
        return Reading(now=datetime.now(UTC) + _read_advance(sandbox))


@router.post("/clock/advance")
async def advance_clock(sandbox: CurrentSandbox, body: Advance) -> Reading:
    """Move the time forwards, and return it once everything that fell due has happened."""
    if len(given := body.model_dump(exclude_none=True)) != 1:
        raise invalid_request(("body", "must contain exactly one of seconds, days and to"))
    [field] = given
    async with sandbox.lock.exclusive():
        if await sandbox.find_obstacle():
            await sandbox.wait_until_ready()
        advance = _read_advance(sandbox)
        before = datetime.now(UTC) + advance
        step = body.to - before if body.to else timedelta(**given)
        if step < timedelta():
            raise invalid_request((field, f"must be after {before:%FT%TZ}, because time never moves back"))
        if (advance := advance + step) > _ADVANCE_MAX:
            limit = f"a sandbox can advance by {_ADVANCE_MAX.days:,} days in total"
            raise invalid_request((field, f"is too far ahead, because {limit}: advance less, or start a new one"))
        path = _advance_file(sandbox)
        path.parent.mkdir(mode=0o700, exist_ok=True)
        atomic_write(path, str(advance.total_seconds()).encode())
        await asyncio.sleep(OFFSET_CACHED_US / 1_000_000)
        await asyncio.to_thread(_wait_for_gateway, sandbox, before, before + step)
        await sandbox.wait_until_ready()  # The banks apply the expiries after the gateway has decided them.
        return Reading(now=datetime.now(UTC) + advance)


def _advance_file(sandbox: Sandbox) -> Path:
    return sandbox.folder.clock_fault_file(GATEWAY).with_name(ADVANCE_FILE_NAME)


def _read_advance(sandbox: Sandbox) -> timedelta:
    path = _advance_file(sandbox)
    return timedelta(seconds=float(path.read_text()) if path.exists() else 0)


def _wait_for_gateway(sandbox: Sandbox, before: datetime, after: datetime) -> None:
    cluster, closing_us = sandbox.cluster, _next_closing_us(sandbox, before)

    def find_overdue(gateway: AdminClient) -> str:
        window = gateway.call(GetWindowRequest()).window
        if window.opened_at.ToMicroseconds() < closing_us <= after.timestamp() * 1e6:
            return "the settlement window"
        return _find_unexpired(gateway, before - _LIFETIME_MAX, after)

    with connect_gateway(sandbox.config) as gateway:
        overdue = cluster.poll(lambda: cluster.retry(partial(find_overdue, gateway)), lambda found: not found)
    if overdue:  # This is not a 5xx, because a client that retried would advance again.
        detail = f"the time has advanced, but {overdue} is still open: run `cluster status` to find the cause"
        raise Problem(409, "advance_incomplete", detail)


def _next_closing_us(sandbox: Sandbox, now: datetime) -> int:
    """Return the Unix time at which the schedule next closes a settlement window."""
    at, every = sandbox.config.settlement.close_at, sandbox.config.settlement.close_every
    schedule = Schedule(parse_times(at)) if at else Schedule(close_every=every or DAY_S)
    return schedule.next_close_us(int(now.timestamp() * 1e6), ZoneInfo(sandbox.config.time_zone))


def _find_unexpired(gateway: AdminClient, created_from: datetime, now: datetime) -> str:
    """Return the ID of an authorization or a payment request that is open after its deadline, if there is one."""
    request = partial(SearchPaymentsRequest, decided_from_us=int(created_from.timestamp() * 1e6), page_size=500)
    for found in search_payments(gateway, request(kind=payment_pb2.TRANSACTION_KIND_AUTHORIZATION)):
        is_open = found.payment.authorization_state == payment_pb2.AUTHORIZATION_STATE_AUTHORIZED
        if is_open and found.payment.expires_at.ToDatetime(UTC) <= now:
            return found.payment.transaction_id
    for found in search_payments(gateway, request(kind=payment_pb2.TRANSACTION_KIND_REQUEST)):
        is_open = found.payment_request.status == checkout_pb2.PAYMENT_REQUEST_STATUS_OPEN
        if is_open and found.payment_request.expires_at.ToDatetime(UTC) <= now:
            return found.payment.transaction_id
    return ""
