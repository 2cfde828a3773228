"""Starting a cluster, applying changes to a running cluster, and restarting its nodes.

`bring_up` implements `cluster up`. If no daemon is running, it calls `prepare` and starts a daemon. Otherwise it
calls `refresh`, applies the configuration files, adds new banks and restarts FATAL nodes. Messages go to stderr.
"""

import json
import shlex
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict
from operator import attrgetter

import click

from interbank.names import match_name, split_address
from interbank.sanitize import escape_unprintable
from nodes.common.errors import CommandError, ConfigError
from nodes.common.failpoints import failpoint
from nodes.common.files import atomic_write
from nodes.common.lock import cluster_lock, is_held, owner_pid
from nodes.common.progress import Progress
from nodes.common.waiting import backoff_s
from nodes.control.client import (
    Nodes,
    SupervisorTimeout,
    all_ready,
    fetch_nodes,
    is_leader,
    is_responding,
    require_nodes,
    send_command,
    wait_for_nodes,
)
from nodes.control.node_status import NodeSpec, NodeStatus
from nodes.core.process_names import CONSOLE, GATEWAY, LEDGER, POSTGRES, WEB
from nodes.telemetry.warning_codes import WarningCode
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.passkey_hosts import record_passkey_hosts
from orchestrator.config.paths import ClusterFolder
from orchestrator.config.ports import BindError, bind_error, reserve_port
from orchestrator.config.safeguards import refuse_test_settings
from orchestrator.config.topology import ClusterConfig
from orchestrator.config.users import read_users
from orchestrator.output.formats import summarize_names
from orchestrator.pki.authority import diagnose_authority, explain_unusable_authority
from orchestrator.pki.certificates import (
    ensure_certificates,
    ensure_token_key,
    renew_leaves,
    require_local_keys,
    review_hmac_keys,
)
from orchestrator.pki.revocation import require_current_trust
from orchestrator.supervisor import unit
from orchestrator.supervisor.activity import Activity, read_cpu
from orchestrator.supervisor.daemon import EventListener, supervise
from orchestrator.supervisor.fingerprint import PROGRAM_CHANGED, has_program_changed
from orchestrator.supervisor.lifecycle.example_ledger import ensure_example_ledgers
from orchestrator.supervisor.lifecycle.planner import addable_banks, cluster_settings, make_plan
from orchestrator.supervisor.lifecycle.postgres import ensure_databases
from orchestrator.supervisor.lifecycle.preflight import record_stores, require_usable_databases, restrict_access
from orchestrator.supervisor.plan import Plan
from orchestrator.supervisor.postmaster import find_programs
from orchestrator.supervisor.process import child_environment, module_command, open_output

_DAEMON_START_TIMEOUT_S = 15.0
_SERVICE_START_TIMEOUT_S = 60.0
"""The service checks the databases again before it starts the daemon."""
_SERVICE_POLL_S = 0.2
_PORT_RELEASE_TIMEOUT_S = 1.5
"""The nodes of a killed daemon may still be exiting."""
_RELOAD_DELAY_S = 0.5
"""The longest that a node takes to notice a changed file."""

Apply = Callable[[list[str]], int | None]
"""A function that runs `cluster apply --add-only`, given the banks that are about to start.

It returns the number of changes, or None if the gateway did not respond.
"""


def bring_up(
    config: ClusterConfig,
    timeout_s: float,
    lifeline_fd: int | None = None,
    *,
    extends: bool = True,
    apply: Apply = lambda _: None,
) -> tuple[Nodes, bool]:
    """Start the cluster or update the running cluster, and wait at most ``timeout_s`` until it `is_settled`.

    If ``extends`` is True, the timeout starts again for as long as any starting node makes progress. Returns the
    status of the nodes, and whether this call started the daemon. Raises `CommandError` and `ConfigError`.
    """
    folder = config.folder

    def get_plan() -> Plan:
        plan = prepare(config, _notify)
        folder.recovered.unlink(missing_ok=True)
        return plan

    is_new = join_or_start(folder, get_plan, timeout_s=timeout_s, lifeline_fd=lifeline_fd)
    if not is_new:
        _update_running_cluster(config, apply)
    try:
        return _wait_with_progress(folder, is_settled, timeout_s, extends=extends), is_new
    except KeyboardInterrupt:
        _notify(
            "The cluster is still starting. Run `cluster status -w` to watch it, or `cluster down` to stop it."
        )
        raise


