"""Starts a supervisor in the background and waits until its nodes are in the wanted state."""

import subprocess
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

from nodes.common.failpoints import failpoint
from orchestrator.config.ports import find_trouble
from orchestrator.output.errors import CommandError
from orchestrator.proxy.addresses import Link
from orchestrator.supervisor.control import Node, Nodes, SupervisorNotRunning, ask_supervisor, follow
from orchestrator.supervisor.lock import hold, is_held, read_owner
from orchestrator.supervisor.plan import Launch, Plan, write_plan
from orchestrator.supervisor.processes import clean_environment, command_module, open_output

_RETRY_S = 0.02
_ANSWERS_WITHIN_S = 15.0
_PORTS_FREE_WITHIN_S = 1.5
_SILENT_AFTER_S = 5.0


def join_or_start(
    socket: Path, prepare: Callable[[], Plan], *, within_s: float, lifeline_fd: int | None = None
) -> bool:
    """Make sure that a supervisor runs behind ``socket``; return whether this call started it.

    If another process is starting one, wait for it and join the result. ``prepare`` creates what the nodes
    need and returns the plan. A supervisor started here ends when the pipe ``lifeline_fd`` does. Raises
    `CommandError`, and whatever ``prepare`` raises; then nothing is left running.
    """
    deadline_s = time.monotonic() + within_s
    if is_answering(socket):
        return False
    with hold(socket.with_name("up.lock"), within_s=within_s):
        wait_for_end(socket, within_s=deadline_s - time.monotonic())
        if is_answering(socket):
            return False
        failpoint("up.start.before-prepare")
        plan = prepare()
        failpoint("up.start.after-prepare")
        require_ports(plan.launches, plan.links)
        start_supervisor(plan, Path(plan.journal).with_name("supervisor.stderr"), lifeline_fd)
        return True


def wait_for_end(socket: Path, *, within_s: float) -> None:
    """Return once no supervisor is shutting down; raises `CommandError` if one takes too long."""
    lock = socket.with_name("supervisor.lock")
    deadline_s = time.monotonic() + within_s
    while is_held(lock) and not is_answering(socket):
        if time.monotonic() >= deadline_s:
            raise CommandError(
                f"the supervisor (process {read_owner(lock) or 'unknown'}) neither answers nor exits:"
                " run `cluster down`, then `cluster up`"
            )
        time.sleep(_RETRY_S)


def require_ports(launches: Iterable[Launch], links: Iterable[Link] = ()) -> None:
    """Check that every node and link can listen at its address.

    Raises `CommandError`, naming the process in the way.
    """
    # The nodes of a killed supervisor may still be exiting.
    deadline_s = time.monotonic() + _PORTS_FREE_WITHIN_S
    addresses = [(each.name, each.address) for each in launches if each.command]
    addresses += [(f"the link {each.name}", each.address) for each in links]
    for name, address in addresses:
        while (trouble := find_trouble(address)) is not None:
            if time.monotonic() >= deadline_s:
                raise CommandError(
                    f"{name} cannot listen at {address}: {trouble}; "
                    f"fix that and run `cluster up` again, or give {name} another address in cluster.yaml"
                )
            time.sleep(_RETRY_S)


def start_supervisor(plan: Plan, output: Path, lifeline_fd: int | None) -> None:
    """Start a supervisor for ``plan`` that outlives this process; return when it answers.

    With ``lifeline_fd`` it ends when that pipe does. Its output goes to ``output``. Raises `CommandError`.
    """
    rope = {} if lifeline_fd is None else {"lifeline_fd": lifeline_fd}
    with open_output(output) as out:
        printed_from = out.tell()
        daemon = subprocess.Popen(  # noqa: S603 - our own program
            command_module("orchestrator.supervisor.daemon", **rope),
            stdin=subprocess.PIPE,
            stdout=out,
            stderr=out,
            pass_fds=tuple(rope.values()),
            start_new_session=True,
            env=clean_environment(),
            cwd="/",
        )
    assert daemon.stdin is not None
    try:
        failpoint("up.supervisor.before-plan")
        with suppress(BrokenPipeError), daemon.stdin as stdin:  # one that has ended is reported below
            stdin.write(write_plan(plan))
        failpoint("up.supervisor.after-plan")
        deadline_s = time.monotonic() + _ANSWERS_WITHIN_S
        while not is_answering(Path(plan.socket)):
            if daemon.poll() is not None:
                words = output.read_bytes()[printed_from:].decode(errors="replace").strip().splitlines()
                raise CommandError(
                    f"the supervisor exited with code {daemon.returncode}: {words[-1] if words else output}"
                )
            if time.monotonic() >= deadline_s:
                raise CommandError(f"the supervisor did not answer within {_ANSWERS_WITHIN_S:g} s; see {output}")
            time.sleep(_RETRY_S)
    except BaseException:  # also Ctrl-C, after which nobody expects the cluster to start
        daemon.kill()
        daemon.wait()
        raise
    # It is meant to outlive us. Setting this keeps Popen from warning that nobody waited for it.
    daemon.returncode = 0


def all_serve(nodes: Nodes) -> bool:
    """Return whether every node is ready for payments."""
    return all(node["is_ready"] for node in nodes)


def require_settled(socket: Path, is_settled: Callable[[Nodes], bool], *, within_s: float) -> Nodes:
    """Return the nodes once they are settled; on timeout raises `CommandError`, naming those that do not serve."""
    nodes = wait_for(socket, is_settled, within_s=within_s)
    if not is_settled(nodes):
        late = ", ".join(f"{node['name']} ({node['reason']})" for node in nodes if not node["is_ready"])
        raise CommandError(f"not serving within {within_s:g} s: {late}")
    return nodes


def lines_before_end(node: Node) -> str:
    """Return the last output of a node that fails to start, without the line that its reason quotes already."""
    return "".join(f"  {line}\n" for line in node["last_lines"] if line.strip() not in node["reason"])


def is_answering(socket: Path) -> bool:
    """Return whether a supervisor answers and is not shutting down."""
    try:
        return not ask_supervisor(socket)["is_stopping"]
    except SupervisorNotRunning:
        return False


def wait_for(
    socket: Path,
    is_settled: Callable[[Nodes], bool],
    *,
    within_s: float,
    watch: Callable[[Nodes], None] = lambda _: None,
) -> Nodes:
    """Return the nodes once they are settled or time is up; until then ``watch`` sees them at every change.

    Raises `SupervisorNotRunning` if the supervisor ends before that.
    """
    deadline_s = time.monotonic() + within_s
    for answer in follow(socket, {"do": "watch"}, within_s=_SILENT_AFTER_S):
        nodes: Nodes = answer["nodes"]
        if is_settled(nodes) or time.monotonic() >= deadline_s:
            return nodes
        watch(nodes)
    raise SupervisorNotRunning("the supervisor has ended; was the cluster taken down? see `cluster events`")
