"""When the grant of a webhook endpoint ends, and what renews it."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from interbank.names import Identity, PeerKind
from interbank.v1 import webhook_pb2 as pb
from nodes.core.roles import Role
from nodes.gateway.auth.sessions import SessionManager
from nodes.gateway.services.webhooks import WebhookService
from nodes.rpc.context import forwarded_host, set_caller
from nodes.rpc.interceptors.base import current_call
from orchestrator.config.users_json import User
from tests.unit.gateway.support import ALICE

USER = User("alice", Role.CUSTOMER, "hash", {})
TILL, SHOP = (Identity("payments.local", PeerKind.CLIENT, name) for name in ("till", "shop"))


class Grants:
    def __init__(self, gateway):
        self.gateway, self.revoked = gateway, {}
        set_caller(ALICE)
        forwarded_host.set("192.0.2.1")

    async def start(self, user=USER, *, is_restored=False):
        await self.gateway.engine.confirm_lease()
        stored = [] if is_restored else await self.gateway.store.credential_versions()
        sessions = SessionManager({user.name: user}, None, Mock(), ([], {}))
        self.service = WebhookService(sessions, self.gateway.engine, Mock(), lambda: self.revoked, stored)
        return self

    async def change(self, grant=None, *, client=TILL, valid_from=100, confirm=True):
        set_caller(ALICE._replace(identity=client))
        current_call.set(Mock(peer=Mock(valid_from=valid_from)))
        request = pb.AuthorizeEndpointChangeRequest(grant=grant, confirm=confirm)
        return (await self.service.AuthorizeEndpointChange(request, None)).grant

    async def check(self, grant):
        response = await self.service.CheckEndpoint(pb.CheckEndpointRequest(user="alice", grant=grant), None)
        return response.grant if response.HasField("grant") else None


@pytest.mark.parametrize(
    "change",
    [
        {"password_hash": "new"},
        {"is_disabled": True},
        {"disabled_at": "noon"},
        {"role": Role.AUDITOR},
        {"name": "bob"},
    ],
    ids=str,
)
async def test_a_change_of_the_user_ends_a_grant_even_if_it_is_reverted_before_any_check(gateway, change):
    grants = await Grants(gateway).start()
    grant = await grants.change()
    await grants.start(replace(USER, accounts={"HDFC": 1}))
    assert await grants.check(grant)
    await grants.start(replace(USER, **change))
    await grants.start()
    assert not await grants.check(grant)
    assert not await grants.check(await grants.change(grant, confirm=False))
    assert await grants.check(await grants.change(grant))


@pytest.mark.parametrize(
    ("revoked", "holds"), [({TILL: 100, SHOP: 100}, True), ({TILL: 101}, False), ({SHOP: 101}, False)]
)
async def test_a_grant_ends_with_any_certificate_that_has_changed_the_endpoint(gateway, revoked, holds):
    grants = await Grants(gateway).start()
    grant = await grants.change(await grants.change(await grants.change(), client=SHOP), valid_from=200)
    grants.revoked = revoked
    assert bool(await grants.check(grant)) == holds
    assert await grants.check(await grants.change(grant, valid_from=200))


async def test_a_confirmed_endpoint_still_ends_with_the_client_that_registered_it(gateway):
    grants = await Grants(gateway).start()
    grant = await grants.change()
    await grants.start(replace(USER, password_hash="new"))
    for revoked_before in (101, 300):
        grant = await grants.change(grant, client=SHOP)
        assert await grants.check(grant)
        grants.revoked[TILL] = revoked_before
        assert not await grants.check(grant)


async def test_an_endpoint_of_an_unknown_client_ends_with_the_next_client_unless_it_was_confirmed(gateway):
    grants = await Grants(gateway).start()
    grants.revoked[SHOP] = 1
    adopted = await grants.check(None)
    confirmed = await grants.change(adopted)
    grants.revoked[Identity("payments.local", PeerKind.BANK, "HDFC")] = 1
    assert await grants.check(adopted)
    grants.revoked[SHOP] = 2
    assert (await grants.check(adopted), await grants.check(confirmed)) == (None, confirmed)
    await grants.start(replace(USER, role=Role.AUDITOR))
    assert not await grants.check(None)


async def test_a_restore_ends_only_the_grants_of_another_password(gateway):
    grants, changed = await Grants(gateway).start(), replace(USER, password_hash="new")
    old = await grants.change()
    new = await (await grants.start(changed)).change()
    await grants.start(changed, is_restored=True)
    assert (await grants.check(old), await grants.check(new)) == (None, new)