def run_in_foreground(
    config: ClusterConfig, timeout_s: float, on_event: EventListener, lifeline_fd: int | None
) -> bool:
    """Run as the daemon, as `supervise` does. Waits at most ``timeout_s`` for an earlier daemon to exit.

    A service manager starts the cluster in this way, also at boot and after each failure. The start would make a
    recovery final, so a recovered cluster is left to `bring_up`.
    """
    with cluster_lock(config.folder.state):
        if config.folder.recovered.exists():
            _notify(
                "The cluster was not started, because it has been recovered, and a start makes that final."
                f" Run `cluster up`, or delete {config.folder.recovered} and restart this service."
            )
            return False  # After an error, the service would keep restarting.
        if _is_up_after_transition(config.folder, timeout_s):
            raise CommandError("the cluster is already running in the background; run `cluster down` to stop it")
        plan = prepare(config, _notify)
        _require_ports(plan.nodes)
    return supervise(plan, on_event, lifeline_fd)


def is_settled(nodes: Nodes) -> bool:
    """Return whether every local node either is ready or cannot become ready without an operator's help.

    A bank never becomes ready if the gateway is FATAL, rejects the bank, or has rejected its configuration files
    and waits for valid ones. No node becomes ready without its database. The API and the console are not awaited
    once they have failed, which they keep doing while their port is in use.
    """
    roles = {node.role for node in nodes}
    is_blocked = bool({"gateway", POSTGRES} & roles - {node.role for node in nodes if node.state != "FATAL"})
    is_blocked |= any(_has_rejected_files(node) and not node.is_ready for node in nodes)
    rejected = {bank for node in nodes for bank in node.counters.get("diverged_banks", ())}
    return all(
        node.is_ready
        or node.state in ("FATAL", "REMOTE")
        or (node.role in WEB and (node.state == "BACKOFF" or node.has_warning(WarningCode.CERTIFICATE_REVOKED)))
        or (node.state == "RUNNING" and (is_blocked or node.node in rejected))
        for node in nodes
    )


def _has_rejected_files(node: NodeStatus) -> bool:
    # The role matters, because a compromised bank can report any code.
    return node.role == "gateway" and node.has_warning(WarningCode.APPLY_REJECTED)


def format_last_output(node: NodeStatus) -> str:
    """Return the last output of a node that failed to start, indented, without the line in its ``reason``."""
    lines = map(escape_unprintable, node.last_lines)  # The supervisor has already escaped the reason.
    return "".join(f"  {line}\n" for line in lines if line.strip() not in node.reason)


def _notify(message: str) -> None:
    click.echo(message, err=True)


def _wait_with_progress(
    folder: ClusterFolder, condition: Callable[[Nodes], bool], timeout_s: float, *, extends: bool
) -> Nodes:
    with Progress() as progress:

        def show(nodes: Nodes) -> None:
            pending = [node for node in nodes if not node.is_ready and node.state != "REMOTE"]
            progress.update("waiting for " + summarize_names([f"{n.name} ({n.state})" for n in pending]))

        return wait_for_nodes(folder.control_socket, condition, timeout_s=timeout_s, watch=show, extends=extends)


# -- the files that nodes need ------------------------------------------------------


def prepare(config: ClusterConfig, notify: Callable[[str], None] = lambda _: None) -> Plan:
    """Create everything that a stopped cluster needs in order to start, and return the cluster's plan.

    ``notify`` is called with a description of each change. Raises `CommandError`, `ConfigError` and
    `DatabaseError`.
    """
    folder = config.folder
    folder.refuse_sandbox(unless_running=True)
    if config.needs_postgres:
        find_programs()
    warnings = require_usable_databases(config)
    require_local_keys(config)
    require_current_trust(config)
    for message in (*warnings, *restrict_access(config)):
        notify(message)
    read_users(config)
    for member in config.members_of(GATEWAY):
        if member.is_local:
            folder.transaction_log(member.name).parent.mkdir(mode=0o700, exist_ok=True)
    if config.is_test:
        _write_links(config)
    is_first_start = not folder.has_certificates
    for renewed in ensure_certificates(config):
        if not is_first_start:
            notify(f"certificates: {renewed}")
    if is_first_start:
        notify(f"certificates: created in {folder.certs.name}, with a new certificate authority")
    for warning in record_passkey_hosts(config):
        notify(warning)
    if ensure_databases(config):
        notify(f"PostgreSQL: created in {folder.postgres.relative_to(folder.root)}, with a database for each node")
    for ledger in ensure_example_ledgers(config):
        notify(
            f"{ledger.name}: created in {ledger.root.relative_to(folder.root)}, with the balances of"
            f" {config.users.name}. To open it:\n"
            f"  PGSERVICEFILE={shlex.quote(str(ledger.service_file))} psql service=ledger"
        )
    record_stores(config)
    folder.move_api_database()
    return make_plan(config)


