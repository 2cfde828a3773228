"""The operator's connections: to the gateway, to the banks, and to the records of any node."""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import grpc

from interbank.connection import Answer, Connection
from interbank.errors import InternalError
from interbank.names import Identity, PeerKind
from interbank.tls import Tls
from interbank.v1 import audit_pb2, audit_pb2_grpc, bank_pb2, bank_pb2_grpc, operator_pb2, operator_pb2_grpc
from nodes.core.records import RECORDS_PAGE
from nodes.core.soundness import INQUIRY_MAX, Unsound
from nodes.core.validation import parse_payment_id
from nodes.rpc.bank_responses import require_own_holds, require_own_transactions

_BOOKS_TIMEOUT_S = 60.0
"""For calls that make a node go through its books."""
_PAGES_AHEAD = 7


class NodeInspector(Connection):
    """A connection to any node with the operator's certificate; it reads the node's records page by page."""

    def _open(self) -> None:
        super()._open()
        self._node_stub = operator_pb2_grpc.NodeServiceStub(self._channel)
        self._audit_stub = audit_pb2_grpc.AuditServiceStub(self._channel)

    def status(self) -> operator_pb2.GetStatusResponse:
        """Return the node's health and counters."""
        return self._call(lambda: self._node_stub.GetStatus, operator_pb2.GetStatusRequest())

    def standing(self, cut: int) -> Iterator[audit_pb2.ReadSnapshotResponse]:
        """Yield the pages of the mutable records, as of the cut."""
        start = 0
        while True:
            request = audit_pb2.ReadSnapshotRequest(snapshot_number=cut, start=start)
            page = self._call(lambda: self._audit_stub.ReadSnapshot, request, timeout=_BOOKS_TIMEOUT_S)
            yield page
            if not page.next_start:
                return
            if page.next_start <= start or not (page.accounts or page.holds):
                raise InternalError(f"{self._whom} sends endless pages of its accounts")
            start = page.next_start

    def records(self, until: int) -> Iterator[audit_pb2.ReadRecordsResponse]:
        """Yield the pages of the append-only records, up to a sequence."""
        requests = (
            audit_pb2.ReadRecordsRequest(after=after, until=until) for after in range(0, until, RECORDS_PAGE)
        )
        return self._read_ahead(lambda: self._audit_stub.ReadRecords, requests)

    def links(self, until: int, after: int = 0) -> Iterator[audit_pb2.ReadChainResponse]:
        """Yield the pages of the chain with the link numbers in (after, until]."""
        requests = (
            audit_pb2.ReadChainRequest(after=start, until=until) for start in range(after, until, RECORDS_PAGE)
        )
        return self._read_ahead(lambda: self._audit_stub.ReadChain, requests)

    def thaw_file(self) -> None:
        """Let the node write to its database file again, after a cut that froze it."""
        self._call(lambda: self._audit_stub.ResumeCheckpoints, audit_pb2.ResumeCheckpointsRequest())

    def _read_ahead(self, find: Callable[[], Any], requests: Iterator[Any]) -> Iterator[Any]:
        """Yield the answers in order, with several requests in flight: on a busy node each one has to queue."""
        waiting: deque[tuple[Any, Any]] = deque()
        for request in requests:
            asked = self._call_once(lambda: find().future, request, timeout=_BOOKS_TIMEOUT_S)
            waiting.append((request, asked))
            if len(waiting) > _PAGES_AHEAD:
                yield self._finish(find, *waiting.popleft())
        while waiting:
            yield self._finish(find, *waiting.popleft())

    def _finish(self, find: Callable[[], Any], request: Any, asked: Any) -> Any:
        try:
            return asked.result()
        except grpc.RpcError:
            return self._call(find, request, timeout=_BOOKS_TIMEOUT_S)


