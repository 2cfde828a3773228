"""A gateway and its banks in one process, without network or disk, to handle requests by the million.

The services are real, and so are access control, decoding, the loops with their turns, the rules and the SQL (in
memory). There is no TLS and no gRPC core. The connections between gateway and banks are function calls. Log lines
are formatted but not written.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack
from datetime import UTC, datetime
from functools import partial
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest.mock import patch

import apsw
import grpc
from cryptography.hazmat.primitives.asymmetric import ec
from google.protobuf.message import Message
from grpc_health.v1 import health_pb2_grpc

from interbank.names import Identity, PeerKind
from interbank.v1 import (
    audit_pb2_grpc,
    bank_pb2,
    bank_pb2_grpc,
    operator_pb2_grpc,
    payment_pb2_grpc,
    registry_pb2_grpc,
)
from nodes.audit.service import AuditService
from nodes.bank.authorization import TokenVerifier
from nodes.bank.engine import BankEngine
from nodes.bank.service import BankService
from nodes.core.authorization import PayerAuthorization, PaymentFields, fingerprint
from nodes.core.coordinator import Coordinator
from nodes.core.models import Payment, Prepare
from nodes.gateway.api.operator import OperatorService
from nodes.gateway.api.payments import PaymentService
from nodes.gateway.api.registry import RegistryService
from nodes.gateway.auth import sessions as logins
from nodes.gateway.auth.login_limiter import LoginLimiter
from nodes.gateway.auth.sessions import SessionManager
from nodes.gateway.auth.users import AccountHolders
from nodes.gateway.balance_monitor import BalanceMonitor
from nodes.gateway.banks import handshake as heads
from nodes.gateway.banks.stream import Batch
from nodes.gateway.batch import Begin, Tick
from nodes.gateway.codec import prepares_to_proto
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.status import GatewayStatusReporter
from nodes.rpc.context import Caller
from nodes.rpc.health_service import HealthService
from nodes.rpc.interceptors.authentication import AuthenticationInterceptor
from nodes.rpc.interceptors.authorization import AuthorizationInterceptor, load_access_rules
from nodes.rpc.interceptors.errors import ErrorInterceptor
from nodes.rpc.interceptors.limits import Limits, LimitsInterceptor
from nodes.rpc.interceptors.logging import LoggingInterceptor
from nodes.rpc.node_service import NodeService
from nodes.rpc.server import ServiceRegistry
from nodes.security.passwords import hash_password
from nodes.security.signing_keys import TokenKeys
from nodes.security.tokens import TokenIssuer
from nodes.security.users import Role, User
from nodes.storage.sqlite.bank import SCHEMA as BANK_SCHEMA
from nodes.storage.sqlite.bank import BankStore
from nodes.storage.sqlite.gateway import SCHEMA as GATEWAY_SCHEMA
from nodes.storage.sqlite.gateway import GatewayStore
from nodes.telemetry.logs import event_log
from nodes.wire.codec import rows_to_proto
from tests.integration.fuzz import past


class _Discard:
    def write(self, _: bytes) -> None: ...

    def flush(self) -> None: ...


_LOG = event_log(_Discard())
CLUSTER = "payments.test"
OPENED = {"alice": 10**15, "bob": 10**15}
BANKS = ("HDFC", "ICICI")
AUDITOR = "eve"
_ROLES = {**dict.fromkeys(OPENED, Role.CUSTOMER), AUDITOR: Role.AUDITOR}
_PASSWORD_HASH = hash_password("alice123")
_NO_HOLDERS = AccountHolders(Path("users.json"))
_EVERY_NODES = ["interbank.v1.AuditService", "interbank.v1.NodeService", "grpc.health.v1.Health"]
SERVICES = {
    "gateway": [
        "interbank.v1.PaymentService",
        "interbank.v1.RegistryService",
        "interbank.v1.OperatorService",
        *_EVERY_NODES,
    ],
    "bank": ["interbank.v1.BankService", *_EVERY_NODES],
}


class FakeContext:
    """A call as gRPC would present it. It remembers how the call ended."""

    def __init__(self, peer: Identity, token: str) -> None:
        self._token = token
        self._auth = {"peer_spiffe_id": [peer.uri.encode()]}
        self.ended: tuple[grpc.StatusCode, str] | None = None
        self.responses: list[Any] = []
        self._told: list[Callable[[Any], None]] = []

    def add_done_callback(self, told: Callable[[Any], None]) -> None:
        self._told.append(told)

    def end(self) -> None:
        """Signal that the call is over, whether or not its response was sent."""
        for told in self._told:
            told(self)

    def auth_context(self) -> dict[str, list[bytes]]:
        return self._auth

    def peer(self) -> str:
        return "ipv4:127.0.0.1:50000"

    def invocation_metadata(self) -> tuple[tuple[str, str], ...]:
        return (("authorization", f"Bearer {self._token}"),)

    def code(self) -> Any:
        return self.ended and self.ended[0]

    def details(self) -> Any:
        return self.ended and self.ended[1]

    async def send_initial_metadata(self, _: Any) -> None:
        """Do nothing: nobody reads it here."""

    async def write(self, _: Message) -> None:
        """Act as a caller that hangs up after one response: a method that writes its own never returns."""
        self.ended = grpc.StatusCode.OK, ""
        raise grpc.aio.AbortError

    async def abort(self, code: grpc.StatusCode, details: str = "", _: Any = ()) -> None:
        self.ended = code, details
        raise grpc.aio.AbortError


class StreamContext(FakeContext):
    """A stream whose caller reads all responses."""

    async def write(self, response: Message) -> None:
        response.SerializeToString()
        self.responses.append(response)


class _Silent:
    """An audit log that keeps nothing."""

    def record_payments(self, *_: Any) -> None: ...

    def record(self, *_: Any, **__: Any) -> None: ...

    def deny_payment(self, *_: Any) -> None: ...


class BankBeside:
    """A bank, and the gateway's connection to it, which is a function call."""

    def __init__(self, name: str, gateway: PaymentEngine, issuer: TokenIssuer) -> None:
        self.name = name
        self.address = "localhost:1"
        self.is_connected, self.has_stale_stream = True, False
        self.divergence = self.last_error = ""
        self.connection = apsw.Connection(":memory:")
        self.connection.execute(BANK_SCHEMA)
        self.connection.execute("INSERT INTO bank VALUES (?)", (name,))
        self.store = BankStore(self.connection)
        self.store.open_accounts(OPENED, "INR", 0)
        self.loop = BankEngine(name, self.store, TokenVerifier(CLUSTER), report=lambda _: None)
        self.service = BankService(name, self.loop, self.store, SimpleNamespace(inquire=self._ask_gateway))
        self._gateway = gateway
        self._issuer = issuer

    def send(self, batch: Batch) -> None:
        epoch = batch.prepares[0].epoch if batch.prepares else 0
        prepares, decides = prepares_to_proto(batch.prepares), rows_to_proto(bank_pb2.Decisions, batch.decisions)
        keys = self._issuer.public_keys()
        request = bank_pb2.TransactRequest(epoch=epoch, prepares=prepares, decisions=decides, token_keys=keys)
        if batch.barrier is not None:
            request.snapshot_number, request.retain_state, request.pause_checkpoints = batch.barrier
        self.loop.receive(request, self.answer)

    def answer(self, response: bank_pb2.TransactResponse) -> None:
        """Hand a response to the gateway, as its connection would."""
        self._gateway.bank_responded(self.name, response)

    async def get_balances(self, user: str) -> bank_pb2.GetBalancesResponse:
        return await self.service.GetBalances(bank_pb2.GetBalancesRequest(user=user), None)

    async def get_transactions(self, payment_id: bytes) -> bank_pb2.GetTransactionsResponse:
        return await self.service.GetTransactions(bank_pb2.GetTransactionsRequest(payment_id=payment_id), None)

    async def in_doubt(self) -> bank_pb2.ListInDoubtResponse:
        return await self.service.ListInDoubt(bank_pb2.ListInDoubtRequest(), None)

    async def get_totals(self) -> bank_pb2.GetTotalsResponse:
        return await self.service.GetTotals(bank_pb2.GetTotalsRequest(), None)

    async def _ask_gateway(self) -> tuple[int, int]:
        held = list(self.loop.ledger.holds.values())
        keys = [(hold.payment_id, hold.payer, hold.epoch) for hold in held[:1000]]
        decides = await self._gateway.inquire(self.name, keys)
        self.loop.receive_decisions(rows_to_proto(bank_pb2.Decisions, decides))
        return len(keys), len(decides)