def refresh(config: ClusterConfig) -> Iterator[tuple[str, str]]:
    """Update the files that running nodes reload, and yield ``(node, description)`` for each change.

    These are the token key and the certificates. A broken certificate authority is only reported,
    because its repair needs every node stopped.
    """
    folder = config.folder
    for change in (*ensure_token_key(folder), *review_hmac_keys(folder)):
        yield GATEWAY, f"certificates: {change}"
    if fault := diagnose_authority(config):
        yield "ca", f"certificates: {explain_unusable_authority(folder, fault)}"
        return
    for change in renew_leaves(config):
        yield change.path.stem, f"certificates: {change}"


def _write_links(config: ClusterConfig) -> None:
    """Assign a port of the fault proxy to each link, keeping its previous port if possible for running clients."""
    deadline_s = time.monotonic() + _PORT_RELEASE_TIMEOUT_S
    taken = {split_address(address)[1] for address in config.listen_addresses.values()}
    kept = {
        link.name: link.address
        for link in config.links
        if split_address(link.address)[1] not in taken and not _wait_for_port(link.address, deadline_s)
    }
    taken.update(split_address(address)[1] for address in kept.values())
    free = (f"127.0.0.1:{port}" for port in iter(reserve_port, None) if port not in taken)
    links = {name: kept.get(name) or next(free) for name in config.routes}
    atomic_write(config.folder.links, json.dumps(links).encode())


# -- starting the daemon ------------------------------------------------------------


def join_or_start(
    folder: ClusterFolder, get_plan: Callable[[], Plan], *, timeout_s: float, lifeline_fd: int | None = None
) -> bool:
    """Make sure that a daemon is running in ``folder``, and return whether this call started it.

    ``get_plan`` is called under the cluster lock, and only if no daemon is running. If ``lifeline_fd`` is given, a
    new daemon stops when that pipe is closed. Raises `CommandError`, and any error from ``get_plan``, in which
    case nothing is started.

    This is the only place that starts a daemon in the background. If the cluster has a unit, systemd starts it.
    """
    deadline_s = time.monotonic() + timeout_s
    if is_responding(folder.control_socket):
        return False
    with cluster_lock(folder.state, timeout_s=timeout_s):
        if _is_up_after_transition(folder, deadline_s - time.monotonic()):
            return False
        failpoint("up.start.before-prepare")
        plan = get_plan()
        failpoint("up.start.after-prepare")
        _require_ports(plan.nodes)
        if not (service := unit.find_unit(folder)):
            _start_daemon(plan, lifeline_fd)
            return True
    _start_service(folder, service, timeout_s)  # The service needs the cluster lock.
    return True


def _start_service(folder: ClusterFolder, service: str, timeout_s: float) -> None:
    """Have systemd start the daemon, and return when the daemon responds."""
    if not unit.can_control(service):
        raise CommandError(
            f"the cluster is ready, but only systemd may start it: run `sudo systemctl start {service}`"
        )
    unit.ask("start")
    started_s, log = time.monotonic(), f"see `sudo journalctl -u {service} -n 30`"
    while True:
        with suppress(SupervisorTimeout):
            if is_responding(folder.control_socket):
                return
        if (state := unit.read_state(service)) != "active":
            retry = "; systemd keeps trying until you run `cluster down`" if state == "activating" else ""
            raise CommandError(f"the service {service} has failed to start: {log}{retry}")
        if time.monotonic() >= started_s + timeout_s + _SERVICE_START_TIMEOUT_S:
            raise CommandError(f"the service {service} is running, but its supervisor does not respond: {log}")
        time.sleep(_SERVICE_POLL_S)


