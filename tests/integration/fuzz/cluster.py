"""A gateway and two banks in one process, without network or disk, to serve requests by the million.

The interceptors, services, engines, rules and SQL (in memory) are real. TLS and gRPC's core are absent, and the
gateway reaches the banks through function calls. Log lines are formatted and discarded.
"""

import asyncio
import atexit
import shutil
import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import ExitStack
from copy import copy
from datetime import UTC, datetime
from functools import cache, partial
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest.mock import Mock, patch

import apsw
import grpc
from cryptography.hazmat.primitives.asymmetric import ec
from google.protobuf.message import Message
from grpc_health.v1 import health_pb2_grpc
from msgspec.structs import replace

from interbank.blocking import run_without_loop
from interbank.deadlines import deadlines
from interbank.names import Identity, PeerKind
from interbank.v1 import (
    account_pb2_grpc,
    activation_pb2_grpc,
    admin_pb2_grpc,
    api_key_pb2_grpc,
    audit_pb2_grpc,
    bank_pb2,
    bank_pb2_grpc,
    bank_statement_pb2_grpc,
    cash_pb2_grpc,
    certificate_pb2_grpc,
    checkout_pb2_grpc,
    clock_pb2_grpc,
    customer_pb2_grpc,
    feed_pb2_grpc,
    file_pb2_grpc,
    funding_pb2_grpc,
    member_bank_pb2_grpc,
    oidc_pb2_grpc,
    operator_pb2_grpc,
    passkey_pb2_grpc,
    payment_group_pb2_grpc,
    payment_pb2_grpc,
    payment_recall_pb2_grpc,
    payout_pb2_grpc,
    proposal_pb2_grpc,
    reconciliation_pb2_grpc,
    registry_pb2_grpc,
    settlement_pb2_grpc,
    webhook_pb2_grpc,
)
from nodes.audit.service import BankAuditService, GatewayAuditService
from nodes.bank.batch import load_state, open_accounts
from nodes.bank.connector import LedgerClient
from nodes.bank.consent import TokenVerifier
from nodes.bank.engine import BankEngine
from nodes.bank.service import BankService
from nodes.core.consent import fingerprint
from nodes.core.coordinator import Coordinator, Request
from nodes.core.history.hash_chain import HashChain, genesis_head
from nodes.core.models import Consent, Prepare, Transaction
from nodes.core.roles import Role, Scope
from nodes.core.users.api_keys import ApiKey
from nodes.core.users.banks import Bank
from nodes.core.users.changes import DeclaredUser
from nodes.core.users.registry import Merchant
from nodes.core.users.registry_log import RegistryChange
from nodes.gateway.access import Access
from nodes.gateway.auth import passwords
from nodes.gateway.auth.devices import DeviceTokens
from nodes.gateway.auth.login_limiter import LoginLimiter
from nodes.gateway.auth.passkeys import PasskeySettings
from nodes.gateway.banks.stream import Batch
from nodes.gateway.batch import GatewayState, Tick
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.logs.audit_log import PaymentAuditLog
from nodes.gateway.logs.audit_search import AuditSearch
from nodes.gateway.monitoring.balance_monitor import BalanceMonitor
from nodes.gateway.monitoring.status import GatewayStatusReporter
from nodes.gateway.registry.live import LiveRegistry
from nodes.gateway.services.accounts.service import AccountService
from nodes.gateway.services.bank_desk.service import MemberBankService
from nodes.gateway.services.bank_statements.service import BankStatementService
from nodes.gateway.services.bulk_funding.funder import Funder
from nodes.gateway.services.bulk_funding.service import FundingService
from nodes.gateway.services.cash.service import CashService
from nodes.gateway.services.checkout.service import CheckoutService
from nodes.gateway.services.credentials.activation import ActivationService
from nodes.gateway.services.credentials.api_keys import ApiKeyService
from nodes.gateway.services.credentials.oidc import OidcService
from nodes.gateway.services.credentials.passkeys import PasskeyService
from nodes.gateway.services.events.service import FeedService
from nodes.gateway.services.events.webhooks import WebhookService
from nodes.gateway.services.member_banks.registration import BankRegistrationService
from nodes.gateway.services.operations.service import OperatorService
from nodes.gateway.services.payment_recalls.service import PaymentRecallService
from nodes.gateway.services.payments.files import FileService
from nodes.gateway.services.payments.groups import PaymentGroupService
from nodes.gateway.services.payments.service import PaymentService
from nodes.gateway.services.payments.submitter import Submitter
from nodes.gateway.services.payouts.service import PayoutService
from nodes.gateway.services.proposals.gate import ApprovalGate
from nodes.gateway.services.proposals.service import ProposalService
from nodes.gateway.services.reconciliation.service import ReconciliationService
from nodes.gateway.services.settlement.service import SettlementService
from nodes.gateway.services.users.enrolment import CustomerService
from nodes.gateway.services.users.service import AdminService
from nodes.rpc.clock_service import ClockService
from nodes.rpc.context import PASSKEY_CREDENTIAL_KEY, Caller, Principal
from nodes.rpc.health_service import HealthService
from nodes.rpc.interceptors.access_control import AccessControlInterceptor, load_access_rules
from nodes.rpc.interceptors.authentication import AuthenticationInterceptor
from nodes.rpc.interceptors.errors import ErrorInterceptor
from nodes.rpc.interceptors.limits import Limits, LimitsInterceptor
from nodes.rpc.interceptors.logging import LoggingInterceptor
from nodes.rpc.node_service import NodeService
from nodes.rpc.server import ServiceRegistry
from nodes.security.passwords import hash_password
from nodes.security.provider_client import ProviderClient
from nodes.security.signing_keys import TokenKeys
from nodes.security.tokens import TokenIssuer
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.interface import Counters
from nodes.storage.registry_change import store_registry_change
from nodes.storage.registry_tables import RegistryWrites
from nodes.storage.sqlite.bank import SqliteBankStore
from nodes.storage.sqlite.gateway import SqliteGatewayStore
from nodes.storage.sqlite.schema import migrate
from nodes.telemetry.audit_log import AuditLog
from nodes.telemetry.logs import event_log
from nodes.wire.codec import decisions_to_proto, prepares_to_proto
from tests.integration.fuzz import history, logins, passkeys
from tests.support.gateway.bank_statements import IBAN
from tests.support.registry import seed_registry
from tests.support.stored_certificates import StoredCertificates