class OpenStream:
    """A stream that a caller keeps open, and uses one message at a time."""

    def __init__(self, method: Any, context: StreamContext) -> None:
        self.context = context
        self._method = method
        self._messages: asyncio.Queue[Any] = asyncio.Queue()
        self._running = asyncio.ensure_future(self._run())

    def put(self, content: bytes) -> None:
        """Send one message."""
        self._messages.put_nowait(content)

    @property
    def has_ended(self) -> bool:
        """Whether the other side has ended it. Raises the error that ended it, unless that was a refusal."""
        if self._running.done() and not self._running.cancelled():
            self._running.result()
        return self._running.done()

    async def hang_up(self) -> None:
        """End it from the caller's side."""
        self._running.cancel()
        await asyncio.gather(self._running, return_exceptions=True)

    async def _run(self) -> None:
        try:
            await self._method.stream_stream(self._read(), self.context)
        except grpc.aio.AbortError:
            assert self.context.ended is not None

    async def _read(self) -> AsyncIterator[Any]:
        while True:
            yield await self._messages.get()


async def _carry_out(handler: Any, content: bytes, context: FakeContext) -> None:
    try:
        if not handler.response_streaming:
            context.responses.append(await handler.unary_unary(content, context))
            handler.response_serializer(*context.responses)
        else:
            await handler.unary_stream(content, context)
    except grpc.aio.AbortError:
        assert context.ended is not None
    finally:
        context.end()


