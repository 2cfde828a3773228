"""A stolen session creates nothing that lasts, and an operator can revoke whatever a thief has left behind."""

import asyncio
from uuid import uuid4

import pytest

from interbank.v1 import checkout_pb2, payment_pb2
from nodes.core.roles import Role
from nodes.gateway.auth.step_up import RECENT_LOGIN_S
from nodes.gateway.services.credentials import revocations
from nodes.rpc.errors import FailedPrecondition, NotFound, PermissionDenied, Unauthenticated
from tests.support.gateway.engine import settle
from tests.support.gateway.enrolling import CONSOLE
from tests.support.gateway.switch import NEW_HASH, SHELL, WHY, Switch
from tests.support.timing import Clock


@pytest.fixture
async def switch(enrolling):
    switch, merchant = Switch(enrolling), {"merchant": {"name": "Shop"}, "accounts": [{"bank": "HDFC"}]}
    await enrolling.declare(staff=None)
    await switch.gateway.change("alice", **merchant | {"merchant": {"name": "Attic"}})
    await switch.gateway.add("bob", **merchant)
    await switch.connect()
    return switch


# -- mandates -------------------------------------------------------------------


async def test_after_five_minutes_a_mandate_needs_the_password_but_a_retry_and_a_payment_do_not(switch):
    alice, first, second = await switch.log_in("alice"), await switch.ask(), await switch.ask()
    granted = await switch.approve(alice, first)
    switch.gateway.clock.now_s += RECENT_LOGIN_S + 1
    assert await switch.approve(alice, first, payment_id=granted.payment_id) == granted
    for password, message in (("", "requires you to enter your password"), ("a guess", "password is wrong")):
        with pytest.raises(PermissionDenied, match=message):
            await switch.approve(alice, second, password=password)
    assert await switch.active_mandates() == {granted.mandate_id}
    assert (await switch.approve(alice, second, password="alice123")).mandate_id
    paid = await switch.approve(alice, await switch.ask(amount_minor=5), grants_mandate=False)
    assert paid.outcome == payment_pb2.OUTCOME_COMMITTED


async def test_another_transaction_under_the_same_key_does_not_make_a_grant_a_retry(switch):
    """That transaction could end without a record, which would free its key for the grant."""
    alice, link = await switch.log_in("alice"), await switch.ask()
    switch.gateway.clock.now_s += RECENT_LOGIN_S + 1
    key = {"payment_id": str(uuid4())}
    other = await switch.begin_approval(alice, await switch.ask(amount_minor=5), grants_mandate=False, **key)
    with pytest.raises(PermissionDenied, match="requires you to enter your password"):
        await (await switch.begin_approval(alice, link, **key))
    switch.vote()
    await other


async def test_a_restart_does_not_make_a_login_recent_again(switch):
    alice, link = await switch.log_in("alice"), await switch.ask()
    switch.gateway.clock.now_s += RECENT_LOGIN_S + 1
    await switch.gateway.start(monotonic=Clock())
    await switch.connect()
    with pytest.raises(PermissionDenied, match="requires you to enter your password"):
        await switch.approve(alice, link)


async def test_a_login_at_the_console_grants_only_the_mandate_for_which_it_was_made(switch):
    wanted, of_accomplice = await switch.ask(), await switch.ask()
    on_page = await switch.log_in("alice", CONSOLE, wanted)
    for stolen in (await switch.log_in("alice", CONSOLE), on_page):
        assert (await switch.call(stolen, "GetOwnCheckout", link=of_accomplice)).needs_fresh_authentication
        with pytest.raises(PermissionDenied, match="requires you to enter your password"):
            await switch.approve(stolen, of_accomplice)
    assert (await switch.approve(on_page, wanted)).mandate_id


async def test_an_operators_reset_revokes_the_granted_mandates_unless_it_keeps_them(switch):
    granted, received = await switch.grant(), await switch.grant("bob", "alice")
    await switch.gateway.change("alice", password_hash=NEW_HASH, keep_mandates=True)
    assert await switch.active_mandates() == {granted, received}
    await switch.gateway.change("alice", password_hash=NEW_HASH)
    assert await switch.active_mandates() == {received}


async def test_an_operator_revokes_one_mandate_of_the_named_user_without_a_password(switch):
    mandate_id, dave = await switch.grant(), await switch.log_in("dave", CONSOLE)
    with pytest.raises(NotFound):
        await switch.call(dave, "RevokeUserMandate", user="dave", mandate_id=mandate_id, **WHY)
    for _ in range(2):
        revoked = await switch.call(dave, "RevokeUserMandate", user="alice", mandate_id=mandate_id, **WHY)
        assert (revoked.mandate.revoked_by, await switch.active_mandates()) == ("@operator", set())


# -- securing an account --------------------------------------------------------


async def test_securing_revokes_everything_on_every_page_and_is_safe_to_repeat(switch, monkeypatch):
    monkeypatch.setattr(revocations, "PAGE_SIZE", 2)
    granted, received = {await switch.grant() for _ in range(3)}, await switch.grant("bob", "alice")
    ended = await switch.grant()  # The first page is full, but not of active mandates.
    await switch.call(await switch.log_in("alice"), "RevokeMandate", mandate_id=ended)
    links, of_bob = [await switch.ask("alice") for _ in range(3)], await switch.ask()
    alice, to_reserve = await switch.log_in("alice"), await switch.ask(amount_minor=5, is_manual_capture=True)
    reserved = await switch.approve(alice, to_reserve, grants_mandate=False)
    first, second = await switch.secure(), await switch.secure()
    assert ({mandate.mandate_id for mandate in first.revoked_mandates}, first.cancelled_requests) == (granted, 3)
    assert (list(second.revoked_mandates), second.cancelled_requests, second.user.sessions) == ([], 0, 0)
    for report in (first, second):
        assert [payment.payment_id for payment in report.open_authorizations] == [reserved.payment_id]
    assert await switch.active_mandates() == {received}
    statuses = [(await switch.call(SHELL, "GetCheckout", link=link)).checkout.status for link in (*links, of_bob)]
    assert statuses == [checkout_pb2.PAYMENT_REQUEST_STATUS_CANCELLED] * 3 + [
        checkout_pb2.PAYMENT_REQUEST_STATUS_OPEN
    ]
    await switch.enrolling.start()
    with pytest.raises(Unauthenticated):
        await switch.gateway.log_in("alice")


