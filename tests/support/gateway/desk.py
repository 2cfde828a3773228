"""Two operators who propose and approve actions at a gateway without a network."""

import asyncio
import pkgutil
from importlib import import_module
from uuid import uuid4

import pytest
from google.protobuf.message_factory import GetMessageClass

from interbank import v1
from interbank.v1 import bank_pb2
from interbank.v1 import proposal_pb2 as pb
from interbank.v1.payment_pb2 import TRANSACTION_KIND_DEPOSIT
from nodes.common.tasks import cancel_all
from nodes.core.models import Reason, Vote, VoteKind
from nodes.core.roles import Role
from nodes.gateway.services.accounts.service import AccountService
from nodes.gateway.services.bank_statements.service import BankStatementService
from nodes.gateway.services.bulk_funding.funder import Funder
from nodes.gateway.services.bulk_funding.service import FundingService
from nodes.gateway.services.cash.service import CashService
from nodes.gateway.services.credentials.api_keys import ApiKeyService
from nodes.gateway.services.operations.service import OperatorService
from nodes.gateway.services.payment_recalls.service import PaymentRecallService
from nodes.gateway.services.payouts.service import PayoutService
from nodes.gateway.services.proposals.gate import ApprovalGate, may_need_approval
from nodes.gateway.services.proposals.service import AwaitingApproval, ProposalService
from nodes.gateway.services.reconciliation.service import ReconciliationService
from nodes.gateway.services.settlement.service import SettlementService
from nodes.rpc.context import set_caller
from nodes.rpc.interceptors.base import Call, current_call
from nodes.wire.codec import votes_to_proto
from tests.support.gateway.administered import BANKS, hash_cheaply
from tests.support.gateway.engine import settle
from tests.support.gateway.enrolling import CONSOLE, CONTEXT
from tests.support.gateway.switch import Switch
from tests.support.registry import banks_request
from tests.support.timing import Clock

METHODS = {
    method.name: method
    for module in pkgutil.iter_modules(v1.__path__)
    if module.name.endswith("_pb2")
    for service in import_module(f"interbank.v1.{module.name}").DESCRIPTOR.services_by_name.values()
    for method in service.methods
}
KNOWN_HASH = hash_cheaply("known")
DEPOSIT = {
    "payment_id": str(uuid4()),
    "kind": TRANSACTION_KIND_DEPOSIT,
    "account": "bob@HDFC",
    "amount_minor": 50_000,
    "currency": "INR",
    "memo": "cash",
}
AS_DAVE = {"reason": "why", "operator_password": "dave123"}


def path_of(name):
    return f"/{METHODS[name].containing_service.full_name}/{name}"


class Desk:
    """The operators dave and olga at the console. Their calls pass the gate, and then reach the real services."""

    def __init__(self, enrolling):
        self.enrolling, self.gateway, self.clock = enrolling, enrolling.administered, Clock()
        self.secret = b"secret"

    async def open(self):
        """Create the services of the gateway's newest start, and log both operators in."""
        gateway = self.gateway
        await Switch(self.enrolling).connect()
        self.services = [
            gateway.admin,
            AccountService(gateway.engine, gateway.submitter),
            CashService(gateway.engine, gateway.audit, gateway.access, gateway.submitter),
            FundingService(gateway.engine, gateway.submitter, "INR"),
            ApiKeyService(gateway.engine, gateway.access),
            SettlementService(gateway.engine, gateway.audit, gateway.submitter),
            BankStatementService(
                gateway.engine,
                gateway.audit,
                Funder(gateway.engine, gateway.submitter, "INR"),
                list_proposed=lambda: self.proposals.list_proposed(),  # noqa: PLW0108 - made below
            ),
            ReconciliationService(gateway.engine, gateway.audit, "INR"),
            OperatorService(gateway.engine, gateway.audit),
            PaymentRecallService(gateway.engine, gateway.audit, gateway.submitter),
            PayoutService(gateway.engine, gateway.audit, gateway.access, gateway.submitter),
        ]
        self.proposals = ProposalService(
            gateway.engine, gateway.audit, gateway.access, self.services, self.secret, self.clock
        )
        self.services.append(self.proposals)
        self.dave, self.olga = await self.log_in("dave"), await self.log_in("olga")

    async def restart(self):
        """Start a new gateway on the same database, as after a crash. No running request records its end."""
        await cancel_all(*self.proposals._runs)
        await self.enrolling.start()
        await self.open()

    async def replace_request(self, proposal, change):
        """Store ``change(request)`` as the request of a proposal, to imitate one that an earlier release made."""
        store = self.proposals._store

        async def rewrite(_):
            held = store.held[proposal.id]
            held.request = change(held.request)
            store.update(held, held.proposal.state)

        await store.query(rewrite)

    async def log_in(self, name, password=""):
        token = (await self.gateway.access.passwords.log_in(name, password or f"{name}123", CONSOLE)).token
        return Switch(self.enrolling).as_token(token)

    async def require(self, **setting):
        return await self.gateway.call("ApplyBanks", banks_request(BANKS, **setting))

    async def call(self, caller, method, request=None, /, **fields):
        handler = next(getattr(service, method) for service in self.services if hasattr(service, method))

        async def proceed(call):
            set_caller(call.caller)
            return await handler(call.request, call.context)

        request = request or GetMessageClass(METHODS[method].input_type)(**fields)
        call = Call(path_of(method), CONTEXT, None, (), False, request, None, caller=caller)
        current_call.set(call)
        if not may_need_approval(call.method):
            return await proceed(call)
        return await ApprovalGate(self.proposals.run_or_propose).intercept(call, proceed)

    async def propose(self, method, request=None, /, **fields):
        with pytest.raises(AwaitingApproval) as raised:
            await self.call(self.dave, method, request, **fields)
        proposal = pb.Proposal()
        assert raised.value.to_status().details[0].Unpack(proposal)
        return proposal

    async def begin(self, call):
        """Return the task of a call, once the call has ended or waits for a vote."""
        task = asyncio.create_task(call)
        while not (task.done() or self.gateway.engine.coordinator.in_flight):
            await settle(self.gateway.engine)
        return task

    async def finish(self, task, vote=VoteKind.YES, reason=Reason.NONE):
        engine = self.gateway.engine
        votes = [Vote(*key, engine.epoch, vote, reason) for key in engine.coordinator.in_flight]
        engine.bank_responded("HDFC", bank_pb2.TransactResponse(votes=votes_to_proto(votes)))
        return await task

    async def accept(self, proposal, *vote):
        task = await self.begin(self.call(self.olga, "AcceptProposal", id=proposal.id))
        return (await self.finish(task, *vote)).proposal

    async def states(self):
        return [proposal.state for proposal in (await self.call(self.olga, "ListProposals")).proposals]

    async def transactions(self):
        decisions = await self.gateway.engine.query(lambda state: state.store.read_decisions(0, 100))
        return [decision.transaction for decision in decisions if decision.is_committed]


@pytest.fixture
async def desk(enrolling):
    desk = Desk(enrolling)
    await enrolling.declare(staff=None)
    await desk.gateway.add("bob", accounts=[{"bank": "HDFC"}])
    await desk.gateway.add("olga", role=Role.OPERATOR)
    await desk.gateway.add("eve", role=Role.AUDITOR)
    await desk.require(second_approver=True)
    await desk.open()
    return desk