def _is_up_after_transition(folder: ClusterFolder, timeout_s: float) -> bool:
    """Wait while a daemon is starting or shutting down, then return whether one runs."""
    started_s = time.monotonic()
    while not is_responding(folder.control_socket):
        if not is_held(folder.supervisor_lock):
            return False
        if time.monotonic() >= started_s + timeout_s:
            raise CommandError(
                f"the supervisor (process {owner_pid(folder.supervisor_lock) or 'unknown'}) neither responds"
                " nor exits: run `cluster down`, then `cluster up`"
            )
        time.sleep(backoff_s(started_s))
    return True


def _require_ports(nodes: Iterable[NodeSpec]) -> None:
    deadline_s = time.monotonic() + _PORT_RELEASE_TIMEOUT_S
    for node in nodes:
        if node.listen and (error := _wait_for_port(node.listen, deadline_s)):
            problem = f"{node.name} cannot listen at {node.listen}: {error.cause}; {error.remedy} in cluster.yaml"
            if node.role not in WEB:
                raise CommandError(f"{problem}, then run `cluster up` again")
            _notify(f"{problem}. Payments work without this process.")


def _wait_for_port(address: str, deadline_s: float) -> BindError | None:
    started_s = time.monotonic()
    while (error := bind_error(address)) and error.is_in_use and time.monotonic() < deadline_s:
        time.sleep(backoff_s(started_s))
    return error


def _start_daemon(plan: Plan, lifeline_fd: int | None) -> None:
    """Spawn a daemon that outlives this process, and return when it responds."""
    flags = {} if lifeline_fd is None else {"lifeline_fd": lifeline_fd}
    output = plan.folder.logs / "supervisor.stderr"
    with open_output(output) as file:
        output_offset = file.tell()
        daemon = subprocess.Popen(  # noqa: S603 - a module of this program
            module_command("orchestrator.supervisor.daemon", **flags),
            stdin=subprocess.PIPE,
            stdout=file,
            stderr=file,
            pass_fds=tuple(flags.values()),
            start_new_session=True,
            env=child_environment(),
            cwd="/",
        )
    assert daemon.stdin is not None
    try:
        failpoint("up.supervisor.before-plan")
        with suppress(BrokenPipeError), daemon.stdin as stdin:  # an early exit is reported below
            stdin.write(plan.to_json())
        failpoint("up.supervisor.after-plan")
        started_s, activity = time.monotonic(), Activity()
        while True:
            with suppress(SupervisorTimeout):
                if is_responding(plan.folder.control_socket):
                    break
            if (code := daemon.poll()) is not None:
                lines = output.read_bytes()[output_offset:].decode(errors="replace").strip().splitlines()
                raise CommandError(f"the supervisor exited with code {code}: {lines[-1] if lines else output}")
            activity.add(time.monotonic(), reading := read_cpu(daemon.pid))
            is_progressing = activity.is_busy and reading.cpu_s < _DAEMON_START_TIMEOUT_S
            if time.monotonic() >= started_s + _DAEMON_START_TIMEOUT_S and not is_progressing:
                raise CommandError(f"the supervisor did not start in {_DAEMON_START_TIMEOUT_S:g} s; see {output}")
            time.sleep(backoff_s(started_s))
    except BaseException:  # including Ctrl-C, after which nobody expects the cluster to start
        daemon.kill()
        daemon.wait()
        raise
    daemon.returncode = 0  # keeps Popen from warning that its process is still running


# -- a cluster that is already running ----------------------------------------------


def _update_running_cluster(config: ClusterConfig, apply: Apply) -> None:
    socket = config.folder.control_socket
    if has_program_changed(socket):
        return  # nodes of two versions must not run side by side
    with cluster_lock(config.folder.state):
        nodes = fetch_nodes(socket)
        running = {node.node for node in nodes}
        new_banks = addable_banks(config, nodes)
        read_users(config)
        changes = list(refresh(config))
        for name, description in changes:
            # A bank that cannot be added now is reported later, as drift.
            if name in running or name in new_banks or name not in config.banks:
                _notify(description)
        specs = [spec for spec in make_plan(config).nodes if spec.node in new_banks] if new_banks else []
        _require_ports(specs)
        is_reachable = any(node.role == "gateway" and node.is_responding for node in nodes)
        applied = apply(new_banks) if is_reachable else None
        for spec in specs:
            settings = {
                key: value for key, value in cluster_settings(config).items() if key == f"banks.{spec.node}"
            }
            send_command(socket, {"do": "add", "spec": asdict(spec), "settings": settings})
        if new_banks:
            _notify(f"added to the running cluster: {', '.join(new_banks)}")
        # Apply again after a rejection too, which may have kept the gateway from serving since it started.
        if applied is None or any(map(_has_rejected_files, nodes)):
            send_command(socket, {"do": "apply"})
    if applied or new_banks or any(name in running for name, _ in changes):
        # Otherwise the status that `up` prints would still describe the old files.
        time.sleep(_RELOAD_DELAY_S + config.liveness.interval)
    for node in fetch_nodes(socket):
        if node.state == "FATAL":
            send_command(socket, {"do": "restart", "node": node.name})


