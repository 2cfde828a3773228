"""What an API key may pay, and how an operator revokes one."""

from functools import partial

import pytest

from nodes.rpc.errors import Unauthenticated
from tests.support.gateway.calling import assert_fields, payment, refusal


async def create_key(services, **fields):
    """Return a caller who presents a new API key of alice."""
    created = await services.call("alice", "CreateApiKey", name="till", password="alice123", **fields)
    await services.gateway.access.api_keys.admit(created.secret, "")
    return services.as_token(created.secret)


async def test_each_key_has_its_own_scopes_and_daily_limit(services):
    small, large = [
        await create_key(services, scopes=["SCOPE_PAY"], daily_limit_minor=limit) for limit in (12, 99)
    ]
    reasons = [(await services.order(small, method, **payment())).reason for method in ("Pay", "Authorize", "Pay")]
    assert list(map(bool, reasons)) == [False, False, True]
    for key, left_minor in (small, 2), (large, 99):
        assert (await services.call(key, "CheckScope", scope="SCOPE_PAY")).daily_limit_left_minor == left_minor
        assert (await services.call(key, "GetCurrentApiKey")).api_key.id == key.principal.api_key_id
        assert await refusal(services.call(key, "CheckScope", scope="SCOPE_WEBHOOKS")) == "PERMISSION_DENIED"
    assert await refusal(services.call("alice", "GetCurrentApiKey")) == "NOT_FOUND"


async def test_an_operator_revokes_one_key_of_the_named_user(services):
    kept, stolen = [await create_key(services, scopes=["SCOPE_READ"]) for _ in range(2)]
    revoke = partial(services.call, "dave", "RevokeUserApiKey", id=stolen.principal.api_key_id, reason="theft")
    assert await refusal(revoke(user="bob")) == "NOT_FOUND"
    assert await revoke(user="Alice") == await revoke(user="alice")
    assert services.as_token(kept.token)
    with pytest.raises(Unauthenticated):
        services.as_token(stolen.token)


@pytest.mark.slow
async def test_a_key_shows_its_terms_and_all_accounts_of_its_user(services):
    key = await create_key(
        services, scopes=["SCOPE_PAY", "SCOPE_READ"], daily_limit_minor=9, expires_in={"seconds": 600}
    )
    current = await services.call(key, "GetCurrentApiKey")
    assert (sorted(current.accounts), current.merchant.name) == (["alice@HDFC", "alice@ICICI"], "Attic")
    [listed] = (await services.call("dave", "ListUserApiKeys", user="Alice")).api_keys
    assert_fields(listed, name="till", daily_limit_minor=9, currency="INR")
    assert (len(listed.scopes), listed.expires_at.seconds - listed.created_at.seconds) == (2, 600)


@pytest.mark.slow
async def test_securing_a_user_reports_the_sessions_and_only_the_keys_that_still_worked(services):
    active, revoked = [(await create_key(services, scopes=["SCOPE_READ"])).principal.api_key_id for _ in range(2)]
    await services.call("alice", "RevokeApiKey", id=revoked)
    assert_fields(await services.secure(), ended_api_key_ids=[active], ended_sessions=3)


@pytest.mark.slow
async def test_a_till_survives_a_failover_but_not_the_securing_of_its_stall(services):
    code = await create_key(services, scopes=["SCOPE_PAIRING"], expires_in={"seconds": 600})
    till = (await services.call(code, "PairTill")).secret
    await services.fail_over()
    await services.gateway.access.api_keys.admit(till, "")
    assert services.as_token(till)
    with pytest.raises(Unauthenticated):
        services.as_token(code.token)
    await services.secure()
    with pytest.raises(Unauthenticated):
        services.as_token(till)
