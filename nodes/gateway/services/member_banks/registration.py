"""The service with which banks register their addresses, ask about in-doubt attempts, and read their history.

A bank can act only under the name in its certificate.
"""

from functools import partial

from msgspec import DecodeError, msgpack
from msgspec.structs import replace

from interbank.names import is_address
from interbank.v1 import registry_pb2 as pb
from interbank.v1 import registry_pb2_grpc
from nodes.bank_history.queries import FindOutcomes, HistoryPage, HistoryQuery, ReadHead
from nodes.common.failpoints import failpoint
from nodes.core.validation import INQUIRY_MAX, ProtocolError, validate_keys
from nodes.gateway.banks.membership import Membership
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.registry.bank_dialer import BankDialer
from nodes.gateway.registry.live import LiveRegistry
from nodes.gateway.services.payments.codec import keys_from_request
from nodes.rpc.context import Context, current_caller
from nodes.rpc.errors import PermissionDenied, Unavailable, invalid_fields
from nodes.telemetry.audit_log import AuditLog
from nodes.wire.codec import decisions_to_proto

_decode_query = msgpack.Decoder(HistoryQuery).decode


class BankRegistrationService(registry_pb2_grpc.RegistryServiceServicer):
    """Implements registry.proto."""

    def __init__(self, engine: PaymentEngine, audit: AuditLog, banks: BankDialer, registry: LiveRegistry) -> None:
        self._calling_bank = partial(calling_bank, registry, engine.banks)
        self._engine = engine
        self._audit = audit
        self._banks = banks

    async def RegisterBank(self, request: pb.RegisterBankRequest, context: Context) -> pb.RegisterBankResponse:
        """Store the calling bank's address durably, and connect to it."""
        bank = self._calling_bank()
        if request.name != bank:
            raise PermissionDenied(f"{bank} may register only as itself, not as {request.name[:40]!r}")
        if not is_address(request.address):
            raise invalid_fields(("address", "must be host:port with a port of 1 to 65535"))
        caller = current_caller()
        await self._refuse_stale_process(bank, request.address)

        async def save_address(state: GatewayState) -> None:
            if (await state.store.banks()).get(bank) != request.address:
                await state.store.save_bank(bank, request.address)
                self._audit.record(caller, "register", address=request.address)

        await self._engine.query(save_address)
        failpoint("gateway.register.before-connect")
        self._banks.dial(self._calling_bank(), request.address)  # it may have been removed meanwhile
        return pb.RegisterBankResponse(epoch=self._engine.epoch)

    async def _refuse_stale_process(self, bank: str, address: str) -> None:
        """Keep a process with a former database from displacing the process that serves the bank."""
        connection = self._engine.banks.connections.get(bank)
        if connection is None or connection.address == address:
            return
        if connection.attempted.is_set() and not connection.is_connected:
            return
        try:
            lacking, _ = await connection.inspect(address)
        except ConnectionError as error:
            raise Unavailable(str(error)) from error
        if lacking:
            raise PermissionDenied(
                f"{bank} already runs at {connection.address}, and the database at {address} is stale or was"
                f" replaced ({lacking}): stop one of the two processes"
            )

    async def GetDecisions(self, request: pb.GetDecisionsRequest, context: Context) -> pb.GetDecisionsResponse:
        """Return the decisions on the calling bank's in-doubt attempts, omitting those in flight."""
        bank = self._calling_bank()
        if len(request.transactions) > INQUIRY_MAX:
            raise invalid_fields(("transactions", f"must contain at most {INQUIRY_MAX} transactions per call"))
        attempts = keys_from_request(request.transactions)
        decisions = await self._engine.inquire(bank, attempts)
        return pb.GetDecisionsResponse(decisions=decisions_to_proto(decisions), proof=self._engine.prove_head())

    async def ReadHistory(self, request: pb.ReadHistoryRequest, context: Context) -> pb.ReadHistoryResponse:
        """Answer a query about the calling bank's history. The read scheduler paces these calls."""
        bank = self._calling_bank()
        try:
            query: HistoryQuery = _decode_query(request.query)
            validate_keys(query.held if isinstance(query, FindOutcomes) else ())
        except DecodeError, ProtocolError, RecursionError, UnicodeError:
            raise invalid_fields(("query", "must be a valid query for at most one page")) from None
        if error := self._engine.divergence.gateway_error:
            raise Unavailable(f"the gateway cannot provide a history, because {error}")
        if isinstance(query, ReadHead | FindOutcomes):
            page = await self._engine.query(partial(_answer_absent_bank, query, bank))
        else:
            page = await self._engine.read(lambda state: query.answer(state.store, bank))
        failpoint("gateway.history.before-response")
        return pb.ReadHistoryResponse(page=msgpack.encode(page))


async def _answer_absent_bank(query: ReadHead | FindOutcomes, bank: str, state: GatewayState) -> HistoryPage:
    """Answer a query that is correct only while the bank's history stands still."""
    coordinator = state.coordinator
    if coordinator.connected.get(bank):
        raise Unavailable(f"{bank} is still connected to the gateway: stop all of its processes")
    if any(bank in pending.banks for pending in coordinator.in_flight.values()):
        raise Unavailable(f"transactions of {bank} are still in flight")
    if isinstance(query, FindOutcomes) and state.may_lack_records:
        raise Unavailable("the gateway cannot presume an abort until the banks have confirmed its records")
    page = await query.answer(state.store, bank)
    buffered = state.chain.buffered.get(bank)  # The handshake demands this checkpoint, although it is not stored.
    return replace(page, checkpoints=[buffered]) if buffered and isinstance(query, ReadHead) else page


def calling_bank(registry: LiveRegistry, banks: Membership) -> str:
    """Return the name of the calling bank.

    Raises `PermissionDenied` if the bank is not admitted to the cluster, even if its certificate is still valid.
    """
    bank = current_caller().identity.name
    registry.require_open()
    if not banks.is_allowed(bank):
        raise PermissionDenied(
            f"{bank} is not among the banks of this cluster; to admit a new bank,"
            " add it to cluster.yaml and run `cluster apply --add-only`"
        )
    return bank