class OperatorClient(NodeInspector):
    """The operator's view of the gateway."""

    def _open(self) -> None:
        super()._open()
        self._stub = operator_pb2_grpc.OperatorServiceStub(self._channel)

    def show_payment(self, payment_id: str) -> operator_pb2.TracePaymentResponse:
        """Return all that the gateway and the banks know about a payment id."""
        request = operator_pb2.TracePaymentRequest(payment_id=payment_id)
        return self._call(lambda: self._stub.TracePayment, request)

    def judge_in_doubt(self, keys: Sequence[bank_pb2.TransactionKey]) -> list[str]:
        """Return the gateway's statement on each transaction that a bank holds."""
        said: list[str] = []
        for start in range(0, len(keys), INQUIRY_MAX):
            request = operator_pb2.GetInDoubtStatusRequest(transactions=keys[start : start + INQUIRY_MAX])
            said += self._call(lambda: self._stub.GetInDoubtStatus, request).statuses
        return said

    def resolve_in_doubt(self, request: operator_pb2.ResolveInDoubtRequest) -> None:
        """Settle a transaction that no record settles; raises `ClientError` with the objection, if any."""
        self._call(lambda: self._stub.ResolveInDoubt, request, timeout=_BOOKS_TIMEOUT_S)

    def take_cut(
        self, *, retain_state: bool = False, pause_checkpoints: bool = False
    ) -> operator_pb2.CreateSnapshotResponse:
        """Return the state of all banks' books at one moment; raises `Unavailable` while a bank is away.

        With ``pause_checkpoints`` each node's database file stays as of the cut until `NodeInspector.thaw_file`.
        """
        request = operator_pb2.CreateSnapshotRequest(
            retain_state=retain_state, pause_checkpoints=pause_checkpoints
        )
        return self._call(lambda: self._stub.CreateSnapshot, request, timeout=_BOOKS_TIMEOUT_S)

    def collect_totals(self) -> operator_pb2.CollectTotalsResponse:
        """Return the totals of every bank's books."""
        return self._call(
            lambda: self._stub.CollectTotals, operator_pb2.CollectTotalsRequest(), timeout=_BOOKS_TIMEOUT_S
        )


class BankInspector(NodeInspector):
    """The operator's view of a bank."""

    def __init__(self, name: str, address: str, tls: Tls) -> None:
        super().__init__(address, tls, peer=Identity(tls.identity.cluster, PeerKind.BANK, name))

    def _open(self) -> None:
        super()._open()
        self._stub = bank_pb2_grpc.BankServiceStub(self._channel)

    def records(self, until: int) -> Iterator[audit_pb2.ReadRecordsResponse]:
        """Like `NodeInspector.records`; raises `InternalError` if the bank returns fewer than it announced."""
        return self._require_all(super().records(until), lambda page: page.entries.sequences)

    def links(self, until: int, after: int = 0) -> Iterator[audit_pb2.ReadChainResponse]:
        """Like `records`, for links: only the gateway's chain may skip numbers, which a recovery gave up."""
        return self._require_all(super().links(until, after), lambda page: page.entries)

    def _require_all(self, pages: Iterator[Answer], find: Callable[[Answer], Sequence[Any]]) -> Iterator[Answer]:
        for page in pages:
            if not find(page):
                raise InternalError(f"{self._whom} did not send all the records that it says it has")
            yield page

    def in_doubt(self) -> list[bank_pb2.HoldRecord]:
        """Return everything that this bank holds without knowing the decision."""
        request = bank_pb2.ListInDoubtRequest()
        found = self._call(lambda: self._stub.ListInDoubt, request)
        self._believe(require_own_holds, found)
        return list(found.holds)

    def ask_gateway(self) -> tuple[int, int]:
        """Make the bank ask about all of these now; return how many it asked about, and how many were answered."""
        answer = self._call(lambda: self._stub.SendInquiry, bank_pb2.SendInquiryRequest())
        return answer.requested, answer.decided

    def is_prepared(self, payment_id: str) -> bool:
        """Tell whether this bank has voted yes on a payment and does not know the decision."""
        return any(known.state == bank_pb2.TRANSACTION_STATE_PREPARED for known in self.transactions(payment_id))

    def transactions(self, payment_id: str) -> list[bank_pb2.BankTransaction]:
        """Return what this bank has on record under a payment id, for any payer."""
        request = bank_pb2.GetTransactionsRequest(payment_id=parse_payment_id(payment_id))
        found = self._call(lambda: self._stub.GetTransactions, request)
        self._believe(require_own_transactions, found)
        return list(found.transactions)

    def _believe(self, demand: Callable[[Answer], None], said: Answer) -> None:
        try:
            demand(said)
        except Unsound as error:
            raise InternalError(f"{self._whom} sent an invalid answer: {error}") from error
