"""A bank's gRPC service: the gateway's Transact stream, and queries about the ledger."""

import asyncio
from collections.abc import AsyncIterator

from interbank.v1 import audit_pb2, bank_pb2_grpc, payment_pb2
from interbank.v1 import bank_pb2 as pb
from nodes.bank.batch import knows_committed
from nodes.bank.codec import transaction_to_proto
from nodes.bank.engine import BankEngine
from nodes.bank.gateway_client import GatewayClient
from nodes.common.batch_queue import BatchQueue
from nodes.common.failpoints import failpoint
from nodes.core.validation import EPOCH_MAX, ProtocolError
from nodes.rpc.context import Context
from nodes.rpc.errors import InvalidArgument, Unavailable, invalid_fields
from nodes.storage.sqlite.bank import BankStore
from nodes.wire.codec import head_to_proto, hold_to_proto, key_from_proto, key_to_proto, rows_to_proto

_PAYMENT_ID_BYTES = 16
_LAST_DECISIONS_S = 0.05
"""Longer than the gateway lets decisions linger before it sends them."""

_ResponseQueue = BatchQueue[pb.TransactResponse | None]
"""The responses of one stream. None only wakes the sender, which then checks whether the stream is finished."""


class BankService(bank_pb2_grpc.BankServiceServicer):
    """The service of the bank ``name``, for the gateway and for operators."""

    def __init__(self, name: str, engine: BankEngine, store: BankStore, gateway: GatewayClient) -> None:
        self.first_connected = asyncio.Event()
        """Set once the gateway has opened its first stream."""
        self._name = name
        self._engine = engine
        self._store = store
        self._gateway = gateway
        self._streams: list[_ResponseQueue] = []
        self._is_closing = False

    def is_connected(self) -> bool:
        """Return whether the gateway has a stream open."""
        return bool(self._streams)

    async def close_streams(self) -> None:
        """Wait for the gateway's last decisions, and then close its streams, which it would keep open."""
        await asyncio.sleep(_LAST_DECISIONS_S)
        self._is_closing = True
        for responses in self._streams:
            responses.put(None)

    async def Transact(
        self, request_iterator: AsyncIterator[pb.TransactRequest], context: Context
    ) -> AsyncIterator[pb.TransactResponse]:
        """Pass the gateway's requests to the engine, and send its responses once they are durable."""
        responses = _ResponseQueue()
        failpoint("bank.gateway-stream.opened")
        self._engine.open_stream(responses.put)
        reader = asyncio.create_task(self._read_requests(request_iterator, responses))
        self._streams.append(responses)
        self.first_connected.set()
        sent_count = 0
        try:
            async for queued in responses.batches():
                if ready := [response for response in queued if response is not None]:
                    sent_count += len(ready)
                    merged = merge_responses(ready)
                    yield merged
                    if merged.votes.payment_ids:
                        failpoint("bank.vote.after-send")
                    elif merged.acked_number and not merged.HasField("snapshot"):
                        failpoint("bank.entry.after-confirm")
                # There is one response for each request, plus the opening message.
                if self._is_closing or (reader.done() and sent_count > reader.result()):
                    return
        finally:
            self._streams.remove(responses)
            failpoint("bank.gateway-stream.lost")
            reader.cancel()

    async def _read_requests(self, requests: AsyncIterator[pb.TransactRequest], responses: _ResponseQueue) -> int:
        """Queue every request in the engine; return how many there were."""
        count = 0
        try:
            async for request in requests:
                self._engine.receive(request, responses.put)
                count += 1
        except ProtocolError as error:
            raise InvalidArgument(str(error)) from error
        finally:
            responses.put(None)
        return count

    async def CompareHeads(self, request: pb.CompareHeadsRequest, context: Context) -> pb.CompareHeadsResponse:
        """Respond to the gateway's handshake, which detects a stale database on either side."""
        entry = self._store.chain.head_at(min(request.number, EPOCH_MAX))
        checkpoint = self._store.chain.last_checkpoint("gateway")
        posted = self._store.newest_posted()
        return pb.CompareHeadsResponse(
            entry=head_to_proto(entry) if entry else None,
            peer_checkpoint=pb.ChainHead(number=checkpoint.number, hash=checkpoint.hash) if checkpoint else None,
            knows_committed=knows_committed(self._engine.ledger, self._store, key_from_proto(request.committed)),
            posted=key_to_proto(posted) if posted else None,
        )

    async def GetBalances(self, request: pb.GetBalancesRequest, context: Context) -> pb.GetBalancesResponse:
        """Return the balance of a user's account, if the user has one."""
        account = self._engine.ledger.account(request.user)
        if account is None or not account.is_customer:
            return pb.GetBalancesResponse()
        balance = payment_pb2.Balance(
            account=f"{account.name}@{self._name}",
            posted_minor=account.posted,
            held_minor=account.held,
            available_minor=account.available,
            currency=account.currency,
        )
        return pb.GetBalancesResponse(balances=[balance])

    async def GetTransactions(
        self, request: pb.GetTransactionsRequest, context: Context
    ) -> pb.GetTransactionsResponse:
        """Return the journal entries and the holds with a payment id."""
        if len(request.payment_id) != _PAYMENT_ID_BYTES:
            raise invalid_fields(("payment_id", f"must have {_PAYMENT_ID_BYTES} bytes"))
        entries = self._store.entries_of(request.payment_id)
        holds = [hold for hold in self._engine.ledger.holds.values() if hold.payment_id == request.payment_id]
        return pb.GetTransactionsResponse(
            transactions=[*map(transaction_to_proto, entries), *map(transaction_to_proto, holds)]
        )

    async def GetTotals(self, request: pb.GetTotalsRequest, context: Context) -> pb.GetTotalsResponse:
        """Return the totals of the accounts, and verify the balances against the journal."""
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
        return pb.GetTotalsResponse(
            bank=self._name,
            totals=totals,
            in_doubt=len(self._engine.ledger.holds),
            discrepancies=self._store.check_ledger(),
        )

    async def ListInDoubt(self, request: pb.ListInDoubtRequest, context: Context) -> pb.ListInDoubtResponse:
        """Return all holds, oldest first."""
        return pb.ListInDoubtResponse(holds=map(hold_to_proto, self._engine.ledger.holds.values()))

    async def SendInquiry(self, request: pb.SendInquiryRequest, context: Context) -> pb.SendInquiryResponse:
        """Request the decisions on the in-doubt transactions from the gateway now."""
        try:
            requested, decided = await self._gateway.inquire()
        except ConnectionError as error:
            raise Unavailable(str(error), retry_after_s=1.0) from error
        return pb.SendInquiryResponse(requested=requested, decided=decided)

    def read_records(self, after: int, until: int) -> audit_pb2.ReadRecordsResponse:
        """Return the first page of journal entries with sequence numbers in (after, until], for an auditor."""
        rows = self._store.read_rows(after, until)
        return audit_pb2.ReadRecordsResponse(entries=rows_to_proto(audit_pb2.EntryRecords, rows))


def merge_responses(responses: list[pb.TransactResponse]) -> pb.TransactResponse:
    """Merge consecutive responses into the first."""
    merged, *rest = responses
    for response in rest:
        if response.HasField("snapshot"):
            # MergeFrom would concatenate the totals of both. The gateway has abandoned the older snapshot.
            merged.ClearField("snapshot")
        merged.MergeFrom(response)
    return merged
