"""The background process that owns the nodes: ``python -m orchestrator.supervisor.daemon < plan``.

It holds the lock of the cluster's folder while it lives. It starts the gateway and then the banks, keeps each
running as the policy says (`keeper`), has their status polled (`watcher`), and carries out commands from the
control socket (`requests`). It loads no gRPC: a process that starts others must not.

Even after a kill -9 nothing is left behind: the nodes exit through their lifeline, the lock disappears with
its process, and the next holder of the lock replaces the socket. The supervisor outlives the command that
started it, unless it is given a lifeline of its own. At the end of that pipe it stops all nodes in order and
exits, so a cluster that a command creates for itself ends with the command.
"""

import argparse
import asyncio
import os
import signal
import sys
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from nodes.common.failpoints import enable_failpoints, failpoint
from nodes.common.parent_watch import parse_descriptor
from nodes.common.tasks import cancel_all
from orchestrator.proxy.faults import ANY
from orchestrator.supervisor.control_server import listen, serve
from orchestrator.supervisor.events import Entry, Journal, Report
from orchestrator.supervisor.fault_leases import Injector
from orchestrator.supervisor.handlers import answer
from orchestrator.supervisor.keeper import Keeper
from orchestrator.supervisor.lock import Taken, hold
from orchestrator.supervisor.outsider import Outsider
from orchestrator.supervisor.plan import Launch, Plan, read_plan
from orchestrator.supervisor.processes import Lifeline
from orchestrator.supervisor.renewal import Renewer
from orchestrator.supervisor.version_check import fingerprint_program
from orchestrator.supervisor.watcher import Watcher

EXIT_TAKEN = 75
"""The exit code when another supervisor owns the folder."""

_BEGUN_AGAIN_AFTER_S = 1.0
_LOOK_EVERY_S = 2.0
_LOCK_WITHIN_S = 0.5


class Supervisor:
    """Keeps the nodes of a plan running until told to stop; create it inside the event loop that runs it.

    ``lifeline_fd`` is a pipe whose end also tells it to stop.
    """

    def __init__(
        self, plan: Plan, tell: Callable[[Entry], None] = lambda _: None, lifeline_fd: int | None = None
    ) -> None:
        self._plan = plan
        self._own_lifeline_fd = lifeline_fd
        self._tell = tell
        self.journal = Journal(Path(plan.journal))
        self._lifeline = Lifeline()
        output = Path(plan.prober_output)
        hung_after_s = plan.limits.hung_after_s
        self._watcher = Watcher(
            plan.prober, output=output, hung_after_s=hung_after_s, hear=self._hear, report=self.report
        )
        self._program = fingerprint_program()
        self.nodes = {launch.name: self._keep(launch) for launch in plan.launches}
        self.injector = Injector(plan.links, plan.proxy, output=Path(plan.proxy_output), report=self.report)
        self.has_changed = asyncio.Event()
        """Set and replaced at each report. To miss none, take this event first, then look, then wait for it."""
        self._told_to_stop = asyncio.Event()
        self._locks = ExitStack()

    @property
    def is_stopping(self) -> bool:
        """Whether the cluster is going down or is down."""
        return self._told_to_stop.is_set()

    @property
    def keepers(self) -> list[Keeper]:
        """The nodes that run on this host."""
        return [node for node in self.nodes.values() if isinstance(node, Keeper)]

    @property
    def is_down(self) -> bool:
        """Whether no node has a process."""
        return all(keeper.is_down for keeper in self.keepers)

    async def run(self) -> None:
        """Start all nodes and keep them running; return once told to stop and all of them have ended."""
        failpoint("supervisor.start.before-listen")
        self._server = await self._listen()
        failpoint("supervisor.start.listening")
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            if signal.getsignal(number) is not signal.SIG_IGN:  # as nohup has it for SIGHUP
                loop.add_signal_handler(number, self.stop)
        if self._own_lifeline_fd is not None:
            loop.add_reader(self._own_lifeline_fd, self._look_at_lifeline, self._own_lifeline_fd)
        renewer = Renewer(self._plan.renewer, self.report)
        parts = self._watcher.run, self.injector.run, self._look, renewer.run
        tasks = [loop.create_task(go_on(part, self.report)) for part in parts]
        self.report("", "supervisor-started", f"process {os.getpid()}, {len(self.keepers)} nodes")
        for node in self.nodes.values():
            node.start()
        await self._told_to_stop.wait()
        failpoint("supervisor.down.requested")
        await self._stop_nodes()
        failpoint("supervisor.down.nodes-stopped")
        await cancel_all(*tasks)
        self._server.close()
        Path(self._plan.socket).unlink(missing_ok=True)  # noqa: ASYNC240 - one system call
        failpoint("supervisor.down.socket-closed")
        self.report("", "supervisor-ended", "all nodes are stopped")
        self._lifeline.close()
        self.journal.close()
        self._locks.close()

    def add(self, launch: Launch) -> None:
        """Start keeping one more node; a node that is already kept is left alone."""
        if launch.name not in self.nodes:
            node = self.nodes[launch.name] = self._keep(launch)
            node.start()

    def stop(self) -> None:
        """Tell `run` to stop all nodes and return."""
        self._told_to_stop.set()

    def report(self, node: str, event: str, text: str) -> None:
        """Write to the journal and wake everyone who waits for a change."""
        entry = self.journal.write(node, event, text)
        with suppress(OSError):  # the reader is gone, or its disk is full
            self._tell(entry)
        self.has_changed.set()
        self.has_changed = asyncio.Event()

    def describe(self) -> dict[str, Any]:
        """Return what `status` shows, as JSON."""
        faults = self.injector.describe()
        nodes = [{**node.describe(), "faults": _concerning(name, faults)} for name, node in self.nodes.items()]
        about = {
            "pid": os.getpid(),
            "is_stopping": self.is_stopping,
            "is_test": bool(self._plan.crash_order),
            "program": self._program,
            "settings": self._plan.settings,
        }
        return {"supervisor": about, "nodes": nodes}

    def _look_at_lifeline(self, lifeline_fd: int) -> None:
        if not os.read(lifeline_fd, 1):
            asyncio.get_running_loop().remove_reader(lifeline_fd)
            self.report(
                "", "maker-gone", "the process that this cluster was started for has ended; stopping all nodes"
            )
            self.stop()

    async def _stop_nodes(self) -> None:
        # The gateway first, so that payments in flight can finish while the banks still answer.
        for is_gateway in (True, False):
            group = [keeper for keeper in self.keepers if (keeper.launch.role == "gateway") == is_gateway]
            for keeper in group:
                keeper.stop()
            while not all(keeper.is_down for keeper in group):
                await self.has_changed.wait()
            failpoint("supervisor.down.gateway-stopped")

    async def _listen(self) -> asyncio.Server:
        return await serve(listen(Path(self._plan.socket)), lambda request: answer(self, request))

    async def _stay_in_reach(self) -> None:
        """Recreate the lock and the socket if they were deleted; without them the cluster looks stopped.

        If the whole folder was moved, do nothing: both have moved with it and still work there.
        """
        lock, socket = Path(self._plan.lock), Path(self._plan.socket)
        if not lock.parent.parent.exists():
            return
        if not lock.exists():  # noqa: ASYNC240 - one system call
            self._locks.enter_context(hold(lock))
            self.report("", "found-again", f"{lock} was deleted, and is created again")
        if not socket.exists():  # noqa: ASYNC240 - one system call
            self._server.close()
            self._server = await self._listen()
            self.report("", "found-again", f"{socket} was deleted, and is created again")

    async def _look(self) -> None:
        while True:
            await asyncio.sleep(_LOOK_EVERY_S)
            with suppress(Taken, OSError):  # for example a full disk: try again next time
                await self._stay_in_reach()
            if self._watcher.look(_LOOK_EVERY_S):
                for node in self.nodes.values():
                    node.lose_sight(f"its state is unknown: see {self._plan.prober_output}")
            for keeper in self.keepers:
                keeper.look()

    def _keep(self, launch: Launch) -> Keeper | Outsider:
        if not launch.command:
            return Outsider(launch, watcher=self._watcher, report=self.report)
        return Keeper(
            launch,
            self._plan.limits,
            lifeline_fd=self._lifeline.read_fd,
            watcher=self._watcher,
            report=self.report,
        )

    def _hear(self, answer: dict[str, Any]) -> None:
        self.nodes[answer["node"]].hear(answer)


