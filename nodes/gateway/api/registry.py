"""What banks call: registration and inquiry. A bank can speak only for itself."""

import time
from collections.abc import Callable, Iterable

import grpc

from interbank.names import is_address
from interbank.v1 import bank_pb2, registry_pb2_grpc
from interbank.v1 import registry_pb2 as pb
from nodes.common.failpoints import failpoint
from nodes.common.limits import LeakyBuckets
from nodes.core.models import DecisionMessage, TransactionKey
from nodes.core.validation import INQUIRY_MAX, ProtocolError
from nodes.gateway.engine import PaymentEngine
from nodes.rpc.context import Context, current_caller
from nodes.rpc.errors import RpcError, invalid_fields
from nodes.rpc.interceptors.limits import ConcurrencyLimit
from nodes.storage.sqlite.gateway import GatewayStore
from nodes.telemetry.audit_log import AuditLog
from nodes.wire.codec import keys_from_proto, rows_to_proto

_INQUIRIES_MAX = 16
"""Inquiries in progress; a sound bank has one, or two when an operator requests another."""
_MOVES_AT_ONCE = 10
_MOVE_EACH_S = 2.0
_BANKS_MAX = 1000


class RegistryService(registry_pb2_grpc.RegistryServiceServicer):
    """The gateway's interface for banks. ``dial`` is called with a bank's current address."""

    def __init__(
        self,
        loop: PaymentEngine,
        store: GatewayStore,
        audit: AuditLog,
        dial: Callable[[str, str], None],
    ) -> None:
        self._loop = loop
        self._store = store
        self._audit = audit
        self._dial = dial
        self._inquiries = ConcurrencyLimit("inquiries", per_identity=_INQUIRIES_MAX)
        self._moves = LeakyBuckets(time.monotonic, leak_rate=1 / _MOVE_EACH_S, max_keys=_BANKS_MAX)

    async def RegisterBank(self, request: pb.RegisterBankRequest, context: Context) -> pb.RegisterBankResponse:
        """Store the calling bank's address durably, and dial it."""
        own_name = current_caller().identity.name
        if request.name != own_name:
            said = f"{own_name} may register only as itself, not as {request.name[:40]!r}"
            raise RpcError(grpc.StatusCode.PERMISSION_DENIED, said)
        if not is_address(request.address):
            raise invalid_fields(("address", "must be host:port with a port of 1 to 65535"))
        self._require_member(own_name)
        if self._store.banks().get(own_name) != request.address:
            self._require_seldom(own_name)
            self._store.save_bank(own_name, request.address)
            self._audit.note(current_caller(), "register", address=request.address)
        failpoint("gateway.register.before-connect")
        self._dial(own_name, request.address)
        return pb.RegisterBankResponse(epoch=self._loop.coordinator.epoch)

    def _require_member(self, bank: str) -> None:
        """Refuse a bank that has left: its certificate may stay valid for a year, but nobody backs its money."""
        if not self._loop.is_allowed(bank):
            said = f"{bank} is not among the banks of this cluster"
            raise RpcError(grpc.StatusCode.PERMISSION_DENIED, said)

    def _require_seldom(self, bank: str) -> None:
        """Refuse a bank that moves repeatedly: each move costs a disk write and a new connection."""
        if self._moves.add(bank) > _MOVES_AT_ONCE:
            self._moves.add(bank, -1)
            said = f"{bank} moves too often: at most once in {_MOVE_EACH_S:g} s"
            raise RpcError(grpc.StatusCode.RESOURCE_EXHAUSTED, said, retry_after_s=_MOVE_EACH_S)

    async def GetDecisions(self, request: pb.GetDecisionsRequest, context: Context) -> pb.GetDecisionsResponse:
        """Return the decisions on what the calling bank holds in doubt, without payments still in flight."""
        bank = current_caller().identity.name
        self._require_member(bank)
        if len(request.transactions) > INQUIRY_MAX:
            raise invalid_fields(("transactions", f"must be at most {INQUIRY_MAX} per call"))
        with self._inquiries.hold(bank):
            decides = await self._inquire(bank, request.transactions)
        return pb.GetDecisionsResponse(decisions=rows_to_proto(bank_pb2.Decisions, decides))

    async def _inquire(self, bank: str, asked: Iterable[bank_pb2.TransactionKey]) -> list[DecisionMessage]:
        try:
            transactions = keys_from_proto(asked)
        except ProtocolError as error:
            raise RpcError(grpc.StatusCode.INVALID_ARGUMENT, f"transactions.{error}") from error
        self._require_part(bank, transactions)
        return await self._loop.inquire(bank, transactions)

    def _require_part(self, bank: str, transactions: list[TransactionKey]) -> None:
        """Refuse a bank that asks about a transaction between others, which it cannot hold."""
        recorded = self._store.load_decisions([(payment_id, payer) for payment_id, payer, _ in transactions])
        coordinator = self._loop.coordinator
        for payment_id, payer, epoch in transactions:
            decision = recorded.get((payment_id, payer))
            opened = coordinator.in_flight.get((payment_id, payer))
            if decision is not None and decision.epoch == epoch:
                has_part = decision.payment.may_involve(bank)
            else:
                has_part = opened is None or epoch != coordinator.epoch or bank in opened.payment.banks
            if not has_part:
                said = f"{bank} has no part in one of these transactions"
                raise RpcError(grpc.StatusCode.PERMISSION_DENIED, said)
