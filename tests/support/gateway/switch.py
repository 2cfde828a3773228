"""A gateway without a network, with merchants and an operator who can secure their accounts."""

import asyncio
from datetime import UTC
from uuid import uuid4

from interbank.v1 import admin_pb2, bank_pb2, checkout_pb2, payment_pb2
from nodes.core.models import Reason, Vote, VoteKind
from nodes.gateway.banks.handshake import Challenge
from nodes.gateway.services.checkout.service import CheckoutService
from nodes.gateway.services.payments.service import PaymentService
from nodes.rpc.context import set_caller
from nodes.wire.codec import votes_to_proto
from tests.support.gateway.administered import BANKS, caller, hash_cheaply
from tests.support.gateway.engine import settle
from tests.support.gateway.enrolling import CONSOLE, CONTEXT
from tests.support.gateway.parts import FakeConnection

SHELL, NEW_HASH = caller(), hash_cheaply("new")
WHY = {"actor": "eve", "reason": "theft"}
TERMS = {"per_charge_minor": 5, "per_period_minor": 5, "period": checkout_pb2.PERIOD_DAY}


class Switch:
    """Has the merchants alice and bob, and the operator dave. HDFC votes yes when `vote` is called."""

    def __init__(self, enrolling):
        self.enrolling, self.gateway = enrolling, enrolling.administered

    async def connect(self):
        gateway, engine = self.gateway, self.gateway.engine
        for bank in BANKS:
            engine.banks.add(FakeConnection(bank))
            engine.bank_connected(bank, bank_pb2.TransactResponse())
            await engine.divergence.check(
                gateway.state, bank, Challenge(None, None), bank_pb2.CompareHeadsResponse()
            )
        await settle(engine)
        engine.coordinator.opening.clear()
        parts = engine, gateway.audit, gateway.submitter
        self.checkout = CheckoutService(*parts, gateway.access, time_zone=UTC, base_url="")
        self.payments = PaymentService(gateway.access, *parts)

    def as_token(self, token, client=CONSOLE):
        return client._replace(
            principal=self.gateway.access.authenticator.authenticate(token, client.binding), token=token
        )

    async def log_in(self, user, client=SHELL, link=""):
        set_caller(client)
        request = payment_pb2.LoginRequest(user=user, password=f"{user}123", payment_link=link)
        return self.as_token((await self.payments.Login(request, CONTEXT)).token, client)

    async def call(self, session, method, **fields):
        set_caller(session)
        is_admin = hasattr(self.gateway.admin, method)
        service, messages = (self.gateway.admin, admin_pb2) if is_admin else (self.checkout, checkout_pb2)
        return await getattr(service, method)(getattr(messages, f"{method}Request")(**fields), CONTEXT)

    async def ask(self, merchant="bob", **fields):
        """Return the link of a new request, which by default is for a mandate."""
        order = {"request_id": str(uuid4()), "payee_account": f"{merchant}@HDFC", "currency": "INR"}
        fields = order | (fields or {"mandate": TERMS})
        return (await self.call(await self.log_in(merchant), "CreatePaymentRequest", **fields)).payment_request.url

    async def begin_approval(self, session, link, **fields):
        """Return the task of an approval, once it has ended or is in flight."""
        usual = {
            "payment_id": str(uuid4()),
            "payer_account": f"{session.principal.user}@HDFC",
            "grants_mandate": True,
        }
        task = asyncio.create_task(self.call(session, "Approve", link=link, **usual | fields))
        while not (task.done() or self.gateway.engine.coordinator.in_flight):
            await settle(self.gateway.engine)
        return task

    def vote(self):
        engine = self.gateway.engine
        votes = [Vote(*key, engine.epoch, VoteKind.YES, Reason.NONE) for key in engine.coordinator.in_flight]
        engine.bank_responded("HDFC", bank_pb2.TransactResponse(votes=votes_to_proto(votes)))

    async def approve(self, session, link, **fields):
        task = await self.begin_approval(session, link, **fields)
        self.vote()
        return (await task).payment

    async def grant(self, payer="alice", merchant="bob"):
        return (await self.approve(await self.log_in(payer), await self.ask(merchant))).mandate_id

    async def secure(self, name="alice"):
        return await self.gateway.call("SecureUser", admin_pb2.SecureUserRequest(name=name, **WHY))

    async def active_mandates(self, user="alice"):
        listed = await self.gateway.call("ListUserMandates", admin_pb2.ListUserMandatesRequest(user=user))
        return {item.mandate_id for item in listed.mandates if item.status == checkout_pb2.MANDATE_STATUS_ACTIVE}