def restart_nodes(
    folder: ClusterFolder, name: str | None, timeout_s: float, *, extends: bool = True
) -> Iterator[NodeStatus]:
    """Restart the process ``name``, the local replicas of the node ``name``, or all local nodes, one at a time.

    Yields each process when it is ready again. Followers restart first, so that the leader changes only once.

    Raises `CommandError` unless every node that was ready before is ready again within ``timeout_s``. ``extends``
    has the same meaning as in `bring_up`.
    """
    socket = folder.control_socket
    if has_program_changed(socket):
        raise CommandError(PROGRAM_CHANGED)
    before = {node.name: node for node in fetch_nodes(socket)}
    name = name and match_name(name, {*before, *(node.node for node in before.values())})
    local = [
        node
        for node in reversed(before.values())
        if node.state != "REMOTE" and node.role not in (POSTGRES, LEDGER)
    ]
    # The gateway follows the banks, because every payment needs it, whereas a bank affects only its own payments.
    # The API and the console come last, so that their failure does not prevent the restart of the other nodes.
    local.sort(key=lambda node: (node.role in WEB, node.role == "gateway", is_leader(node)))
    for each in [node.name for node in local if name in (None, node.node)] or [str(name)]:
        spec = _replan_console(folder, each, before) if each in before and before[each].role == CONSOLE else None
        send_command(socket, {"do": "restart", "node": each, "spec": spec and asdict(spec)})
        # A bank that was already absent must not keep the other nodes from restarting.
        if name or before[each].role != "bank" or before[each].is_ready:
            yield _wait_for_restart(folder, before[each], timeout_s, extends=extends)
        else:
            _notify(f"{each} was not ready before its restart, and is not awaited: see `cluster status`")
    # After a restart of the gateway, the banks are ready only once they have reconnected.
    was_ready = {each for each, node in before.items() if node.is_ready}
    require_nodes(
        socket,
        lambda nodes: all_ready([n for n in nodes if n.name in was_ready]),
        timeout_s=timeout_s,
        extends=extends,
    )


def _replan_console(folder: ClusterFolder, name: str, running: Mapping[str, NodeStatus]) -> NodeSpec | None:
    """Return a console with the options that cluster.yaml now gives it, or None if it must keep its options."""
    with suppress(ConfigError, CommandError):
        refuse_test_settings(config := load_config(folder.config))
        specs = {spec.name: spec for spec in make_plan(config).nodes if spec.name in running}
        place = attrgetter("address", "listen", "url")
        gateways = {node.name for node in running.values() if node.role == GATEWAY}
        if {name, *gateways} <= specs.keys() and all(place(specs[key]) == place(running[key]) for key in specs):
            # Another audience needs another certificate, and other origins at the gateway.
            is_for_customers = config.console and config.console.audience_of(name) == "customers"
            if bool(is_for_customers) == running[name].is_public:
                return specs[name]
    _notify(
        f"{name} keeps its settings, because cluster.yaml is invalid or has other addresses or audiences: see"
        " `cluster status`"
    )
    return None


def _wait_for_restart(folder: ClusterFolder, before: NodeStatus, timeout_s: float, *, extends: bool) -> NodeStatus:
    def select(nodes: Nodes) -> NodeStatus:
        return next(node for node in nodes if node.name == before.name)

    def has_restarted(nodes: Nodes) -> bool:
        node = select(nodes)
        return node.starts > before.starts and (node.is_ready or node.state == "FATAL")

    node = select(_wait_with_progress(folder, has_restarted, timeout_s, extends=extends))
    if not node.is_ready:
        click.echo(format_last_output(node), err=True, nl=False)
        raise CommandError(f"{node.name} is {node.state}, not serving: {node.reason}".removesuffix(": "))
    return node
