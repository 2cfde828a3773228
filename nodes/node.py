"""The parts of the process that the gateway and the banks share: the server, leader election and terms.

A *term* is a period during which the process is the leader of its node. On SQLite, a process has a single term. On
PostgreSQL, the process starts listening at once, and acts as a follower until it can take the lease.

Starting a term is like restarting the node within the same process. The term's components are built from the
database. When the lease is lost, they are discarded without sending any further messages.
"""

import asyncio
import math
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Mapping, Set
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any, cast

from interbank.v1 import certificate_pb2_grpc, clock_pb2_grpc, operator_pb2_grpc, replica_pb2_grpc
from interbank.v1 import operator_pb2 as pb
from nodes.common.clock import clock
from nodes.common.errors import TransientError
from nodes.common.file_watch import FileWatch
from nodes.common.process import NodeOptions, diagnose_exits_with, spawn_or_die
from nodes.common.tasks import cancel_all, first_to_end
from nodes.core.process_names import GATEWAY
from nodes.core.replication.lease import Lease, LeaseTimer, Offer
from nodes.core.replication.partitions import PartitionRule
from nodes.replica.forwarding import forward_to
from nodes.replica.probes import Prober
from nodes.replica.router import ReadOwnFiles, Route, Router
from nodes.replica.service import ReplicaService
from nodes.rpc.certificate_service import CertificateService
from nodes.rpc.clock_service import ClockService, GatewayClockClient
from nodes.rpc.node_service import NodeService
from nodes.rpc.server import AddToServer, NodeServer
from nodes.storage import database_at
from nodes.storage.errors import DamagedPage, DatabaseError, LeaseLost
from nodes.storage.interface import Database, Follower, Store
from nodes.telemetry.disk import DiskMonitor
from nodes.telemetry.logs import EventLog
from nodes.telemetry.monitoring import serve_monitoring
from nodes.telemetry.warning_codes import WarningCode, add_warning

_POLL_INTERVAL_S = 0.1
_RECONNECT_INTERVAL_S = 0.25
_OFFER_INTERVAL_S = 0.25
_REASON_LENGTH_MAX = 200
"""An offer must fit into a notification of PostgreSQL."""
_TAKEOVER_S = 2.0
"""How long calls wait for a new leader, beyond the duration of the lease."""
_DRAIN_NOTICE_S = 0.5
_SHUTDOWN_GRACE_S = 2.5
_REFUSAL_SHOWN_S = 60.0
"""How long a refused statement is shown in the status. If the database refuses only some writes, the next term can
begin, and appears healthy until it attempts such a write.
"""


class Term:
    """The tasks and callbacks that belong to one period of leadership. They are all discarded when it ends."""

    def __init__(self, log: EventLog) -> None:
        self.watch = FileWatch(lambda error: log.warning("file_invalid", error=error))
        self.describe: Callable[[pb.GetStatusResponse], None] | None = None
        """Fills in the leader's part of the status."""
        self.survey_peers: Callable[[], tuple[Set[str], Set[str]]] = lambda: (set(), set())
        """Returns the names of all of the leader's peers, and the names of the peers that it can reach."""
        self.tasks: list[asyncio.Task[None]] = []

    def spawn(self, coroutine: Coroutine[None, None, None]) -> asyncio.Task[None]:
        """Run a task for the duration of the term.

        Any exception terminates the process, except `LeaseLost`, which `Store.keep_lease` also raises.
        """
        self.tasks.append(spawn_or_die(coroutine, (LeaseLost,)))
        return self.tasks[-1]