class _Discard:
    def write(self, _: bytes) -> None: ...

    def flush(self) -> None: ...


_LOG = event_log(_Discard())
CLUSTER = "payments.test"
OPENING_BALANCES = {"alice": 10**15, "bob": 10**15}
BANKS = ("HDFC", "ICICI")
AUDITOR, OPERATOR_USER = "eve", "dave"
_ROLES = {**dict.fromkeys(OPENING_BALANCES, Role.CUSTOMER), AUDITOR: Role.AUDITOR, OPERATOR_USER: Role.OPERATOR}
PASSWORD_HASH = hash_password("alice123")
_ORIGINS = ("https://shop.example",)
FLOAT_MINOR = 5
# Both customers are cashiers, because a cashier cannot pay any other merchant.
USERS = [
    DeclaredUser(
        name,
        role,
        PASSWORD_HASH,
        dict.fromkeys(BANKS, OPENING_BALANCES[name]),
        merchant=Merchant(name, _ORIGINS, is_cashier=True, float_minor=FLOAT_MINOR * (name == "bob")),
    )
    if role is Role.CUSTOMER
    else DeclaredUser(name, role, PASSWORD_HASH)
    for name, role in _ROLES.items()
] + [DeclaredUser("zoe", Role.CUSTOMER, PASSWORD_HASH)]  # She has no account, so she can leave again and again.
ADMITTED = {"HDFC": Bank("HDFC", bic="HDFCINBB", iban=IBAN, account_holder="Union"), "ICICI": Bank("ICICI")}
_COMMON_SERVICES = [
    "interbank.v1.AuditService",
    "interbank.v1.NodeService",
    "interbank.v1.ClockService",
    "interbank.v1.CertificateService",
    "grpc.health.v1.Health",
]
API_KEY = ApiKey("0" * 64, "till", (Scope.READ, Scope.TILL, Scope.PAIRING), "", 1)
"""alice has it, so that there is one to revoke."""
SERVICES = {
    "gateway": [
        "interbank.v1.PaymentService",
        "interbank.v1.AccountService",
        "interbank.v1.CashService",
        "interbank.v1.FundingService",
        "interbank.v1.AdminService",
        "interbank.v1.ApiKeyService",
        "interbank.v1.ApiKeyAdminService",
        "interbank.v1.BankStatementService",
        "interbank.v1.ReconciliationService",
        "interbank.v1.PayoutService",
        "interbank.v1.CheckoutService",
        "interbank.v1.FeedService",
        "interbank.v1.FileService",
        "interbank.v1.PaymentGroupService",
        "interbank.v1.WebhookService",
        "interbank.v1.RegistryService",
        "interbank.v1.CustomerService",
        "interbank.v1.MemberBankService",
        "interbank.v1.PaymentRecallService",
        "interbank.v1.ActivationService",
        "interbank.v1.OidcService",
        "interbank.v1.PasskeyService",
        "interbank.v1.OperatorService",
        "interbank.v1.SettlementService",
        "interbank.v1.ProposalService",
        *_COMMON_SERVICES,
    ],
    "bank": ["interbank.v1.BankService", *_COMMON_SERVICES],
}


