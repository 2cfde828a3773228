"""The gateway's real webhook and feed services, as the HTTP API sees them, but without a network."""

from datetime import UTC
from functools import partial
from unittest.mock import Mock
from uuid import uuid4

from interbank import errors
from interbank.v1 import feed_pb2
from interbank.v1 import webhook_pb2 as pb
from nodes.common.clock import clock
from nodes.core.models import Decision, Outcome, Reason, Transaction
from nodes.gateway.services.events.service import FeedService
from nodes.gateway.services.events.webhooks import WebhookService
from nodes.http_api.webhook_sender import new_secret
from nodes.rpc.context import set_caller
from nodes.rpc.errors import RpcError
from nodes.rpc.interceptors.base import current_call
from tests.support.gateway.administered import entry
from tests.support.gateway.engine import ALICE, store_decisions
from tests.support.gateway.fake_connection import FakeConnection

USER = entry("alice")


class WebhookGateway(FakeConnection):
    """The gateway's real webhook service and feed. Every call is made by ``caller``."""

    def __init__(self, administered):
        self.node, self.revoked, self.caller, self.valid_from = administered, {}, ALICE, 100

    async def start(self, *users):
        """Start the gateway, and apply a file with these users, or else with alice."""
        node = self.node
        await node.start()
        await node.apply(users or [USER])
        service = WebhookService(Mock(registry=node.registry), node.engine, Mock(), lambda: self.revoked)
        for name in pb.DESCRIPTOR.services_by_name["WebhookService"].methods_by_name:
            setattr(self, name, partial(self._call, getattr(service, name)))
        feed = FeedService(Mock(), node.engine, Mock(), UTC, node.registry)
        self.ListEvents = partial(self._call, feed.ListEvents)
        self.WatchUserEvents = partial(feed.WatchUserEvents, context=None)
        return self

    async def _call(self, method, request, **_):
        set_caller(self.caller)
        current_call.set(Mock(peer=Mock(valid_from=self.valid_from)))
        try:
            return await method(request, None)
        except RpcError as error:
            converted = getattr(errors, type(error).__name__)(str(error))
            converted.reason = error.reason
            raise converted from None

    async def change(self, change, endpoint_id="we_1", cursor="", **values):
        values = {"url": "https://shop.example", "secret": new_secret()} | values
        request = pb.AuthorizeEndpointChangeRequest(
            endpoint_id=endpoint_id, change=change, values=values, cursor=cursor
        )
        return (await self.AuthorizeEndpointChange(request)).endpoint

    async def check(self, endpoint_id="we_1"):
        return (await self.CheckEndpoint(pb.CheckEndpointRequest(endpoint_id=endpoint_id))).endpoint

    async def stored(self, endpoint_id="we_1"):
        return await self.node.engine.query(lambda state: state.store.tables.endpoints.load(endpoint_id))

    async def pay(self, memo=""):
        """Record a payment to alice, and return the cursor of its event."""

        async def decide(state):
            payment, now_us = (
                Transaction(uuid4().bytes, "bob", "ICICI", "alice", "HDFC", 1, "INR", memo),
                clock.now_us(),
            )
            decision = Decision(
                state.last_sequence + 1,
                state.coordinator.epoch,
                payment,
                Outcome.COMMITTED,
                Reason.NONE,
                now_us,
                now_us,
            )
            await store_decisions(state.store, [decision], state.chain)
            state.coordinator.last_sequence += 1
            return decision

        self.node.engine.on_decided([await self.node.engine.query(decide)])
        return (await self.ListEvents(feed_pb2.ListEventsRequest(after="now"))).cursor
