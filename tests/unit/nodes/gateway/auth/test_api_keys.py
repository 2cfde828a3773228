"""What ends an API key at a gateway without a network, and the limit on invalid keys."""

import asyncio
import time
from contextlib import closing

import pytest

from interbank.api_key_format import new_api_key
from interbank.v1 import api_key_pb2 as pb
from nodes.core.limits import UserLimits
from nodes.core.roles import Role
from nodes.core.users.api_keys import ACTIVE_KEYS_MAX
from nodes.gateway.auth.api_keys import FAILURES_PER_SOURCE
from nodes.gateway.logs.audit_log import PaymentAuditLog
from nodes.rpc.errors import (
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    PermissionDenied,
    ResourceExhausted,
    Unauthenticated,
)
from tests.support.gateway.administered import SHELL, caller, entry, hash_cheaply
from tests.support.gateway.api_keys import Keys
from tests.support.retention import is_retained


@pytest.fixture
async def keys(administered):
    administered.clock.now_s = time.time()
    await administered.start()
    await administered.apply([entry("alice", limits=UserLimits(5)), entry("bob")])
    return Keys(administered)


async def test_a_revoked_key_does_not_work_from_a_cache(keys):
    created, other = await keys.create(), await keys.create()
    assert (await keys.use(created.secret)).api_key_id == created.api_key.id
    await keys.revoke(created)
    await keys.assert_refused_for_good(created.secret, "was revoked")
    assert await keys.use(other.secret)


@pytest.mark.parametrize("is_key", [True, False], ids=["API key", "session"])
@pytest.mark.slow
async def test_the_gateway_keeps_no_credential_after_a_payment(keys, tmp_path, is_key):
    async def use() -> str:
        token = (await keys.create()).secret if is_key else await keys.gateway.log_in("alice")
        principal = (
            await keys.use(token) if is_key else keys.gateway.access.authenticator.authenticate(token, SHELL)
        )
        with closing(PaymentAuditLog(tmp_path / "audit.log")) as audit:
            audit.record_payments(caller()._replace(principal=principal, token=token), [])
        return token[::-1]

    backwards = await use()
    await keys.listed()  # The engine refers to its latest query.
    assert not is_retained(backwards)


@pytest.mark.parametrize(
    ("change", "undo"),
    [
        ({"is_disabled": True}, {"is_disabled": False}),
        ({"role": Role.AUDITOR}, {"role": Role.CUSTOMER}),
        ({"password_hash": hash_cheaply("new")}, {"password_hash": hash_cheaply("alice123")}),
    ],
    ids=["disabled", "role", "password"],
)
async def test_the_keys_of_a_disabled_or_changed_user_end_even_if_that_is_reverted(keys, change, undo):
    secret = (await keys.create()).secret
    await keys.use(secret)
    for fields in (change, undo):
        await keys.gateway.change("alice", **fields)
        await keys.assert_refused_for_good(secret, "password, role or status")
    assert [each.status for each in await keys.listed()] == [pb.API_KEY_STATUS_INVALIDATED]


async def test_a_key_and_its_streams_end_at_its_expiry(keys):
    created = await keys.create(expires_in={"seconds": 600})
    await keys.use(created.secret)
    keys.gateway.clock.now_s = created.api_key.expires_at.ToMicroseconds() / 1e6 - 5
    assert keys.gateway.access.authenticator.remaining_s(created.api_key.id) == pytest.approx(5)
    keys.gateway.clock.now_s += 6
    await keys.assert_refused_for_good(created.secret, "has expired")


async def test_the_limits_of_a_user_who_has_not_logged_in_apply_to_a_key(keys):
    secret = (await keys.create()).secret
    await keys.gateway.start()
    await keys.use(secret)
    assert keys.gateway.engine.coordinator.limiter.users["alice"] == UserLimits(5)


async def test_the_last_use_outlasts_a_restart_and_adds_nothing_to_the_hash_chain(keys):
    _, used = await keys.create(), await keys.create()
    head = keys.gateway.state.chain.head
    await keys.use(used.secret)
    await keys.gateway.start()
    assert [each.last_used_at.seconds for each in await keys.listed()] == [int(keys.gateway.clock.now_s), 0]
    keys.gateway.clock.now_s += 60
    await keys.use(used.secret)
    assert [each.last_used_at.seconds for each in await keys.listed()] == [int(keys.gateway.clock.now_s), 0]
    assert keys.gateway.state.chain.head == head


async def test_invalid_keys_are_limited_for_their_address_and_lock_out_no_valid_key(keys):
    secret = (await keys.create()).secret
    await keys.gateway.start()
    for _ in range(FAILURES_PER_SOURCE):
        with pytest.raises(Unauthenticated, match="not known"):
            await keys.use(new_api_key("alice"))
    with pytest.raises(Unauthenticated):
        await keys.use(new_api_key("nobody"), "192.0.2.2")
    attempts = map(keys.use, (new_api_key("alice"), secret[:-1], secret))
    unknown, misspelled, valid = await asyncio.gather(*attempts, return_exceptions=True)
    assert (type(unknown), type(misspelled), valid.user) == (ResourceExhausted, ResourceExhausted, "alice")


async def test_a_new_key_needs_the_password_and_guesses_are_limited_like_logins(keys):
    for _ in range(10):
        with pytest.raises(PermissionDenied):
            await keys.create(password="guess")
    with pytest.raises(ResourceExhausted):
        await keys.create()
    assert not await keys.listed()


async def test_a_user_cannot_revoke_the_key_of_another(keys):
    created = await keys.create()
    with pytest.raises(NotFound):
        await keys.revoke(created, "bob")
    assert await keys.use(created.secret)


async def test_a_user_has_a_bounded_number_of_active_keys(keys):
    created = [await keys.create() for _ in range(ACTIVE_KEYS_MAX)]
    with pytest.raises(FailedPrecondition):
        await keys.create()
    for _ in range(15):
        await keys.use(created[0].secret)
        await keys.revoke(created[0])
        created = [*created[1:], await keys.create()]
    assert all([await keys.use(each.secret) for each in created])


@pytest.mark.parametrize(
    ("fields", "field"),
    [
        ({"name": " "}, "name"),
        ({"name": "x" * 65}, "name"),
        ({"name": "\x1b[2J"}, "name"),
        ({"scopes": []}, "scopes"),
        ({"scopes": [99]}, "scopes"),
        ({"scopes": ["SCOPE_PAY"]}, "daily_limit_minor"),
        ({"daily_limit_minor": 1}, "daily_limit_minor"),
        ({"scopes": ["SCOPE_PAY"], "daily_limit_minor": -1}, "daily_limit_minor"),
        ({"expires_in": {"seconds": 3651 * 86_400}}, "expires_in"),
        ({"expires_in": {"seconds": 0}}, "expires_in"),
    ],
)
async def test_an_invalid_field_is_named(keys, fields, field):
    with pytest.raises(InvalidArgument, match=f"^{field}: "):
        await keys.create(**fields)
