"""Payment recalls at a gateway without a network."""

from uuid import uuid4

from interbank.names import Identity, PeerKind, format_transaction_id
from interbank.v1 import bank_pb2, member_bank_pb2
from nodes.common.clock import clock
from nodes.core.models import Consent, Reason, Transaction, Vote, VoteKind
from nodes.gateway.services.bank_desk.service import MemberBankService
from nodes.rpc.calls import find_method
from nodes.rpc.context import Caller, set_caller
from nodes.wire.codec import votes_to_proto
from tests.support.gateway.parts import FakeConnection


class AgreeingBank(FakeConnection):
    """Votes yes on everything."""

    def __init__(self, name, engine):
        super().__init__(name)
        self._engine = engine

    def send(self, batch):
        votes = [Vote(*it.transaction.key, it.epoch, VoteKind.YES, Reason.NONE) for it in batch.prepares]
        if votes:
            self._engine.bank_responded(self.name, bank_pb2.TransactResponse(votes=votes_to_proto(votes)))


async def call_as_bank(gateway, bank, request):
    """Call `MemberBankService` at an `Administered` gateway."""
    service = MemberBankService(gateway.engine, gateway.audit, gateway.access, gateway.submitter)
    set_caller(Caller(Identity("payments.local", PeerKind.BANK, bank), "thumbprint", None))
    return await getattr(service, find_method(type(request)).name)(request, None)


async def accept_a_recall(gateway):
    """Have alice@ICICI pay 5 to bob@HDFC, and HDFC accept 2 of its recall. Return it and the recall's ID."""
    engine = gateway.engine
    for bank in "HDFC", "ICICI":
        engine.banks.add(AgreeingBank(bank, engine))
    engine.coordinator.opening.clear()
    paid = Transaction(uuid4().bytes, "alice", "ICICI", "bob", "HDFC", 5, "INR", "")
    await engine.pay(paid, Consent("", 0, clock.now_us()))
    request = member_bank_pb2.RecallPaymentRequest(transaction_id=format_transaction_id(*paid.key), reason=1)
    recall_id = (await call_as_bank(gateway, "ICICI", request)).recall.id
    await call_as_bank(gateway, "HDFC", member_bank_pb2.AcceptRecallRequest(recall_id=recall_id, amount_minor=2))
    return paid, recall_id
