"""The gateway enforces who may start a session with a scope, and what an approval token may do."""

from contextlib import suppress
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace

import pytest

from interbank import v1
from interbank.v1 import payment_pb2 as pb
from nodes.core.roles import Role
from nodes.gateway.auth.login_limiter import PER_USER_AND_SOURCE
from nodes.gateway.services.payments.service import PaymentService
from nodes.rpc.context import set_caller
from nodes.rpc.errors import InvalidArgument, PermissionDenied, RpcError, Unauthenticated
from nodes.rpc.interceptors.access_control import AccessControlInterceptor, load_access_rules
from nodes.security.signing_keys import TokenKeys
from nodes.security.tokens import TokenIssuer
from tests.support.gateway.administered import KEY
from tests.support.gateway.enrolling import CONSOLE, CONTEXT

FOR_CUSTOMERS = [pb.SESSION_SCOPE_CUSTOMER, pb.SESSION_SCOPE_APPROVAL]
OWN_SESSION = {"ListSessions", "Logout"}


async def call(enrolling, method, token="", **fields):
    gateway = enrolling.administered
    service = PaymentService(gateway.access, gateway.engine, gateway.audit, gateway.submitter)
    set_caller(CONSOLE._replace(principal=enrolling.authenticate(token) if token else None))
    return await getattr(service, method)(getattr(pb, f"{method}Request")(**fields), CONTEXT)


async def log_in(enrolling, user="alice", **fields):
    return await call(enrolling, "Login", user=user, **{"password": f"{user}123"} | fields)


def callable_with(principal):
    """Return the names of all RPCs that need a session and admit ``principal`` at the console."""
    modules = [import_module(f"interbank.v1.{path.stem}") for path in Path(v1.__path__[0]).glob("*_pb2.py")]
    services = [service.full_name for module in modules for service in module.DESCRIPTOR.services_by_name.values()]
    rules, allowed = load_access_rules(services), set()
    for method, rule in rules.items():
        attempt = SimpleNamespace(method=method, authenticated_caller=CONSOLE._replace(principal=principal))
        if rule.for_identity(CONSOLE.identity).roles:
            with suppress(PermissionDenied):
                AccessControlInterceptor(rules).check(attempt)
                allowed.add(method.rpartition("/")[2])
    return allowed


@pytest.mark.parametrize("scope", [pb.SESSION_SCOPE_UNSPECIFIED, *FOR_CUSTOMERS])
async def test_an_approval_token_calls_only_what_the_approval_page_needs_even_after_a_restart(enrolling, scope):
    login = await log_in(enrolling, scope=scope)
    for _ in range(2):
        allowed = callable_with(enrolling.authenticate(login.approval_token))
        assert allowed == OWN_SESSION | {"GetBalance", "GetOwnCheckout", "Approve"}
        may_pay = "Pay" in callable_with(enrolling.authenticate(login.token))
        assert may_pay == (scope != pb.SESSION_SCOPE_APPROVAL)
        await enrolling.start()


@pytest.mark.parametrize("role", [Role.OPERATOR, Role.AUDITOR])
async def test_the_approval_token_of_staff_reads_nothing_but_its_own_session(enrolling, role):
    await enrolling.declare(staff=None)
    await enrolling.administered.add("erin", role=role)
    login = await log_in(enrolling, "erin")
    assert callable_with(enrolling.authenticate(login.approval_token)) == OWN_SESSION


async def test_a_stolen_signing_key_cannot_widen_a_session_of_the_approval_page(enrolling):
    principal = enrolling.authenticate((await log_in(enrolling, scope=pb.SESSION_SCOPE_APPROVAL)).token)
    forged, _ = TokenIssuer(TokenKeys(KEY), "payments.local").issue(
        "alice",
        Role.CUSTOMER,
        token_id=principal.token_id,
        thumbprint=CONSOLE.binding,
        now=enrolling.administered.clock(),
    )
    await enrolling.start()
    assert "Pay" not in callable_with(enrolling.authenticate(forged))


async def test_an_approval_token_sees_and_ends_only_its_own_session(enrolling):
    other, own = await log_in(enrolling), await log_in(enrolling)
    [listed] = (await call(enrolling, "ListSessions", own.approval_token)).sessions
    assert listed.is_current
    for fields in {"everywhere": True}, {"session_id": enrolling.authenticate(other.token).token_id}:
        with pytest.raises(PermissionDenied):
            await call(enrolling, "Logout", own.approval_token, **fields)
    await call(enrolling, "Logout", own.approval_token)
    with pytest.raises(Unauthenticated):
        enrolling.authenticate(own.token)
    assert enrolling.authenticate(other.token)


@pytest.mark.parametrize("scope", FOR_CUSTOMERS)
@pytest.mark.parametrize("new_password", ["", "a much better phrase"])
@pytest.mark.parametrize("user", ["dave", "disabled"])
async def test_the_right_password_of_an_excluded_user_is_treated_as_a_wrong_one(
    enrolling, scope, new_password, user
):
    gateway = enrolling.administered
    await gateway.add("disabled")
    await gateway.change("disabled", is_disabled=True)

    async def refusals(password):
        await enrolling.start()  # which empties the rate limit's buckets
        errors = []
        for _ in range(PER_USER_AND_SOURCE.burst + 1):
            with pytest.raises(RpcError) as caught:
                await log_in(enrolling, user, password=password, new_password=new_password, scope=scope)
            errors.append((caught.value.code, str(caught.value)))
        return errors

    right = await refusals(f"{user}123")
    assert "attempts" in right[-1][1]
    assert right == await refusals("wrong")
    assert await gateway.store.sessions() == []
    await enrolling.start()
    assert await log_in(enrolling, "dave"), "the password has not changed"


async def test_a_login_at_a_provider_has_the_same_scopes(enrolling):
    await enrolling.enrol("HDFC", carol="c-1")
    await enrolling.administered.change("dave", subject="d-1")

    async def log_in_to_approve(provider, subject):
        request = enrolling.provider.log_in(provider, await enrolling.begin(provider), subject)
        request.scope = pb.SESSION_SCOPE_APPROVAL
        return await enrolling.complete(request)

    with pytest.raises(Unauthenticated, match="user"):
        await log_in_to_approve("staff", "d-1")
    assert await enrolling.administered.store.sessions() == []
    assert "Pay" not in callable_with(enrolling.authenticate(await log_in_to_approve("HDFC", "c-1")))


async def test_an_unknown_scope_starts_no_session(enrolling):
    with pytest.raises(InvalidArgument, match="scope"):
        await log_in(enrolling, scope=99)