class _CallerLeft(BaseException):
    """Ends a call as a cancellation does, which no interceptor catches."""


class FakeContext:
    """The context of a call. It records the status that ends the call."""

    def __init__(self, peer: Identity, token: str, credential: str = "") -> None:
        self._metadata = ("authorization", f"Bearer {token}"), (PASSKEY_CREDENTIAL_KEY, credential)
        self._auth = {"peer_spiffe_id": [peer.uri.encode()]}
        self.status: tuple[grpc.StatusCode, str] | None = None
        self.responses: list[Any] = []
        self.trailers: Any = ()

    def auth_context(self) -> dict[str, list[bytes]]:
        return self._auth

    def time_remaining(self) -> None:
        return None

    def peer(self) -> str:
        return "ipv4:127.0.0.1:50000"

    def invocation_metadata(self) -> tuple[tuple[str, str], ...]:
        return self._metadata

    def code(self) -> Any:
        return self.status and self.status[0]

    def details(self) -> Any:
        return self.status and self.status[1]

    async def send_initial_metadata(self, _: Any) -> None:
        """Do nothing: nobody reads it here."""

    async def write(self, response: Message) -> None:
        """Act as a caller that leaves after one response: a method that writes its own never returns."""
        self.responses.append(response)
        self.status = grpc.StatusCode.OK, ""
        raise _CallerLeft

    async def abort(self, code: grpc.StatusCode, details: str = "", trailers: Any = ()) -> None:
        self.status, self.trailers = (code, details), trailers
        raise grpc.aio.AbortError


class StreamContext(FakeContext):
    """A stream whose caller reads all responses."""

    async def write(self, response: Message) -> None:
        response.SerializeToString()
        self.responses.append(response)


class _NullAuditLog:
    """An audit log that keeps nothing. Searches read a fixed text."""

    search = AuditSearch(Path(__file__).with_name("audit_log.jsonl")).search

    def __getattr__(self, name: str) -> Any:
        getattr(PaymentAuditLog, name)  # fails for a method that the real one lacks
        return lambda *_, **__: None