class Node[NodeStore: Store](ABC):
    """The process of the node ``name``. ``services`` lists the gRPC services that only the leader implements."""

    def __init__(
        self, name: str, options: NodeOptions, server: NodeServer, log: EventLog, services: Iterable[AddToServer]
    ) -> None:
        self._name = name
        self._server = server
        self._log = log
        self._location = options.location
        self._address = options.advertise or options.listen
        self._monitoring = options.monitoring
        self._lease_duration_s = options.lease_duration
        folder = options.database.parent if isinstance(options.database, Path) else None
        self._disk = DiskMonitor(folder, options.audit.parent, log)
        self._term: Term | None = None
        self._servicers: dict[AddToServer, object] = {}
        self._router: Router | None = None
        self._own_files: dict[str, ReadOwnFiles] = {}
        """See `Router`."""
        self._replica = pb.ReplicaStatus()
        self._prober = Prober(server)
        self._partitions = PartitionRule()
        self._database_error = ""
        self._refusal, self._refusal_until_s = "", 0.0
        self._has_connected = False
        role = server.tls.identity.kind.name.lower()
        self._status = NodeService(
            name=name, role=role, instance=options.instance, describe=self._describe, server=server
        )
        self._forwarded = ReplicaService(server)
        server.add(replica_pb2_grpc.add_ReplicaServiceServicer_to_server, self._forwarded)
        server.add(operator_pb2_grpc.add_NodeServiceServicer_to_server, self._status)
        self._certificates = CertificateService(server)
        server.add(certificate_pb2_grpc.add_CertificateServiceServicer_to_server, self._certificates)
        server.add(clock_pb2_grpc.add_ClockServiceServicer_to_server, ClockService())
        self._gateway_clock = GatewayClockClient(lambda: ",".join(self._list_gateways()), lambda: server.tls, log)
        for service in services:
            server.add(service, _LeaderServicer(self._servicers, service))

    # -- what each kind of node implements --------------------------------------

    @abstractmethod
    async def _open(self, database: Database) -> NodeStore:
        """Open a database that is not shared."""

    @abstractmethod
    async def _lead(self, term: Term, store: NodeStore, stop: asyncio.Event) -> None:
        """Build the components, serve with `_serving` until ``stop`` is set, and shut down with `_stop_server`.

        It is cancelled if the lease is lost.
        """

    @abstractmethod
    async def _list_peers(self, follower: Follower, /) -> Mapping[str, str]:
        """Return the peers that a leader must reach, as `Prober.poll` takes them."""

    async def _follow(self, follower: Follower) -> None:  # noqa: B027
        """Do a follower's periodic work."""

    def _unfit_reason(self) -> str:
        """Return why this replica should not lead, in one line, or an empty string if it is fit.

        It is called several times a second on a leader and on a follower, but never on SQLite. An unfit leader
        offers its lease, and its term ends when a fit follower accepts, normally within half a second. Until then
        the term continues, so the leader must itself refuse the work that it cannot do. An unfit follower accepts
        no offer, and takes a free or expired lease only if no fit follower does.

        A problem that only a leader can detect must still be reported after the term, for as long as it may last.
        Otherwise two replicas with that problem would pass the lease back and forth.
        """
        return f"its clock is {offset}" if (offset := clock.describe_problem()) else ""

    def _list_gateways(self) -> list[str]:
        """Return the gateway's replicas, for revocation lists and the time: for one of them, its leader."""
        return [] if self._replica.is_leader else [self._replica.leader_address]

    def _describe(self, status: pb.GetStatusResponse) -> None:
        """Fill in the status."""
        self._disk.describe(status)
        if self._router is not None:
            status.replica.CopyFrom(self._replica)
        refusal = self._refusal if time.monotonic() < self._refusal_until_s else ""
        if refusal:
            add_warning(
                status,
                WarningCode.STATEMENT_REFUSED,
                f"its database refused an SQL statement within the last minute: {refusal}",
            )
        if self._term is not None and self._term.describe is not None:
            for error in self._term.watch.errors:
                add_warning(status, WarningCode.FILE_UNUSABLE, error)
            self._term.describe(status)
        elif self._router is not None and self._router.route is not None:
            status.is_ready = True
            if self._database_error:
                add_warning(status, WarningCode.DATABASE_UNAVAILABLE, self._database_error)
        else:
            waiting = "taking over" if self._term else "waiting for a leader"
            if self._router is not None and self._router.is_cut_off:
                waiting = f"cannot reach its leader at {self._replica.leader_address}"
            status.not_ready_reason = self._database_error or refusal or waiting

    # -- life cycle -------------------------------------------------------------

    async def serve(self, stop: asyncio.Event) -> None:
        """Serve until ``stop`` is set. Raises `ConfigError` if the node cannot start."""
        database = database_at(self._location)
        async with AsyncExitStack() as stack:
            if self._monitoring:
                await stack.enter_async_context(serve_monitoring(self._monitoring, self._status.status))
            stack.push_async_callback(cancel_all, spawn_or_die(self._server.watch.run()))
            stack.push_async_callback(cancel_all, spawn_or_die(self._gateway_clock.run()))
            stack.push_async_callback(cancel_all, spawn_or_die(self._server.track_validity()))
            exchange = self._certificates.exchange_revocations(self._list_gateways)
            stack.push_async_callback(cancel_all, spawn_or_die(exchange))
            stack.push_async_callback(self._prober.close)
            # After an error the server is still running, and gRPC would try to stop it on the closed event loop.
            stack.push_async_callback(self._server.stop, 0)
            if database.is_shared:
                await self._replicate(database, stop)
            else:
                await self._run_term(await self._open(database), stop)
        self._log.info("stopped")

    @asynccontextmanager
    async def _serving(self, servicers: Mapping[AddToServer, object]) -> AsyncIterator[None]:
        """Pass calls to the leader's ``servicers`` until the block ends."""
        self._servicers.update(servicers)
        self._server.set_leading(True)
        if self._router is None:
            await self._server.start()
        try:
            with self._router.use(Route()) if self._router else nullcontext():
                yield
        finally:
            self._servicers.clear()
            self._server.set_leading(False)
            self._forwarded.payments = None

    async def _stop_server(self) -> None:
        """Refuse new calls, and let those in flight finish."""
        if self._router is not None and self._name == GATEWAY:
            # A call that is on its way when the server stops is cancelled. Let clients move elsewhere first.
            self._server.report_stopping()
            await asyncio.sleep(_DRAIN_NOTICE_S)
        if self._router is not None and self._router.route is not None and not self._replica.is_leader:
            self._router.route.interrupt(only_streams=True)
        self._forwarded.close_streams()
        await self._server.stop(_SHUTDOWN_GRACE_S)

    async def _run_term(self, store: NodeStore, stop: asyncio.Event) -> None:
        """Lead until ``stop`` is set. Raises `LeaseLost`."""
        self._term = term = Term(self._log)
        store.guard(term.watch)
        diagnose_exits_with(store.diagnose)
        try:
            if self._router is not None:
                term.spawn(self._offer_lease(term, store))
            await first_to_end(self._lead(term, store, stop), store.keep_lease())
        finally:
            self._term = None
            await cancel_all(*term.tasks)
            await store.close()

    # -- leader election --------------------------------------------------------

    async def _replicate(self, database: Database, stop: asyncio.Event) -> None:
        self._router = router = Router(self._lease_duration_s + _TAKEOVER_S, self._server, self._own_files)
        await self._server.start(router)
        self._link = _LeaderLink(self._server, router)
        try:
            while store := await _unless_stopped(self._wait_for_lease(database), stop):
                self._replica.is_leader, self._replica.leader_address = True, self._address
                self._replica.leases_taken += 1
                self._log.info("lease_taken")
                await self._link.close()
                self._server.trust_followers(store.holder)
                try:
                    await self._run_term(store, stop)
                except LeaseLost as error:
                    self._server.trust_followers("")
                    self._replica.is_leader, self._replica.leader_address = False, ""
                    if not stop.is_set():  # or the term has closed its store itself
                        self._log.warning("lease_lost", details=str(error))
                    if error.is_refusal:
                        self._refusal, self._refusal_until_s = str(error), time.monotonic() + _REFUSAL_SHOWN_S
            if not self._replica.is_leader:
                await self._stop_server()
        finally:
            await self._link.close()

    async def _offer_lease(self, term: Term, store: NodeStore) -> None:
        """Offer the lease to the followers whenever one of them might do better, until cancelled."""
        was_fit = True
        while True:
            await asyncio.sleep(_OFFER_INTERVAL_S)
            reason = self._unfit_reason()[:_REASON_LENGTH_MAX]
            if reason and was_fit:
                self._log.warning("lease_offered", details=reason)
            was_fit = not reason
            offer = Offer(reason) if reason else self._partitions.make_offer(*term.survey_peers(), _now_ms())
            if offer != Offer():
                await store.offer_lease(offer)

    async def _consider_offer(self, follower: Follower, lease: Lease, offer: Offer) -> Store | None:
        """Take the lease and return its store, if this replica would do better than the leader."""
        if offer.unfit_reason:
            return await follower.take_lease(lease, self._address, is_offered=True)
        peers = await self._list_peers(follower)
        # A bank may be down for days, during which the others need no probes.
        missing = {name: address for name, address in peers.items() if name in offer.unreachable}
        reached = self._prober.poll(missing) and self._prober.poll(peers)
        if not self._partitions.should_accept(offer, reached, _now_ms()):
            return None
        if store := await follower.take_lease(lease, self._address, is_offered=True):
            self._partitions.record_takeover(offer, reached, _now_ms())
            self._log.warning("leader_cut_off", leader=lease.address, peers=sorted(reached & missing.keys()))
        return store

    async def _wait_for_lease(self, database: Database) -> NodeStore:
        """Follow, and reconnect whenever the database fails, until this replica holds the lease."""
        while True:
            try:
                async with await database.follow(self._name) as follower:
                    self._has_connected = True
                    return await self._compete(follower)
            except DatabaseError as error:
                # Only at the start is a wrong setting likely to be this process's own.
                if isinstance(error, DamagedPage) or not (
                    self._has_connected or isinstance(error, TransientError)
                ):
                    raise
                if str(error) != self._database_error:
                    self._log.warning("database_unavailable", details=str(error))
                self._database_error, self._refusal = str(error), ""
            self._server.set_ready(self._link.is_connected)
            await asyncio.sleep(_RECONNECT_INTERVAL_S)

    async def _compete(self, follower: Follower) -> NodeStore:
        assert self._router is not None
        timer = LeaseTimer(int(self._lease_duration_s * 1000))
        previous, has_tried = None, False
        while True:
            lease = await follower.read_lease()
            # That the lease can be read does not end an error. Some replica must be able to write it.
            if previous not in (None, lease) or self._link.is_connected:
                self._database_error = ""
            elif has_tried:
                self._database_error = (
                    f"{self._location}: another database session keeps the lease locked; query pg_locks to find"
                    " that session"
                )
            previous = lease
            offer, is_fit = await follower.read_offer(lease), not self._unfit_reason()
            store = None
            if has_tried := timer.may_take(lease, _now_ms(), is_fit=is_fit):
                store = await follower.take_lease(lease, self._address)
            elif is_fit and offer is not None:
                store = await self._consider_offer(follower, lease, offer)
            if store is not None:
                self._database_error = ""
                return cast(NodeStore, store)
            leader = lease.address if lease.holder and lease.address != self._address else ""
            self._replica.leader_address = leader
            await self._link.connect(leader, lease)
            self._server.set_ready(self._router.expects_leader)
            await self._follow(follower)
            await asyncio.sleep(_POLL_INTERVAL_S)