async def test_securing_revokes_a_mandate_whose_approval_is_in_flight(switch):
    approval = await switch.begin_approval(await switch.log_in("alice"), await switch.ask())
    securing = asyncio.create_task(switch.secure())
    for _ in range(20):
        await settle(switch.gateway.engine)
    switch.vote()
    assert [mandate.mandate_id for mandate in (await securing).revoked_mandates] == [
        (await approval).payment.mandate_id
    ]


async def test_a_call_that_was_authenticated_before_the_account_was_secured_creates_nothing(switch):
    alice = await switch.log_in("alice")
    link = await switch.ask(amount_minor=5, is_manual_capture=True)
    await switch.secure()
    with pytest.raises(Unauthenticated):
        await switch.approve(alice, link, grants_mandate=False)
    order = {"request_id": str(uuid4()), "payee_account": "alice@HDFC", "currency": "INR", "amount_minor": 1}
    with pytest.raises(Unauthenticated):
        await switch.call(alice, "CreatePaymentRequest", **order)


async def test_a_user_who_logs_in_at_a_provider_is_disabled_until_an_operator_enables_them(switch):
    await switch.enrolling.enrol("ICICI", carol="c-1")
    assert (await switch.secure("carol")).user.is_disabled
    with pytest.raises((Unauthenticated, PermissionDenied)):
        await switch.enrolling.log_in("ICICI", "c-1")
    await switch.gateway.change("carol", is_disabled=False)
    assert await switch.enrolling.log_in("ICICI", "c-1")


# -- operators ------------------------------------------------------------------


@pytest.mark.parametrize(
    ("method", "fields"),
    [
        ("AddUser", {"name": "mallory", "role": Role.OPERATOR, "invite": True}),
        ("ChangeUser", {"name": "alice", "invite": True}),
        ("ChangeUser", {"name": "dave", "invite": True}),
        ("ChangeUser", {"name": "bob", "role": Role.OPERATOR, "remove_merchant": True, "is_disabled": True}),
        ("ChangeUser", {"name": "dave", "subject": ""}),
        ("ChangeUser", {"name": "alice", "is_disabled": False}),
        ("ChangeUser", {"name": "alice", "remove_per_day_limit": True}),
        ("ChangeUser", {"name": "alice", "merchant": {"name": "Attic", "origins": ["https://thief.example"]}}),
        ("ChangeUser", {"name": "bob", "accounts": [{"bank": "ICICI"}]}),
    ],
)
async def test_an_operators_new_session_changes_no_access_without_the_operators_password(switch, method, fields):
    dave, before = await switch.log_in("dave", CONSOLE), await switch.gateway.users()
    for password in ("", "alice123"):
        with pytest.raises(PermissionDenied):
            await switch.call(dave, method, operator_password=password, **fields, **WHY)
    assert await switch.gateway.users() == before
    await switch.call(dave, method, operator_password="dave123", **fields, **WHY)


async def test_protective_changes_need_no_fresh_authentication(switch):
    dave = await switch.log_in("dave", CONSOLE)
    await switch.call(dave, "ChangeUser", name="bob", is_disabled=True, end_sessions=True, **WHY)
    await switch.call(dave, "SecureUser", name="alice", **WHY)


@pytest.fixture
async def staff(switch):
    """Return a session of grace, an operator with a subject. dave still has a password, and is disabled."""
    await switch.enrolling.declare()
    await switch.gateway.add("grace", role=Role.OPERATOR, password_hash="", subject="g-1")
    await switch.gateway.change("dave", is_disabled=True)
    return switch.as_token(await switch.enrolling.log_in("staff", "g-1"))


async def test_an_operator_at_a_provider_needs_a_recent_login(switch, staff):
    await switch.call(staff, "ChangeUser", name="alice", invite=True, **WHY)
    switch.gateway.clock.now_s += RECENT_LOGIN_S + 1
    with pytest.raises(PermissionDenied, match="log in again"):
        await switch.call(staff, "ChangeUser", name="bob", invite=True, operator_password="any", **WHY)


async def test_under_a_provider_for_staff_only_the_certificate_gives_staff_a_password(switch, staff):
    await switch.gateway.add("olga")
    await switch.gateway.change("olga", role=Role.OPERATOR, password_hash=NEW_HASH)
    changes = [
        {"name": "bob", "role": Role.AUDITOR, "remove_merchant": True},
        {"name": "olga", "invite": True},
        {"name": "dave", "is_disabled": False},
        {"name": "grace", "subject": ""},
    ]
    with pytest.raises(FailedPrecondition, match="staff login provider"):
        await switch.call(staff, "AddUser", name="mallory", role=Role.OPERATOR, invite=True, **WHY)
    for change in changes:
        with pytest.raises(FailedPrecondition, match="staff login provider"):
            await switch.call(staff, "ChangeUser", **change, **WHY)
    for change in changes:
        await switch.gateway.change(**change)
