"""Who may change a webhook endpoint, when its grant ends, and what renews it."""

from dataclasses import replace

import pytest

from interbank.errors import FailedPrecondition, InvalidArgument, NotFound
from interbank.names import Identity, PeerKind
from interbank.v1 import admin_pb2
from interbank.v1 import webhook_pb2 as pb
from nodes.core.roles import Role
from tests.support.gateway.administered import hash_cheaply
from tests.support.gateway.api_keys import Keys
from tests.support.gateway.engine import ALICE
from tests.support.gateway.webhooks import USER, WebhookGateway

NEW_HASH = hash_cheaply("new")
TILL, SHOP = (Identity("payments.local", PeerKind.CLIENT, name) for name in ("till", "shop"))


@pytest.fixture
async def hooks(administered):
    """Return a gateway at which alice has created an endpoint through the client till."""
    hooks = await WebhookGateway(administered).start()
    hooks.caller = ALICE._replace(identity=TILL)
    await hooks.change("create", secret="first")
    return hooks


async def is_enabled(hooks, endpoint_id="we_1"):
    endpoint = await hooks.check(endpoint_id)
    assert bool(endpoint.secret) != bool(endpoint.disabled_reason)
    return bool(endpoint.secret)


@pytest.mark.parametrize(
    "change",
    [
        {"password_hash": NEW_HASH},
        {"is_disabled": True},
        {"role": Role.AUDITOR},
        {"name": "bob"},
    ],
    ids=lambda change: next(iter(change)),
)
async def test_a_change_of_the_user_ends_a_grant_even_if_it_is_reverted_before_any_check(hooks, change):
    await hooks.start(replace(USER, accounts={"HDFC": 1}))
    assert await is_enabled(hooks)
    await hooks.start(replace(USER, **change))
    await hooks.start()
    await hooks.change("url")
    assert not await is_enabled(hooks)
    await hooks.change("enable")
    assert await is_enabled(hooks)


@pytest.mark.parametrize(
    ("revoked", "holds"), [({TILL: 100, SHOP: 100}, True), ({TILL: 101}, False), ({SHOP: 101}, False)]
)
async def test_a_grant_ends_with_any_certificate_that_has_changed_the_endpoint(hooks, revoked, holds):
    for client, hooks.valid_from in (SHOP, 100), (TILL, 200):
        hooks.caller = ALICE._replace(identity=client)
        await hooks.change("enable")
    hooks.revoked = revoked
    assert await is_enabled(hooks) == holds
    await hooks.change("enable")
    assert await is_enabled(hooks)


async def test_a_confirmed_endpoint_still_ends_with_the_client_that_registered_it(hooks):
    await hooks.start(replace(USER, password_hash=NEW_HASH))
    hooks.caller = ALICE._replace(identity=SHOP)
    for revoked_before in (101, 300):
        await hooks.change("enable")
        assert await is_enabled(hooks)
        hooks.revoked[TILL] = revoked_before
        assert not await is_enabled(hooks)


async def test_disabling_and_enabling_a_user_revives_no_grant(administered, hooks):
    for is_disabled in (True, False):
        await administered.change("alice", is_disabled=is_disabled)
    assert not await is_enabled(hooks)


async def test_an_endpoint_from_before_a_user_was_secured_can_never_be_confirmed(administered, hooks):
    await administered.call("SecureUser", admin_pb2.SecureUserRequest(name="alice", actor="eve", reason="theft"))
    await administered.change("alice", password_hash=NEW_HASH)
    await hooks.start()
    assert not await is_enabled(hooks)
    for change in "create", "enable":
        with pytest.raises(FailedPrecondition, match="delete it, and create a new one"):
            await hooks.change(change)
        await hooks.change(change, "we_2")
    assert await is_enabled(hooks, "we_2")


@pytest.mark.slow
async def test_a_grant_ends_with_any_api_key_that_has_changed_the_endpoint(administered, hooks):
    keys, api = Keys(administered), Identity("payments.local", PeerKind.API)
    unused, *used = [await keys.create() for _ in range(3)]
    for created in used:
        hooks.caller = ALICE._replace(identity=api, principal=await keys.use(created.secret))
        await hooks.change("url")
    hooks.caller = ALICE
    await keys.revoke(unused)
    for created in used:
        assert await is_enabled(hooks)
        await keys.revoke(created)
        assert not await is_enabled(hooks)
        await hooks.change("enable")


async def test_no_other_user_can_change_or_take_over_an_endpoint(administered, hooks):
    await administered.add("bob")
    hooks.caller = ALICE._replace(principal=ALICE.principal._replace(user="bob"))
    for change in "create", "url", "delete":
        with pytest.raises(NotFound):
            await hooks.change(change)


async def test_a_repeated_call_neither_rotates_twice_nor_revives_a_deleted_endpoint(hooks):
    for _ in range(2):
        await hooks.change("rotate_secret", secret="second")
    assert (await hooks.check()).previous_secret == "first"
    assert "second" not in str(await hooks.ListEndpoints(pb.ListEndpointsRequest()))
    for _ in range(2):
        await hooks.change("delete")
    with pytest.raises(NotFound):
        await hooks.change("create")
    assert not (await hooks.stored()).secret


@pytest.mark.parametrize("change", ["rotate_secret", "event_types", "description"])
async def test_a_change_without_values_empties_nothing(hooks, change):
    before = await hooks.stored()
    with pytest.raises(InvalidArgument):
        await hooks.AuthorizeEndpointChange(pb.AuthorizeEndpointChangeRequest(endpoint_id="we_1", change=change))
    assert await hooks.stored() == before


async def test_text_that_postgres_cannot_store_is_rejected(hooks):
    with pytest.raises(InvalidArgument):
        await hooks.change("description", description="\0")
