"""What the supervisor does for each request on the control socket.

============================================  ==========================================
request                                       answers
============================================  ==========================================
``status``                                    all nodes, once
``watch``                                     all nodes: now, at every change, every second
``events`` ``count`` ``follow``               the latest events, then new ones
``restart`` ``node``                          once: the restart has begun
``add`` ``launch``                            once: the node is added
``kill``, ``pause`` [``hold``]                once: it is done
``resume``                                    once: whether the node was frozen
``pause`` ``for_s``                           the same every second, until the node is thawed:
                                              when the time is over or the client hangs up
``inject`` and the fields of `Fault.to_json`    the fault, at least every second, until it ends;
                                              it ends when the client hangs up
``heal`` ``id`` (``*``: all, and all pauses)  the faults that it ended
``stop``                                      all nodes, until all are down
============================================  ==========================================
"""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing, suppress
from typing import TYPE_CHECKING

from orchestrator.supervisor.control import Message
from orchestrator.supervisor.keeper import Keeper
from orchestrator.supervisor.outsider import Outsider
from orchestrator.supervisor.plan import read_launch

if TYPE_CHECKING:
    from orchestrator.supervisor.daemon import Supervisor

_EVENTS_MAX = 1000
_PULSE_S = 1.0
"""Every stream sends something at least this often, so that each side notices when the other is gone."""
_PAUSED_MAX_S = 3600.0
_DONE: Message = {"done": True}


def answer(supervisor: "Supervisor", request: Message) -> AsyncGenerator[Message, None]:
    """Carry out one request. ValueError and LookupError say why it is refused."""
    do = _REQUESTS.get(request["do"])
    if do is None:
        raise ValueError(f"the supervisor does not know the request {request['do'][:50]!r}")
    return do(supervisor, request)


async def _status(supervisor: "Supervisor", _: Message) -> AsyncGenerator[Message, None]:
    yield supervisor.describe()


async def _watch(supervisor: "Supervisor", _: Message) -> AsyncGenerator[Message, None]:
    while True:
        has_changed = supervisor.has_changed
        yield supervisor.describe()
        await _wait(has_changed)


async def _events(supervisor: "Supervisor", request: Message) -> AsyncGenerator[Message, None]:
    count = request.get("count", _EVENTS_MAX)
    if not isinstance(count, int) or count < 0:
        raise ValueError("'count' must be a number of events")
    if request.get("follow"):
        async for entry in supervisor.journal.follow(count):
            yield dict(entry)
        return
    for entry in supervisor.journal.recent(count):
        yield dict(entry)


async def _restart(supervisor: "Supervisor", request: Message) -> AsyncGenerator[Message, None]:
    keeper = _find(supervisor, request)
    _require_up(supervisor)
    keeper.restart()
    yield _DONE


async def _add(supervisor: "Supervisor", request: Message) -> AsyncGenerator[Message, None]:
    _require_up(supervisor)
    try:
        launch = read_launch(request["launch"])
    except (TypeError, KeyError) as error:
        raise ValueError("'launch' must be a node of a plan") from error
    supervisor.add(launch)
    yield _DONE


async def _kill(supervisor: "Supervisor", request: Message) -> AsyncGenerator[Message, None]:
    _find(supervisor, request).kill()
    yield _DONE


async def _pause(supervisor: "Supervisor", request: Message) -> AsyncGenerator[Message, None]:
    keeper, for_s = _find(supervisor, request), request.get("for_s")
    if for_s is None:
        keeper.pause(is_held=bool(request.get("hold")))
        yield _DONE
        return
    if not isinstance(for_s, int | float) or not 0 < for_s <= _PAUSED_MAX_S:
        raise ValueError(f"a node can be paused for more than 0 and at most {_PAUSED_MAX_S:g} s")
    if keeper.is_paused:
        raise ValueError(f"{keeper.launch.name} is frozen already, and one of the two pauses would end the other")
    keeper.pause(is_held=True)
    ends_s = asyncio.get_running_loop().time() + for_s
    try:
        while keeper.is_paused and (left_s := ends_s - asyncio.get_running_loop().time()) > 0:
            yield _DONE
            await asyncio.sleep(min(left_s, _PULSE_S))
    finally:
        keeper.resume()


async def _resume(supervisor: "Supervisor", request: Message) -> AsyncGenerator[Message, None]:
    yield {"done": _find(supervisor, request).resume()}


async def _inject(supervisor: "Supervisor", request: Message) -> AsyncGenerator[Message, None]:
    fields = {name: value for name, value in request.items() if name != "do"}
    async with aclosing(supervisor.injector.inject(fields)) as faults:
        async for fault in faults:
            yield {"fault": fault.to_json(asyncio.get_running_loop().time())}


async def _heal(supervisor: "Supervisor", request: Message) -> AsyncGenerator[Message, None]:
    healed = [str(fault) for fault in supervisor.injector.heal(str(request.get("id")))]
    if request.get("id") == "*":
        healed += [f"pause {keeper.launch.name}" for keeper in supervisor.keepers if keeper.resume()]
    yield {"healed": healed}


async def _stop(supervisor: "Supervisor", _: Message) -> AsyncGenerator[Message, None]:
    supervisor.stop()
    while not supervisor.is_down:
        has_changed = supervisor.has_changed
        yield supervisor.describe()
        await _wait(has_changed)
    yield supervisor.describe()


async def _wait(has_changed: asyncio.Event) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(_PULSE_S):
            await has_changed.wait()


def _require_up(supervisor: "Supervisor") -> None:
    if supervisor.is_stopping:
        raise ValueError("the cluster is being taken down; no node is started any more")


def _find(supervisor: "Supervisor", request: Message) -> Keeper:
    name = str(request.get("node"))
    node = supervisor.nodes.get(name)
    if isinstance(node, Outsider):
        raise LookupError(f"{name} runs elsewhere, at {node.launch.address}: this can only be done there")
    if node is None:
        known = ", ".join(keeper.launch.name for keeper in supervisor.keepers)
        raise LookupError(f"there is no node {name[:50]!r}; known nodes: {known}")
    return node


_REQUESTS: dict[str, Callable[["Supervisor", Message], AsyncGenerator[Message, None]]] = {
    "status": _status,
    "watch": _watch,
    "events": _events,
    "restart": _restart,
    "add": _add,
    "kill": _kill,
    "pause": _pause,
    "resume": _resume,
    "inject": _inject,
    "heal": _heal,
    "stop": _stop,
}