class _LeaderLink:
    """Keeps a follower connected to its leader."""

    def __init__(self, server: NodeServer, router: Router) -> None:
        self._server = server
        self._router = router
        self._target: tuple[object, ...] = ()
        self._task: asyncio.Task[None] | None = None
        self._broken_at_s = math.inf
        self._lease_when_broken: Lease | None = None

    @property
    def is_connected(self) -> bool:
        return self._router.route is not None

    async def connect(self, address: str, lease: Lease) -> None:
        """Connect to ``address``, if there is one. Start anew if the holder or our certificate has changed.

        Call it with each ``lease`` that is read. A holder that renews its lease behind a broken link is alive, so
        no failover will end the wait of the calls that are held.
        """
        target = address, lease.holder, self._server.tls
        if target != self._target:
            await self.close()
            self._target = target
            if address:
                self._task = spawn_or_die(
                    forward_to(address, lease.holder, self._server.tls, self._router, self._set_broken)
                )
        # The last statement of a leader that was killed may commit just after its connection has ended.
        if time.monotonic() - self._broken_at_s > _POLL_INTERVAL_S:
            self._lease_when_broken = self._lease_when_broken or lease
            self._router.set_cut_off(lease != self._lease_when_broken)

    async def close(self) -> None:
        if self._task is not None:
            await cancel_all(self._task)
        self._target, self._task = (), None
        self._set_broken(False)

    def _set_broken(self, is_broken: bool) -> None:
        if is_broken:
            self._broken_at_s = min(self._broken_at_s, time.monotonic())
        else:
            self._broken_at_s, self._lease_when_broken = math.inf, None
            self._router.set_cut_off(False)


class _LeaderServicer:
    """Stands in for the servicer of whichever term is current. The router lets no call through between terms."""

    def __init__(self, servicers: Mapping[AddToServer, object], service: AddToServer) -> None:
        self._servicers = servicers
        self._service = service

    def __getattr__(self, method: str) -> Callable[..., Any]:
        def call(request: object, context: object) -> object:
            return getattr(self._servicers[self._service], method)(request, context)

        return call


def _now_ms() -> int:
    return time.monotonic_ns() // 1_000_000


async def _unless_stopped[NodeStore: Store](
    waiting: Awaitable[NodeStore], stop: asyncio.Event
) -> NodeStore | None:
    """Return the result of ``waiting``, or cancel it and return None once ``stop`` is set."""
    task, stopped = asyncio.ensure_future(waiting), asyncio.create_task(stop.wait())
    if not stop.is_set():
        await asyncio.wait([task, stopped], return_when=asyncio.FIRST_COMPLETED)
    await cancel_all(task, stopped)
    with suppress(asyncio.CancelledError):
        return task.result()
    return None