class _HastyCoordinator(Coordinator):
    """A coordinator whose deadlines pass only on request, however slow the machine is."""

    now_ms = 0

    def set_clock(self, monotonic_ms: int, wall_us: int) -> None:
        super().set_clock(self.now_ms, wall_us)

    def next_deadline_ms(self) -> None:
        return None


class Ended(NamedTuple):
    """What a caller got for one request; the code is OK for a stream that is still open."""

    code: grpc.StatusCode
    details: str
    responses: list[Any]


class World:
    """One gateway and two banks. Create it in a running event loop, then `make_past`; `close` it at the end."""

    def __init__(self) -> None:
        self.connection = apsw.Connection(":memory:")
        self.connection.execute(GATEWAY_SCHEMA)
        self.store = GatewayStore(self.connection)
        epoch = self.store.begin_epoch()
        issuer = TokenIssuer(TokenKeys(ec.generate_private_key(ec.SECP256R1())), CLUSTER)
        self._issuer = issuer
        self._authenticate = lambda token, thumbprint: issuer.verify(token, thumbprint, time.time())
        self._tokens = {
            name: issuer.issue(name, role, token_id=name, thumbprint="", now=time.time())[0]
            for name, role in _ROLES.items()
        }
        users = {name: User(name, role, _PASSWORD_HASH, {}) for name, role in _ROLES.items()}
        # Skip deliberate delays, which would take up all the time.
        self._haste = ExitStack()
        checking = patch.multiple(logins, hash_password=lambda *_: _PASSWORD_HASH, verify_password=_is_password)
        self._haste.enter_context(checking)
        self._haste.enter_context(patch.object(heads, "_STARTUP_GRACE_S", 0))
        self.logins = SessionManager(users, issuer, self.store.sessions)
        self.logins._limiter = LoginLimiter(count().__next__)
        self._coordinator = _HastyCoordinator(epoch=epoch, last_sequence=0, timeout_ms=1)
        self.gateway = PaymentEngine(self._coordinator, self.store, record=lambda _: None, report=lambda _: None)
        self.banks = {name: BankBeside(name, self.gateway, issuer) for name in BANKS}
        for bank in self.banks.values():
            self.gateway.add_bank(bank)  # type: ignore[arg-type]
            self.gateway.bank_connected(bank.name, bank_pb2.TransactResponse())
        self._methods: dict[tuple[str, str], Any] = {}
        self._streams: dict[str, OpenStream] = {}
        self._connections = [self.connection, *(bank.connection for bank in self.banks.values())]
        loops = [self.gateway, *(bank.loop for bank in self.banks.values())]
        self._inboxes = [loop._inbox for loop in loops]
        self.turning = [asyncio.ensure_future(loop.run()) for loop in loops]

    async def make_past(self) -> None:
        """Let everything in `tests.integration.fuzz.past` happen, and take cut 1 for auditors."""
        self._methods |= await self._intercept("gateway", self._gateway_services())
        self._methods |= await self._intercept("bank", self._bank_services())
        for payment in [*past.DECIDED, past.SECRET]:
            self.begin(payment)
        await self.settle()
        for bank in self.banks.values():
            bank.send(Batch([*map(self.authorise, past.IN_DOUBT)], [], self.store.chain.head))
        self.give_token("alice", "another certificate")
        await self.gateway.snapshots.take(retain_state=True)
        await self.settle()

    async def close(self) -> None:
        for stream in self._streams.values():
            await stream.hang_up()
        for task in self.turning:
            task.cancel()
        await asyncio.gather(*self.turning, return_exceptions=True)
        self.logins.close()
        self._haste.close()

    # -- calls ------------------------------------------------------------------

    def is_stream(self, node: str, rpc: str) -> bool:
        """Return whether a method accepts a stream of requests: use `send` for these."""
        return bool(self._methods[node, rpc].request_streaming)

    async def call(self, node: str, rpc: str, content: bytes, peer: Identity, user: str) -> Ended:
        """Call ``Service/Method`` with the bytes; return how it ended, after everything has come to rest."""
        context = FakeContext(peer, self._tokens[user])
        # In a separate task, as in gRPC: much is released when that ends.
        call = asyncio.create_task(_carry_out(self._methods[node, rpc], content, context))
        await self.settle()
        if not call.done():
            await asyncio.wait([call, *self.turning], return_when=asyncio.FIRST_COMPLETED)
            await self.settle()
        call.result()
        return Ended(*(context.ended or _OK), context.responses)

    def open(self, node: str, rpc: str, peer: Identity) -> OpenStream:
        """Return the open stream of this method, or open one."""
        stream = self._streams.get(rpc)
        if stream is None or stream.has_ended:
            context = StreamContext(peer, self._tokens["alice"])
            stream = self._streams[rpc] = OpenStream(self._methods[node, rpc], context)
        return stream

    async def send(self, stream: OpenStream, content: bytes) -> Ended:
        """Send one message; return what has come back when everything is at rest."""
        stream.context.responses = []
        stream.put(content)
        await self.settle(_STEPS)
        ended = stream.context.ended if stream.has_ended else None
        return Ended(*(ended or _OK), stream.context.responses)

    async def settle(self, steps: int = 1) -> None:
        """Return when all loops have been idle for some steps; raises if one has failed, as its process would."""
        idle = 0
        while idle < steps:
            await asyncio.sleep(0)
            for task in self.turning:
                if task.done():
                    task.result()
            if any(map(len, self._inboxes)):
                idle, steps = 0, _STEPS
            elif self._coordinator.in_flight:
                # A bank does not vote on a payment that it holds for a newer epoch.
                self._coordinator.now_ms += 1
                self.gateway._inbox.put(Tick())
            else:
                idle += 1

    def changes(self) -> int:
        """Return how many rows have ever changed, at gateway and banks."""
        return sum([connection.total_changes() for connection in self._connections])

    def check_tampering(self) -> list[str]:
        """Return why a node would refuse to start from its books as they are now."""
        stores = [self.store, *(bank.store for bank in self.banks.values())]
        return [said for store in stores for said in store.check_tampering()]

    def begin(self, payment: Payment) -> None:
        """Have a payment begin with the gateway's next turn."""
        self.gateway.begin([Begin(payment, lambda _: None, self._order(payment[:-1]))])

    def authorise(self, prepare: Prepare) -> Prepare:
        """Add the payer's login to a prepare."""
        return prepare._replace(authorization=self._order((prepare.payment_id, prepare.payer, *prepare[3:8])))

    def _order(self, fields: PaymentFields) -> PayerAuthorization:
        return PayerAuthorization(self._tokens[fields[1]], fingerprint(fields), time.time_ns() // 1000)

    def give_token(self, user: str, thumbprint: str) -> str:
        """Return a token as for a login of ``user`` with that certificate."""
        return self.logins._create_session(
            self.logins._users[user], Caller(SHELL, thumbprint, None), ended=[]
        ).token

    @property
    def token_keys(self) -> list[str]:
        """The keys by which banks verify logins."""
        return self._issuer.public_keys()

    # -- wiring -----------------------------------------------------------------

    def _gateway_services(self) -> ServiceRegistry:
        registered: Any = ServiceRegistry()
        silent: Any = _Silent()
        # The token of all calls is on no record, since a fuzzed logout would end it.
        sessions: Any = SimpleNamespace(
            authenticate=lambda *_: None,
            log_in=self.logins.log_in,
            log_out=self.logins.log_out,
            list_sessions=self.logins.list_sessions,
        )
        payments = PaymentService(sessions, self.gateway, self.store, silent)
        payment_pb2_grpc.add_PaymentServiceServicer_to_server(payments, registered)
        registry = RegistryService(self.gateway, self.store, silent, SimpleNamespace(dial=lambda *_: None))
        registry_pb2_grpc.add_RegistryServiceServicer_to_server(registry, registered)
        operator = OperatorService(self.gateway, self.store, silent)
        operator_pb2_grpc.add_OperatorServiceServicer_to_server(operator, registered)
        auditing = AuditService(
            self.store.chain, operator.snapshot_state, operator.read_records, self.store.resume_checkpoints
        )
        audit_pb2_grpc.add_AuditServiceServicer_to_server(auditing, registered)
        status = GatewayStatusReporter(
            self.gateway, self.store, BalanceMonitor(self.gateway.snapshots, _LOG), self._issuer, _NO_HOLDERS
        )
        _add_watched(registered, status.describe)
        return registered

    def _bank_services(self) -> ServiceRegistry:
        registered: Any = ServiceRegistry()
        bank = self.banks["ICICI"]
        bank_pb2_grpc.add_BankServiceServicer_to_server(bank.service, registered)
        auditing = AuditService(
            bank.store.chain, bank.loop.snapshots.get, bank.service.read_records, bank.store.resume_checkpoints
        )
        audit_pb2_grpc.add_AuditServiceServicer_to_server(auditing, registered)
        _add_watched(registered, lambda _: None)
        return registered

    async def _intercept(self, node: str, registry: ServiceRegistry) -> dict[tuple[str, str], Any]:
        """Return the handlers of a node's methods behind the interceptors that a server has."""
        rules = load_access_rules(SERVICES[node])
        tls: Any = SimpleNamespace(identity=GATEWAY, revoked={})
        interceptors = [
            LoggingInterceptor(_LOG),
            ErrorInterceptor(_LOG, lambda _: None),
            AuthenticationInterceptor(tls, rules, self._authenticate),
            AuthorizationInterceptor(rules),
            LimitsInterceptor(Limits()),
        ]

        async def find_handler(details: Any) -> Any:
            return next(filter(None, (service.service(details) for service in registry.handlers)))

        for interceptor in reversed(interceptors):
            find_handler = partial(interceptor.intercept_service, find_handler)
        return {(node, _shorten(name)): await find_handler(SimpleNamespace(method=name)) for name in rules}


def _is_password(password: str, _: str) -> bool:
    return password == "alice123"


_OK = grpc.StatusCode.OK, ""
_STEPS = 4
"""How many steps in a row all must be idle after activity, since a response passes through several tasks."""


def _add_watched(registered: Any, describe: Any) -> None:
    """Add the services that monitoring calls constantly."""
    dates = dict.fromkeys(("not_before", "not_after", "ca_not_after"), datetime.now(UTC))
    tls = SimpleNamespace(serial="1", authorities=(), revoked={}, is_revoked=False, **dates)
    server = SimpleNamespace(tls=tls, watch=SimpleNamespace(errors=[]), rejections={})
    node: Any = NodeService(name="x", role="x", instance="", describe=describe, server=server)  # type: ignore[arg-type]
    operator_pb2_grpc.add_NodeServiceServicer_to_server(node, registered)
    watched = HealthService()
    watched.set_ready(True)
    health_pb2_grpc.add_HealthServicer_to_server(watched, registered)


def _shorten(name: str) -> str:
    return name.removeprefix("/").removeprefix("interbank.v1.").removeprefix("grpc.health.v1.")


OPERATOR = Identity(CLUSTER, PeerKind.OPERATOR)
GATEWAY = Identity(CLUSTER, PeerKind.GATEWAY)
SHELL = Identity(CLUSTER, PeerKind.CLIENT, "shell")
HDFC = Identity(CLUSTER, PeerKind.BANK, "HDFC")