class LocalBank:
    """A bank, and the gateway's connection to it, which is a function call."""

    is_distant = False

    def __init__(
        self, name: str, gateway: PaymentEngine, issuer: TokenIssuer, ledger: LedgerClient | None = None
    ) -> None:
        self.name = name
        self.address = "localhost:1"
        self.is_connected, self.has_stale_stream = True, False
        self.divergence = self.last_error = ""
        self.attempted = asyncio.Event()
        self.connection = apsw.Connection(":memory:")
        migrate(self.connection, "bank")
        self.connection.execute("INSERT INTO bank (name) VALUES (?)", (name,))
        self.store = SqliteBankStore(self.connection)
        state = run_without_loop(load_state(name, self.store, "generation" if ledger else ""))
        run_without_loop(open_accounts(state, {} if ledger else OPENING_BALANCES, "INR", 0))
        self.engine = BankEngine(state, TokenVerifier(CLUSTER), report=lambda _: None, ledger=ledger)
        self.service = BankService(name, self.engine, SimpleNamespace(inquire=self._inquire), Mock(AuditLog))
        self._gateway = gateway
        self._issuer = issuer

    def send(self, batch: Batch) -> None:
        epoch = batch.prepares[0].epoch if batch.prepares else 0
        prepares, decisions = prepares_to_proto(batch.prepares), decisions_to_proto(batch.decisions)
        keys = self._issuer.public_keys()
        request = bank_pb2.TransactRequest(epoch=epoch, prepares=prepares, decisions=decisions, token_keys=keys)
        if batch.barrier is not None:
            request.snapshot_number, request.retain_state = (
                batch.barrier.snapshot_number,
                batch.barrier.retain_state,
            )
        self.engine.receive(request, self.respond)

    def respond(self, response: bank_pb2.TransactResponse) -> None:
        """Hand a response to the gateway, as its connection would."""
        self._gateway.bank_responded(self.name, response)

    async def inspect(self, _address: str, **fields: bool) -> tuple[str, bank_pb2.CompareHeadsResponse]:
        return "", await self.service.CompareHeads(bank_pb2.CompareHeadsRequest(**fields), None)

    async def flush(self) -> None:
        await self.engine.query(lambda state: state.store.chain_head())

    async def list_balances(self, after: str, limit: int) -> bank_pb2.ListBalancesResponse:
        return await self.service.ListBalances(bank_pb2.ListBalancesRequest(after=after, limit=limit), None)

    async def get_balances(self, user: str) -> bank_pb2.GetBalancesResponse:
        return await self.service.GetBalances(bank_pb2.GetBalancesRequest(user=user), None)

    async def get_transactions(self, payment_id: bytes) -> bank_pb2.GetTransactionsResponse:
        return await self.service.GetTransactions(bank_pb2.GetTransactionsRequest(payment_id=payment_id), None)

    async def list_in_doubt(self) -> bank_pb2.ListInDoubtResponse:
        return await self.service.ListInDoubt(bank_pb2.ListInDoubtRequest(), None)

    async def send_inquiry(self) -> bank_pb2.SendInquiryResponse:
        return await self.service.SendInquiry(bank_pb2.SendInquiryRequest(), None)

    async def get_totals(self) -> bank_pb2.GetTotalsResponse:
        return await self.service.GetTotals(bank_pb2.GetTotalsRequest(), None)

    async def _inquire(self) -> tuple[int, int]:
        keys = [hold.attempt for hold in (await self.engine.holds())[:1000]]
        decisions = await self._gateway.inquire(self.name, keys)
        self.engine.receive_decisions(decisions_to_proto(decisions))
        return len(keys), len(decisions)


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
        """Whether the other side has ended it. Raises the error that ended it, unless that was a error."""
        if self._running.done() and not self._running.cancelled():
            self._running.result()
        return self._running.done()

    async def cancel(self) -> None:
        """End it from the caller's side."""
        self._running.cancel()
        await asyncio.gather(self._running, return_exceptions=True)

    async def _run(self) -> None:
        try:
            await self._method.stream_stream(self._read(), self.context)
        except grpc.aio.AbortError:
            assert self.context.status is not None

    async def _read(self) -> AsyncIterator[Any]:
        while True:
            yield await self._messages.get()


async def _call_unary(handler: Any, content: bytes, context: FakeContext) -> None:
    try:
        if not handler.response_streaming:
            context.responses.append(await handler.unary_unary(content, context))
            handler.response_serializer(*context.responses)
        else:
            await handler.unary_stream(content, context)
    except grpc.aio.AbortError, _CallerLeft:
        assert context.status is not None


class _ManualClockCoordinator(Coordinator):
    """A coordinator whose deadlines pass only on request, however slow the machine is."""

    now_ms = 0

    def set_clock(self, monotonic_ms: int, wall_us: int) -> None:
        super().set_clock(self.now_ms, wall_us)

    def next_deadline_ms(self) -> None:
        return None


class CallResult(NamedTuple):
    """What a caller got for one request; the code is OK for a stream that is still open."""

    code: grpc.StatusCode
    details: str
    responses: list[Any]
    trailers: Any = ()