async def go_on(part: Callable[[], Awaitable[None]], report: Report) -> None:
    """Run a part of the supervisor until it ends; if it fails, report that and restart it.

    Nothing else would notice: the supervisor would go on without it and, for example,
    take frozen nodes for serving.
    """
    while True:
        try:
            await part()
            return
        except Exception as error:
            where = f"{type(error).__name__}: {error}"
            report(
                "",
                "supervisor-fault",
                f"{part.__qualname__} failed ({where}) and is restarted: please report this",
            )
        await asyncio.sleep(_BEGUN_AGAIN_AFTER_S)


def _concerning(node: str, faults: list[dict[str, Any]]) -> list[dict[str, Any]]:
    return [fault for fault in faults if node in (fault["source"], fault["target"]) or ANY in fault.values()]


def supervise(plan: Plan, tell: Callable[[Entry], None] = lambda _: None, lifeline_fd: int | None = None) -> None:
    """Own the folder and keep its nodes running until told to stop. Raises `Taken` if another process owns it."""
    # Books, logs and the nodes' output are private to this user.
    os.umask(0o077)
    enable_failpoints(Path(plan.crash_order) if plan.crash_order else None)
    if sys.version_info < (3, 12):
        # By default a thread waits for each helper. If none can start, the helper runs on beside its successor.
        asyncio.set_child_watcher(asyncio.PidfdChildWatcher())

    async def run() -> None:
        await Supervisor(plan, tell, lifeline_fd).run()

    with hold(Path(plan.lock), within_s=_LOCK_WITHIN_S):
        failpoint("supervisor.start.lock-taken")
        asyncio.run(run())


def main() -> None:
    """Supervise the plan on standard input."""
    parser = argparse.ArgumentParser(prog="python -m orchestrator.supervisor.daemon", description=__doc__)
    parser.add_argument(
        "--lifeline-fd", type=parse_descriptor, help="descriptor of a pipe; all nodes are stopped when it ends"
    )
    lifeline_fd = parser.parse_args().lifeline_fd
    if lifeline_fd is not None:
        os.set_inheritable(lifeline_fd, False)
    try:
        supervise(read_plan(sys.stdin.buffer.read()), lifeline_fd=lifeline_fd)
    except Taken as error:
        sys.stderr.write(f"{error}\n")
        sys.exit(EXIT_TAKEN)


if __name__ == "__main__":
    main()
