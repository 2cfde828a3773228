"""The Chaos screen and its actions, for operators of a cluster with ``demo: true``.

Pauses and network cuts are leases from the supervisor, so they end automatically after a timeout or when the
console exits. An operator who has paused the gateway, and therefore cannot log in again, is not locked out for
long.
"""

import asyncio
import threading
import time
from collections import deque
from pathlib import Path
from typing import Annotated

from fastapi import APIRouter, Form, Request, Response

from interbank.v1.operator_pb2 import AuthorizeChaosRequest
from nodes.common.errors import CommandError
from nodes.control.client import (
    RESPONSE_TIMEOUT_S,
    Message,
    SupervisorNotRunning,
    SupervisorTimeout,
    send_command,
    stream_command,
)
from nodes.control.faults import ANY, FaultKind
from nodes.control.node_status import NodeStatus
from nodes.core.process_names import GATEWAY
from nodes.http_server.problems import Problem, invalid_request
from nodes.web.base.pages import toast
from nodes.web.base.sessions import CurrentSession, Session, requires_role_for
from nodes.web.staff.cluster.overview import show_cluster, stream_cluster
from nodes.web.staff.monitor import PAYMENT_ROLES
from nodes.web.staff.state import CurrentStaffConsole, StaffConsole

_LEASE_S = 60
_AIM_S = 1.3
"""Within this time after a node is paused, every route of the demo load has a payment waiting for it."""

router = APIRouter()


@router.get("/chaos")
async def chaos(request: Request, console: CurrentStaffConsole, session: CurrentSession) -> Response:
    """Show the cluster diagram with all fault controls, or explain how to enable them."""
    await _authorize(console, session)
    return show_cluster(request, console, "chaos")


@router.get("/chaos/live")
async def chaos_stream(request: Request, console: CurrentStaffConsole, session: CurrentSession) -> Response:
    """Stream updates to the Chaos screen."""
    await _authorize(console, session)
    return await stream_cluster(request, console, "chaos")


@router.post("/chaos", dependencies=[requires_role_for(AuthorizeChaosRequest)])
async def act(
    request: Request,
    console: CurrentStaffConsole,
    session: CurrentSession,
    action: Annotated[str, Form(max_length=100)],
) -> Response:
    """Perform an action: ``load on|off``, ``kill|pause|resume PROCESS``, ``cut BANK``, or ``heal ID|all``."""
    await _authorize(console, session, action)
    if not console.config.demo:
        raise Problem(403, "demo_only", "this needs `demo: true` in cluster.yaml")
    try:
        text, command = await _perform(console, action, session.user)
    except (CommandError, SupervisorNotRunning, SupervisorTimeout) as error:
        raise Problem(409, "fault_not_possible", str(error)) from error
    console.server.log.info("chaos", user=session.user, action=action)
    return toast(request, text, command and f"./cluster chaos {command}")


async def _authorize(console: StaffConsole, session: Session, action: str = "") -> None:
    """Ask the gateway to authorize and record an action. Only harmless actions are allowed while it is down."""
    is_harmless = action in ("", "load off") or action.startswith(("resume ", "heal "))
    request, roles = AuthorizeChaosRequest(action=action), ("operator",) if is_harmless else ()
    await session.authorize(console, request, in_outage=roles)


async def _perform(console: StaffConsole, action: str, user: str) -> tuple[str, str]:
    """Return what happened, and the arguments of `cluster chaos` that do the same."""
    processes = {node.name: node for node in console.monitor.nodes if node.role in PAYMENT_ROLES}
    match action.split():
        case ["load", "on" | "off" as position]:
            if console.config.replicated:
                raise CommandError(
                    "the demo load needs a console without replicas: other replicas could not stop it"
                )
            if position == "on" and not await console.load.choose_routes():
                raise CommandError("the demo load needs two accounts of customers who have their demo password")
            console.load.switch(is_on=position == "on")
            return f"The demo load is {position}.", ""
        case ["kill", name] if name in processes:
            await _kill(console, processes[name])
            return f"Killed {name}. The supervisor restarts it.", f"kill {name}"
        case ["pause", name] if name in processes:
            await _lease(console, {"do": "pause", "node": name})
            return f"Paused {name} for {_LEASE_S} s.", f"pause {name} --for {_LEASE_S}s"
        case ["resume", name] if name in processes:
            was_paused = (await _send(console, {"do": "resume", "node": name}))["done"]
            return f"Resumed {name}." if was_paused else f"{name} was not paused.", f"resume {name}"
        case ["cut", bank] if bank in console.config.banks:
            fault = {"kind": FaultKind.PARTITION, "source": GATEWAY, "target": bank, "owner": f"console, {user}"}
            await _lease(console, {"do": "inject", "fault": fault})
            return f"Cut the link to {bank} for {_LEASE_S} s.", f"partition gateway:{bank} --for {_LEASE_S}s"
        case ["heal", target]:
            healed = (await _send(console, {"do": "heal", "id": ANY if target == "all" else target}))["healed"]
            text = f"Healed: {', '.join(healed)}." if healed else "No fault was active."
            return text, "heal --all" if target == "all" else f"heal {target}"
    raise invalid_request(("action", "not an action on a node of this cluster"))


async def _kill(console: StaffConsole, process: NodeStatus) -> None:
    """Kill a process.

    Under the demo load, first pause the process until a payment is waiting for it. A commit is too brief for the
    kill to interrupt one by chance.
    """
    is_follower = process.replica and not process.replica["is_leader"]
    if console.load.is_on and not is_follower:
        await _send(console, {"do": "pause", "node": process.name})
        paused_at, is_bank = time.time(), process.role == "bank"
        while time.time() - paused_at < _AIM_S:
            await asyncio.sleep(0.05)
            caught = (payment for payment in console.load.waiting if payment.started_at > paused_at)
            if any(process.node in payment.banks or not is_bank for payment in caught):
                break
    await _send(console, {"do": "kill", "node": process.name})


def _require_socket(console: StaffConsole) -> Path:
    if console.config.control_socket is None:
        raise CommandError("faults need a supervisor, but this console was started without --control-socket")
    return console.config.control_socket


async def _send(console: StaffConsole, request: Message) -> Message:
    return await asyncio.to_thread(send_command, _require_socket(console), request)


async def _lease(console: StaffConsole, request: Message) -> None:
    """Return once the fault is in force. A thread reads the heartbeats until it ends."""
    socket = _require_socket(console)
    heartbeats = stream_command(socket, {**request, "for_s": _LEASE_S}, timeout_s=RESPONSE_TIMEOUT_S)
    await asyncio.to_thread(next, heartbeats, None)
    threading.Thread(target=deque, args=(heartbeats, 0), daemon=True).start()