class FuzzCluster:
    """One gateway and two banks. Create it in a running event loop, then `populate`; `close` it at the end.

    With a ``ledger``, the calls of a bank go to a third, which has that as its own and gets no payments.
    """

    def __init__(self, ledger: LedgerClient | None = None) -> None:
        self.connection = apsw.Connection(":memory:")
        migrate(self.connection, "gateway")
        self.store = SqliteGatewayStore(self.connection)
        epoch = run_without_loop(self.store.begin_epoch())
        issuer = TokenIssuer(TokenKeys(ec.generate_private_key(ec.SECP256R1())), CLUSTER)
        self._issuer = issuer
        bindings = {OPERATOR_USER: Caller(CONSOLE, "", None).binding}
        self._tokens = {
            name: issuer.issue(name, role, token_id=name, thumbprint=bindings.get(name, ""), now=time.time())[0]
            for name, role in _ROLES.items()
        }
        # Password hashing and deliberate delays would take up all the time.
        self._patches = ExitStack()
        checking = patch.multiple(passwords, hash_password=lambda *_: PASSWORD_HASH, verify_password=_is_password)
        self._patches.enter_context(checking)
        self._patches.enter_context(patch.object(deadlines, "startup_grace_s", 0))
        self._patches.enter_context(patch.object(ProviderClient, "_request", logins.respond))
        self._coordinator = _ManualClockCoordinator(epoch=epoch, last_sequence=0, timeout_ms=1)
        state = GatewayState(self._coordinator, HashChain(genesis_head("gateway")), self.store)
        self.gateway = PaymentEngine(state, Counters(0, 0), record=_record_nothing, report=lambda _: None)
        run_without_loop(
            seed_registry(self.store, USERS, ADMITTED.values(), state.chain, providers=(logins.PROVIDER,))
        )
        dialer: Any = SimpleNamespace(admit=self._admit)
        settings = PasskeySettings(CLUSTER, "id", (passkeys.ORIGIN,))
        self.access = Access(
            self.gateway,
            LiveRegistry(_NullAuditLog(), mail_secret=b"secret"),
            dialer,
            issuer,
            "INR",
            settings,
            devices=DeviceTokens(b"secret"),
        )
        # The tokens of the calls have no sessions (`_gateway_services`).
        self.access.authenticator.require_current = lambda _caller: None  # type: ignore[method-assign, assignment]
        self.access.step_up.is_login_fresh = lambda *_: True  # type: ignore[method-assign, assignment]
        self.access.passwords._limiter = LoginLimiter(count().__next__)
        self.access.passkeys._limiter = LoginLimiter(count(step=60).__next__)
        alice = run_without_loop(self.store.registry.load_users(["alice"]))["alice"]
        change, users = (
            RegistryChange(0, "alice", "why", 1),
            [replace(alice, api_keys=(API_KEY,)), logins.CUSTOMER],
        )
        run_without_loop(store_registry_change(self.store, state.chain, change, users))
        run_without_loop(self.store.commit(GatewayChanges(registry=RegistryWrites(opened=[("carol", "HDFC")]))))
        run_without_loop(self.access.put_into_force(state))
        for user in ("alice", OPERATOR_USER):  # as a login would
            run_without_loop(self.access.sessions.follow_user(user, state))
        self.banks = {name: LocalBank(name, self.gateway, issuer) for name in BANKS}
        for bank in self.banks.values():
            self.gateway.banks.add(bank)  # type: ignore[arg-type]
            self.gateway.bank_connected(bank.name, bank_pb2.TransactResponse())
        self._methods: dict[tuple[str, str], Any] = {}
        self._streams: dict[str, OpenStream] = {}
        self._called_bank = LocalBank("COOP", self.gateway, issuer, ledger) if ledger else self.banks["ICICI"]
        banks = dict.fromkeys([*self.banks.values(), self._called_bank])
        self._connections = [self.connection, *(bank.connection for bank in banks)]
        engines = [self.gateway, *(bank.engine for bank in banks)]
        self._queues = [engine._queue for engine in engines]
        self.engine_tasks = [asyncio.ensure_future(engine.run()) for engine in engines]

    async def populate(self) -> None:
        """Wire the services, replay `tests.integration.fuzz.history`, and take snapshot 1 for auditors."""
        self._methods |= await self._intercept("gateway", self._gateway_services())
        self._methods |= await self._intercept("bank", self._bank_services())
        for batch in [*history.DECIDED, history.SECRET, *history.REQUESTS], history.GRANTS:
            for payment in batch:
                self.begin(payment)
            await self.wait_until_idle()
        for bank in self.banks.values():
            bank.send(Batch([*map(self.with_consent, history.IN_DOUBT)], [], await self.store.chain_head()))
        await self.issue_token("alice", "another certificate")
        await self.gateway.snapshots.take(retain_state=True)
        await self.wait_until_idle()

    async def close(self) -> None:
        for stream in self._streams.values():
            await stream.cancel()
        for task in self.engine_tasks:
            task.cancel()
        await asyncio.gather(*self.engine_tasks, return_exceptions=True)
        self.access.passwords.close()
        self._patches.close()

    # -- calls ------------------------------------------------------------------

    def is_stream(self, node: str, rpc: str) -> bool:
        """Return whether a method accepts a stream of requests: use `send` for these."""
        return bool(self._methods[node, rpc].request_streaming)

    async def call(self, node: str, rpc: str, content: bytes, peer: Identity, user: str) -> CallResult:
        """Call ``Service/Method`` with the bytes; return how it ended, once all engines are idle."""
        return await self.call_with(FakeContext(peer, self._tokens[user]), node, rpc, content)

    async def call_with(self, context: FakeContext, node: str, rpc: str, content: bytes) -> CallResult:
        """Like `call`, for a caller whose token may belong to a real session."""
        # Each call has a task of its own, as in gRPC.
        call = asyncio.create_task(_call_unary(self._methods[node, rpc], content, context))
        await self.wait_until_idle()
        if not call.done():
            await asyncio.wait([call, *self.engine_tasks], return_when=asyncio.FIRST_COMPLETED)
            await self.wait_until_idle()
        call.result()
        return CallResult(*(context.status or _OK), context.responses, context.trailers)

    def open(self, node: str, rpc: str, peer: Identity) -> OpenStream:
        """Return the open stream of this method, or open one."""
        stream = self._streams.get(rpc)
        if stream is None or stream.has_ended:
            context = StreamContext(peer, self._tokens["alice"])
            stream = self._streams[rpc] = OpenStream(self._methods[node, rpc], context)
        return stream

    async def send(self, stream: OpenStream, content: bytes) -> CallResult:
        """Send one message; return the responses once all engines are idle."""
        stream.context.responses = []
        stream.put(content)
        await self.wait_until_idle(_STEPS)
        ended = stream.context.status if stream.has_ended else None
        return CallResult(*(ended or _OK), stream.context.responses)

    async def wait_until_idle(self, steps: int = 1) -> None:
        """Return when all engines have been idle for some steps. Raises the exception of one that failed."""
        idle = 0
        while idle < steps:
            await asyncio.sleep(0)
            for task in self.engine_tasks:
                if task.done():
                    task.result()
            if any(map(len, self._queues)):
                idle, steps = 0, _STEPS
            elif self._coordinator.in_flight:
                # A bank does not vote on a payment that it holds for a newer epoch.
                self._coordinator.now_ms += 1
                self.gateway._queue.put(Tick())
            else:
                idle += 1

    def changes(self) -> int:
        """Return how many rows have ever changed, at gateway and banks."""
        return sum([connection.total_changes() for connection in self._connections])

    async def check_tampering(self) -> list[str]:
        """Return why a node would refuse to start from its databases as they are now."""
        stores = [self.store, *(bank.store for bank in self.banks.values())]
        return [problem for store in stores for problem in await store.check_tampering()]

    def begin(self, payment: Transaction) -> None:
        """Queue a payment for the gateway's next batch."""
        self.gateway.begin([Request(payment, lambda _: None, self._authorization(payment))])

    def with_consent(self, prepare: Prepare) -> Prepare:
        """Add the initiator's authorization to a prepare."""
        return replace(prepare, consent=self._authorization(prepare.transaction))

    async def _admit(self, _: Any, banks: Any) -> None:
        self.gateway.banks.admit(banks.keys())

    uses_api_key = False
    """Whether the calls count as those of `API_KEY` instead of a session."""

    def _authenticate(self, token: str, thumbprint: str) -> Principal:
        claims = self._issuer.verify(token, thumbprint, time.time())
        if claims.token_id not in self._tokens:
            return self.access.authenticator.authenticate(token, thumbprint)
        principal = Principal(claims.user, claims.role, claims.token_id, self._issuer.bank_token(claims))
        return principal._replace(token_id=API_KEY.id, scopes=API_KEY.scopes) if self.uses_api_key else principal

    def _authorization(self, payment: Transaction) -> Consent:
        return Consent(self._tokens.get(payment.initiator, ""), fingerprint(payment), time.time_ns() // 1000)

    async def issue_token(self, user: str, thumbprint: str) -> str:
        """Create a session of ``user`` for that certificate, and return its token."""
        return (await self.access.passwords.log_in(user, "alice123", Caller(SHELL, thumbprint, None))).token

    @property
    def token_keys(self) -> list[str]:
        """The keys with which banks verify tokens."""
        return self._issuer.public_keys()

    # -- wiring -----------------------------------------------------------------

    def _gateway_services(self) -> ServiceRegistry:  # noqa: PLR0915 - one for each service
        services: Any = ServiceRegistry()
        audit_log: Any = _NullAuditLog()
        # The token of the calls has no session, since a fuzzed logout would end it.
        access: Any = copy(self.access)
        access.authenticator = SimpleNamespace(authenticate=self._authenticate, watch_endings=lambda _: None)
        submitter = Submitter(self.gateway, audit_log, self._issuer, self.access.step_up)
        payments = PaymentService(access, self.gateway, audit_log, submitter)
        payment_pb2_grpc.add_PaymentServiceServicer_to_server(payments, services)
        checkout = CheckoutService(self.gateway, audit_log, submitter, self.access, time_zone=UTC, base_url="")
        checkout_pb2_grpc.add_CheckoutServiceServicer_to_server(checkout, services)
        accounts = AccountService(self.gateway, submitter)
        account_pb2_grpc.add_AccountServiceServicer_to_server(accounts, services)
        cash = CashService(self.gateway, audit_log, self.access, submitter)
        cash_pb2_grpc.add_CashServiceServicer_to_server(cash, services)
        funding = FundingService(self.gateway, submitter, "INR")
        funding_pb2_grpc.add_FundingServiceServicer_to_server(funding, services)
        admin = AdminService(self.gateway, audit_log, self.access, submitter)
        admin_pb2_grpc.add_AdminServiceServicer_to_server(admin, services)
        api_keys = ApiKeyService(self.gateway, self.access)
        api_key_pb2_grpc.add_ApiKeyServiceServicer_to_server(api_keys, services)
        api_key_pb2_grpc.add_ApiKeyAdminServiceServicer_to_server(api_keys, services)
        registry = self.access.registry
        file_pb2_grpc.add_FileServiceServicer_to_server(
            FileService(self.gateway, audit_log, registry, "INR", UTC), services
        )
        payment_group_pb2_grpc.add_PaymentGroupServiceServicer_to_server(
            PaymentGroupService(self.gateway, audit_log), services
        )
        feed_pb2_grpc.add_FeedServiceServicer_to_server(
            FeedService(access.authenticator, self.gateway, audit_log, UTC, registry), services
        )
        webhooks = WebhookService(access, self.gateway, audit_log, dict)
        webhook_pb2_grpc.add_WebhookServiceServicer_to_server(webhooks, services)
        banks = BankRegistrationService(self.gateway, audit_log, SimpleNamespace(dial=lambda *_: None), registry)
        registry_pb2_grpc.add_RegistryServiceServicer_to_server(banks, services)
        customer_pb2_grpc.add_CustomerServiceServicer_to_server(
            CustomerService(self.gateway, self.access), services
        )
        member_bank_pb2_grpc.add_MemberBankServiceServicer_to_server(
            MemberBankService(self.gateway, audit_log, self.access, submitter), services
        )
        payment_recall_pb2_grpc.add_PaymentRecallServiceServicer_to_server(
            recalls := PaymentRecallService(self.gateway, audit_log, submitter), services
        )
        activation_pb2_grpc.add_ActivationServiceServicer_to_server(
            ActivationService(self.gateway, audit_log, self.access, submitter), services
        )
        oidc_pb2_grpc.add_OidcServiceServicer_to_server(OidcService(audit_log, self.access), services)
        passkey_pb2_grpc.add_PasskeyServiceServicer_to_server(
            PasskeyService(self.gateway, audit_log, self.access), services
        )
        operator = OperatorService(self.gateway, audit_log)
        operator_pb2_grpc.add_OperatorServiceServicer_to_server(operator, services)
        statements = BankStatementService(self.gateway, audit_log, Funder(self.gateway, submitter, "INR"))
        bank_statement_pb2_grpc.add_BankStatementServiceServicer_to_server(statements, services)
        reconciliation = ReconciliationService(self.gateway, audit_log, "INR")
        reconciliation_pb2_grpc.add_ReconciliationServiceServicer_to_server(reconciliation, services)
        payouts = PayoutService(self.gateway, audit_log, self.access, submitter)
        payout_pb2_grpc.add_PayoutServiceServicer_to_server(payouts, services)
        settlement = SettlementService(self.gateway, audit_log, submitter)
        settlement_pb2_grpc.add_SettlementServiceServicer_to_server(settlement, services)
        servicers = (
            payments,
            checkout,
            accounts,
            cash,
            funding,
            admin,
            api_keys,
            webhooks,
            operator,
            reconciliation,
            statements,
            payouts,
            settlement,
            recalls,
        )
        self.proposals = ProposalService(self.gateway, audit_log, self.access, servicers, b"secret")
        proposal_pb2_grpc.add_ProposalServiceServicer_to_server(self.proposals, services)
        audit = GatewayAuditService(self.gateway.read, audit_log)
        audit_pb2_grpc.add_AuditServiceServicer_to_server(audit, services)
        status = GatewayStatusReporter(
            self.gateway, BalanceMonitor(self.gateway.snapshots, _LOG), self.access.describe
        )
        _add_node_services(services, status.describe)
        return services

    def _bank_services(self) -> ServiceRegistry:
        services: Any = ServiceRegistry()
        bank = self._called_bank
        bank_pb2_grpc.add_BankServiceServicer_to_server(bank.service, services)
        audit = BankAuditService(bank.engine.query, bank.engine.snapshots, bank.engine.create_snapshot)
        audit_pb2_grpc.add_AuditServiceServicer_to_server(audit, services)
        _add_node_services(services, lambda _: None)
        return services

    async def _intercept(self, node: str, registry: ServiceRegistry) -> dict[tuple[str, str], Any]:
        """Return the handlers of a node's methods behind the interceptors that a server has."""
        # No call here is forwarded, so the client itself makes those that the API would make for it.
        declared = load_access_rules(SERVICES[node])
        rules = {method: rule._replace(only_through_api=False) for method, rule in declared.items()}
        tls: Any = SimpleNamespace(identity=GATEWAY, revoked={})
        interceptors = [
            LoggingInterceptor(_LOG),
            ErrorInterceptor(_LOG, lambda _: None),
            AuthenticationInterceptor(tls, rules, self._authenticate),
            AccessControlInterceptor(rules),
            LimitsInterceptor(Limits()),
            *([ApprovalGate(self.proposals.run_or_propose)] if node == "gateway" else []),
        ]

        async def find_handler(details: Any) -> Any:
            return next(filter(None, (service.service(details) for service in registry.handlers)))

        for interceptor in reversed(interceptors):
            find_handler = partial(interceptor.intercept_service, find_handler)
        return {(node, _short_name(name)): await find_handler(SimpleNamespace(method=name)) for name in rules}


def _record_nothing(*_: Any) -> None: ...


def _is_password(password: str, _: str) -> bool:
    return password == "alice123"


_OK = grpc.StatusCode.OK, ""
_STEPS = 4
"""How many steps in a row all must be idle after activity, since a response passes through several tasks."""


@cache
def stored_certificates() -> StoredCertificates:
    """Return the certificate store that all nodes of all clusters share."""
    folder = tempfile.mkdtemp()
    atexit.register(shutil.rmtree, folder)
    return StoredCertificates(Path(folder))


def _add_node_services(services: Any, describe: Any) -> None:
    """Add the services that every process serves for itself."""
    dates = dict.fromkeys(("not_before", "not_after", "ca_not_after"), datetime.now(UTC))
    tls = SimpleNamespace(identity=HDFC, serial="1", authorities=(), revoked={}, is_revoked=False, **dates)
    server = SimpleNamespace(tls=tls, watch=SimpleNamespace(errors=[]), rejections=Counter(), caller_expiries=dict)
    node: Any = NodeService(name="x", role="x", instance="", describe=describe, server=server)  # type: ignore[arg-type]
    operator_pb2_grpc.add_NodeServiceServicer_to_server(node, services)
    certificate_pb2_grpc.add_CertificateServiceServicer_to_server(stored_certificates().service, services)
    clock_pb2_grpc.add_ClockServiceServicer_to_server(ClockService(), services)
    health = HealthService()
    health.set_ready(True)
    health_pb2_grpc.add_HealthServicer_to_server(health, services)


def _short_name(name: str) -> str:
    return name.removeprefix("/").removeprefix("interbank.v1.").removeprefix("grpc.health.v1.")


OPERATOR = Identity(CLUSTER, PeerKind.OPERATOR)
GATEWAY = Identity(CLUSTER, PeerKind.GATEWAY)
API = Identity(CLUSTER, PeerKind.API)
CONSOLE = Identity(CLUSTER, PeerKind.CLIENT, "console")
SHELL = Identity(CLUSTER, PeerKind.CLIENT, "shell")
HDFC = Identity(CLUSTER, PeerKind.BANK, "HDFC")
