"""What a bank serves: the gateway's stream, balances, and what operators ask for."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable

import grpc

from interbank.v1 import audit_pb2, bank_pb2_grpc, payment_pb2
from interbank.v1 import bank_pb2 as pb
from nodes.bank.batch import knows_committed
from nodes.bank.codec import write_entry, write_hold
from nodes.bank.engine import BankEngine
from nodes.common.batch_queue import BatchQueue
from nodes.common.failpoints import failpoint
from nodes.core.ledger import Account
from nodes.core.validation import EPOCH_MAX, ProtocolError
from nodes.rpc.context import Context
from nodes.rpc.errors import RpcError, invalid_fields
from nodes.storage.sqlite.bank import BankStore
from nodes.wire.codec import head_to_proto, hold_to_proto, key_from_proto, key_to_proto, rows_to_proto

_ID_BYTES = 16
_DECISIONS_WITHIN_S = 0.05
"""By then the gateway has sent its decisions: it holds them back for some milliseconds to add prepares."""


class BankService(bank_pb2_grpc.BankServiceServicer):
    """The bank's interface for the gateway and for operators.

    ``ask_gateway`` asks about everything held; it returns how many were asked about, and how many were answered.
    """

    def __init__(
        self, bank: str, loop: BankEngine, store: BankStore, ask_gateway: Callable[[], Awaitable[tuple[int, int]]]
    ) -> None:
        self._answers: list[BatchQueue[pb.TransactResponse | None]] = []
        self._is_leaving = False
        self.has_met = asyncio.Event()
        """Set once the gateway has connected for the first time."""
        self._ask_gateway = ask_gateway
        self.bank = bank
        self._loop = loop
        self._store = store

    @property
    def streams(self) -> int:
        """How many streams of the gateway are open."""
        return len(self._answers)

    async def Transact(
        self, request_iterator: AsyncIterator[pb.TransactRequest], context: Context
    ) -> AsyncIterator[pb.TransactResponse]:
        """Pass the stream's messages to the loop; send back each turn's answers."""
        answers: BatchQueue[pb.TransactResponse | None] = BatchQueue()
        failpoint("bank.gateway-stream.opened")
        self._loop.open_stream(answers.put)
        reading = asyncio.create_task(self._read(request_iterator, answers))
        self._answers.append(answers)
        self.has_met.set()
        answered = 0
        try:
            async for gathered in answers.batches():
                said = [answer for answer in gathered if answer is not None]
                answered += len(said)
                if said:
                    merged = _merge(said)
                    yield merged
                    if merged.votes.payment_ids:
                        failpoint("bank.vote.after-send")
                    elif merged.acked_number and not merged.HasField("snapshot"):
                        failpoint("bank.entry.after-confirm")
                if self._is_leaving or (reading.done() and answered > reading.result()):
                    return
        finally:
            self._answers.remove(answers)
            failpoint("bank.gateway-stream.lost")
            reading.cancel()

    async def leave(self) -> None:
        """Close the gateway's streams, which it would keep open, once the decisions made so far have arrived."""
        await asyncio.sleep(_DECISIONS_WITHIN_S)
        self._is_leaving = True
        for answers in self._answers:
            answers.put(None)

    async def _read(
        self, requests: AsyncIterator[pb.TransactRequest], answers: BatchQueue[pb.TransactResponse | None]
    ) -> int:
        """Read all messages; return how many there were, each of which gets one answer."""
        taken = 0
        try:
            async for request in requests:
                self._loop.receive(request, answers.put)
                taken += 1
        except ProtocolError as error:
            raise RpcError(grpc.StatusCode.INVALID_ARGUMENT, str(error)) from error
        except ValueError as error:
            said = "the columns differ in length"
            raise RpcError(grpc.StatusCode.INVALID_ARGUMENT, said) from error
        finally:
            # Wakes the answering side, which then checks whether that was all.
            answers.put(None)
        return taken

    async def CompareHeads(self, request: pb.CompareHeadsRequest, context: Context) -> pb.CompareHeadsResponse:
        """Return what the gateway needs to compare each side's chain with what the other has heard of it."""
        chain = self._store.chain
        link = chain.head_at(min(request.number, EPOCH_MAX))
        heard = chain.last_checkpoint("gateway")
        posted = self._store.newest_posted()
        return pb.CompareHeadsResponse(
            entry=head_to_proto(link) if link else None,
            peer_checkpoint=pb.ChainHead(number=heard.number, hash=heard.hash) if heard else None,
            knows_committed=knows_committed(self._loop.ledger, self._store, key_from_proto(request.committed)),
            posted=key_to_proto(posted) if posted else None,
        )

    async def ListInDoubt(self, request: pb.ListInDoubtRequest, context: Context) -> pb.ListInDoubtResponse:
        """Return everything that is held."""
        return pb.ListInDoubtResponse(holds=map(hold_to_proto, self._loop.ledger.holds.values()))

    async def SendInquiry(self, request: pb.SendInquiryRequest, context: Context) -> pb.SendInquiryResponse:
        """Ask the gateway about everything held, now."""
        try:
            asked, answered = await self._ask_gateway()
        except (grpc.aio.AioRpcError, ConnectionError) as error:
            why = error.code().name if isinstance(error, grpc.aio.AioRpcError) else str(error)
            said = f"the gateway does not answer: {why}"
            raise RpcError(grpc.StatusCode.UNAVAILABLE, said, retry_after_s=1.0) from error
        return pb.SendInquiryResponse(requested=asked, decided=answered)

    def read_records(self, after: int, until: int) -> audit_pb2.ReadRecordsResponse:
        """Return a page of the journal for an auditor."""
        rows = self._store.read_rows(after, until)
        return audit_pb2.ReadRecordsResponse(entries=rows_to_proto(audit_pb2.EntryRecords, rows))

    async def GetBalances(self, request: pb.GetBalancesRequest, context: Context) -> pb.GetBalancesResponse:
        """Return the account of a user, if there is one."""
        account = self._loop.ledger.account(request.user)
        if account is None or not account.is_customer:
            return pb.GetBalancesResponse()
        return pb.GetBalancesResponse(balances=[self._balance(account)])

    def _balance(self, account: Account) -> payment_pb2.Balance:
        return payment_pb2.Balance(
            account=f"{account.name}@{self.bank}",
            posted_minor=account.posted,
            held_minor=account.held,
            available_minor=account.available,
            currency=account.currency,
        )

    async def GetTransactions(
        self, request: pb.GetTransactionsRequest, context: Context
    ) -> pb.GetTransactionsResponse:
        """Return what the books contain about a payment id."""
        if len(request.payment_id) != _ID_BYTES:
            raise invalid_fields(("payment_id", f"must have {_ID_BYTES} bytes"))
        holds = [hold for hold in self._loop.ledger.holds.values() if hold.payment_id == request.payment_id]
        entries = self._store.entries_of(request.payment_id)
        return pb.GetTransactionsResponse(transactions=[*map(write_entry, entries), *map(write_hold, holds)])

    async def GetTotals(self, request: pb.GetTotalsRequest, context: Context) -> pb.GetTotalsResponse:
        """Add up the books, and check them against the journal."""
        totals = [
            pb.CurrencyTotals(
                currency=currency,
                customers_minor=sums.customers,
                paid_in_minor=sums.paid_in,
                held_minor=sums.held,
                due_to_minor=sums.due_to,
            )
            for currency, sums in sorted(self._store.sum_accounts().items())
        ]
        faults = self._store.check_ledger()
        return pb.GetTotalsResponse(
            bank=self.bank, totals=totals, in_doubt=len(self._loop.ledger.holds), discrepancies=faults
        )


def _merge(answers: list[pb.TransactResponse]) -> pb.TransactResponse:
    """Merge all queued answers into one message."""
    merged, *more = answers
    for answer in more:
        if answer.HasField("snapshot"):
            # Merging would add the two up; nobody waits for the older one any more.
            merged.ClearField("snapshot")
        merged.MergeFrom(answer)
    return merged
